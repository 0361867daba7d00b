//! Free space, and writing a file without filling its file system.

use crate::error::off_thread;
use crate::{Chunks, Result, VolumeError};
use blixard_engine_host::files::remove_if_exists;
use blixard_engine_host::sparse::{self, SparseWriter};
use futures::TryStreamExt;
use std::fs::File;
use std::io;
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

/// Removes a file, if it exists. Freeing a gigabyte takes most of a second, so another thread does that by closing the
/// file last. It blocks.
pub(super) fn remove_large(path: &Path) -> io::Result<()> {
    // If space is short, the caller's next step may need this file's.
    let has_room = check_space(path, stored_bytes(path), RESERVE_BYTES).is_ok();
    let held = if has_room { File::open(path).ok() } else { None };
    remove_if_exists(path)?;
    if let Some(file) = held {
        tokio::task::spawn_blocking(move || drop(file));
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_large_file_loses_its_name_at_once_and_is_closed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("memory");
        std::fs::write(&path, [1; 4096]).unwrap();
        for _present_and_then_missing in 0..2 {
            remove_large(&path).unwrap();
            assert!(!path.exists());
        }
        let is_open = |fd: std::fs::DirEntry| fd.path().read_link().is_ok_and(|to| to.starts_with(directory.path()));
        while std::fs::read_dir("/proc/self/fd").unwrap().flatten().any(is_open) {
            tokio::task::yield_now().await;
        }
    }
}
