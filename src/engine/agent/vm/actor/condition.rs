//! What is said in a VM's `error` while something lasts, and taken back when it is over. It is known by how it ends,
//! also by the daemon's next life.

use super::VmActor;
use crate::engine::agent::images::STARTS_WITH_IMAGE;
use crate::engine::state::{Vm, VmReport};
use std::sync::Arc;

/// Of a machine that does not answer whoever asks it.
pub(super) const ASKED_AGAIN: &str = "; it is asked again, or kill the vm";
/// Of a record that can't be read.
pub(super) const TRIED_AGAIN: &str = "; it is tried again";
/// Of a process that can't be ended.
pub(crate) const BEFORE_IT_IS_GONE: &str = " before it is gone";
/// Of a VM whose task was given up.
pub(crate) const START_ANEW: &str = ", or start the node anew";

const PASSES: [&str; 5] = [ASKED_AGAIN, TRIED_AGAIN, BEFORE_IT_IS_GONE, START_ANEW, STARTS_WITH_IMAGE];

impl VmActor {
    /// Sets the VM's `error`, unless it already has this message. An empty message clears it.
    pub(super) async fn set_condition(&self, message: String) -> Result<(), String> {
        let state = self.shared.engine.state();
        let is_unchanged = |vm: &Vm| vm.error.as_deref().unwrap_or_default() == message;
        let Some(vm) = state.vm(self.id).filter(|vm| !is_unchanged(vm)) else { return Ok(()) };
        let generation = vm.generation;
        drop(state);
        self.report(generation, VmReport::Trouble { message }).await
    }

    /// Clears the VM's `error` if it describes a transient condition.
    pub(super) async fn clear_condition(&self) -> Result<(), String> {
        let state = self.shared.engine.state();
        let is_transient = |error: &Arc<str>| PASSES.iter().any(|end| error.ends_with(end));
        let is_ours = |vm: &Arc<Vm>| vm.error.as_ref().is_some_and(is_transient);
        if state.vm(self.id).is_some_and(is_ours) { self.set_condition(String::new()).await } else { Ok(()) }
    }
}
