//! Taking, removing and reverting to a snapshot, on the files and in the QEMU that has them open.
//!
//! Each can be interrupted at any point and run again, with or without a running VM.

use super::files::{LayerFiles, layer_backing};
use crate::vm::boot::UEFI_VARS;
use crate::vm::disk::transfer::read_companion;
use blixard_engine_host::disks::chain::{Chain, sync};
use blixard_engine_host::disks::{Disks, QemuImg, stored_bytes, usable_bytes};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_hypervisor::{HypervisorError, Instance, LayerMerge, VcpuState};
use blixard_util::{atomic_file, blocking};
use futures::FutureExt;
use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

/// How long a guest's file systems stay frozen at most. The guest enforces it.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
/// The new active layer of a revert, until it is complete.
const REVERTED: &str = "disk.reverted";

/// Why a step did not finish.
#[derive(Debug)]
pub(crate) enum StepError {
    /// The disk and its snapshots read as before.
    Failed(String),
    /// The step may have taken effect in part, and must run again.
    Unfinished(String),
}

impl From<io::Error> for StepError {
    fn from(error: io::Error) -> StepError {
        StepError::Failed(match error.kind() {
            io::ErrorKind::StorageFull => "its node has too little free disk space".to_owned(),
            _ => error.to_string(),
        })
    }
}

impl From<HypervisorError> for StepError {
    fn from(error: HypervisorError) -> StepError {
        match error {
            HypervisorError::Permanent(reason) => StepError::Failed(reason),
            other => unfinished(other),
        }
    }
}

fn unfinished(error: impl ToString) -> StepError {
    StepError::Unfinished(error.to_string())
}

/// Freezes the active layer as snapshot `id`. Returns whether the guest's file systems were frozen meanwhile.
pub(super) async fn take(
    files: &LayerFiles,
    id: u64,
    owner: Option<(u32, u32)>,
    instance: Option<&dyn Instance>,
) -> Result<bool, StepError> {
    let successor = files.successor(id);
    let is_resumed = successor.try_exists().map_err(unfinished)?;
    if !is_resumed {
        match files.ids()?.last() {
            Some(newest) if *newest == id => return Ok(false),
            Some(newest) if *newest > id => {
                let newest = files.layer(*newest);
                return Err(StepError::Failed(format!("{} is newer than the cluster's log", newest.display())));
            }
            _ => {}
        }
        if let Err(error) = create_successor(files, id, owner).await {
            return Err(discard_successor(files, id, error.into()));
        }
    }
    let was_frozen = match instance {
        None => false,
        Some(instance) => match switch(instance, id, &successor).await.map_err(StepError::from) {
            // The switch may have happened before this freeze.
            Ok(was_frozen) => was_frozen && !is_resumed,
            Err(failed @ StepError::Failed(_)) => return Err(discard_successor(files, id, failed)),
            Err(error) => return Err(error),
        },
    };
    files.promote_successor().map_err(unfinished)?;
    Ok(was_frozen)
}

async fn create_successor(files: &LayerFiles, id: u64, owner: Option<(u32, u32)>) -> io::Result<()> {
    let bytes = Chain { image: None, layers: vec![files.active()], owner }.virtual_bytes()?;
    copy_uefi_vars(&files.directory.join(UEFI_VARS), &files.uefi_vars(id))?;
    let (successor, backing) = (files.successor(id), layer_backing(id));
    QemuImg.create_overlay(&successor, bytes, &backing, owner).await.map_err(|error| io::Error::other(error.0))?;
    sync(&successor).await?;
    sync(&files.directory).await
}

/// Undoes a snapshot that failed before the guest could write to the successor.
fn discard_successor(files: &LayerFiles, id: u64, error: StepError) -> StepError {
    let removed = remove_if_exists(&files.successor(id)).and_then(|()| remove_if_exists(&files.uefi_vars(id)));
    removed.map_or_else(unfinished, |()| error)
}

/// Directs the guest's writes to the successor. Without a freeze the snapshot is still consistent, as after a crash.
async fn switch(instance: &dyn Instance, id: u64, successor: &Path) -> Result<bool, HypervisorError> {
    let is_running = matches!(instance.vcpu_state().await, Ok(VcpuState::Running));
    let guest = instance.guest().now_or_never().and_then(Result::ok).filter(|_| is_running);
    let Some(guest) = guest else { return instance.add_disk_layer(id, successor).await.map(|()| false) };
    let frozen = guest.freeze(FREEZE_TIMEOUT).await;
    let switched = instance.add_disk_layer(id, successor).await;
    let thawed = guest.thaw().await;
    let was_frozen = frozen.and(thawed).unwrap_or_else(|error| {
        blixard_util::info!(snapshot = id, %error, "the guest's file systems were not frozen for the snapshot");
        false
    });
    switched.map(|()| was_frozen)
}

/// Copies the snapshot's data into the layer above it, then deletes it. Returns the space that the upper layer takes.
///
/// Copying upwards changes no snapshot's contents, not even this one's, so a failure loses nothing.
pub(super) async fn remove(
    files: &LayerFiles,
    mut chain: Chain,
    id: u64,
    instance: Option<&dyn Instance>,
) -> Result<u64, StepError> {
    let (layer, ids) = (files.layer(id), files.ids()?);
    let upper = ids.iter().find(|other| **other > id).map_or_else(|| files.active(), |other| files.layer(*other));
    if let Some(index) = ids.iter().position(|other| *other == id) {
        let backing_name = chain.backing(index).map(|backing| backing.name);
        let has_space = stored_bytes(&layer) <= usable_bytes(&layer)?;
        match instance {
            Some(instance) => {
                let merge = LayerMerge { index, frozen_layers: ids.len(), backing_name, has_space };
                instance.merge_disk_layer(&merge).await?;
            }
            None => {
                chain.layers.truncate(index + 2);
                chain.absorb_lower_layer().await?;
            }
        }
        let deleted = File::open(&layer).and_then(|file| std::fs::remove_file(&layer).map(|()| file));
        close(deleted.map_err(unfinished)?).await;
    }
    remove_if_exists(&files.uefi_vars(id)).and_then(|()| files.sync()).map_err(unfinished)?;
    Ok(stored_bytes(&upper))
}

/// Replaces the active layer with the difference between the newest snapshot and this one. The disk keeps its size.
pub(super) async fn revert(files: &LayerFiles, chain: &Chain, id: u64) -> Result<(), StepError> {
    let (reverted, newest) = (files.directory.join(REVERTED), chain.layers.len().saturating_sub(1));
    if let Err(error) = chain.write_difference(files.depth(id)?, newest, &reverted).await {
        remove_if_exists(&reverted)?;
        return Err(error.into());
    }
    let discarded = File::open(files.active())?;
    std::fs::rename(reverted, files.active())?;
    close(discarded).await;
    let restored = copy_uefi_vars(&files.uefi_vars(id), &files.directory.join(UEFI_VARS));
    restored.and_then(|()| files.sync()).map_err(unfinished)
}

/// Closes a deleted file. That frees its blocks, which is slow for a large one.
async fn close(file: File) {
    let _closed = blocking::run(move || drop(file)).await;
}

/// Makes `to` the same as `from`, which may not exist.
fn copy_uefi_vars(from: &Path, to: &Path) -> io::Result<()> {
    match read_companion(from)? {
        contents if contents.is_empty() => remove_if_exists(to),
        contents => atomic_file::replace(to, 0o600, &contents),
    }
}

#[cfg(test)]
mod tests;
