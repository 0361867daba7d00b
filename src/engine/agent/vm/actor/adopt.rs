//! What an actor does first: it finds out what a former life of the daemon has left of its VM, and takes it back or ends it.

use super::condition::{ASKED_AGAIN, TRIED_AGAIN};
use super::{ASKED_AGAIN_AFTER, Actor, in_time};
use crate::engine::agent::vm::record::{MachineRecord, is_damaged};
use crate::engine::agent::vm::start::{Look, release};
use crate::engine::host::fence_deadline::was_fenced;
use crate::engine::hypervisor::{Exit, HypervisorError};
use crate::engine::state::{Actual, Vm};
use crate::util::mutants::{Mutant, planted};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl Actor {
    /// Takes back what a former life started, or clears up what is left of it.
    pub(super) async fn find(&mut self, stop: &CancellationToken) -> Result<(), String> {
        // A former actor may have held a machine, and did not see its end.
        self.shared.instances().remove(&self.id);
        if planted(Mutant::RecordIgnored) {
            return Ok(());
        }
        let read = loop {
            match self.shared.records.read(self.id.0) {
                Err(error) if !is_damaged(&error) => {
                    // Want of a descriptor or of luck with the disk: its guest may be in the best of health.
                    self.trouble(format!("its record can't be read: {error}{TRIED_AGAIN}")).await?;
                    if self.waits(stop).await {
                        return Ok(());
                    }
                }
                read => break read,
            }
        };
        let (process, look) = match read {
            // A start looks for itself.
            Ok(None) if self.begins() => return Ok(()),
            // One that was cut off may have left a process that could not be ended.
            Ok(None) => return self.surely_ended(None, Look::Known, stop).await.map(drop),
            Ok(Some(record)) => match self.take_back(&record, stop).await? {
                Some(look) => {
                    let fenced = || was_fenced(&record.machine.run_dir).then_some(Exit::Fenced);
                    let exit = record.exit.or_else(fenced);
                    self.former = exit.map(|exit| Box::new((record.machine.generation, exit)));
                    (record.process, look)
                }
                None => return Ok(()),
            },
            Err(error) => {
                tracing::warn!(vm = %self.id, %error, "its record is damaged, so what runs is ended");
                (None, Look::Everywhere)
            }
        };
        // How it ended is to be reported before it is forgotten.
        if self.surely_ended(process.as_ref(), look, stop).await? && self.former.is_none() {
            release(&self.shared, self.id.0).await;
        }
        Ok(())
    }

    /// Takes back the machine of a record. Some: it can't be, and what there is of it is to be ended. A machine that does not
    /// answer is left alone and asked again, as long as it is wanted: its guest may be in the best of health.
    async fn take_back(&mut self, record: &MachineRecord, stop: &CancellationToken) -> Result<Option<Look>, String> {
        let MachineRecord { machine, process, .. } = record;
        if machine.fence.as_ref().is_some_and(|fence| !self.shared.lease.governs(fence)) {
            tracing::warn!(vm = %self.id, "its fence looks at a deadline that is not this node's, so it is ended");
            return Ok(Some(Look::Everywhere));
        }
        loop {
            let why = match in_time(self.shared.hypervisor.adopt(machine, process.as_ref())).await {
                Ok(instance) => {
                    tracing::info!(vm = %self.id, generation = machine.generation, "taken back");
                    self.hold(machine.generation, instance).await;
                    self.trouble_is_over().await?;
                    return Ok(None);
                }
                Err(HypervisorError::Gone) => return Ok(Some(Look::Known)),
                Err(error) => error.to_string(),
            };
            if !self.wants_running(machine.generation) {
                tracing::warn!(vm = %self.id, why, "its machine can't be taken back and is ended");
                return Ok(Some(Look::Everywhere));
            }
            self.trouble(format!("its machine does not let itself be taken back: {why}{ASKED_AGAIN}")).await?;
            if self.waits(stop).await {
                return Ok(None);
            }
        }
    }

    /// Until it is worth another try; true: the actor is to end.
    pub(super) async fn waits(&self, stop: &CancellationToken) -> bool {
        tokio::select! {
            () = stop.cancelled() => return true,
            () = self.changed.notified() => {}
            () = tokio::time::sleep(ASKED_AGAIN_AFTER) => {}
        }
        false
    }

    /// Is it to be started next?
    fn begins(&self) -> bool {
        let state = self.shared.engine.state();
        state.vm(self.id).is_some_and(|vm| vm.actual == Actual::Starting && vm.node == Some(self.shared.options.node))
    }

    /// Is this generation to go on?
    fn wants_running(&self, generation: u64) -> bool {
        let state = self.shared.engine.state();
        let goes_on = |vm: &Arc<Vm>| matches!(vm.actual, Actual::Starting | Actual::Running | Actual::Paused);
        let here = |vm: &Arc<Vm>| vm.node == Some(self.shared.options.node);
        state.vm(self.id).is_some_and(|vm| vm.generation == generation && goes_on(vm) && here(vm))
    }
}
