//! The per-VM actor: a reconciliation loop. It compares desired and observed state, performs one step, reports, and
//! waits for either to change.
//!
//! It is level-triggered, so it can die at any point and be restarted. It always starts by checking whether a previous
//! run left a process of its VM.

mod adopt;
mod boot_warning;
mod cleanup;
mod cloud_init;
mod devices;
mod disk;
mod disk_job;
mod guest;
mod images;
mod launch;
mod memory;
mod migration;
mod owned;
mod power;
mod report;
mod service;
mod shares;
mod write_fault;

use super::decide::{Observed, ObservedVm, TapState, VmStep, decide};
use crate::{AgentShared, network};
use blixard_engine_hypervisor::{HypervisorError, Instance, VmExit};
use blixard_engine_state::recovery::needs_final_save;
use blixard_engine_state::{ActualState, State, Vm, VmId, VmReport};
use futures::FutureExt;
use futures::future::BoxFuture;
use owned::OwnedVm;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The timeout for a hypervisor call. It is longer than the hypervisor's own timeouts.
const HYPERVISOR_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before an unresponsive VM is tried again. VMs on a loaded host respond slowly.
pub(crate) const VM_RETRY_DELAY: Duration = Duration::from_secs(5);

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
    /// The last generation that has waited in vain for `after=`.
    overdue_generation: u64,
}

impl VmActor {
    pub(crate) fn new(shared: Arc<AgentShared>, id: VmId, changed: Arc<Notify>) -> VmActor {
        VmActor { shared, id, changed, owned: None, unreported_exit: None, overdue_generation: 0 }
    }

    /// Runs until there is nothing left to do or watch.
    pub(crate) async fn run(mut self, stop: CancellationToken) -> Result<(), String> {
        Box::pin(self.recover(&stop)).await?;
        loop {
            if stop.is_cancelled() {
                return Ok(());
            }
            Box::pin(self.report_hardware()).await?;
            // Read the epoch before the state, so that decisions are based on state no older than the lease.
            let lease_epoch = self.shared.lease.lease_epoch();
            let state = self.shared.engine.state();
            let Some(vm) = state.vms.get(self.id).cloned() else {
                return Box::pin(self.abandon(&stop)).await;
            };
            if self.shared.host_shutdown.is_cancelled() && !self.awaits_final_save(&state, &vm) {
                // Its exit must not be reported, so that it starts again when the host returns.
                drop(state);
                stop.cancelled().await;
                return Ok(());
            }
            let step = decide(&state, &vm, &self.observe(&state, &vm));
            match step {
                VmStep::Finish => return Ok(()),
                VmStep::Abandon => return Box::pin(self.abandon(&stop)).await,
                VmStep::Wait | VmStep::Retry => {
                    // Do not hold the state while waiting: it would keep all its objects alive.
                    drop(state);
                    self.wait(&vm, &stop, std::future::pending()).await?;
                }
                VmStep::AwaitLease => {
                    drop(state);
                    Box::pin(self.wait_for_lease(&stop)).await?;
                }
                VmStep::AwaitImages => {
                    drop(state);
                    Box::pin(self.await_images(&vm, &stop)).await?;
                }
                VmStep::AwaitVolumes => {
                    drop(state);
                    Box::pin(self.await_volumes(&vm, &stop)).await?;
                }
                VmStep::AwaitPredecessors => {
                    drop(state);
                    Box::pin(self.await_predecessors(vm.power.generation(), &stop)).await?;
                }
                VmStep::Start if Box::pin(self.verify_images(&state, &vm)).await => {}
                VmStep::Start => Box::pin(self.start(state, &vm, lease_epoch, &stop)).await?,
                step => {
                    drop(state);
                    Box::pin(self.act(step, &vm, &stop)).await?;
                }
            }
        }
    }

    /// Without the announcement, the report of its exit would say that the guest has powered itself off for good.
    fn awaits_final_save(&self, state: &State, vm: &Vm) -> bool {
        let is_announced = state.nodes.get(self.shared.options.node).is_some_and(|node| node.is_shutting_down);
        is_announced && needs_final_save(vm)
    }

