//! What is said in a VM's `error` while something lasts, and taken back when it is over. It is known by how it ends, also by the daemon's next life.

use super::Actor;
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

impl Actor {
    /// A line in the VM's `error`, unless it is there already. Empty: there is none.
    pub(super) async fn trouble(&self, sentence: String) -> Result<(), String> {
        let state = self.shared.engine.state();
        let says = |vm: &Vm| vm.error.as_deref().unwrap_or_default() == sentence;
        let Some(vm) = state.vm(self.id).filter(|vm| !says(vm)) else { return Ok(()) };
        let generation = vm.generation;
        drop(state);
        self.report(generation, VmReport::Trouble { sentence }).await
    }

    /// It does again what it is told, or is gone: what was said of that is taken back.
    pub(super) async fn trouble_is_over(&self) -> Result<(), String> {
        let state = self.shared.engine.state();
        let passes = |error: &Arc<str>| PASSES.iter().any(|end| error.ends_with(end));
        let is_ours = |vm: &Arc<Vm>| vm.error.as_ref().is_some_and(passes);
        if state.vm(self.id).is_some_and(is_ours) { self.trouble(String::new()).await } else { Ok(()) }
    }
}
