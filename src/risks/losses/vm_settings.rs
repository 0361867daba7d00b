//! What a change of a VM's attributes takes away.

use crate::warning::{Warning, the};
use crate::write::Write;
use blixard_api::call::RESTORE_COSTS;
use blixard_engine_state::vm::spec::Mount;
use blixard_engine_state::volume::snapshot::SNAPSHOT_KEEP_DEFAULT;
use blixard_engine_state::{
    ActualState, Command, Firmware, HaPolicy, JobSecret, SnapshotOrigin, SnapshotPhase, Vm, VmVerb,
};
use blixard_text::duration;

pub(super) fn keys_stay(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, VmVerb::Set { changes, .. })) = write.vm_verb() else { return Vec::new() };
    let has_uefi_variables = vm.spec.firmware == Some(Firmware::Uefi) && vm.power.actual() != ActualState::Defined;
    if !has_uefi_variables || changes.secure_boot != Some(false) {
        return Vec::new();
    }
    vec![Warning::new(
        "if it has started with Secure Boot, its UEFI variables keep that on",
        "to reset them, copy /usr/share/OVMF/OVMF_VARS_4M.fd to its efivars while it is stopped",
    )]
}

/// The VM's status does not repeat this, so that a warning there is read.
pub(super) fn restore_costs(write: &Write<'_>) -> Vec<Warning> {
    let policy = match write.command {
        Command::VmNew { spec, .. } => Some(spec.ha),
        Command::Vm { verb: VmVerb::Set { changes, .. }, .. } => changes.ha,
        _ => None,
    };
    if policy != Some(HaPolicy::Restore) {
        return Vec::new();
    }
    vec![Warning::without_remedy(RESTORE_COSTS)]
}

/// Users take `expires=` for a stop. A new VM with it, and a renewal, are ordinary.
pub(super) fn first_expiry(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm() else { return Vec::new() };
    let has_data = !old.spec.is_diskless() && old.power.node().is_some();
    if !has_data || old.expires_at_ms.is_some() || new.expires_at_ms.is_none() {
        return Vec::new();
    }
    let lifetime = duration::print(new.spec.expires_ms.unwrap_or_default());
    vec![Warning::new(
        format!("{} will be deleted in {lifetime}, with its disk and snapshots", new.label()),
        "expires=0 cancels that",
    )]
}

pub(super) fn rotated_snapshots(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm() else { return Vec::new() };
    let [old_keep, keep] = [old, new].map(|vm| vm.spec.snapshot_keep.unwrap_or(SNAPSHOT_KEEP_DEFAULT));
    if keep >= old_keep || new.spec.snapshot_interval_ms().is_none() {
        return Vec::new();
    }
    let scheduled = old.volume.snapshots().iter().filter(|snapshot| snapshot.origin == SnapshotOrigin::Schedule);
    let count = scheduled.filter(|snapshot| snapshot.phase == SnapshotPhase::Ready).count();
    if count <= usize::from(keep) {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!(
        "{} has {count} scheduled snapshots, and with snapshot-keep={keep} the next one removes the older ones",
        new.label()
    ))]
}

pub(super) fn secrets_of_old_owner(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm() else { return Vec::new() };
    if old.owner == new.owner {
        return Vec::new();
    }
    let names = Vec::from_iter(dropped_secrets(old, new).iter().map(|secret| secret.name.clone()));
    if names.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("with its new owner, {} loses {}", new.label(), the("secret", names)),
        format!("before its next start, user '{}' must set secret= to secrets of their own", new.owner),
    )]
}

/// A replaced list and a spec file have their own losses.
pub(super) fn removed_mounts(write: &Write<'_>) -> Vec<Warning> {
    let (Some((_, VmVerb::Set { changes, .. })), Some((old, new))) = (write.vm_verb(), write.changed_vm()) else {
        return Vec::new();
    };
    if changes.service.mounts.as_ref().is_some_and(|given| !given.is_empty()) {
        return Vec::new();
    }
    let paths = Vec::from_iter(dropped_mounts(old, new).iter().map(|mount| mount.path.clone()));
    if paths.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!(
            "from its next start on, the service of {} finds none of its data in {}",
            new.label(),
            paths.join(", ")
        ),
        "the data stays on the volume, which is still attached",
    )]
}

/// For the files that the guest does not report. The report of a spec file has a comment of its own.
pub(super) fn changes_left_with_image(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm() else { return Vec::new() };
    let has_run = old.boot.is_container() && old.power.generation() > 0;
    // Taking back a pending change leaves nothing behind.
    let is_new_image = new.spec.image != old.spec.image && new.spec.image != old.effective_spec().image;
    let has_loss = !old.boot.unmounted_data().is_empty();
    if write.is_from_spec_file || has_loss || !has_run || !is_new_image || !new.spec.service.mounts.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("{} has no mount=, so the files that it has changed stay behind with its old image", new.label()),
        format!("image={} returns to them", old.effective_spec().image),
    )]
}

pub(super) fn ungrown_file_system(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm() else { return Vec::new() };
    if !old.boot.has_firmware() || !old.power.is_active() || new.spec.disk_bytes <= old.spec.disk_bytes {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the disk of {} grows at once, but its file system does not", new.label()),
        "grow that in the guest, or restart a guest that has cloud-init",
    )]
}

/// The mounts whose path no longer has a volume.
pub(super) fn dropped_mounts<'a>(old: &'a Vm, new: &Vm) -> Vec<&'a Mount> {
    old.spec.service.mounts.iter().filter(|mount| !new.spec.service.has_mount_for(&mount.path)).collect()
}

/// The secrets whose variable or path no longer has one.
pub(super) fn dropped_secrets<'a>(old: &'a Vm, new: &Vm) -> Vec<&'a JobSecret> {
    let is_replaced =
        |secret: &JobSecret| new.spec.service.secrets.iter().any(|other| other.variable == secret.variable);
    old.spec.service.secrets.iter().filter(|secret| !is_replaced(secret)).collect()
}