    /// Collects the input of [`decide`].
    fn observe(&mut self, state: &State, vm: &Vm) -> Observed {
        let node = self.shared.options.node;
        let has_lease = self.shared.lease.is_held();
        if vm.power.run().fenced && vm.power.actual() == ActualState::Starting {
            self.shared.lease.require();
        }
        let process = if let Some((generation, exit)) = self.known_exit() {
            ObservedVm::Exited { generation, exit: exit.clone() }
        } else if let Some(owned) = &mut self.owned {
            ObservedVm::Alive(owned.observe(state, vm, node))
        } else {
            ObservedVm::Absent
        };
        let migration_epoch = self.owned.as_ref().map(|owned| owned.migration_epoch);
        Observed { node, has_lease, overdue_generation: self.overdue_generation, migration_epoch, process }
    }

    async fn act(&mut self, step: VmStep, vm: &Vm, stop: &CancellationToken) -> Result<(), String> {
        let instance = || self.owned.as_ref().map(|owned| owned.instance.clone());
        match step {
            VmStep::ReplaceTap => {
                self.owned.iter_mut().for_each(|owned| owned.tap = TapState::Replacing);
                Ok(())
            }
            VmStep::PowerDown => while_connected(instance(), self.power_down(vm)).await,
            VmStep::AwaitDependents => while_connected(instance(), self.await_dependents(stop)).await,
            VmStep::ReportEarlierExit => self.report_earlier_exit(vm, stop).await,
            VmStep::Kill => self.kill().await,
            VmStep::Pause | VmStep::Resume => while_connected(instance(), self.set_running(stop)).await,
            VmStep::Release(report) => self.release(vm, report, stop).await,
            VmStep::Report(VmReport::Resumed) if vm.power.is_guest_ready() => {
                self.configure_devices(vm, false).await;
                self.report(vm.power.generation(), VmReport::Resumed).await
            }
            VmStep::Report(report) => self.report(vm.power.generation(), report).await,
            VmStep::ReportCondition(condition) => self.set_condition(condition).await,
            VmStep::Remove => self.remove(vm, stop).await,
            VmStep::FetchDisk => self.fetch_disk(vm, stop).await,
            VmStep::GrowDisk(bytes) => while_connected(instance(), self.grow_disk(bytes, stop)).await,
            VmStep::DiskJob(job) => self.run_disk_job(vm, job, stop).await,
            VmStep::Devices(change) => self.change_devices(vm, change, stop).await,
            VmStep::Send(migration) => self.send(vm, migration, stop).await,
            VmStep::Receive(migration) => self.receive(vm, migration, stop).await,
            VmStep::Start
            | VmStep::Wait
            | VmStep::AwaitLease
            | VmStep::AwaitImages
            | VmStep::AwaitVolumes
            | VmStep::AwaitPredecessors
            | VmStep::Retry
            | VmStep::Finish
            | VmStep::Abandon => Ok(()),
        }
    }

    /// Waits until the VM satisfies `predicate` in the replicated state, or is deleted.
    async fn wait_until(&self, predicate: impl Fn(&Vm) -> bool) {
        while self.shared.engine.state().vms.get(self.id).is_some_and(|vm| !predicate(vm)) {
            self.changed.notified().await;
        }
    }

    fn set_exited(&mut self, exit: VmExit) {
        if let Some(owned) = &mut self.owned {
            owned.exit = Some(Box::new(owned.classify(exit)));
        }
    }

    /// The generation and exit of a process that is known to have exited.
    fn known_exit(&self) -> Option<(u64, &VmExit)> {
        match &self.owned {
            Some(owned) => owned.exit.as_deref().map(|exit| (owned.generation, exit)),
            None => self.unreported_exit.as_deref().map(|(generation, exit)| (*generation, exit)),
        }
    }

