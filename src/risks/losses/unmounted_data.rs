//! The files outside volumes that a container loses with its image.

use crate::warning::{Warning, some_of};
use crate::write::Write;
use blixard_engine_state::vm::version;
use blixard_engine_state::{Vm, VmVerb};

/// Only those who may enter the guest can make these writes, so the paths are no secret to them.
pub(super) fn dropped_by_update(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, image)) = begun_update(write) else { return Vec::new() };
    let Some(dirs) = dirs_lost_with(vm, image) else { return Vec::new() };
    let name = vm.label();
    vec![Warning::new(
        format!("the new version of {name} starts without the files in {dirs}, which are on no volume"),
        format!("'blixard keep {name}' moves them to one; after the update, it needs 'blixard rollback {name}' first"),
    )]
}

pub(super) fn dropped_by_image(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm().filter(|(old, new)| old.spec.image != new.spec.image) else {
        return Vec::new();
    };
    let Some(dirs) = dirs_lost_with(old, &new.spec.image) else { return Vec::new() };
    let (name, image) = (new.label(), &new.spec.image);
    vec![Warning::new(
        format!("with image={image}, {name} starts without the files in {dirs}, which are on no volume"),
        format!("with image={}, 'blixard keep {name}' moves them to one", booted_image(old)),
    )]
}

/// An update that succeeds removes the snapshots of earlier ones.
pub(super) fn last_copy_removed(write: &Write<'_>) -> Vec<Warning> {
    let Some((vm, _)) = begun_update(write) else { return Vec::new() };
    let Some(snapshot) = version::snapshot_of_left_data(vm) else { return Vec::new() };
    let name = vm.label();
    vec![Warning::new(
        format!("this update removes snapshot {} of {name}, with the files that the last one has left", snapshot.name),
        format!("to save them, first run 'blixard rollback {name}' and 'blixard keep {name}'"),
    )]
}

/// The VM as it was, and the image that it gets.
fn begun_update<'a>(write: &Write<'a>) -> Option<(&'a Vm, &'a str)> {
    let (old, VmVerb::Update { image, .. }) = write.vm_verb()? else { return None };
    if old.operations.update().is_some() {
        return None;
    }
    if !old.is_in_sleep() && !write.after.calls.has_deferred_verb(old.id) {
        return Some((old, &write.after.vms.get(old.id)?.operations.update()?.image));
    }
    // The verb waits for the VM to wake.
    let newest = write.before.images.newer_than(&old.spec.image).map_or(&old.spec.image, |newer| &newer.name);
    let image = image.as_ref().unwrap_or(newest);
    (image != booted_image(old)).then_some((old, image))
}

fn dirs_lost_with(vm: &Vm, image: &str) -> Option<String> {
    let dirs = vm.boot.unmounted_data();
    if dirs.is_empty() || image == booted_image(vm) {
        return None;
    }
    Some(some_of(dirs.into_iter().map(str::to_owned).collect()))
}

fn booted_image(vm: &Vm) -> &str {
    vm.boot.last_image().unwrap_or(&vm.effective_spec().image)
}
