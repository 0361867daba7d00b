//! The volume of a fork: an empty layer over a copy of the snapshot that all its forks share through hard links.
//!
//! The source's own layers cannot serve, because its process may write them, and merges do.

use super::chain::{Backing, flush};
use super::create::{copy_snapshot, empty_layer};
use super::files::{Files, virtual_bytes};
use super::owner::make_fork_layer;
use super::space::stored_bytes;
use crate::directory::{read_small, write_small};
use crate::{Companion, Result};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_state::SnapshotId;
use std::fs;

/// Returns the size of the shared layer.
pub(super) async fn create(files: &Files, source: Files, id: SnapshotId) -> Result<u64> {
    let shared = source.forked(id);
    let link = move |files: &Files| {
        files.volume.create_directory()?;
        files.volume.restrict_directory()?;
        remove_if_exists(&files.layer(id))?;
        Ok(fs::hard_link(shared, files.layer(id)).is_ok())
    };
    if !files.run(link).await? {
        create_shared_layer(files, source.clone(), id).await?;
    }
    let complete = move |files: &Files| {
        for (companion, extension) in Companion::IN_SNAPSHOTS {
            let saved = read_small(&source.saved(id, extension))?;
            write_small(&files.saved(id, extension), &saved)?;
            write_small(&files.volume.companion_path(companion), &saved)?;
        }
        Ok((virtual_bytes(&files.layer(id))?, stored_bytes(&files.layer(id))))
    };
    let (disk_bytes, layer_bytes) = files.run(complete).await?;
    empty_layer(files, files.active(), disk_bytes, Some(Backing::layer(&files.layer(id)))).await?;
    Ok(layer_bytes.max(1))
}

async fn create_shared_layer(files: &Files, source: Files, id: SnapshotId) -> Result<()> {
    copy_snapshot(files, &source, id).await?;
    files.run(|files| make_fork_layer(&files.partial())).await?;
    flush(files.partial()).await?;
    let publish = move |files: &Files| {
        files.rename(&files.partial(), &files.layer(id))?;
        source.volume.restrict_directory()?;
        // If the source is on another file system, each fork makes its own copy.
        let _unshared = fs::hard_link(files.layer(id), source.forked(id));
        Ok(())
    };
    files.run(publish).await
}
