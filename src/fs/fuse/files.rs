//! Open files, and their table, keyed by the FUSE file handle that the kernel passes with each read and write.

use super::document::Document;
use super::mountable::BLOCK_BYTES;
use super::poll::PollableFile;
use blixard_fs_tree::fair_slots::FairSlots;
use blixard_fs_tree::{Completion, Handle};
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of open files.
const OPEN_MAX: usize = 65_536;

#[derive(Clone)]
pub(super) enum OpenFile {
    /// A file that never waits for an event, so a read may fill its request.
    Finite(Arc<dyn Handle>),
    /// A stream that poll(2) reports as always readable.
    Stream(Arc<dyn Handle>),
    BlockingStream(Arc<PollableFile>),
    /// Its close can fail.
    Document(Arc<Document>),
}

impl OpenFile {
    pub(super) fn read(&self, offset: u64, size: u32, nonblock: bool) -> Completion<Bytes> {
        match self {
            OpenFile::Finite(handle) => handle.read(offset, size as usize),
            OpenFile::Stream(handle) => handle.read(offset, stream_read_count(size)),
            OpenFile::BlockingStream(file) => file.read(offset, stream_read_count(size), nonblock),
            OpenFile::Document(document) => document.handle.read(offset, size as usize),
        }
    }

    pub(super) fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        match self {
            OpenFile::Finite(handle) | OpenFile::Stream(handle) => handle.write(offset, data),
            OpenFile::BlockingStream(file) => file.write(offset, data),
            OpenFile::Document(document) => document.write(offset, data),
        }
    }
}

/// The number of bytes to read from a stream. The kernel splits a long read(2) into several requests, and sends the
/// next whenever one is filled. A stream with no more data would then block a reader that already has some. So a stream
/// never fills a request that may be part of a longer read.
fn stream_read_count(size: u32) -> usize {
    size.min(BLOCK_BYTES) as usize
}

/// The open files of a mount.
pub(super) struct FileTable(RwLock<TableState>);

struct TableState {
    /// Each file with the uid that opened it.
    open: HashMap<u64, (OpenFile, u32)>,
    slots: FairSlots<u32>,
    last_fh: u64,
}

impl Default for FileTable {
    fn default() -> FileTable {
        FileTable(RwLock::new(TableState { open: HashMap::new(), slots: FairSlots::new(OPEN_MAX), last_fh: 0 }))
    }
}

impl FileTable {
    /// Registers an open file of this user and returns its file handle, or `None` if no slot is available.
    pub(super) fn insert(&self, uid: u32, file: OpenFile) -> Option<u64> {
        let table = &mut *self.0.write();
        table.slots.acquire(uid).ok()?;
        table.last_fh += 1;
        table.open.insert(table.last_fh, (file, uid));
        Some(table.last_fh)
    }

    pub(super) fn get(&self, fh: u64) -> Option<OpenFile> {
        let table = self.0.read();
        table.open.get(&fh).map(|(file, _)| file.clone())
    }

    /// Puts another file behind a file handle, and closes the old one outside the lock.
    pub(super) fn replace(&self, fh: u64, mut file: OpenFile) {
        if let Some((current, _)) = self.0.write().open.get_mut(&fh) {
            std::mem::swap(current, &mut file);
        }
    }

    /// Removes the file. Dropping its handle closes it, which happens outside the lock.
    pub(super) fn close(&self, fh: u64) {
        let mut table = self.0.write();
        let Some((file, uid)) = table.open.remove(&fh) else { return };
        table.slots.release(&uid);
        drop(table);
        drop(file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::WRITE_BYTES_MAX;

    #[test]
    fn a_stream_never_fills_a_part_of_a_longer_read() {
        // Request sizes of a split read at various buffer alignments: as many bytes as fit in the pages of one request.
        for part in [WRITE_BYTES_MAX, WRITE_BYTES_MAX - 1, WRITE_BYTES_MAX - 4095] {
            assert!(stream_read_count(part) < part as usize, "{part}");
        }
        assert_eq!(stream_read_count(100), 100);
    }
}
