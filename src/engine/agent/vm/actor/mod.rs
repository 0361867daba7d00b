//! The per-VM actor: a reconciliation loop. It compares desired and observed state, performs one step, reports, and
//! waits for either to change.
//!
//! It is level-triggered, so it can die at any point and be restarted. It always starts by checking whether a previous
//! run left a process of its VM.

mod adopt;
mod cloud_init;
mod condition;
mod disk;
mod guest;
mod images;

pub(crate) use condition::{BEFORE_IT_IS_GONE, START_ANEW};

use super::decide::{ObservedVm, StopPhase, VmStep, decide, grace_ms};
use super::disk::is_superseded;
use super::record::VmRecord;
use super::start::{SearchScope, kill_processes, plan, release, release_resources, remove, remove_record, start};
use crate::engine::agent::{AgentShared, HOST_RETRY_DELAY};
use crate::engine::hypervisor::{HypervisorError, Instance, VcpuState, VmExit, VmProcessId};
use crate::engine::state::{ActualState, Command, DesiredState, State, Vm, VmId, VmReport};
use crate::text::{Code, Refusal};
use crate::util::mutants::{Mutant, injected};
use condition::ASKED_AGAIN;
use futures::FutureExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// The timeout for a hypervisor call. It is longer than the hypervisor's own timeouts.
const HYPERVISOR_TIMEOUT: Duration = Duration::from_secs(30);
/// A VM that still exists this long after a kill is killed again.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before an unresponsive VM is tried again. VMs on a loaded host respond slowly.
pub(crate) const VM_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The timeout for terminating a process whose guest has powered off. It is longer than the hypervisor's own timeout.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(20);

/// The error shown for a VM that was killed by its fence.
const FENCED_MESSAGE: &str = "killed by its fence: this node could not renew its lease in time";

/// The VM instance that an actor owns.
struct OwnedVm {
    generation: u64,
    instance: Arc<dyn Instance>,
    running: VcpuState,
    stop_phase: StopPhase,
    /// When the grace period, or the wait after a kill, expires.
    deadline: Option<Instant>,
    /// The grace period from which `deadline` was computed.
    grace_ms: u64,
    /// The guest was up when it was asked to power off, so it received the request.
    power_down_received: bool,
    /// How many times the guest has reset itself.
    resets: u32,
    killed: bool,
    /// The guest channel is broken and is no longer read.
    guest_lost: bool,
    /// The task that follows cloud-init in the current boot.
    cloud_init: Option<AbortOnDropHandle<()>>,
    exit: Option<Box<VmExit>>,
}

impl OwnedVm {
    fn new(generation: u64, instance: Arc<dyn Instance>, running: VcpuState) -> OwnedVm {
        OwnedVm {
            generation,
            instance,
            running,
            stop_phase: StopPhase::NotRequested,
            deadline: None,
            grace_ms: 0,
            power_down_received: false,
            resets: 0,
            killed: false,
            guest_lost: false,
            cloud_init: None,
            exit: None,
        }
    }

    /// Is a stop in progress, with a deadline?
    fn is_stopping(&self) -> bool {
        matches!(self.stop_phase, StopPhase::PowerDown | StopPhase::Kill)
    }

    /// Was the power-off request sent while the guest was booting or rebooting?
    fn needs_power_down_resend(&self) -> bool {
        self.stop_phase == StopPhase::PowerDown && !self.power_down_received
    }
}

/// The desired vCPU state, or `None` if this generation should not keep running.
fn desired_run_state(vm: Option<&Vm>, generation: u64) -> Option<VcpuState> {
    let vm = vm.filter(|vm| vm.generation == generation)?;
    match (vm.actual, vm.desired) {
        (ActualState::Running | ActualState::Paused, DesiredState::Paused) => Some(VcpuState::Paused),
        (ActualState::Running | ActualState::Paused, DesiredState::Running) => Some(VcpuState::Running),
        _ => None,
    }
}

