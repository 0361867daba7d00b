//! What an update or a rollback of a container's VM takes back, and what it leaves as it is.

use crate::warning::{Warning, minute};
use crate::write::Write;
use blixard_engine_state::call::stored_warnings as texts;
use blixard_engine_state::operation::update::{fallback, predecessors};
use blixard_engine_state::vm::device::Plugged;
use blixard_engine_state::vm::next_start_with_secrets;
use blixard_engine_state::vm::version;
use blixard_engine_state::{AccessTarget, HealthState, Snapshot, SnapshotOrigin, Vm, VmSpec, VmVerb};

/// The update's restart has begun by the end of the entry, so only the VM as it was shows what is pending.
pub(super) fn applied_settings(write: &Write<'_>) -> Vec<Warning> {
    let (Some((old, VmVerb::Update { options, .. })), Some((new, _))) = (write.vm_verb(), write.applied_vm_verb())
    else {
        return Vec::new();
    };
    if !texts::is_updating(new) || options.takes_settings {
        return Vec::new();
    }
    let running = VmSpec { image: old.spec.image.clone(), ..old.effective_spec().clone() };
    let Some(pending) = running.pending_changes(&old.spec, write.before.rules()) else { return Vec::new() };
    vec![Warning::without_remedy(format!("the update of {} also applies {pending}", old.label()))]
}

pub(super) fn pending_settings(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Update { .. })) = write.applied_vm_verb() else { return Vec::new() };
    if texts::is_updating(vm) || !version::has_untried_settings(vm, write.after) {
        return Vec::new();
    }
    let name = vm.label();
    let pending = next_start_with_secrets(vm, write.after).unwrap_or_else(|| "settings".to_owned());
    vec![Warning::new(
        format!("{name} has no newer image, so its pending {pending} did not take effect"),
        format!("'blixard update {name} --settings' applies that with a snapshot and a check"),
    )]
}

pub(super) fn earlier_failure(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Update { .. })) = write.applied_vm_verb() else { return Vec::new() };
    if version::way_back(vm).is_none() {
        return Vec::from_iter(texts::failed_update(vm).map(Warning::without_remedy));
    }
    let has_recovered = texts::is_updating(vm) || vm.health() == Some(HealthState::Healthy);
    let Some(failure) = &vm.operations.last_outcomes().update_failure else { return Vec::new() };
    if has_recovered || fallback(vm, write.after.rules()).is_none() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("{} has nothing newer, but its last update has failed: {}", vm.label(), failure.reason),
        format!("'blixard rollback {}' goes back", vm.label()),
    )]
}

pub(super) fn rolled_back_data(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, snapshot)) = rollback(write) else { return Vec::new() };
    let image = snapshot.image().unwrap_or(&vm.spec.image);
    let settings = version::settings_undone_by(vm, write.before, snapshot).map(|undone| format!(", to {undone},"));
    let time = minute(write.before.clocks.wall().wall_ms(snapshot.created.millis()));
    vec![Warning::new(
        format!(
            "this returns {} to image {image}{} and to the data of its disk and volumes from {time}",
            vm.label(),
            settings.unwrap_or_default()
        ),
        "a snapshot named before-rollback keeps the present state until you remove it",
    )]
}

/// A volume that was detached meanwhile may have the writes of another VM, so no revert touches it.
pub(super) fn volumes_with_newer_data(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, snapshot)) = rollback(write) else { return Vec::new() };
    let earlier = version::spec_with_settings_of(vm, write.before, snapshot);
    let mounts = &earlier.service.mounts;
    let mut warnings = Vec::new();
    for volume in write.before.volumes.outside_snapshot(vm, snapshot.id) {
        let is_mounted = vm.devices.plugs().iter().any(|plug| match &plug.device {
            Plugged::Volume { id, serial } if *id == volume.id => mounts.iter().any(|mount| *mount.volume == **serial),
            _ => false,
        });
        if is_mounted {
            warnings.push(Warning::without_remedy(format!(
                "the earlier version of {} gets the present data of volume '{}', which was detached or replaced after \
                 snapshot {}",
                vm.label(),
                volume.name,
                snapshot.name
            )));
        }
    }
    warnings
}

