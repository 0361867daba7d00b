//! A container's way back: the last image, other than the one in its spec, with which its service has run well.

use super::service_state;
use super::spec::{BootSettings, PassedChecks};
use crate::rules::Rules;
use crate::{ActualState, Boot, HealthState, State, Vm, VmSpec};

/// One of them may be the image in the spec.
const GOOD_IMAGES_MAX: usize = 2;

impl Boot {
    /// Pruning keeps it.
    pub fn previous_image(&self, spec: &VmSpec) -> Option<&str> {
        self.good_images.iter().find(|name| **name != spec.image).map(String::as_str)
    }

    pub(crate) fn is_good_image(&self, name: &str) -> bool {
        self.good_images.iter().any(|good| good == name)
    }

    /// For a disk that has run elsewhere or under older rules. Its last image is the best way back that is known.
    pub(crate) fn assume_last_image_was_good(&mut self, state: &State) {
        if !state.rules().keeps_previous_images() || !self.good_images.is_empty() {
            return;
        }
        if let Some(image) = self.last_image().and_then(|name| state.images.named(name)) {
            self.good_images.push(image.name.clone());
        }
    }
}

/// Records the image that the VM runs, if its service is steady and passes its checks.
pub(super) fn record_if_good(vm: &mut Vm, rules: Rules) {
    let runs_well = vm.power.actual == ActualState::Running
        && service_state(vm) == Some("running")
        && matches!(vm.health(), None | Some(HealthState::Healthy));
    if !runs_well || !rules.keeps_previous_images() {
        return;
    }
    let image = vm.effective_spec().image.clone();
    vm.boot.good_images.retain(|name| *name != image);
    vm.boot.good_images.insert(0, image);
    vm.boot.good_images.truncate(GOOD_IMAGES_MAX);
    if rules.records_versions() {
        let (settings, checks) = (BootSettings::of(vm.effective_spec()), PassedChecks::of(&vm.spec));
        let boot = vm.boot.last_boot_mut();
        // It has no settings yet if it was started under older rules.
        boot.settings.get_or_insert_with(|| settings.into());
        boot.passed_checks = Some(checks);
    }
}

/// Called before the VM gets another image. Its last report may be older than these rules.
pub(super) fn record_before_change(vm: &mut Vm, state: &State) {
    if vm.power.is_active() {
        record_if_good(vm, state.rules());
    } else if vm.power.retries.failures == 0 {
        vm.boot.assume_last_image_was_good(state);
    }
}
