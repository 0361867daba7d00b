//! Free space, and writing a file without filling its file system.

use crate::error::off_thread;
use crate::{Chunks, Result, VolumeError};
use blixard_engine_host::sparse::{self, SparseWriter};
use futures::TryStreamExt;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

/// The free space that new copies must leave on the file system, for the log and the running guests.
pub(super) const RESERVE_BYTES: u64 = 1 << 30;
/// An incoming file is synced at this interval, so that the last sync does not outlast the sender's deadline.
const SYNC_INTERVAL_BYTES: u64 = 256 << 20;

/// The free space on the file system of this path, less a reserve. It blocks.
pub(super) fn usable_bytes(path: &Path, reserve_bytes: u64) -> Result<u64> {
    Ok(sparse::usable_bytes(&File::open(path)?, reserve_bytes)?)
}

pub(super) fn check_space(path: &Path, bytes: u64, reserve_bytes: u64) -> Result<()> {
    if bytes <= usable_bytes(path, reserve_bytes)? { Ok(()) } else { Err(VolumeError::NoSpace) }
}

/// The space that a file takes. It blocks.
pub(super) fn stored_bytes(file: &Path) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.blocks().saturating_mul(512))
}

/// Writes the stream to an empty file, with holes for zeros, and syncs it. After a failure the file is empty again.
pub(crate) async fn write_sparse(file: File, chunks: Chunks<'_>) -> Result<()> {
    let file = Arc::new(file);
    let written = append_all(file.clone(), chunks).await;
    if written.is_err() {
        let _best_effort = off_thread(move || Ok(file.set_len(0)?)).await;
    }
    written
}

async fn append_all(file: Arc<File>, mut chunks: Chunks<'_>) -> Result<()> {
    let mut writer = SparseWriter::new(file.clone(), RESERVE_BYTES);
    let mut next = chunks.try_next().await;
    while let Some(chunk) = next? {
        let is_sync_due = writer.size_bytes() % SYNC_INTERVAL_BYTES + chunk.len() as u64 >= SYNC_INTERVAL_BYTES;
        let to_sync = is_sync_due.then(|| file.clone());
        let append = move || {
            writer.append(&chunk)?;
            to_sync.map_or(Ok(()), |file| file.sync_data())?;
            Ok(writer)
        };
        // The next chunk arrives meanwhile. If that fails, this write must still end before the file is emptied.
        (writer, next) = tokio::try_join!(off_thread(append), async { Ok(chunks.try_next().await) })?;
    }
    off_thread(move || Ok(writer.finish().and_then(|_size| file.sync_all())?)).await
}