/// Applies [`HYPERVISOR_TIMEOUT`] to a hypervisor call.
async fn with_timeout<T>(call: impl Future<Output = Result<T, HypervisorError>>) -> Result<T, HypervisorError> {
    let timed_out = || {
        HypervisorError::Transient(format!("the hypervisor did not respond within {}s", HYPERVISOR_TIMEOUT.as_secs()))
    };
    tokio::time::timeout(HYPERVISOR_TIMEOUT, call).await.unwrap_or_else(|_| Err(timed_out()))
}

/// The actor of one VM.
pub(crate) struct VmActor {
    shared: Arc<AgentShared>,
    id: VmId,
    changed: Arc<Notify>,
    owned: Option<OwnedVm>,
    /// The generation and exit of a VM process whose exit a previous run did not report.
    unreported_exit: Option<Box<(u64, VmExit)>>,
}

impl VmActor {
    pub(crate) fn new(shared: Arc<AgentShared>, id: VmId, changed: Arc<Notify>) -> VmActor {
        VmActor { shared, id, changed, owned: None, unreported_exit: None }
    }

    /// Runs until there is nothing left to do or watch.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), String> {
        Box::pin(self.recover(&stop)).await?;
        loop {
            if stop.is_cancelled() {
                return Ok(());
            }
            // Read the epoch before the state, so that decisions are based on state no older than the lease.
            let lease_epoch = self.shared.lease.lease_epoch();
            let state = self.shared.engine.state();
            let Some(vm) = state.vm(self.id).cloned() else {
                return Box::pin(self.abandon(&stop)).await;
            };
            match self.decide(&vm) {
                VmStep::Finish => return Ok(()),
                VmStep::Abandon => return Box::pin(self.abandon(&stop)).await,
                VmStep::Wait | VmStep::Retry => {
                    // Do not hold the state while waiting: it would keep all its objects alive.
                    drop(state);
                    self.wait(&vm, &stop).await?;
                }
                VmStep::Start if state.missing_image(&vm, self.shared.options.node).is_some() => {
                    drop(state);
                    Box::pin(self.await_images(&vm, &stop)).await?;
                }
                VmStep::Start => Box::pin(self.start(state, &vm, lease_epoch, &stop)).await?,
                step => {
                    drop(state);
                    Box::pin(self.act(step, &vm, &stop)).await?;
                }
            }
        }
    }

    fn decide(&mut self, vm: &Vm) -> VmStep {
        let is_local = vm.node == Some(self.shared.options.node);
        let has_lease = self.shared.lease.is_held();
        if vm.fenced && vm.actual == ActualState::Starting {
            self.shared.lease.require();
        }
        let Some(owned) = &mut self.owned else {
            let observed = match self.unreported_exit.as_deref().cloned() {
                Some((generation, exit)) => ObservedVm::Exited { generation, exit },
                None => ObservedVm::Absent,
            };
            return decide(vm, &observed, 0, is_local, has_lease);
        };
        let (generation, pid) = (owned.generation, owned.instance.record().pid);
        if let Some(exit) = &owned.exit {
            return decide(vm, &ObservedVm::Exited { generation, exit: VmExit::clone(exit) }, pid, is_local, has_lease);
        }
        if owned.stop_phase == StopPhase::PowerDown {
            // A later stop may have shortened the grace period.
            let grace_ms = grace_ms(vm, generation);
            if let Some(at) = &mut owned.deadline
                && grace_ms < owned.grace_ms
            {
                *at = at.checked_sub(Duration::from_millis(owned.grace_ms - grace_ms)).unwrap_or_else(Instant::now);
                owned.grace_ms = grace_ms;
            }
        }
        if owned.is_stopping() && owned.deadline.is_none_or(|at| at <= Instant::now()) {
            owned.stop_phase = StopPhase::Overdue;
        }
        decide(
            vm,
            &ObservedVm::Alive { generation, running: owned.running, stop_phase: owned.stop_phase },
            pid,
            is_local,
            has_lease,
        )
    }

    /// Kills the VM's processes and waits until none is left. Returns false if cancelled first.
    async fn ensure_terminated(
        &self,
        process: Option<&VmProcessId>,
        scope: SearchScope,
        stop: &CancellationToken,
    ) -> Result<bool, String> {
        if injected(Mutant::Successor) {
            return Ok(true);
        }
        let mut reported = false;
        while let Err(message) = kill_processes(&self.shared, self.id.0, process, scope).await {
            reported = true;
            self.set_condition(message).await?;
            tokio::select! {
                () = stop.cancelled() => return Ok(false),
                () = tokio::time::sleep(HOST_RETRY_DELAY) => {}
            }
        }
        if reported {
            self.clear_condition().await?;
        }
        Ok(true)
    }

    async fn take_ownership(&mut self, generation: u64, instance: Arc<dyn Instance>) {
        self.shared.instances().insert(self.id, instance.clone());
        crate::engine::agent::network::instance_added(&self.shared);
        let should_pause = self.shared.engine.state().vm(self.id).is_some_and(|vm| vm.desired == DesiredState::Paused);
        let running = match with_timeout(instance.vcpu_state()).await {
            Ok(running) => running,
            // The exit will be observed next.
            Err(HypervisorError::Gone) => VcpuState::Running,
            // The state is unknown: assume the opposite of the desired one, so that the command is always sent.
            Err(_) if should_pause => VcpuState::Running,
            Err(_) => VcpuState::Paused,
        };
        self.owned = Some(OwnedVm::new(generation, instance, running));
    }

    async fn act(&mut self, step: VmStep, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        match step {
            VmStep::PowerDown => self.power_down(vm).await,
            VmStep::Kill => self.kill().await,
            VmStep::Pause | VmStep::Resume => self.set_running(stop).await,
            VmStep::Release(report) => self.release(vm, report, stop).await,
            VmStep::Report(report) => self.report(vm.generation, report).await,
            VmStep::Remove => self.remove(vm, stop).await,
            VmStep::FetchDisk => self.fetch_disk(vm, stop).await,
            VmStep::GrowDisk(bytes) => self.grow_disk(bytes, stop).await,
            VmStep::Start | VmStep::Wait | VmStep::Retry | VmStep::Finish | VmStep::Abandon => Ok(()),
        }
    }

    async fn start(
        &mut self,
        state: Arc<State>,
        vm: &Vm,
        lease_epoch: u64,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        let planned = plan(&self.shared, &state, vm, lease_epoch);
        drop(state);
        let started = match planned {
            Ok(plan) => {
                let generation = vm.generation;
                let cancelled =
                    self.wait_until(move |vm| vm.generation != generation || vm.actual != ActualState::Starting);
                start(&self.shared, plan, cancelled).await
            }
            Err(error) => Err(error),
        };
        match started {
            Ok(Some((generation, instance))) => {
                let pid = instance.record().pid;
                self.take_ownership(generation, instance).await;
                self.report(vm.generation, VmReport::Started { pid }).await
            }
            // The cancelled start may have left a process. Kill it, or the next step would report an exit while it
            // still runs.
            Ok(None) => self.clean_up_failed_start(stop).await.map(drop),
            Err(HypervisorError::NoLease) => {
                // The start is retried once the lease is held, if the VM is still placed here.
                tracing::info!(vm = %self.id, generation = vm.generation, "the lease expired before the vm started");
                self.clean_up_failed_start(stop).await.map(drop)
            }
            Err(error) => {
                let may_retry = !matches!(error, HypervisorError::Permanent(_));
                let message = match error {
                    HypervisorError::Gone => {
                        "the vm exited immediately after starting; check its log, then start it again".to_owned()
                    }
                    other => other.to_string(),
                };
                tracing::warn!(vm = %self.id, generation = vm.generation, %message, "failed to start");
                // After this report a movable VM may start on another node. A VM tied to this node checks for leftovers
                // at its next start.
                if vm.is_diskless() && !self.clean_up_failed_start(stop).await? {
                    return Ok(());
                }
                self.report(vm.generation, VmReport::Failed { message, may_retry }).await
            }
        }
    }

    /// Kills any process left by a failed start and removes the record. Returns false if cancelled first.
    async fn clean_up_failed_start(&self, stop: &CancellationToken) -> Result<bool, String> {
        let ended = self.ensure_terminated(None, SearchScope::Everywhere, stop).await?;
        if ended {
            remove_record(&self.shared, self.id.0);
        }
        Ok(ended)
    }

    /// Waits until the VM satisfies `predicate` in the replicated state, or is deleted.
    async fn wait_until(&self, predicate: impl Fn(&Vm) -> bool) {
        while self.shared.engine.state().vm(self.id).is_some_and(|vm| !predicate(vm)) {
            self.changed.notified().await;
        }
    }

    async fn power_down(&mut self, vm: &Vm) -> Result<(), String> {
        let Some(owned) = &mut self.owned else { return Ok(()) };
        let (generation, grace) = (owned.generation, grace_ms(vm, owned.generation));
        owned.grace_ms = grace;
        owned.deadline = Instant::now().checked_add(Duration::from_millis(grace));
        owned.stop_phase = StopPhase::PowerDown;
        owned.power_down_received = owned.instance.guest_ready().now_or_never().is_some();
        let (instance, watched) = (owned.instance.clone(), owned.instance.clone());
        let (deadline, id) = (owned.deadline, self.id);
        let request = async {
            while let Err(error) = with_timeout(instance.power_down()).await
                && error != HypervisorError::Gone
            {
                tracing::warn!(vm = %id, %error, "power-off request failed; retrying until the grace period expires");
                tokio::time::sleep(VM_RETRY_DELAY).await;
            }
        };
        tokio::select! {
            () = request => {}
            _exit = watched.exited() => {}
            () = sleep_until(deadline) => {}
            // The grace period was shortened.
            () = self.wait_until(|vm| grace_ms(vm, generation) < grace) => {}
        }
        Ok(())
    }

    /// Kills the VM through the hypervisor, falling back to killing its processes on the host.
    async fn kill(&mut self) -> Result<(), String> {
        let Some(owned) = &mut self.owned else { return Ok(()) };
        let already_killed = owned.killed;
        (owned.stop_phase, owned.killed) = (StopPhase::Kill, true);
        let instance = owned.instance.clone();
        let result = with_timeout(instance.kill()).await;
        if already_killed || !matches!(result, Ok(()) | Err(HypervisorError::Gone)) {
            tracing::error!(vm = %self.id, ?result,
                "the hypervisor cannot kill the vm; killing its processes directly");
            let record = instance.record();
            if let Err(message) = kill_processes(&self.shared, self.id.0, Some(&record), SearchScope::Known).await {
                self.set_condition(message).await?;
            }
        }
        if let Some(owned) = &mut self.owned {
            owned.deadline = Instant::now().checked_add(KILL_TIMEOUT);
        }
        Ok(())
    }

    fn set_exited(&mut self, exit: VmExit) {
        if let Some(owned) = &mut self.owned {
            owned.exit = Some(Box::new(exit));
        }
    }

    /// Pauses or resumes the vCPUs to match the desired state. An unresponsive hypervisor is retried until it responds:
    /// it may be flushing the guest's disks, and may still execute an earlier command.
    async fn set_running(&mut self, stop: &CancellationToken) -> Result<(), String> {
        loop {
            let Some(owned) = &self.owned else { return Ok(()) };
            let (instance, generation) = (owned.instance.clone(), owned.generation);
            let Some(wanted) = desired_run_state(self.shared.engine.state().vm(self.id).map(Arc::as_ref), generation)
            else {
                return Ok(());
            };
            let command = async {
                match wanted {
                    VcpuState::Running => instance.resume().await,
                    VcpuState::Paused => instance.pause().await,
                }
            };
            let result = tokio::select! {
                biased;
                // A VM that has exited is neither paused nor resumed.
                exit = instance.exited() => {
                    self.set_exited(exit);
                    return Ok(());
                }
                result = with_timeout(command) => result,
                () = self.wait_until(|vm| desired_run_state(Some(vm), generation) != Some(wanted)) => continue,
            };
            let Err(error) = result else {
                self.owned.iter_mut().for_each(|owned| owned.running = wanted);
                if wanted == VcpuState::Running {
                    Box::pin(self.set_clock(&*instance)).await;
                }
                return self.clear_condition().await;
            };
            if error == HypervisorError::Gone
                && let Ok(exit) = tokio::time::timeout(HYPERVISOR_TIMEOUT, instance.exited()).await
            {
                self.set_exited(exit);
                return Ok(());
            }
            let verb = if wanted == VcpuState::Paused { "paused" } else { "resumed" };
            self.set_condition(format!("it cannot be {verb} yet: {error}{ASKED_AGAIN}")).await?;
            if self.wait_to_retry(stop).await {
                return Ok(());
            }
        }
    }

    /// Releases the resources of a VM that has exited. The exit status stays in the record until the report commits.
    async fn release(&mut self, vm: &Vm, report: Option<VmReport>, stop: &CancellationToken) -> Result<(), String> {
        let mut record = None;
        if let Some(owned) = &self.owned {
            record = Some(owned.instance.record());
            self.save_exit(owned);
            // On timeout, the process is killed below.
            let _ = tokio::time::timeout(DISCARD_TIMEOUT, owned.instance.discard()).await;
        }
        // Do not rely on the hypervisor: a successor must never start while the old process exists.
        if !self.ensure_terminated(record.as_ref(), SearchScope::Known, stop).await? {
            return Ok(());
        }
        self.shared.instances().remove(&self.id);
        release_resources(&self.shared, self.id.0).await;
        if report == Some(VmReport::Fenced) {
            self.set_condition(FENCED_MESSAGE.to_owned()).await?;
        }
        if let Some(report) = report {
            self.report(vm.generation, report).await?;
        }
        (self.owned, self.unreported_exit) = (None, None);
        remove_record(&self.shared, self.id.0);
        self.log_if_elsewhere();
        Ok(())
    }

    /// Was the VM deleted, or started on another node while this one was unreachable?
    fn is_elsewhere(&self) -> bool {
        self.shared.engine.state().vm(self.id).is_none_or(|vm| vm.node != Some(self.shared.options.node))
    }

    /// Logs the exit of a VM that no longer belongs to this node.
    fn log_if_elsewhere(&self) {
        if self.is_elsewhere() {
            tracing::info!(vm = %self.id,
                "the process has exited here; the vm has since moved to another node or been deleted");
        }
    }

    /// Saves the exit status in the record, because it cannot be queried once the process is gone.
    fn save_exit(&self, owned: &OwnedVm) {
        let saved = self.shared.records.read(self.id.0).and_then(|record| match record {
            Some(record) => self.shared.records.write(&VmRecord { exit: owned.exit.as_deref().cloned(), ..record }),
            None => Ok(()),
        });
        if let Err(error) = saved {
            tracing::warn!(vm = %self.id, %error, "cannot save the exit status; only reporting it");
        }
    }

    /// Deletes the VM. Removal is reported only when nothing of it is left, because that frees its address for reuse.
    async fn remove(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let Err(message) = remove(&self.shared, self.id.0).await else {
            return self.report(vm.generation, VmReport::Removed).await;
        };
        self.set_condition(message).await?;
        tokio::select! {
            () = stop.cancelled() => {}
            () = tokio::time::sleep(HOST_RETRY_DELAY) => {}
        }
        Ok(())
    }

    /// Submits a report. A report rejected as stale is not an error: the actor decides again.
    async fn report(&self, generation: u64, report: VmReport) -> Result<(), String> {
        let command = Command::VmReport { vm: self.id, generation, report };
        match self.shared.report(command).await {
            Ok(()) | Err(Refusal { code: Code::Stale | Code::NotFound, .. }) => Ok(()),
            // A node that was frozen may report on a VM that has since moved.
            Err(Refusal { code: Code::Denied, .. }) if self.is_elsewhere() => Ok(()),
            Err(refusal) => Err(format!("a report was refused: {refusal}")),
        }
    }

    /// Waits until the VM changes, its process exits, its guest responds or a deadline passes. The handlers are boxed
    /// to keep this long-lived future small.
    async fn wait(&mut self, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        self.follow_cloud_init(vm);
        let now = Instant::now();
        let retry = vm.retry_at_ms.filter(|_| self.owned.is_none()).map(|at_ms| {
            // Measured from the failure on this host's monotonic clock, so that other nodes' clocks do not matter.
            now + Duration::from_millis(at_ms.saturating_sub(vm.changed.millis()))
        });
        if self.owned.is_none() && vm.fenced && vm.actual == ActualState::Starting {
            return Box::pin(self.wait_for_lease(stop)).await;
        }
        let (exit, ready, reset, deadline) = match &self.owned {
            Some(owned) => {
                let (watched, ready_instance) = (owned.instance.clone(), owned.instance.clone());
                let (observed, resets) = (owned.resets, owned.instance.clone());
                let unreported = owned.generation == vm.generation && !vm.guest_ready && vm.pid.is_some();
                let await_ready = (unreported || owned.needs_power_down_resend()) && !owned.guest_lost;
                (
                    Some(async move { watched.exited().await }),
                    await_ready.then_some(async move { ready_instance.guest_ready().await }),
                    async move { resets.guest_reset(observed).await }.boxed(),
                    owned.deadline.filter(|_| owned.is_stopping()),
                )
            }
            None => (None, None, std::future::pending().boxed(), None),
        };
        tokio::select! {
            () = self.changed.notified() => Ok(()),
            () = stop.cancelled() => Ok(()),
            exit = or_pending(exit) => {
                self.set_exited(exit);
                Ok(())
            }
            ready = or_pending(ready) => Box::pin(self.on_guest_ready(ready)).await,
            resets = reset => Box::pin(self.on_guest_reset(vm, resets)).await,
            () = sleep_until(deadline.or(retry)) => match retry {
                Some(_) => Box::pin(self.report(vm.generation, VmReport::RetryDue)).await,
                None => Ok(()),
            },
        }
    }

    /// Waits until the VM changes or the lease is held.
    async fn wait_for_lease(&self, stop: &CancellationToken) -> Result<(), String> {
        tokio::select! {
            () = self.changed.notified() => {}
            () = stop.cancelled() => {}
            () = self.shared.lease.wait_until_held() => {}
        }
        Ok(())
    }

    /// Cleans up a VM that was deleted or moved to another node. Only a disk that no other node has is kept.
    async fn abandon(&mut self, stop: &CancellationToken) -> Result<(), String> {
        if let Some(owned) = self.owned.take() {
            self.shared.instances().remove(&self.id);
            if !self.ensure_terminated(Some(&owned.instance.record()), SearchScope::Known, stop).await? {
                return Ok(());
            }
            self.log_if_elsewhere();
        }
        let state = self.shared.engine.state();
        // Keep the only copy of a disk, even if the cluster considers this node permanently gone.
        let keep_disk =
            |vm: &Arc<Vm>| !vm.is_diskless() && !is_superseded(&self.shared, vm) && !injected(Mutant::DiskLeft);
        let keep_disk = state.vm(self.id).is_some_and(keep_disk);
        drop(state);
        if keep_disk {
            release(&self.shared, self.id.0).await;
        } else if let Err(reason) = remove(&self.shared, self.id.0).await {
            tracing::warn!(vm = %self.id, reason, "cleanup of a deleted or moved vm failed");
        }
        Ok(())
    }
}

async fn or_pending<T>(future: Option<impl Future<Output = T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A host with 100,000 VMs has 100,000 of these futures, almost all of them idle.
    const ACTOR_BYTES_MAX: usize = 1_024;

    fn future_size<F: Future>(_: impl FnOnce(VmActor, CancellationToken) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn an_idle_actor_is_small() {
        let bytes = future_size(VmActor::run);
        assert!(bytes <= ACTOR_BYTES_MAX, "{bytes} bytes");
    }
}
