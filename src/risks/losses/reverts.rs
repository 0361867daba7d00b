//! What a revert takes away besides the first disk's newer data, for which the user has asked.

use crate::warning::{Warning, minute, the};
use crate::write::Write;
use blixard_engine_state::{
    AccessTarget, DesiredState, NamedVolume, Snapshot, SnapshotOrigin, SnapshotPhase, Vm, VmVerb,
};

/// Whether the present disks are saved before the revert.
enum Safety<'a> {
    /// Nothing is protected, or the rules are older.
    NotDue,
    Taken(&'a Snapshot),
    /// The VM must wake first.
    Deferred,
    Impossible,
}

impl Safety<'_> {
    fn clause(&self) -> String {
        match self {
            Safety::NotDue => "no safety snapshot is taken, because that needs protect=yes".to_owned(),
            Safety::Taken(snapshot) => {
                format!("the present data first goes into the safety snapshot {}", snapshot.name)
            }
            Safety::Deferred => "a safety snapshot is taken when the VM has woken, if the limits allow it".to_owned(),
            Safety::Impossible => {
                "no safety snapshot can be taken within the quota and the limit of snapshots".to_owned()
            }
        }
    }
}

pub(super) fn reverted_volumes(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, snapshot)) = revert(write) else { return Vec::new() };
    let volumes = reverted(write, vm, snapshot);
    if volumes.is_empty() {
        return Vec::new();
    }
    let pronoun = if volumes.len() == 1 { "it has" } else { "they have" };
    let since = minute(write.before.clocks.wall().wall_ms(snapshot.created.millis()));
    let cause = format!("this also reverts {}, and discards what {pronoun} got since {since}", named(write, &volumes));
    vec![Warning::new(cause, safety(write, vm, snapshot).clause())]
}

pub(super) fn protected_without_safety(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, safety @ Safety::Impossible)) = revert_without_volumes(write) else { return Vec::new() };
    vec![Warning::new(format!("this discards the newer data of {}, which is protected", vm.label()), safety.clause())]
}

pub(super) fn safety_snapshot(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, safety @ (Safety::Taken(_) | Safety::Deferred))) = revert_without_volumes(write) else {
        return Vec::new();
    };
    vec![Warning::without_remedy(format!("{} is protected, so {}", vm.label(), safety.clause()))]
}

pub(super) fn replaced_safety_snapshots(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, target)) = revert(write) else { return Vec::new() };
    if matches!(safety(write, vm, target), Safety::NotDue | Safety::Impossible) {
        return Vec::new();
    }
    let mut names = Vec::new();
    for earlier in vm.volume.snapshots().iter().filter(|snapshot| snapshot.origin == SnapshotOrigin::Revert) {
        // The data of the target lives on in the disks.
        if earlier.id != target.id && earlier.phase == SnapshotPhase::Ready {
            names.push(earlier.name.to_string());
        }
    }
    if names.is_empty() {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!(
        "this removes {}, with the data from before the last revert, because only the newest one stays",
        the("safety snapshot", names)
    ))]
}

pub(super) fn deleted_volumes(write: &Write<'_>) -> Vec<Warning> {
    let Some((_, snapshot)) = revert(write) else { return Vec::new() };
    if snapshot.deleted_volumes.is_empty() {
        return Vec::new();
    }
    // A confined user sees no volume.
    let volumes = if write.may_see(AccessTarget::Cluster) {
        the("deleted volume", snapshot.deleted_volumes.iter().map(ToString::to_string).collect())
    } else {
        "a deleted volume".to_owned()
    };
    vec![Warning::without_remedy(format!(
        "snapshot {} has lost its part of {volumes}, so the guest comes back without that data",
        snapshot.name
    ))]
}

pub(super) fn detached_volumes(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, snapshot)) = revert(write) else { return Vec::new() };
    let in_snapshot = write.before.volumes.in_snapshot(vm, snapshot.id);
    let detached = Vec::from_iter(in_snapshot.map(|(volume, _)| volume).filter(|volume| volume.vm != Some(vm.id)));
    if detached.is_empty() {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!(
        "this neither reverts nor attaches {}, which the VM had in snapshot {}",
        named(write, &detached),
        snapshot.name
    ))]
}

pub(super) fn unused_memory(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, snapshot)) = revert(write) else { return Vec::new() };
    if snapshot.memory.is_none() || vm.power.desired() != DesiredState::Stopped || vm.is_in_sleep() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("{} is stopped, so it gets only the disks of snapshot {}, and boots afresh", vm.label(), snapshot.name),
        "a revert of the running VM also brings back the memory",
    )]
}

/// The VM and the snapshot as they were before the write.
fn revert<'a>(write: &Write<'a>) -> Option<(&'a Vm, &'a Snapshot)> {
    let (vm, VmVerb::Revert { name, .. }) = write.vm_verb()? else { return None };
    Some((vm, vm.snapshot_named(name).ok()?))
}

/// With volumes, their loss already says whether a safety snapshot is taken.
fn revert_without_volumes<'a>(write: &Write<'a>) -> Option<(&'a Vm, Safety<'a>)> {
    let (vm, snapshot) = revert(write)?;
    if !reverted(write, vm, snapshot).is_empty() {
        return None;
    }
    Some((vm, safety(write, vm, snapshot)))
}

fn reverted<'a>(write: &Write<'a>, vm: &'a Vm, snapshot: &Snapshot) -> Vec<&'a NamedVolume> {
    let in_snapshot = write.before.volumes.in_snapshot(vm, snapshot.id);
    in_snapshot.filter(|(_, layer)| !layer.was_detached).map(|(volume, _)| volume).collect()
}

fn safety<'a>(write: &Write<'a>, old: &Vm, target: &Snapshot) -> Safety<'a> {
    if !write.before.reverts_protected_data(old, target.id) {
        return Safety::NotDue;
    }
    let Some((new, _)) = write.applied_vm_verb() else { return Safety::Deferred };
    // The revert itself may be over by now, so this looks for the snapshot and not for the operation.
    let mut added = new.volume.snapshots().iter().filter(|snapshot| old.volume.snapshot(snapshot.id).is_none());
    match added.find(|snapshot| snapshot.origin == SnapshotOrigin::Revert) {
        Some(snapshot) => Safety::Taken(snapshot),
        None => Safety::Impossible,
    }
}

fn named(write: &Write<'_>, volumes: &[&NamedVolume]) -> String {
    if volumes.iter().all(|volume| write.may_see(AccessTarget::Volume(volume.id))) {
        return the("volume", volumes.iter().map(|volume| volume.name.to_string()).collect());
    }
    if volumes.len() == 1 { "a volume".to_owned() } else { format!("{} volumes", volumes.len()) }
}