    /// Was the VM deleted, or started on another node while this one was unreachable?
    fn is_elsewhere(&self) -> bool {
        self.shared.engine.state().vms.get(self.id).is_none_or(|vm| !vm.power.is_on(self.shared.options.node))
    }

    /// Waits until the VM changes, its process exits, its guest responds, a task fails, a deadline passes or `work`
    /// is done. The handlers are boxed to keep this long-lived future small.
    async fn wait(&mut self, vm: &Vm, stop: &CancellationToken, work: impl Future<Output = ()>) -> Result<(), String> {
        self.follow_cloud_init(vm);
        self.follow_service(vm);
        self.forget_ended_shares(vm);
        let now = Instant::now();
        let retry = vm.power.retries().due_ms.filter(|_| self.owned.is_none()).map(|at_ms| {
            // Measured from the failure on this host's monotonic clock, so that other nodes' clocks do not matter.
            now + Duration::from_millis(at_ms.saturating_sub(vm.changed.millis()))
        });
        let (exit, ready, reset, deadline) = match &self.owned {
            Some(owned) => {
                let watched = owned.instance.clone();
                (
                    Some(async move { watched.exited().await }),
                    guest::next_answer(owned, vm),
                    owned.reset_or_failure(),
                    owned.deadline.filter(|_| owned.is_stopping()),
                )
            }
            None => (None, None, std::future::pending().boxed(), None),
        };
        tokio::select! {
            () = self.changed.notified() => Ok(()),
            () = stop.cancelled() => Ok(()),
            () = work => Ok(()),
            exit = or_pending(exit) => {
                self.set_exited(exit);
                Ok(())
            }
            () = self.tap_lost() => {
                blixard_util::warn!(vm = %self.id, "another program deleted the vm's tap; the guest has no network");
                self.owned.iter_mut().for_each(|owned| owned.tap = TapState::Lost);
                Ok(())
            }
            () = self.devices_disturbed(vm) => {
                if let Some(owned) = &mut self.owned {
                    owned.has_devices = false;
                    owned.device_retry = None;
                }
                Ok(())
            }
            error = self.next_boot_warning(vm) => Box::pin(self.set_error(error.to_owned())).await,
            event = self.next_write_event() => Box::pin(self.on_write_event(event)).await,
            ready = or_pending(ready) => Box::pin(self.on_guest_ready(vm, ready)).await,
            resets = reset => Box::pin(self.on_guest_reset(vm, resets?)).await,
            () = sleep_until(deadline.or(retry)) => match retry {
                Some(_) => Box::pin(self.report(vm.power.generation(), VmReport::RetryDue)).await,
                None => Ok(()),
            },
        }
    }

    /// Resolves when the owned process loses its tap.
    fn tap_lost(&self) -> BoxFuture<'_, ()> {
        match &self.owned {
            Some(owned) if owned.tap == TapState::Intact => network::tap_lost(&self.shared.network, self.id).boxed(),
            _ => std::future::pending().boxed(),
        }
    }

    /// Waits for the retry delay or a change to the VM. Returns true if the actor must stop.
    async fn wait_to_retry(&self, stop: &CancellationToken) -> bool {
        tokio::select! {
            () = stop.cancelled() => return true,
            () = self.changed.notified() => {}
            () = tokio::time::sleep(VM_RETRY_DELAY) => {}
        }
        false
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
}

/// Runs a step that retries. On a broken connection it never would succeed, so the actor fails and connects again.
async fn while_connected(
    instance: Option<Arc<dyn Instance>>,
    step: impl Future<Output = Result<(), String>>,
) -> Result<(), String> {
    tokio::select! {
        biased;
        done = step => done,
        failure = or_pending(instance.as_deref().map(Instance::failed)) => Err(failure),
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
    const ACTOR_BYTES_MAX: usize = 1_160;

    fn future_size<F: Future>(_: impl FnOnce(VmActor, CancellationToken) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn an_idle_actor_is_small() {
        let bytes = future_size(VmActor::run);
        assert!(bytes <= ACTOR_BYTES_MAX, "{bytes} bytes");
    }
}
