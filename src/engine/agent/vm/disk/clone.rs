//! Creates the disk of a clone from another VM's snapshot on this node.
//!
//! The copy shares only the immutable image with its source. The state keeps the snapshot until the outcome is
//! reported, so a copy that is interrupted at any point starts over.

use super::{DISK, DiskLabel, check_present, claim, layers, mark_created};
use crate::engine::agent::AgentShared;
use crate::engine::agent::vm::boot::{MACHINE_TYPE, UEFI_VARS};
use crate::engine::agent::vm::directory::claim_vm_dir;
use crate::engine::agent::vm::resources::Resource;
use crate::engine::host::disks::chain::sync;
use crate::engine::host::disks::set_owner;
use crate::engine::host::files::remove_if_exists;
use crate::engine::state::{SnapshotId, Vm, VmId};
use crate::util::atomic_file;
use std::io;
use std::path::Path;

/// Copies the snapshot into the VM's directory. A lack of space is `ErrorKind::StorageFull`.
pub(super) async fn copy_snapshot(shared: &AgentShared, vm: &Vm, source: VmId, snapshot: SnapshotId) -> io::Result<()> {
    let _slot = shared.disk_read_slots.acquire().await;
    let _pinned = layers::pin(shared, source).await;
    let source = shared.engine.state().vms.get(source).cloned().ok_or(io::ErrorKind::NotFound)?;
    check_present(shared, &source).map_err(io::Error::other)?;

    let directory = claim_vm_dir(shared, vm.id.0).await?;
    let disk = directory.join(DISK);
    claim(shared, vm.id.0, DiskLabel::of(vm))?;
    shared.leftovers.claim(&Resource::Disk(disk.clone())).await;
    copy_if_exists(&layers::files(shared, source.id).uefi_vars(snapshot.0), &directory.join(UEFI_VARS))?;
    copy_if_exists(&shared.records.vm_dir(source.id.0).join(MACHINE_TYPE), &directory.join(MACHINE_TYPE))?;

    let partial = disk.with_extension("partial");
    if let Err(error) = layers::flatten(shared, &source, snapshot, &partial).await {
        // It may have filled the file system that the log needs for the report.
        return remove_if_exists(&partial).and(Err(error));
    }
    set_owner(&partial, shared.host.guest_ids(vm.id.0))?;
    std::fs::rename(&partial, &disk)?;
    sync(&directory).await?;
    mark_created(shared, vm.id.0)
}

fn copy_if_exists(from: &Path, to: &Path) -> io::Result<()> {
    match std::fs::read(from) {
        Ok(contents) => atomic_file::replace(to, 0o600, &contents),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
