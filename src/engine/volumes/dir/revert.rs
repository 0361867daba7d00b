//! Reverting: the active layer is replaced with the difference between the newest snapshot and the wanted one.

use super::chain::flush;
use super::files::Files;
use crate::directory::{REVERTED, read_small, write_small};
use crate::{Companion, Progress, Result, VolumeError};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::SnapshotId;
use std::path::PathBuf;

fn new_layer(files: &Files, id: SnapshotId) -> PathBuf {
    files.prepared("revert", id.0)
}

/// Reads only frozen layers, so the guest may run.
pub(super) async fn prepare(files: &Files, id: SnapshotId) -> Result<()> {
    let view = files.run(move |files| files.chain(Some(id))).await?.layers.len();
    let chain = files.run(|files| files.chain(None)).await?;
    let reverted = files.directory.join(REVERTED);
    chain.write_difference(view, chain.layers.len().saturating_sub(1), &reverted).await?;
    flush(reverted.clone()).await?;
    let complete = move |files: &Files| {
        for (_, extension) in Companion::IN_SNAPSHOTS {
            write_small(&files.prepared(extension, id.0), &read_small(&files.saved(id, extension))?)?;
        }
        files.rename(&reverted, &new_layer(files, id))
    };
    files.run(complete).await
}

pub(super) async fn apply(files: &Files, id: SnapshotId) -> Result<Progress> {
    let install = move |files: &Files| {
        // An older release has prepared nothing.
        if !new_layer(files, id).try_exists()? {
            return Ok(Progress::Copying);
        }
        for (companion, extension) in Companion::IN_SNAPSHOTS {
            let path = files.volume.companion_path(companion);
            match files.prepared(extension, id.0) {
                saved if saved.try_exists()? => files.install(&saved, &path)?,
                _ => remove_if_exists(&path)?,
            }
        }
        files.install(&new_layer(files, id), &files.active()).map(|()| Progress::done(0))
    };
    files.run(install).await.map_err(VolumeError::unfinished)
}
