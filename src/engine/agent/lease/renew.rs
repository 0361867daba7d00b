//! This node's own lease: renewed through the log, and told to the fences of its machines.
//!
//! The holder counts on CLOCK_BOOTTIME from before it submitted the renewal, and what it tells the fences is never shorter lived than what
//! it tells the others: a renewal covers what the fences have been told before, also if leases have become shorter since.

use super::expiry::LeaseOptions;
use crate::engine::Engine;
use crate::engine::host::fence_deadline::{DeadlineFile, LeaseTerm};
use crate::engine::host::{BootClock, DeadlineDir, HostError, HostParts};
use crate::engine::hypervisor::FenceSpec;
use crate::engine::state::{Command, Lease, NodeId, Principal, State};
use crate::text::Code;
use crate::util::mutants::{Mutant, injected};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Renewals within one length: two may be lost.
const RENEWALS_PER_LEASE: u32 = 3;
/// The pause after a renewal that was not taken.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A millisecond in nanoseconds.
const NS_PER_MS: u64 = 1_000_000;

/// The lease of this node.
pub(crate) struct LeaseHolder {
    length_ms: u64,
    clock: Arc<dyn BootClock>,
    data_dir: PathBuf,
    deadline_dir: DeadlineDir,
    /// There once a machine was to be fenced here.
    file: Mutex<Option<DeadlineFile>>,
    /// What was acknowledged last.
    term: watch::Sender<LeaseTerm>,
    /// Are there machines here that depend on it?
    is_required: watch::Sender<bool>,
    /// Nothing here depends on it any more, nor will.
    given_up: CancellationToken,
}

impl LeaseHolder {
    /// Goes on with what a former life has told the fences, if the host was not started anew since.
    pub(crate) fn open(data_dir: &Path, host: &HostParts, options: LeaseOptions) -> Result<LeaseHolder, HostError> {
        let file = DeadlineFile::find(data_dir, &host.deadlines)?;
        let term = file.as_ref().map(DeadlineFile::term).unwrap_or_default();
        Ok(LeaseHolder {
            length_ms: options.length_ms,
            clock: host.clock.clone(),
            data_dir: data_dir.to_owned(),
            deadline_dir: host.deadlines.clone(),
            file: Mutex::new(file),
            term: watch::channel(term).0,
            is_required: watch::channel(false).0,
            given_up: CancellationToken::new(),
        })
    }

    /// A machine here depends on it: a node that is alone renews it, too, from here on.
    pub(crate) fn require(&self) {
        self.is_required.send_if_modified(|is_required| !std::mem::replace(is_required, true));
    }

    /// It is renewed no more, so that others begin soon what was here.
    pub(crate) fn give_up(&self) {
        self.given_up.cancel();
    }

    /// Which unbroken chain of leases this is. Whoever asks before it looks at the state knows that what it finds there was not
    /// decided before this chain began: the renewal that began it is in the state.
    pub(crate) fn lease_epoch(&self) -> u64 {
        self.term.borrow().epoch
    }

    /// Is there a lease that lasts for a while? With less than half of one left a machine would hardly come up before it ends.
    pub(crate) fn is_held(&self) -> bool {
        self.has_time_left(*self.term.borrow())
    }

    fn has_time_left(&self, term: LeaseTerm) -> bool {
        term.expires_ns >= self.clock.now_ns().saturating_add(self.length_ms * NS_PER_MS / 2)
    }

    /// What was acknowledged last; wakes at each renewal.
    pub(crate) fn renewals(&self) -> watch::Receiver<LeaseTerm> {
        self.term.subscribe()
    }

    /// Returns when there is one.
    pub(crate) async fn wait_until_held(&self) {
        // It does not fail: the sender is our own.
        let _ = self.term.subscribe().wait_for(|term| self.has_time_left(*term)).await;
    }

    /// The fence of a machine that it was decided to start in this tenure.
    pub(crate) fn fence(&self, lease_epoch: u64) -> Result<FenceSpec, HostError> {
        let mut file = self.file();
        let term = *self.term.borrow();
        let deadline_file = match file.take() {
            Some(deadline_file) => deadline_file,
            None => DeadlineFile::find_or_create(&self.data_dir, &self.deadline_dir, term)?,
        };
        Ok(FenceSpec { deadline: file.insert(deadline_file).path().to_owned(), lease_epoch })
    }

