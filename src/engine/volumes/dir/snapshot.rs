//! Taking a snapshot: the active layer is frozen under an empty one.

use super::chain::Backing;
use super::create::empty_layer;
use super::files::{Files, virtual_bytes};
use super::space::stored_bytes;
use crate::directory::{read_small, write_small};
use crate::{Companion, LiveDisk, Progress, Result, VolumeError};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::SnapshotId;
use std::path::PathBuf;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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

pub(super) async fn apply(files: &Files, id: SnapshotId, live: Option<LiveDisk<'_>>) -> Result<Progress> {
    // An older release has prepared nothing.
    prepare(files, id).await?;
    let stage = stage(files, id).await?;
    let was_frozen = match switch(files, id, stage, live).await {
        // The switch may have happened before this freeze.
        Ok(was_frozen) => was_frozen && stage == Stage::Prepared,
        Err(error) if error.is_unfinished() => return Err(error),
        Err(error) => {
            let undo = move |files: &Files| {
                remove_if_exists(&files.successor(id))?;
                remove_if_exists(&files.uefi_vars(id))?;
                files.sync()
            };
            return files.run(undo).await.map_err(VolumeError::unfinished).and(Err(error));
        }
    };
    let promote = move |files: &Files| files.promote_successors(|_| true).map(|()| stored_bytes(&files.layer(id)));
    Ok(Progress::Done { stored_bytes: files.run(promote).await.map_err(VolumeError::unfinished)?, was_frozen })
}

/// Directs the guest's writes to the successor. Returns whether its file systems were frozen meanwhile.
async fn switch(files: &Files, id: SnapshotId, stage: Stage, live: Option<LiveDisk<'_>>) -> Result<bool> {
    if stage < Stage::Switching {
        let begin = move |files: &Files| {
            write_small(&files.uefi_vars(id), &read_small(&files.volume.companion_path(Companion::UefiVars))?)?;
            files.rename(&overlay(files, id), &files.successor(id))
        };
        files.run(begin).await?;
    }
    let Some(live) = live.filter(|_| stage < Stage::Taken) else { return Ok(false) };
    Ok(live.while_frozen(live.block()?.add_layer(live.device, id.0, &files.successor(id))).await?)
}
