//! An actor's reports to the log.

use super::VmActor;
use crate::engine::agent::condition::{Condition, is_condition};
use crate::engine::state::{Command, Vm, VmReport};
use crate::text::{Code, Refusal};
use std::sync::Arc;

impl VmActor {
    /// Submits a report. A report rejected as stale is not an error: the actor decides again.
    pub(super) async fn report(&self, generation: u64, report: VmReport) -> Result<(), String> {
        let command = Command::VmReport { vm: self.id, generation, report };
        match self.shared.report(command).await {
            Ok(()) | Err(Refusal { code: Code::Stale | Code::NotFound, .. }) => Ok(()),
            // A node that was frozen may report on a VM that has since moved.
            Err(Refusal { code: Code::Denied, .. }) if self.is_elsewhere() => Ok(()),
            Err(refusal) => Err(format!("a report was refused: {refusal}")),
        }
    }

    pub(super) async fn set_condition(&self, condition: Condition) -> Result<(), String> {
        self.set_error(condition.to_string()).await
    }

    /// Clears the VM's `error` if it is a condition.
    pub(super) async fn clear_condition(&self) -> Result<(), String> {
        let has_condition = |vm: &Arc<Vm>| vm.error.as_deref().is_some_and(is_condition);
        if self.shared.engine.state().vms.get(self.id).is_some_and(has_condition) {
            self.set_error(String::new()).await?;
        }
        Ok(())
    }

    /// Sets the VM's `error`, unless it already has this message. An empty message clears it.
    pub(super) async fn set_error(&self, message: String) -> Result<(), String> {
        let state = self.shared.engine.state();
        let is_unchanged = |vm: &Vm| vm.error.as_deref().unwrap_or_default() == message;
        let Some(vm) = state.vms.get(self.id).filter(|vm| !is_unchanged(vm)) else { return Ok(()) };
        let generation = vm.generation;
        drop(state);
        self.report(generation, VmReport::Trouble { message }).await
    }
}