pub(super) fn data_of_other_vms(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, own)) = rollback(write) else { return Vec::new() };
    let (name, mut warnings) = (vm.label(), Vec::new());
    for (other, snapshot) in predecessors::taken_with(write.before, vm, own.id) {
        if write.may_see(AccessTarget::Vm(other.id)) {
            let (other, snapshot) = (other.label(), &snapshot.name);
            warnings.push(Warning::new(
                format!(
                    "the rollback of {name} does not revert {other}, whose data the newer version may have changed"
                ),
                format!(
                    "'blixard stop {name} && blixard snapshot revert {other} {snapshot} && blixard start {name}' does"
                ),
            ));
        }
    }
    warnings
}

pub(super) fn repeated_rollback(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Rollback)) = write.vm_verb() else { return Vec::new() };
    let Some(way_back) = version::way_back(vm).filter(|way_back| way_back.is_taken) else { return Vec::new() };
    let (name, current) = (vm.label(), way_back.snapshot);
    let cause = format!("{name} has returned to snapshot {} already, so nothing changes", current.name);
    let earlier = vm.volume.snapshots().iter().take_while(|snapshot| snapshot.id != current.id);
    match earlier.filter(|snapshot| snapshot.has_good_version).last() {
        Some(earlier) => {
            let remedy = format!("'blixard snapshot revert {name} {} --with-image' goes further back", earlier.name);
            vec![Warning::new(cause, remedy)]
        }
        None => vec![Warning::without_remedy(cause)],
    }
}

/// A spec file names the newest version of an image, also after a rollback from that version.
pub(super) fn undone_rollback(write: &Write<'_>) -> Vec<Warning> {
    let (Some((old, VmVerb::Update { .. })), Some((new, _))) = (write.vm_verb(), write.applied_vm_verb()) else {
        return Vec::new();
    };
    let is_of_update = |one: &&Snapshot| matches!(one.origin, SnapshotOrigin::Update | SnapshotOrigin::Rollback);
    let (Some(update), Some(last)) = (new.operations.update(), old.volume.snapshots().iter().rfind(is_of_update))
    else {
        return Vec::new();
    };
    let is_left_version = last.origin == SnapshotOrigin::Rollback && last.image() == Some(&update.image);
    if !is_left_version || update.image == old.spec.image || texts::is_updating(old) {
        return Vec::new();
    }
    vec![Warning::new(
        format!("this updates {} to image {} again, which its last rollback has left", old.label(), update.image),
        format!("to stay with the earlier version, give it image={} in its spec file", old.spec.image),
    )]
}

pub(super) fn revert_without_settings(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Revert { name, with_image: true })) = write.vm_verb() else { return Vec::new() };
    let Ok(snapshot) = vm.snapshot_named(name) else { return Vec::new() };
    let Some(settings) = version::settings_undone_by(vm, write.before, snapshot) else { return Vec::new() };
    let vm_name = vm.label();
    let remedy = match version::way_back(vm) {
        Some(way_back) if way_back.snapshot.id == snapshot.id => {
            format!("'blixard rollback {vm_name}' returns to those")
        }
        _ => format!("'blixard set {vm_name}' can return to those"),
    };
    vec![Warning::new(format!("{vm_name} keeps its settings, whereas snapshot {name} ran with {settings}"), remedy)]
}

/// The VM as it was, and the snapshot that it returns to.
fn rollback<'a>(write: &Write<'a>) -> Option<(&'a Vm, &'a Snapshot)> {
    let (vm, VmVerb::Rollback) = write.vm_verb()? else { return None };
    let way_back = version::way_back(vm).filter(|way_back| !way_back.is_taken && !texts::is_updating(vm))?;
    Some((vm, way_back.snapshot))
}
