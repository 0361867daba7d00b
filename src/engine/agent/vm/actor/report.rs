//! An actor's reports to the log.

use super::VmActor;
use super::cleanup::kill_message;
use crate::vm::decide::exit_report;
use crate::vm::teardown::KillError;
use blixard_engine::SHOW_EXIT_DELAY;
use blixard_engine::condition::Condition;
use blixard_engine_hypervisor::VmExit;
use blixard_engine_state::{Command, Vm, VmReport};
use blixard_text::{Code, Refusal};
use std::convert::Infallible;
use std::sync::Arc;

impl VmActor {
    /// Submits a report. A report rejected as stale is not an error: the actor decides again.
    pub(super) async fn report(&self, generation: u64, report: VmReport) -> Result<(), String> {
        let command = Command::VmReport { vm: self.id, generation, report };
        let reported = async {
            tokio::select! {
                biased;
                result = self.shared.report(command) => result,
                never = self.show_exit() => match never {},
            }
        };
        match Box::pin(reported).await {
            Ok(()) | Err(Refusal { code: Code::Stale | Code::NotFound, .. }) => Ok(()),
            // A node that was frozen may report on a VM that has since moved.
            Err(Refusal { code: Code::Denied, .. }) if self.is_elsewhere() => Ok(()),
            Err(refusal) => Err(format!("a report was refused: {refusal}")),
        }
    }

    /// Shows the exit of the VM's process while a report blocks the actor, which could not report the exit then.
    async fn show_exit(&self) -> Infallible {
        // A fence fires only after commits have been failing for most of a lease.
        if !matches!(self.known_exit(), Some((_, VmExit::Fenced))) {
            tokio::time::sleep(SHOW_EXIT_DELAY).await;
        }
        let (generation, exit) = match (self.known_exit(), &self.owned) {
            (Some((generation, exit)), _) => (generation, exit.clone()),
            (None, Some(owned)) => (owned.generation, owned.classify(owned.instance.exited().await)),
            (None, None) => std::future::pending().await,
        };
        let report = match kill_message(&exit) {
            Some(message) => Some(VmReport::Failed { message, may_retry: true }),
            None => self.shared.engine.state().vms.get(self.id).map(|vm| exit_report(vm, &exit)),
        };
        if let Some(report) = report {
            self.shared.engine.show_exit(Command::VmReport { vm: self.id, generation, report });
        }
        std::future::pending().await
    }

    /// Makes the condition the VM's `error`, unless it is already.
    pub(super) async fn set_condition(&self, condition: Condition) -> Result<(), String> {
        let state = self.shared.engine.state();
        let Some(vm) = state.vms.get(self.id).filter(|vm| !condition.is_shown_by(vm)) else { return Ok(()) };
        let (generation, report) = (vm.power.generation(), condition.report());
        drop(state);
        self.report(generation, report).await
    }

    pub(super) async fn set_kill_error(&self, error: KillError) -> Result<(), String> {
        match error {
            KillError::Survivor(condition) => self.set_condition(condition).await,
            KillError::Scan(error) => self.set_error(error.to_string()).await,
        }
    }

    /// Clears the VM's `error` if it is a condition.
    pub(super) async fn clear_condition(&self) -> Result<(), String> {
        let has_condition = |vm: &Arc<Vm>| vm.power.condition().is_some();
        if self.shared.engine.state().vms.get(self.id).is_some_and(has_condition) {
            self.set_error(String::new()).await?;
        }
        Ok(())
    }

    /// Sets the VM's `error`, unless it already has this message. An empty message clears it.
    pub(super) async fn set_error(&self, message: String) -> Result<(), String> {
        let state = self.shared.engine.state();
        let is_unchanged = |vm: &Vm| vm.power.error().unwrap_or_default() == message;
        let Some(vm) = state.vms.get(self.id).filter(|vm| !is_unchanged(vm)) else { return Ok(()) };
        let generation = vm.power.generation();
        drop(state);
        self.report(generation, VmReport::Trouble { message }).await
    }
}
