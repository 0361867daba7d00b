//! Adoption: an actor's first step. It finds the VM process left by a previous run of the daemon, and adopts or kills
//! it.

use super::{VmActor, with_timeout};
use crate::record::{VmRecord, is_corrupt};
use crate::vm::teardown::{SearchScope, release};
use blixard_engine::condition::Condition;
use blixard_engine_host::fence_deadline::was_fenced;
use blixard_engine_hypervisor::{HypervisorError, VmExit};
use blixard_engine_state::{ActualState, Vm};
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl VmActor {
    /// Adopts the process that a previous run started, or cleans up after it.
    pub(super) async fn recover(&mut self, stop: &CancellationToken) -> Result<(), String> {
        // A previous actor may have died while it owned an instance.
        self.shared.instances.remove(self.id);
        self.fail_unfinished_migration().await?;
        if injected(Mutant::RecordIgnored) {
            return Ok(());
        }
        let read = loop {
            match self.shared.records.read(self.id.0) {
                Err(error) if !is_corrupt(&error) => {
                    // A transient error, such as running out of descriptors or a disk failure. The guest may be
                    // healthy.
                    self.set_condition(Condition::RecordUnreadable { reason: error.to_string() }).await?;
                    if self.wait_to_retry(stop).await {
                        return Ok(());
                    }
                }
                read => break read,
            }
        };
        let (process, scope) = match read {
            // The start checks for leftover processes itself.
            Ok(None) if self.is_starting_here() => return Ok(()),
            // An interrupted start may have left a process that could not be killed.
            Ok(None) => return self.ensure_terminated(None, SearchScope::Known, stop).await.map(drop),
            // The copy that a migration has left behind. Its exit is not the VM's.
            Ok(Some(record)) if !self.is_in_epoch(record.machine.migration_epoch) => {
                (record.process, SearchScope::Everywhere)
            }
            // Its guest has not run, and may be partly loaded.
            Ok(Some(record))
                if record.machine.is_resumed
                    && self.shared.volumes.vm(self.id).is_ok_and(|vm| vm.power.resume().is_some()) =>
            {
                (record.process, SearchScope::Everywhere)
            }
            Ok(Some(record)) => match self.adopt(&record, stop).await? {
                Some(scope) => {
                    let fenced = || was_fenced(&record.machine.run_dir).then_some(VmExit::Fenced);
                    let exit = record.exit.or_else(fenced);
                    self.unreported_exit = exit.map(|exit| Box::new((record.machine.generation, exit)));
                    (record.process, scope)
                }
                None => return Ok(()),
            },
            Err(error) => {
                blixard_util::warn!(vm = %self.id, %error, "the record is corrupt; killing the vm's processes");
                (None, SearchScope::Everywhere)
            }
        };
        // Keep the record until the exit has been reported.
        if self.ensure_terminated(process.as_ref(), scope, stop).await? && self.unreported_exit.is_none() {
            release(&self.shared, self.id.0).await;
        }
        Ok(())
    }

    /// Adopts the process in a record. Returns `Some` with the search scope if adoption is impossible and any remains
    /// must be killed.
    ///
    /// An unresponsive VM is left running and retried for as long as it should run, because its guest may be healthy.
    async fn adopt(&mut self, record: &VmRecord, stop: &CancellationToken) -> Result<Option<SearchScope>, String> {
        let VmRecord { machine, process, .. } = record;
        if machine.fence.as_ref().is_some_and(|fence| !self.shared.lease.governs(fence)) {
            blixard_util::warn!(vm = %self.id, "the vm's fence watches a deadline that is not this node's; killing it");
            return Ok(Some(SearchScope::Everywhere));
        }
        loop {
            let adopted = async {
                let instance = self.shared.hypervisor.adopt(machine, process.as_ref()).await?;
                instance.abort_migration().await.map(|()| instance)
            };
            let reason = match with_timeout(adopted).await {
                Ok(instance) => {
                    blixard_util::info!(vm = %self.id, generation = machine.generation, "adopted");
                    self.take_ownership(machine, instance).await;
                    if machine.is_incoming {
                        self.confirm_disk().await?;
                    }
                    self.clear_condition().await?;
                    return Ok(None);
                }
                Err(HypervisorError::Gone) => return Ok(Some(SearchScope::Known)),
                Err(error) => error.to_string(),
            };
            if !self.should_keep_running(machine.generation) {
                blixard_util::warn!(vm = %self.id, reason, "cannot adopt the vm's process; killing it");
                return Ok(Some(SearchScope::Everywhere));
            }
            self.set_condition(Condition::AdoptionFailed { reason }).await?;
            if self.wait_to_retry(stop).await {
                return Ok(None);
            }
        }
    }

    /// Is the VM about to start on this node?
    fn is_starting_here(&self) -> bool {
        let state = self.shared.engine.state();
        state
            .vms
            .get(self.id)
            .is_some_and(|vm| vm.power.actual() == ActualState::Starting && vm.power.is_on(self.shared.options.node))
    }

    /// Should this generation keep running on this node?
    pub(super) fn should_keep_running(&self, generation: u64) -> bool {
        let state = self.shared.engine.state();
        let is_active = |vm: &Arc<Vm>| {
            matches!(vm.power.actual(), ActualState::Starting | ActualState::Running | ActualState::Paused)
        };
        let is_local = |vm: &Arc<Vm>| vm.power.is_on(self.shared.options.node);
        state.vms.get(self.id).is_some_and(|vm| vm.power.generation() == generation && is_active(vm) && is_local(vm))
    }
}
