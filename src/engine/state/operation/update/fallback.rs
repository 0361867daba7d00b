//! Finds the snapshot that undoes a failed update.

use crate::rules::Rules;
use crate::vm::version;
use crate::{Snapshot, SnapshotOrigin, Vm};

/// The snapshot that undoes the VM's failed update. None once the VM is back at a version that has worked.
pub fn fallback(vm: &Vm, rules: Rules) -> Option<&Snapshot> {
    // An update that has failed before it switched has left the old version in place.
    vm.operations.last.update_failure.as_ref()?.fallback?;
    match version::way_back(vm).filter(|_| rules.records_versions()) {
        Some(way_back) => (!way_back.is_taken).then_some(way_back.snapshot),
        None => fallback_by_image(vm),
    }
}

/// Like [`fallback`], if nothing but their images tells the versions apart.
pub(crate) fn fallback_by_image(vm: &Vm) -> Option<&Snapshot> {
    let snapshot = vm.volume.snapshot(vm.operations.last.update_failure.as_ref()?.fallback?)?;
    if snapshot.image() != Some(&vm.spec.image) {
        return Some(snapshot);
    }
    // The version before this update may be that of an earlier one that has failed too.
    let good_image = vm.boot.good_images.first().filter(|image| **image != vm.spec.image)?;
    let mut snapshots = vm.volume.snapshots.iter();
    snapshots.rfind(|earlier| earlier.origin == SnapshotOrigin::Update && earlier.image() == Some(good_image))
}
