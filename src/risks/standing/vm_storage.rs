//! The risks of a VM's disks and volumes.

use crate::warning::Warning;
use blixard_engine_state::operation::is_paused_for_move;
use blixard_engine_state::vm::version;
use blixard_engine_state::{NamedVolume, SnapshotOrigin, State, Subject, Vm};
use std::collections::BTreeSet;
use std::path::Path;

pub(super) const UNMOUNTED_DATA: &str = "data-unmounted";

pub(super) fn has_volumes(vm: &Vm) -> bool {
    vm.devices.plugs().iter().any(|plug| plug.volume().is_some())
}

pub(super) fn paused_for_move(_state: &State, vm: &Vm) -> Option<Warning> {
    if !is_paused_for_move(vm) {
        return None;
    }
    Some(Warning::without_remedy(
        "it is paused while its disk switches to another storage, which needs its node's daemon and a quorum",
    ))
}

pub(super) fn full_file_systems(_state: &State, vm: &Vm) -> Option<Warning> {
    let (mut causes, mut growths) = (Vec::new(), Vec::new());
    for full in vm.power.file_systems().iter().filter(|one| one.is_full) {
        let is_volume = vm.effective_spec().service.mounts.iter().any(|mount| *mount.path == *full.path);
        let growth = if is_volume {
            "raise the size= of its volume"
        } else if vm.boot.is_container() {
            "raise disk= and restart"
        } else {
            "grow its disk and the file system"
        };
        causes.push(full.describe());
        if !growths.contains(&growth) {
            growths.push(growth);
        }
    }
    if causes.is_empty() {
        return None;
    }
    Some(Warning::new(causes.join(", and "), format!("delete files, or {}", growths.join(", or "))))
}

pub(super) fn unmounted_volumes(state: &State, vm: &Vm) -> Option<Warning> {
    let dirs = state.unmounted_volumes(&vm.spec);
    let first = dirs.first()?;
    let has_data = vm.boot.unmounted_data().iter().any(|dir| overlap(dir, first));
    let remedy = if has_data {
        format!("'blixard keep {} {first}' moves that to a volume", vm.label())
    } else {
        format!("add mount+=VOLUME:{first}")
    };
    Some(Warning::new(
        format!("the image's VOLUME {} has no mount, so its data goes with the VM or its image", dirs.join(" and ")),
        remedy,
    ))
}

/// It names no directory, because every user reads a risk, and the paths are the owner's data.
pub(super) fn unmounted_data(state: &State, vm: &Vm) -> Option<Warning> {
    let mut dirs = vm.boot.unmounted_data();
    // A `VOLUME` has its own risk.
    let declared = state.unmounted_volumes(&vm.spec);
    dirs.retain(|dir| !declared.iter().any(|volume| overlap(dir, volume)));
    // The next start moves the files, unless it is that of another image.
    let keeps_image = vm.boot.last_image() == Some(&vm.spec.image);
    dirs.retain(|dir| !keeps_image || !vm.spec.service.has_mount_for(dir));
    if dirs.is_empty() {
        return None;
    }
    Some(Warning::new(
        "its service has files on no volume, which an update would drop; see unmounted-data in its status",
        format!("'blixard keep {}' moves them to one", vm.label()),
    ))
}

pub(super) fn data_left_behind(state: &State, vm: &Vm) -> Option<Warning> {
    let snapshot = version::snapshot_of_left_data(vm)?;
    // Whoever has accepted that risk does not need the files.
    if state.is_risk_accepted(UNMOUNTED_DATA, Some(&Subject::Vm(vm.id))) {
        return None;
    }
    let name = vm.label();
    Some(Warning::new(
        format!("its last update has left files behind that were on no volume, and are in snapshot {}", snapshot.name),
        format!("'blixard rollback {name}' gets them back, and 'blixard keep {name}' then moves them to a volume"),
    ))
}

fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}

pub(super) fn detached_mount(_state: &State, vm: &Vm) -> Option<Warning> {
    let mount = vm.spec.service.mounts.iter().find(|mount| !vm.devices.has_serial(&mount.volume))?;
    let cause = format!("the volume of mount={mount} is not attached, so the service cannot start");
    Some(Warning::new(cause, "set mount= again, or remove the mount with mount-="))
}

pub(super) fn unsaved_kept_volume(state: &State, vm: &Vm) -> Option<Warning> {
    let text = state.volumes.attached_to(vm).find_map(NamedVolume::unsaved_warning)?;
    Some(Warning::without_remedy(text))
}

/// The disk has the first image and the running one beside the next.
pub(super) fn small_disk(state: &State, vm: &Vm) -> Option<Warning> {
    let next = vm.boot.system_image(&vm.spec).filter(|next| *next != vm.effective_spec().image)?;
    let names = BTreeSet::from([vm.first_image(), &vm.effective_spec().image, next]);
    let needed: u64 = names.into_iter().filter_map(|name| state.images.named(name)).map(|image| image.size_bytes).sum();
    if vm.spec.disk_bytes >= Some(needed) {
        return None;
    }
    Some(Warning::new(format!("its disk may be too small for '{next}'"), "raise disk= before the restart"))
}

pub(super) fn skipped_snapshot(_state: &State, vm: &Vm) -> Option<Warning> {
    vm.spec.snapshot_interval_ms()?;
    vm.operations.last_outcomes().disk_job_error.as_ref()?;
    let attempt_ms = vm.volume.last_scheduled_ms();
    let mut scheduled = vm.volume.snapshots().iter().filter(|snapshot| snapshot.origin == SnapshotOrigin::Schedule);
    if attempt_ms == 0 || scheduled.any(|snapshot| snapshot.created.millis() >= attempt_ms) {
        return None;
    }
    Some(Warning::new("its last scheduled snapshot was not taken", "disk-job-error in its status has the reason"))
}