    /// Does this fence look at our deadline? One that a former life has lost is renewed by nobody.
    pub(crate) fn governs(&self, fence: &FenceSpec) -> bool {
        self.file().as_ref().is_some_and(|file| file.path() == fence.deadline)
    }

    fn file(&self) -> MutexGuard<'_, Option<DeadlineFile>> {
        self.file.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How long the lease is to be that is renewed now, in milliseconds: at least as long as what the fences know.
    fn next_length_ms(&self, now_ns: u64) -> u64 {
        let published_ns = self.term.borrow().expires_ns.saturating_sub(now_ns);
        self.length_ms.max(published_ns.div_ceil(NS_PER_MS))
    }

    /// A renewal was acknowledged that lasts until then.
    fn publish(&self, ends_ns: u64) {
        // Held over both: whoever makes the file has the newest term.
        let mut file = self.file();
        let term = self.term.borrow().renewed(ends_ns, self.clock.now_ns());
        if let Some(deadline_file) = file.as_mut()
            && let Err(error) = deadline_file.write(term)
        {
            tracing::error!(file = %deadline_file.path().display(), %error, "fences can't be told that the lease goes on");
            return;
        }
        self.term.send_replace(term);
    }

    /// Renews it until `stop`. A node that is alone, and has no machine that depends on it, needs none.
    pub(crate) async fn run(&self, engine: Engine, node: NodeId, stop: CancellationToken) -> Result<(), String> {
        let renewing = async {
            match self.given_up.run_until_cancelled(self.renew_loop(engine, node)).await {
                Some(result) => result,
                None => std::future::pending().await,
            }
        };
        // A renewal on its way is not waited for: should it come through, others wait for longer than the fences, which is safe.
        stop.run_until_cancelled(renewing).await.unwrap_or(Ok(()))
    }

    async fn renew_loop(&self, engine: Engine, node: NodeId) -> Result<(), String> {
        let (mut changes, mut is_required) = (engine.coalesced_changes(), self.is_required.subscribe());
        loop {
            let required = *is_required.borrow_and_update();
            let Some(lease) = renewable(&engine.state(), node, required) else {
                tokio::select! {
                    changed = changes.changed() => changed?,
                    changed = is_required.changed() => changed.map_err(|_| "nobody holds the lease".to_owned())?,
                }
                continue;
            };
            let delay = self.renew(&engine, lease.counter + 1).await;
            tokio::time::sleep(delay).await;
        }
    }

    /// Renews it once, and gives the pause until the next time.
    async fn renew(&self, engine: &Engine, counter: u64) -> Duration {
        let (started, started_ns) = (Instant::now(), self.clock.now_ns());
        let length_ms = self.next_length_ms(started_ns);
        if injected(Mutant::FenceEarly) {
            self.publish(started_ns.saturating_add(length_ms * NS_PER_MS));
        }
        let renewal = Command::LeaseRenew { counter, length_ms, claim: engine.claim() };
        match engine.submit(Principal::Agent, vec![renewal]).await {
            Ok(_) => {
                self.publish(started_ns.saturating_add(length_ms * NS_PER_MS));
                (Duration::from_millis(self.length_ms) / RENEWALS_PER_LEASE).saturating_sub(started.elapsed())
            }
            // An earlier one came through late.
            Err(refusal) if refusal.code == Code::Stale => Duration::ZERO,
            Err(refusal) => {
                tracing::warn!(%refusal, "the lease could not be renewed; it is tried again");
                RETRY_DELAY.min(Duration::from_millis(self.length_ms) / RENEWALS_PER_LEASE)
            }
        }
    }
}

/// The lease, if this node is one of several, or is to have one anyway.
fn renewable(state: &State, node: NodeId, is_required: bool) -> Option<Lease> {
    state.node(node).filter(|_| is_required || state.nodes().len() > 1).map(|node| node.lease)
}
