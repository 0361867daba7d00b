//! A snapshot's memory, as an image beside the disk. It passes through a local file in both directions.

use super::namespace;
use crate::dir::{create_output, write_sparse};
use crate::scratch::ScratchFile;
use crate::{Chunks, Result, VolumeError, VolumeRef};
use blixard_engine_state::SnapshotId;
use std::fs::File;

pub(super) fn image_name(id: SnapshotId) -> String {
    format!("memory-{id}")
}

/// An empty file that the VM's user cannot change, and the size that it may reach.
async fn scratch(volume: &VolumeRef) -> Result<(ScratchFile, u64)> {
    let file = ScratchFile::new(volume).await?;
    create_output(&VolumeRef { owner: None, ..volume.clone() }, file.path().to_owned()).await.map(|limit| (file, limit))
}

pub(super) async fn store(volume: &VolumeRef, id: SnapshotId, data: Chunks<'_>) -> Result<()> {
    let namespace = namespace(volume)?;
    let (copy, _) = scratch(volume).await?;
    write_sparse(tokio::fs::File::create(copy.path()).await?.into_std().await, data).await?;
    let partial = namespace.partial().await?;
    let import = ["rbd", "import", "--no-progress", &copy.path().to_string_lossy(), &partial.path];
    namespace.pool.run_long(tokio::fs::metadata(copy.path()).await?.len(), &import).await?;
    partial.rename(&image_name(id)).await
}

pub(super) async fn open(volume: &VolumeRef, id: SnapshotId) -> Result<File> {
    let namespace = namespace(volume)?;
    let image = namespace.image(&image_name(id));
    let bytes = image.size().await?;
    let (copy, limit) = scratch(volume).await?;
    if bytes > limit {
        return Err(VolumeError::NoSpace);
    }
    // Given a path, rbd would create a file that every user can read.
    let export =
        ["sh", "-c", r#"exec rbd export --no-progress "$0" - >"$1""#, &image.path, &copy.path().to_string_lossy()];
    namespace.pool.run_long(bytes, &export).await?;
    copy.into_file().await
}
