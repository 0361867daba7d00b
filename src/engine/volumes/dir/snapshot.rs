//! Taking a snapshot: the active layer is frozen under an empty one.

use super::chain::Backing;
use super::create::empty_layer;
use super::files::{Files, virtual_bytes};
use super::owner::create_private;
use super::space::{stored_bytes, write_sparse};
use crate::directory::{read_settled, write_small};
use crate::live::{block_control, while_frozen};
use crate::{Chunks, Companion, Result, Taken, VolumeError};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::SnapshotId;
use std::path::PathBuf;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    New,
    Prepared,
    /// The guest may have switched to the successor.
    Switching,
    Taken,
}

fn overlay(files: &Files, id: SnapshotId) -> PathBuf {
    files.prepared("snapshot", id.0)
}

async fn stage(files: &Files, id: SnapshotId) -> Result<Stage> {
    let find = move |files: &Files| {
        Ok(if files.successor(id).try_exists()? {
            Stage::Switching
        } else if files.layer(id).try_exists()? {
            Stage::Taken
        } else if overlay(files, id).try_exists()? {
            Stage::Prepared
        } else {
            Stage::New
        })
    };
    files.run(find).await.map_err(VolumeError::unfinished)
}

pub(super) async fn prepare(files: &Files, id: SnapshotId) -> Result<()> {
    if stage(files, id).await? != Stage::New {
        return Ok(());
    }
    if let Some(newest) = files.run(Files::ids).await?.pop().filter(|newest| *newest > id) {
        return Err(VolumeError::invalid(format!("{} is newer than the cluster's log", files.layer(newest).display())));
    }
    let bytes = files.run(|files| virtual_bytes(&files.active())).await?;
    empty_layer(files, overlay(files, id), bytes, Some(Backing::layer(&files.layer(id)))).await
}

/// `disks` has the name of each in the VM. No disk enters a stage before all have reached the one before it.
pub(super) async fn take(disks: &[(Files, &str)], id: SnapshotId, live: Option<&dyn Instance>) -> Result<Taken> {
    let was_frozen = match switch(disks, id, live).await {
        Err(error) if !error.is_unfinished() => {
            let undo = move |files: &Files| {
                remove_if_exists(&files.successor(id))?;
                files.remove_saved(id)?;
                files.sync()
            };
            for (files, _) in disks {
                files.run(undo).await.map_err(VolumeError::unfinished)?;
            }
            return Err(error);
        }
        switched => switched?,
    };
    let promote = move |files: &Files| files.promote_successors(|_| true).map(|()| stored_bytes(&files.layer(id)));
    let mut taken = Taken { was_frozen, ..Taken::default() };
    for (files, _) in disks {
        taken.stored_bytes.push(files.run(promote).await.map_err(VolumeError::unfinished)?);
    }
    Ok(taken)
}

/// Directs the guest's writes to the successors. Returns whether its file systems were frozen meanwhile. If that has
/// happened before, or may have, every error is unfinished.
async fn switch(disks: &[(Files, &str)], id: SnapshotId, live: Option<&dyn Instance>) -> Result<bool> {
    let mut is_first_attempt = false;
    for (files, _) in disks {
        // An older release has prepared nothing.
        prepare(files, id).await?;
        match stage(files, id).await? {
            Stage::Taken => return Ok(false),
            Stage::Switching => {}
            Stage::New | Stage::Prepared => {
                files.run(move |files| begin(files, id)).await?;
                is_first_attempt = true;
            }
        }
    }
    let Some(instance) = live else { return Ok(false) };
    let overlays = Vec::from_iter(disks.iter().map(|(files, device)| (*device, files.successor(id))));
    Ok(while_frozen(instance, block_control(instance)?.add_layers(id.0, &overlays)).await? && is_first_attempt)
}

fn begin(files: &Files, id: SnapshotId) -> Result<()> {
    for (companion, extension) in Companion::IN_SNAPSHOTS {
        write_small(&files.saved(id, extension), &read_settled(&files.volume.companion_path(companion))?)?;
    }
    files.rename(&overlay(files, id), &files.successor(id))
}

/// The VM's user cannot change it.
pub(super) async fn store_memory(files: &Files, id: SnapshotId, data: Chunks<'_>) -> Result<()> {
    write_sparse(files.run(move |files| create_private(&files.memory(id), None)).await?, data).await?;
    files.run(Files::sync).await
}
