//! The disk's part of a start: creates or checks its files, and enters them in the `LaunchSpec`.

use super::{DISK, claim, layers, missing_disk_message};
use crate::AgentShared;
use crate::vm::boot::{self, BootSource};
use crate::vm::directory::DiskDir;
use crate::vm::resources::Resource;
use blixard_engine_hypervisor::{HypervisorError, LaunchSpec};
use blixard_engine_state::Vm;
use std::fmt;
use std::path::PathBuf;

/// The active layer of the VM's disk.
pub(crate) fn path(shared: &AgentShared, vm: &Vm) -> Result<PathBuf, String> {
    Ok(DiskDir::locate(shared, vm)?.path.join(DISK))
}

fn failed(error: impl fmt::Display) -> HypervisorError {
    HypervisorError::Transient(format!("cannot create its disk: {error}; fix that, then start the vm"))
}

/// Sets the layers, the backing image and the machine type. An incoming VM's files exist, and stay unchanged.
pub(crate) async fn prepare(shared: &AgentShared, vm: &Vm, machine: &mut LaunchSpec) -> Result<(), HypervisorError> {
    let dir = DiskDir::open(shared, vm).await.map_err(HypervisorError::Transient)?;
    if let Some(storage) = shared.shared_storage.as_ref().filter(|_| dir.is_shared) {
        storage.check_usable(machine.run_as.is_some()).await.map_err(HypervisorError::Transient)?;
    }
    if !machine.is_incoming {
        if dir.is_shared {
            dir.check_assigned(shared).map_err(HypervisorError::Transient)?;
            dir.create(shared).await.map_err(failed)?;
            dir.remove_unused_links().await;
        }
        ensure_created(shared, vm, &dir).await?;
        machine.machine_type = boot::pin_machine_type(shared, &dir.path).map_err(|error| {
            HypervisorError::Transient(format!(
                "cannot create its machine-type file: {error}; fix that, then start the vm"
            ))
        })?;
    }
    machine.layers = layers::files(&dir).frozen().map_err(failed)?;
    boot::match_backing(shared, machine)
}

/// Creates the disk, or grows it if it is too small. It holds user data, so it is kept if the start fails. A retry
/// cannot bring back a missing file.
async fn ensure_created(shared: &AgentShared, vm: &Vm, dir: &DiskDir) -> Result<(), HypervisorError> {
    let Some(bytes) = vm.spec.disk_bytes else { return Ok(()) };
    let (files, path, disks) = (layers::files(dir), dir.path.join(DISK), &shared.host.disks);
    let io = |error| failed(format!("{}: {error}", path.display()));
    claim(dir, vm).map_err(io)?;
    if let Some(message) = missing_disk_message(shared, dir).map_err(failed)? {
        return Err(HypervisorError::Permanent(message));
    }
    if disks.holds_data() {
        let complete = files.promote_successor().and_then(|()| files.require(layers::ready_snapshots(vm)));
        complete.map_err(|error| HypervisorError::Permanent(error.to_string()))?;
    }
    shared.leftovers.claim(&Resource::Disk(path.clone())).await;
    let owner = shared.host.guest_ids(vm.id.0);
    match files.newest().map_err(io)?.or_else(|| BootSource::of(vm).backing()) {
        Some(backing) => disks.create_overlay(&path, bytes, &backing, owner).await.map_err(failed)?,
        None => disks.create(&path, bytes, owner).await.map_err(failed)?,
    }
    dir.mark_created().map_err(|error| failed(format!("the disk's creation marker: {error}")))
}
