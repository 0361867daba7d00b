//! What an actor does first: it finds out what a former life of the daemon has left of its VM, and takes it back or ends it.

use super::condition::{ASKED_AGAIN, TRIED_AGAIN};
use super::{VM_RETRY_DELAY, VmActor, with_timeout};
use crate::engine::agent::vm::record::{VmRecord, is_corrupt};
use crate::engine::agent::vm::start::{SearchScope, release};
use crate::engine::host::fence_deadline::was_fenced;
use crate::engine::hypervisor::{HypervisorError, VmExit};
use crate::engine::state::{ActualState, Vm};
use crate::util::mutants::{Mutant, injected};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl VmActor {
    /// Takes back what a former life started, or clears up what is left of it.
    pub(super) async fn recover(&mut self, stop: &CancellationToken) -> Result<(), String> {
        // A former actor may have held a machine, and did not see its end.
        self.shared.instances().remove(&self.id);
        if injected(Mutant::RecordIgnored) {
            return Ok(());
        }
        let read = loop {
            match self.shared.records.read(self.id.0) {
                Err(error) if !is_corrupt(&error) => {
                    // Want of a descriptor or of luck with the disk: its guest may be in the best of health.
                    self.set_condition(format!("its record can't be read: {error}{TRIED_AGAIN}")).await?;
                    if self.wait_to_retry(stop).await {
                        return Ok(());
                    }
                }
                read => break read,
            }
        };
        let (process, scope) = match read {
            // A start looks for itself.
            Ok(None) if self.is_starting_here() => return Ok(()),
            // One that was cut off may have left a process that could not be ended.
            Ok(None) => return self.ensure_terminated(None, SearchScope::Known, stop).await.map(drop),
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
                tracing::warn!(vm = %self.id, %error, "its record is damaged, so what runs is ended");
                (None, SearchScope::Everywhere)
            }
        };
        // How it ended is to be reported before it is forgotten.
        if self.ensure_terminated(process.as_ref(), scope, stop).await? && self.unreported_exit.is_none() {
            release(&self.shared, self.id.0).await;
        }
        Ok(())
    }

    /// Takes back the machine of a record. Some: it can't be, and what there is of it is to be ended. A machine that does not
    /// answer is left alone and asked again, as long as it is wanted: its guest may be in the best of health.
    async fn adopt(&mut self, record: &VmRecord, stop: &CancellationToken) -> Result<Option<SearchScope>, String> {
        let VmRecord { machine, process, .. } = record;
        if machine.fence.as_ref().is_some_and(|fence| !self.shared.lease.governs(fence)) {
            tracing::warn!(vm = %self.id, "its fence looks at a deadline that is not this node's, so it is ended");
            return Ok(Some(SearchScope::Everywhere));
        }
        loop {
            let reason = match with_timeout(self.shared.hypervisor.adopt(machine, process.as_ref())).await {
                Ok(instance) => {
                    tracing::info!(vm = %self.id, generation = machine.generation, "taken back");
                    self.take_ownership(machine.generation, instance).await;
                    self.clear_condition().await?;
                    return Ok(None);
                }
                Err(HypervisorError::Gone) => return Ok(Some(SearchScope::Known)),
                Err(error) => error.to_string(),
            };
            if !self.should_keep_running(machine.generation) {
                tracing::warn!(vm = %self.id, reason, "its machine can't be taken back and is ended");
                return Ok(Some(SearchScope::Everywhere));
            }
            self.set_condition(format!("its machine does not let itself be taken back: {reason}{ASKED_AGAIN}")).await?;
            if self.wait_to_retry(stop).await {
                return Ok(None);
            }
        }
    }

    /// Until it is worth another try; true: the actor is to end.
    pub(super) async fn wait_to_retry(&self, stop: &CancellationToken) -> bool {
        tokio::select! {
            () = stop.cancelled() => return true,
            () = self.changed.notified() => {}
            () = tokio::time::sleep(VM_RETRY_DELAY) => {}
        }
        false
    }

    /// Is it to be started next?
    fn is_starting_here(&self) -> bool {
        let state = self.shared.engine.state();
        state
            .vm(self.id)
            .is_some_and(|vm| vm.actual == ActualState::Starting && vm.node == Some(self.shared.options.node))
    }

    /// Is this generation to go on?
    fn should_keep_running(&self, generation: u64) -> bool {
        let state = self.shared.engine.state();
        let is_active =
            |vm: &Arc<Vm>| matches!(vm.actual, ActualState::Starting | ActualState::Running | ActualState::Paused);
        let is_local = |vm: &Arc<Vm>| vm.node == Some(self.shared.options.node);
        state.vm(self.id).is_some_and(|vm| vm.generation == generation && is_active(vm) && is_local(vm))
    }
}
