//! Deletes images, and prunes their replaced versions.

use super::owner::check_image_owner;
use crate::scheduler::capacity::capacity_freed;
use crate::transaction::Transaction;
use crate::vm::image_names::refers_to_image;
use crate::volume::named::{VolumeOrigin, VolumeTask};
use crate::{EventKind, Image, Reply, Vm};
use blixard_text::{Refusal, message};
use std::collections::BTreeSet;

pub(crate) fn delete_image(tx: &mut Transaction<'_>, image_name: &str) -> Result<Reply, Refusal> {
    let image = tx.state.images.existing(image_name)?;
    if let Some(vm) = tx.state.vms.iter().find(|vm| vm.uses_image(image_name)) {
        return Err(Refusal::busy(message!("image '{image_name}' is busy: vm ", vm.id, " uses it")));
    }
    if image.disk.is_some() || image.snapshot_being_imported().is_some() {
        // A drain may have been waiting for a copy of it, or for its import.
        capacity_freed(tx);
    }
    tx.state.images.remove(tx.cx, image_name);
    release_versions(tx, image_name);
    Ok(Reply::Done)
}

/// The versions of a deleted image become ordinary images, because its name can pass to another.
fn release_versions(tx: &mut Transaction<'_>, of: &str) {
    for version in tx.state.images.replaced_versions(of) {
        for id in tx.state.vms.ids_where(|vm| vm.spec.image == version.name) {
            tx.touch_vm(id);
        }
        tx.state.images.store(tx.cx, Image { replaced_by: None, ..version }, EventKind::Set);
    }
}

/// Deletes the replaced versions of an image that no VM, snapshot, job or volume needs.
pub(crate) fn prune(tx: &mut Transaction<'_>, of: &str) -> Result<Reply, Refusal> {
    check_image_owner(tx, of)?;
    tx.state.images.existing(of)?;
    let mut unneeded = BTreeSet::from_iter(tx.state.images.replaced_versions(of).into_iter().map(|image| image.name));
    unneeded.retain(|name| !tx.state.vms.iter().any(|vm| refers_to_image(vm, name)));
    for volume in tx.state.volumes.iter() {
        if let Some(VolumeTask::Create(VolumeOrigin::Image(name))) = volume.task() {
            unneeded.remove(name);
        }
    }
    for job in tx.state.jobs.iter().filter(|job| !job.state.is_final()) {
        if let Some(name) = job.spec.image.as_deref() {
            unneeded.remove(name);
        }
    }
    let is_failing = |vm: &Vm| vm.power.retries.failures > 0 || vm.power.health_restarts() > 0;
    let may_go_back = |vm: &Vm| vm.spec.image == of && vm.first_image() != of && is_failing(vm);
    if !unneeded.is_empty()
        && let Some(vm) = tx.state.vms.iter().find(|vm| may_go_back(vm))
    {
        return Err(Refusal::busy(format!(
            "image '{of}' is busy: {} has failed with it, and may need an earlier version; to prune anyway, delete the \
             versions by name",
            vm.display_name()
        )));
    }
    for name in &unneeded {
        delete_image(tx, name)?;
    }
    Ok(if unneeded.is_empty() { Reply::Unchanged } else { Reply::Done })
}
