//! Changes of a spec that wait for the next boot. A sleeping VM takes the common ones without waking, and resumes with
//! the values that it was saved with.

use crate::rules::{RULES_CALLS, Rules};
use crate::volume::snapshot::memory::memory_being_saved;
use crate::{Allocation, State, Vm, VmDraft, VmSpec};
use blixard_text::Refusal;
use std::sync::Arc;

impl Vm {
    /// The spec that its saved memory needs, if that is no longer its own.
    pub(crate) fn resuming_spec(&self) -> Option<Arc<VmSpec>> {
        let saved = &self.power.resume.as_ref().filter(|resume| resume.memory.has_older_spec)?.memory.spec;
        let spec = with_settings_of(self, saved);
        spec.pending_changes(&self.spec, Rules::new(RULES_CALLS)).is_some().then(|| spec.into())
    }

    /// The memory and CPUs of its next process.
    pub(crate) fn size_at_start(&self) -> Allocation {
        // The stand-in by which a stopped VM's disk is placed has no size.
        let has_size = self.spec.cpus > 0;
        self.resuming_spec().as_ref().filter(|_| has_size).unwrap_or(&self.spec).size()
    }
}

impl VmDraft {
    /// Refuses a change that its saved memory would not fit, unless the change can wait.
    pub(crate) fn fit_change_to_memory(&mut self, rules: Rules) -> Result<(), Refusal> {
        let Err(refusal) = self.check_fits_memory(rules) else { return Ok(()) };
        let saved = self.power.resume.as_ref().map(|resume| &*resume.memory).or(memory_being_saved(self));
        // A stop may have turned the sleep into a suspend since the first change.
        let Some(saved) =
            saved.filter(|saved| rules.defers_changes_of_sleepers() && (saved.is_sleep || saved.has_older_spec))
        else {
            return Err(refusal);
        };
        Vm { spec: with_settings_of(self, &saved.spec).into(), ..Vm::clone(self) }.check_fits_memory(rules)?;
        let vm: &mut Vm = self;
        let being_saved = vm.volume.snapshots.last_mut().and_then(|snapshot| snapshot.memory.as_mut());
        if let Some(memory) = vm.power.resume.as_mut().map(|resume| &mut resume.memory).or(being_saved) {
            Arc::make_mut(memory).has_older_spec = true;
        }
        Ok(())
    }
}

/// The attributes that its guest does not have yet.
pub fn next_start(vm: &Vm, rules: Rules) -> Option<String> {
    if vm.power.is_active() {
        return vm.power.run.started_spec.as_ref()?.pending_changes(&vm.spec, rules);
    }
    vm.resuming_spec()?.pending_changes(&vm.spec, rules)
}

/// Like [`next_start`], with the secrets that have new values.
pub fn next_start_with_secrets(vm: &Vm, state: &State) -> Option<String> {
    let mut parts = Vec::from_iter(next_start(vm, state.rules()));
    for secret in vm.rotated_secrets(state) {
        let word = format!("secret={secret}");
        if !parts.iter().any(|part| part.contains(&word)) {
            parts.push(word);
        }
    }
    (!parts.is_empty()).then(|| parts.join(" "))
}

/// Like [`next_start`], without a disk that is growing now.
pub(crate) fn needs_restart_for(vm: &Vm, rules: Rules) -> Option<String> {
    let Some(bytes) = vm.disk_to_grow() else { return next_start(vm, rules) };
    VmSpec { disk_bytes: Some(bytes), ..vm.effective_spec().clone() }.pending_changes(&vm.spec, rules)
}

/// Its spec, with the saved values of the attributes that can wait. The others decide which nodes can start it.
fn with_settings_of(vm: &Vm, saved: &VmSpec) -> VmSpec {
    let mut all_saved = VmSpec::clone(&vm.spec);
    VmSpec::ATTRIBUTES.copy_fixed_at_start(&mut all_saved, saved);
    VmSpec {
        image: if vm.boot.is_container() { all_saved.image } else { vm.spec.image.clone() },
        cpus: all_saved.cpus,
        memory_bytes: all_saved.memory_bytes,
        service: all_saved.service,
        ..VmSpec::clone(&vm.spec)
    }
}
