//! Creates the disk of a clone from another VM's snapshot on this node.
//!
//! The copy shares only the immutable image with its source. The state keeps the snapshot until the outcome is
//! reported, so a copy that is interrupted at any point starts over.

use super::{DISK, check_present, claim, layers};
use crate::AgentShared;
use crate::vm::boot::{MACHINE_TYPE, UEFI_VARS};
use crate::vm::directory::DiskDir;
use crate::vm::resources::Resource;
use blixard_engine_host::disks::chain::sync;
use blixard_engine_host::disks::set_owner;
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::{SnapshotId, Vm, VmId};
use blixard_util::atomic_file;
use std::io;
use std::path::Path;

/// Copies the snapshot into the VM's directory. A lack of space is `ErrorKind::StorageFull`.
pub(super) async fn copy_snapshot(
    shared: &AgentShared,
    vm: &Vm,
    dir: &DiskDir,
    source: VmId,
    snapshot: SnapshotId,
) -> io::Result<()> {
    let _slot = shared.disk_read_slots.acquire().await;
    let _pinned = layers::pin(shared, source).await;
    let source = shared.engine.state().vms.get(source).cloned().ok_or(io::ErrorKind::NotFound)?;
    let source_dir = DiskDir::open(shared, &source).await.map_err(io::Error::other)?;
    check_present(shared, &source, &source_dir).map_err(io::Error::other)?;

    dir.create(shared).await?;
    let disk = dir.path.join(DISK);
    claim(dir, vm)?;
    shared.leftovers.claim(&Resource::Disk(disk.clone())).await;
    copy_if_exists(&layers::files(&source_dir).uefi_vars(snapshot.0), &dir.path.join(UEFI_VARS))?;
    copy_if_exists(&source_dir.path.join(MACHINE_TYPE), &dir.path.join(MACHINE_TYPE))?;

    let partial = disk.with_extension("partial");
    let copied = layers::flatten(shared, &source, &source_dir, snapshot, &partial).await;
    // The pin does not hold back a merge on another node.
    if let Err(error) = copied.and_then(|()| source_dir.check_assigned(shared).map_err(io::Error::other)) {
        // It may have filled the file system that the log needs for the report.
        return remove_if_exists(&partial).and(Err(error));
    }
    set_owner(&partial, shared.host.guest_ids(vm.id.0))?;
    std::fs::rename(&partial, &disk)?;
    sync(&dir.path).await?;
    dir.mark_created()
}

fn copy_if_exists(from: &Path, to: &Path) -> io::Result<()> {
    match std::fs::read(from) {
        Ok(contents) => atomic_file::replace(to, 0o600, &contents),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
