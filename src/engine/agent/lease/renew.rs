//! Lease renewal: renews this node's lease through the log, and publishes the deadline to its VMs' fences.
//!
//! The deadline is measured on `CLOCK_BOOTTIME` from before the renewal was submitted, so the fences fire before other
//! nodes consider the lease expired. A renewal always covers the deadline that the fences already have, even if the
//! lease length has been reduced since.
//!
//! `extend-lease` is one longer renewal. The next ones cover what is left of it, so the lease shrinks back to its usual
//! length.
//!
//! A node that is in every quorum takes an unbounded lease, so that its VMs survive the daemon. The order keeps this
//! safe at every crash point: the fences learn of an unbounded lease only after it has committed, and are back on a
//! deadline before a bounded renewal is submitted.

use super::expiry::LeaseOptions;
use blixard_engine::Engine;
use blixard_engine_host::fence_deadline::{DeadlineFile, LeaseTerm};
use blixard_engine_host::{BootClock, DeadlineDir, HostError, HostParts};
use blixard_engine_hypervisor::FenceSpec;
use blixard_engine_state::{Command, Lease, NodeId, Principal, State};
use blixard_text::{Code, Refusal};
use blixard_util::mutants::{Mutant, injected};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Renewals per lease length, so that two can be lost.
const RENEWALS_PER_LEASE: u32 = 3;
/// Work that depends on the lease ends when this fraction of it is left, so that its processes have time to die.
const STOP_MARGIN_DIVISOR: u64 = 8;
/// The delay after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const NS_PER_MS: u64 = 1_000_000;

/// The holder of this node's lease.
pub(crate) struct LeaseHolder {
    length_ms: u64,
    clock: Arc<dyn BootClock>,
    data_dir: PathBuf,
    deadline_dir: DeadlineDir,
    /// Created when the first fenced VM starts here.
    file: Mutex<Option<DeadlineFile>>,
    /// Whether the lease in the log is known to be unbounded. Changed only under the lock of `file`.
    is_unbounded: AtomicBool,
    /// The latest acknowledged term.
    term: watch::Sender<LeaseTerm>,
    /// Whether any VM here depends on the lease.
    is_required: watch::Sender<bool>,
    /// Cancelled once no VM here depends on the lease or ever will again.
    given_up: CancellationToken,
    /// Held from the choice of a renewal's counter until its deadline is published. A short renewal must not follow a
    /// long one whose deadline it does not know yet.
    turn: tokio::sync::Mutex<()>,
}

impl LeaseHolder {
    /// Resumes from the deadline that a previous run published, unless the host has rebooted since.
    pub(crate) fn open(data_dir: &Path, host: &HostParts, options: LeaseOptions) -> Result<LeaseHolder, HostError> {
        let file = DeadlineFile::find(data_dir, &host.deadlines)?;
        let term = file.as_ref().map(DeadlineFile::term).unwrap_or_default();
        Ok(LeaseHolder {
            length_ms: options.length_ms,
            clock: host.clock.clone(),
            data_dir: data_dir.to_owned(),
            deadline_dir: host.deadlines.clone(),
            is_unbounded: AtomicBool::new(file.as_ref().is_some_and(DeadlineFile::is_unbounded)),
            file: Mutex::new(file),
            term: watch::channel(term).0,
            is_required: watch::channel(false).0,
            given_up: CancellationToken::new(),
            turn: tokio::sync::Mutex::new(()),
        })
    }

    /// Records that a VM depends on the lease. From then on, even a single-node cluster renews it.
    pub(crate) fn require(&self) {
        self.is_required.send_if_modified(|is_required| !std::mem::replace(is_required, true));
    }

    /// Stops renewing, so that other nodes can take over this node's VMs soon.
    pub(crate) fn give_up(&self) {
        self.given_up.cancel();
    }

    /// The lease epoch, which identifies an unbroken chain of renewals. State read after this call includes the renewal
    /// that started the epoch, so it is no older than the epoch.
    pub(crate) fn lease_epoch(&self) -> u64 {
        self.term.borrow().epoch
    }

    /// Is at least half of the lease left? With less, a VM could barely start before it expires.
    pub(crate) fn is_held(&self) -> bool {
        self.has_time_left(*self.term.borrow())
    }

    fn has_time_left(&self, term: LeaseTerm) -> bool {
        term.expires_ns >= self.clock.now_ns().saturating_add(self.length_ms * NS_PER_MS / 2)
    }

    /// Watches the latest acknowledged term, which changes at each renewal.
    pub(crate) fn renewals(&self) -> watch::Receiver<LeaseTerm> {
        self.term.subscribe()
    }

    /// Waits until the lease is held.
    pub(crate) async fn wait_until_held(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.term.subscribe().wait_for(|term| self.has_time_left(*term)).await;
    }

