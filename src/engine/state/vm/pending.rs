//! Changes of a spec that wait for the next boot. A sleeping VM takes the common ones without waking, and resumes with
//! the values that it was saved with.

use crate::rules::{RULES_CALLS, Rules};
use crate::{Allocation, State, Vm, VmSpec};
use blixard_text::Refusal;
use std::sync::Arc;

impl Vm {
    /// The attributes that its guest does not have yet.
    pub fn next_start(&self, rules: Rules) -> Option<String> {
        if self.is_active() {
            return self.run.started_spec.as_ref()?.pending_changes(&self.spec, rules);
        }
        self.resuming_spec()?.pending_changes(&self.spec, rules)
    }

    /// Like [`Vm::next_start`], with the secrets that have new values.
    pub fn next_start_with_secrets(&self, state: &State) -> Option<String> {
        let mut parts = Vec::from_iter(self.next_start(state.rules()));
        for secret in self.rotated_secrets(state) {
            let word = format!("secret={secret}");
            if !parts.iter().any(|part| part.contains(&word)) {
                parts.push(word);
            }
        }
        (!parts.is_empty()).then(|| parts.join(" "))
    }

    /// Like [`Vm::next_start`], without a disk that is growing now.
    pub(crate) fn needs_restart_for(&self, rules: Rules) -> Option<String> {
        let Some(bytes) = self.disk_to_grow() else { return self.next_start(rules) };
        VmSpec { disk_bytes: Some(bytes), ..self.effective_spec().clone() }.pending_changes(&self.spec, rules)
    }

    /// The spec that its saved memory needs, if that is no longer its own.
    pub(crate) fn resuming_spec(&self) -> Option<Arc<VmSpec>> {
        let saved = &self.resume.as_ref().filter(|resume| resume.memory.has_older_spec)?.memory.spec;
        let spec = self.with_settings_of(saved);
        spec.pending_changes(&self.spec, Rules::new(RULES_CALLS)).is_some().then(|| spec.into())
    }

    /// The memory and CPUs of its next process.
    pub(crate) fn size_at_start(&self) -> Allocation {
        // The stand-in by which a stopped VM's disk is placed has no size.
        let has_size = self.spec.cpus > 0;
        self.resuming_spec().as_ref().filter(|_| has_size).unwrap_or(&self.spec).size()
    }

    /// Refuses a change that its saved memory would not fit, unless the change can wait.
    pub(crate) fn fit_change_to_memory(&mut self, rules: Rules) -> Result<(), Refusal> {
        let Err(refusal) = self.check_fits_memory(rules) else { return Ok(()) };
        let saved = self.resume.as_ref().map(|resume| &*resume.memory).or(self.memory_being_saved());
        // A stop may have turned the sleep into a suspend since the first change.
        let Some(saved) =
            saved.filter(|saved| rules.defers_changes_of_sleepers() && (saved.is_sleep || saved.has_older_spec))
        else {
            return Err(refusal);
        };
        Vm { spec: self.with_settings_of(&saved.spec).into(), ..self.clone() }.check_fits_memory(rules)?;
        let being_saved = self.volume.snapshots.last_mut().and_then(|snapshot| snapshot.memory.as_mut());
        if let Some(memory) = self.resume.as_mut().map(|resume| &mut resume.memory).or(being_saved) {
            Arc::make_mut(memory).has_older_spec = true;
        }
        Ok(())
    }

    /// Its spec, with the saved values of the attributes that can wait. The others decide which nodes can start it.
    fn with_settings_of(&self, saved: &VmSpec) -> VmSpec {
        let mut all_saved = VmSpec::clone(&self.spec);
        VmSpec::ATTRIBUTES.copy_fixed_at_start(&mut all_saved, saved);
        VmSpec {
            image: if self.is_container() { all_saved.image } else { self.spec.image.clone() },
            cpus: all_saved.cpus,
            memory_bytes: all_saved.memory_bytes,
            service: all_saved.service,
            ..VmSpec::clone(&self.spec)
        }
    }
}
