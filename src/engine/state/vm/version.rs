//! The versions of a container's service. A version is an image with its [`BootSettings`], and a snapshot of an update
//! has its data.

use super::change::check_quota;
use super::last_boot::LastBoot;
use super::pending::next_start_with_secrets;
use super::spec::{BootSettings, PassedChecks};
use crate::{Snapshot, SnapshotId, SnapshotOrigin, SnapshotPhase, State, Vm, VmDraft, VmSpec};
use std::sync::Arc;

/// The snapshot of the last version that has worked before an update.
#[derive(Debug, Clone, Copy)]
pub struct WayBack<'a> {
    pub snapshot: &'a Snapshot,
    /// The VM has returned to it, so another rollback would only discard what that version has written since.
    pub is_taken: bool,
}

pub fn way_back(vm: &Vm) -> Option<WayBack<'_>> {
    let boot = vm.boot.last_boot.as_ref()?;
    for snapshot in vm.volume.snapshots.iter().rev().filter(|snapshot| snapshot.phase == SnapshotPhase::Ready) {
        let has_returned = boot.returned_to == Some(snapshot.id);
        if snapshot.has_good_version {
            return Some(WayBack { snapshot, is_taken: has_returned });
        }
        if is_older_way_back(vm, snapshot) {
            return Some(WayBack { snapshot, is_taken: has_returned || snapshot.image() == boot.image() });
        }
    }
    None
}

/// Under older rules, only the image shows that a snapshot is of a version that has worked.
fn is_older_way_back(vm: &Vm, snapshot: &Snapshot) -> bool {
    let Some(boot) = &snapshot.last_boot else { return false };
    let is_older = boot.settings.is_none() && boot.passed_checks.is_none() && snapshot.taken_for.is_none();
    is_older
        && snapshot.origin == SnapshotOrigin::Update
        && boot.image().is_some_and(|image| vm.boot.is_good_image(image))
}

/// The snapshot that `rollback` returns to, if it has files outside volumes that the present image lacks.
pub fn snapshot_of_left_data(vm: &Vm) -> Option<&Snapshot> {
    let snapshot = way_back(vm).filter(|way_back| !way_back.is_taken)?.snapshot;
    let earlier = snapshot.last_boot.as_ref()?;
    let present = vm.boot.last_boot.as_ref()?;
    let has_other_image = earlier.image.as_ref()?.sha256 != present.image.as_ref()?.sha256;
    (has_other_image && !earlier.unmounted_data().is_empty()).then_some(snapshot)
}

/// True if its next start may differ from its last one in more than the image.
pub fn has_untried_settings(vm: &Vm, state: &State) -> bool {
    if vm.power.is_active() || vm.is_in_sleep() {
        return next_start_with_secrets(vm, state).is_some();
    }
    let Some(boot) = vm.boot.last_boot.as_ref().filter(|boot| boot.image.is_some()) else { return false };
    // A boot under older rules, or before a backup, has left no settings to compare with.
    boot.settings.as_deref() != Some(&BootSettings::of(&vm.spec))
}

/// Its spec with the settings of this snapshot's version. The image stays.
pub fn spec_with_settings_of(vm: &Vm, state: &State, snapshot: &Snapshot) -> VmSpec {
    match &snapshot.last_boot {
        Some(boot) => spec_with_settings(vm, state, boot),
        None => VmSpec::clone(&vm.spec),
    }
}

fn spec_with_settings(vm: &Vm, state: &State, boot: &LastBoot) -> VmSpec {
    let Some(settings) = &boot.settings else { return VmSpec::clone(&vm.spec) };
    let mut spec = settings.applied_to(&vm.spec);
    // The VM may have another owner by now, and a secret may have been deleted.
    spec.service.secrets.retain(|secret| state.secret_for(&vm.owner, &secret.name).is_ok());
    // The disks that a recovery has set aside hold on to no uploads.
    spec.service.files.retain(|file| state.uploads.contents(file).is_some());
    // The checks of a newer version may ask for a port or a path that this one lacks.
    if let Some(passed) = &boot.passed_checks {
        spec.checks.clone_from(&passed.checks);
        spec.check_host.clone_from(&passed.host);
    }
    let resized = Vm { spec: Arc::new(spec.clone()), ..vm.clone() };
    if check_quota(state, &resized, resized.running_usage()).is_err() {
        (spec.cpus, spec.memory_bytes) = (vm.spec.cpus, vm.spec.memory_bytes);
    }
    spec
}

/// The attributes that a rollback to this snapshot changes besides the image, with the values that they get.
pub fn settings_undone_by(vm: &Vm, state: &State, snapshot: &Snapshot) -> Option<String> {
    describe_return(&vm.spec, &spec_with_settings_of(vm, state, snapshot), state)
}

fn describe_return(later: &VmSpec, earlier: &VmSpec, state: &State) -> Option<String> {
    let mut words = Vec::from_iter(later.pending_changes(earlier, state.rules()));
    if earlier.checks != later.checks {
        let checks = Vec::from_iter(earlier.checks.iter().map(ToString::to_string));
        words.push(format!("check={}", blixard_text::attrs::quote(&checks.join(","))));
    }
    if earlier.check_host != later.check_host {
        words.push(format!("check-host={}", earlier.check_host.as_deref().unwrap_or_default()));
    }
    (!words.is_empty()).then(|| words.join(" "))
}

impl VmDraft {
    /// Completes the record of a version that was started under older rules, before an update takes its snapshot.
    pub(crate) fn adopt_older_version(&mut self) {
        if self.boot.last_boot.as_ref().is_none_or(|boot| boot.settings.is_some()) {
            return;
        }
        let has_worked = self.boot.last_image().is_some_and(|image| self.boot.is_good_image(image));
        // The spec of a stopped VM may have changed since its last boot.
        let settings = self.power.is_active().then(|| BootSettings::of(self.effective_spec()).into());
        let checks = PassedChecks::of(self.effective_spec());
        let boot = self.boot.last_boot_mut();
        (boot.settings, boot.passed_checks) = (settings, has_worked.then_some(checks));
    }

    /// The next version gets the data, of which this snapshot has a copy.
    pub(crate) fn leave_version(&mut self, snapshot: SnapshotId) {
        // Even a version that fails before it is reported may damage the data.
        let has_worked = self.boot.last_boot_mut().passed_checks.take().is_some();
        self.boot.last_boot_mut().returned_to = None;
        if let Some(snapshot) = self.volume.snapshot_mut(snapshot) {
            snapshot.has_good_version = has_worked;
        }
    }

    /// The disks have been reverted. The settings change in the same step, or the old image could start with the
    /// mounts of the new one.
    pub(crate) fn revert_settings(&mut self, state: &State, id: SnapshotId) {
        if self.volume.snapshot(id).is_some_and(|snapshot| snapshot.reverts_settings) {
            self.return_to_booted_settings(state);
        }
    }

    /// Takes back the changes of its settings that have not run on its present data, and returns the earlier values.
    pub(crate) fn return_to_booted_settings(&mut self, state: &State) -> Option<String> {
        let earlier = spec_with_settings(self, state, self.boot.last_boot.as_ref()?);
        let later = std::mem::replace(&mut self.spec, earlier.into());
        self.health_policy_changed(&later);
        describe_return(&later, &self.spec, state)
    }
}