    /// Runs `work` for as long as the lease is held without a break. None if it is not, or not any more.
    pub(crate) async fn while_held<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        // A node that has just started is about to get its lease.
        tokio::time::timeout(Duration::from_millis(self.length_ms), self.wait_until_held()).await.ok()?;
        let epoch = self.lease_epoch();
        let usable_ms = || {
            let left_ms = self.term.borrow().expires_ns.saturating_sub(self.clock.now_ns()) / NS_PER_MS;
            left_ms.saturating_sub(self.length_ms / STOP_MARGIN_DIVISOR)
        };
        let mut work = std::pin::pin!(work);
        // Timers stand still while the host is suspended, so the clock is read before each step.
        let mut guarded = std::future::poll_fn(|context| match usable_ms() > 0 && self.lease_epoch() == epoch {
            true => work.as_mut().poll(context).map(Some),
            false => std::task::Poll::Ready(None),
        });
        loop {
            if let Ok(result) = tokio::time::timeout(Duration::from_millis(usable_ms()), &mut guarded).await {
                return result;
            }
        }
    }

    /// The fence for a VM whose start was decided in this lease epoch.
    pub(crate) fn fence(&self, lease_epoch: u64) -> Result<FenceSpec, HostError> {
        let mut file = self.file();
        let term = *self.term.borrow();
        let deadline_file = match file.take() {
            Some(deadline_file) => deadline_file,
            None => {
                let mut created = DeadlineFile::find_or_create(&self.data_dir, &self.deadline_dir, term)?;
                created.set_unbounded(self.is_unbounded()).map_err(|e| HostError::io(created.path().display(), e))?;
                created
            }
        };
        Ok(FenceSpec { deadline: file.insert(deadline_file).path().to_owned(), lease_epoch })
    }

    /// Does this fence watch our deadline file? A file that a previous run lost is never renewed.
    pub(crate) fn governs(&self, fence: &FenceSpec) -> bool {
        self.file().as_ref().is_some_and(|file| file.path() == fence.deadline)
    }

    fn file(&self) -> MutexGuard<'_, Option<DeadlineFile>> {
        self.file.lock()
    }

    fn is_unbounded(&self) -> bool {
        self.is_unbounded.load(Ordering::Relaxed)
    }

    /// Puts the fences back on a deadline, if the lease is unbounded. They notice within the length of any renewal that
    /// follows.
    fn revoke_unbounded(&self) -> io::Result<()> {
        let mut file = self.file();
        if !self.is_unbounded() {
            return Ok(());
        }
        let term = self.term.borrow().extended(self.clock.now_ns().saturating_add(self.length_ms * NS_PER_MS));
        if let Some(deadline_file) = file.as_mut() {
            deadline_file.write(term)?;
            deadline_file.set_unbounded(false)?;
        }
        self.is_unbounded.store(false, Ordering::Relaxed);
        self.term.send_replace(term);
        Ok(())
    }

    /// The length of the next renewal. It must cover the deadline that the fences already have.
    fn next_length_ms(&self, state: &State, node: NodeId, lease: Lease, now_ns: u64) -> u64 {
        if injected(Mutant::LeaseCutShort) {
            return self.length_ms;
        }
        let term = *self.term.borrow();
        let may_be_running = !lease.expired && !lease.is_unbounded();
        if term.epoch == 0 && may_be_running && has_fenced_vms(state, node) {
            // The deadline file is lost, but the fences of the previous run may still have it open.
            return self.length_ms.max(lease.length_ms);
        }
        self.length_ms.max(term.expires_ns.saturating_sub(now_ns).div_ceil(NS_PER_MS))
    }

    /// Publishes the deadline of an acknowledged renewal.
    fn publish(&self, ends_ns: u64, is_unbounded: bool) -> Result<(), Refusal> {
        // Hold the lock across both updates, so that a file created concurrently gets the newest term.
        let mut file = self.file();
        let previous = *self.term.borrow();
        let term = if self.is_unbounded() {
            previous.extended(ends_ns)
        } else {
            previous.renewed(ends_ns, self.clock.now_ns())
        };
        let needs_mark = is_unbounded && !self.is_unbounded();
        if let Some(deadline_file) = file.as_mut()
            && let Err(error) = deadline_file.write(term)
        {
            let path = deadline_file.path().display();
            return Err(Refusal::fault(format!("cannot publish the renewed deadline to the fences: {path}: {error}")));
        }
        if needs_mark {
            match file.as_mut().map_or(Ok(()), |deadline_file| deadline_file.set_unbounded(true)) {
                Ok(()) => self.is_unbounded.store(true, Ordering::Relaxed),
                Err(error) => blixard_util::error!(%error, "cannot publish the unbounded lease to the fences"),
            }
        }
        self.term.send_replace(term);
        Ok(())
    }

    /// Renews the lease until `stop`. A single node with no fenced VMs needs no lease.
    pub(crate) async fn run(&self, engine: Engine, node: NodeId, stop: CancellationToken) -> Result<(), String> {
        let renewing = async {
            match self.given_up.run_until_cancelled(self.renew_loop(engine, node)).await {
                Some(result) => result,
                None => std::future::pending().await,
            }
        };
        // Do not wait for a renewal in flight. If it commits, other nodes wait longer than the fences do, which is
        // safe.
        stop.run_until_cancelled(renewing).await.unwrap_or(Ok(()))
    }

    async fn renew_loop(&self, engine: Engine, node: NodeId) -> Result<(), String> {
        let (mut changes, mut is_required) = (engine.coalesced_changes(), self.is_required.subscribe());
        loop {
            let turn = self.turn.lock().await;
            let required = *is_required.borrow_and_update();
            let Some(lease) = renewable(&engine.state(), node, required) else {
                drop(turn);
                tokio::select! {
                    changed = changes.changed() => changed?,
                    changed = is_required.changed() => changed.map_err(|_| "the lease holder is gone".to_owned())?,
                }
                continue;
            };
            let is_unbounded = wants_unbounded(&engine.state(), node, required);
            let started = Instant::now();
            let interval = Duration::from_millis(self.length_ms) / RENEWALS_PER_LEASE;
            let delay = match self.renew(&engine, node, lease, is_unbounded, 0).await {
                Ok(()) => interval.saturating_sub(started.elapsed()),
                // An earlier renewal committed late.
                Err(refusal) if refusal.code == Code::Stale => Duration::ZERO,
                Err(refusal) => {
                    blixard_util::warn!(%refusal, "lease renewal failed; retrying");
                    RETRY_DELAY.min(interval)
                }
            };
            drop(turn);
            // Switch between a bounded and an unbounded lease at once: a membership change may be waiting for it.
            let must_switch = async {
                let _ = is_required.wait_for(|is_required| *is_required).await;
                while wants_unbounded(&engine.state(), node, true) == is_unbounded {
                    changes.changed().await?;
                }
                Ok::<(), String>(())
            };
            tokio::time::timeout(delay, must_switch).await.unwrap_or(Ok(()))?;
        }
    }

    /// Commits a lease of at least this length, and returns once the fences have its deadline. The caller sets the
    /// timeout. If this is dropped, other nodes may wait longer than the fences do, which is safe.
    pub(crate) async fn extend(&self, engine: &Engine, node: NodeId, length_ms: u64) -> Result<(), Refusal> {
        let _turn = self.turn.lock().await;
        if self.given_up.is_cancelled() {
            return Err(Refusal::busy("busy: this node's host is shutting down"));
        }
        loop {
            let is_required = *self.is_required.borrow();
            let Some(lease) = renewable(&engine.state(), node, is_required) else {
                // No other node could expire a lease.
                return Ok(());
            };
            let is_unbounded = wants_unbounded(&engine.state(), node, is_required);
            let length_min_ms = if is_unbounded { 0 } else { length_ms };
            match self.renew(engine, node, lease, is_unbounded, length_min_ms).await {
                // An earlier renewal committed late.
                Err(refusal) if refusal.code == Code::Stale => {}
                outcome => return outcome,
            }
        }
    }

    /// Commits the successor of `lease`, and then publishes its deadline. The caller has the turn.
    async fn renew(
        &self,
        engine: &Engine,
        node: NodeId,
        lease: Lease,
        is_unbounded: bool,
        length_min_ms: u64,
    ) -> Result<(), Refusal> {
        if !is_unbounded && let Err(error) = self.revoke_unbounded() {
            return Err(Refusal::fault(format!("cannot put the fences back on a deadline: {error}")));
        }
        let started_ns = self.clock.now_ns();
        let length_ms = self.next_length_ms(&engine.state(), node, lease, started_ns).max(length_min_ms);
        let ends_ns = started_ns.saturating_add(length_ms.saturating_mul(NS_PER_MS));
        if injected(Mutant::FenceEarly) {
            self.publish(ends_ns, false)?;
        }
        let length_ms = if is_unbounded { Lease::UNBOUNDED_MS } else { length_ms };
        let renewal = Command::LeaseRenew { counter: lease.counter + 1, length_ms, claim: engine.claim() };
        engine.submit(Principal::Agent, vec![renewal]).await?;
        self.publish(ends_ns, is_unbounded)
    }
}

pub(super) fn has_fenced_vms(state: &State, node: NodeId) -> bool {
    state.vms.on_node(node).any(|vm| vm.power.run().fenced && vm.power.is_active())
}

/// This node's lease, if it needs renewing: the cluster has several nodes, or a VM depends on it.
fn renewable(state: &State, node: NodeId, is_required: bool) -> Option<Lease> {
    state.nodes.get(node).filter(|_| is_required || state.nodes.iter().len() > 1).map(|node| node.lease)
}

/// Should the next renewal be unbounded? Only fenced VMs gain from that.
fn wants_unbounded(state: &State, node: NodeId, is_required: bool) -> bool {
    is_required && state.nodes.get(node).is_some_and(|node| state.may_hold_unbounded_lease(node))
}
