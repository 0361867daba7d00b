//! Open directories of a remote tree. They are read ahead in larger chunks than the kernel requests, because each read
//! costs a round trip.

use super::link::RemoteSession;
use super::{RemoteError, RemoteShared, RequestEffect};
use blixard_fs_fuse::ReaddirBuffer;
use blixard_ninep::Qid;
use blixard_ninep::client::{ClientFile, ListedEntry};
use blixard_ninep::linux::{mode, open};
use blixard_text::{Code, Refusal};
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum number of open directories.
const OPEN_MAX: usize = 16 * 1024;
/// The size of one Treaddir.
const CHUNK_BYTES: u32 = 32 * 1024;

pub(super) struct OpenDirectory {
    session: u64,
    file: Arc<ClientFile>,
    /// The entries of the last chunk, and how many of them the kernel has received.
    chunk: Arc<Mutex<(Vec<ListedEntry>, usize)>>,
}

impl Clone for OpenDirectory {
    fn clone(&self) -> OpenDirectory {
        OpenDirectory { session: self.session, file: self.file.clone(), chunk: self.chunk.clone() }
    }
}

#[derive(Default)]
struct DirectoryTable {
    open: HashMap<u64, OpenDirectory>,
    last_fh: u64,
}

/// The open directories, keyed by file handle.
#[derive(Default)]
pub(super) struct OpenDirectories(Mutex<DirectoryTable>);

impl OpenDirectories {
    fn table(&self) -> MutexGuard<'_, DirectoryTable> {
        self.0.lock()
    }

    pub(super) fn insert(&self, directory: OpenDirectory) -> Result<u64, Refusal> {
        let mut table = self.table();
        if table.open.len() >= OPEN_MAX {
            return Err(Refusal::new(Code::NoSpace, format!("no space: {OPEN_MAX} directories are open")));
        }
        table.last_fh += 1;
        let fh = table.last_fh;
        table.open.insert(fh, directory);
        Ok(fh)
    }

    fn get(&self, fh: u64) -> Option<OpenDirectory> {
        self.table().open.get(&fh).cloned()
    }

    /// Replaces a directory that was reopened on a new connection.
    fn replace(&self, fh: u64, directory: OpenDirectory) {
        let mut table = self.table();
        let before = table.open.get_mut(&fh).map(|open| std::mem::replace(open, directory));
        drop(table);
        drop(before);
    }

    pub(super) fn close(&self, fh: u64) {
        let closed = self.table().open.remove(&fh);
        drop(closed);
    }
}

impl OpenDirectory {
    fn chunk(&self) -> MutexGuard<'_, (Vec<ListedEntry>, usize)> {
        self.chunk.lock()
    }

    /// Fills the listing with the buffered entries after `offset`. Returns false if there are none.
    fn fill_from_buffer(
        &self,
        session: &RemoteSession,
        offset: u64,
        listing: &mut ReaddirBuffer,
    ) -> Result<bool, RemoteError> {
        let mut chunk = self.chunk();
        let (entries, delivered) = &mut *chunk;
        let before = delivered.checked_sub(1).and_then(|last| entries.get(last)).map(|entry| entry.offset);
        if before != Some(offset) {
            // The reader has seeked.
            match entries.iter().position(|entry| entry.offset == offset) {
                Some(at) if offset != 0 => *delivered = at + 1,
                _ => return Ok(false),
            }
        }
        let first = *delivered;
        while let Some(ListedEntry { name, qid, offset }) = entries.get(*delivered) {
            if !listing.push(name, session.inode(qid.path)?, type_bits(*qid), *offset) {
                break;
            }
            *delivered += 1;
        }
        Ok(*delivered > first)
    }

    /// Fills the listing with the entries after `offset`, fetching a chunk if none is buffered.
    async fn list(
        &self,
        session: &RemoteSession,
        offset: u64,
        mut listing: ReaddirBuffer,
    ) -> Result<ReaddirBuffer, RemoteError> {
        if offset != 0 && self.fill_from_buffer(session, offset, &mut listing)? {
            return Ok(listing);
        }
        let entries = self.file.list(offset, CHUNK_BYTES.min(session.data_bytes_max())).await?;
        let mut delivered = 0;
        for ListedEntry { name, qid, offset } in &entries {
            if !listing.push(name, session.inode(qid.path)?, type_bits(*qid), *offset) {
                break;
            }
            delivered += 1;
        }
        *self.chunk() = (entries, delivered);
        Ok(listing)
    }
}

fn type_bits(qid: Qid) -> u32 {
    match qid.kind {
        kind if kind & Qid::DIRECTORY != 0 => mode::DIRECTORY,
        kind if kind & Qid::LINK != 0 => mode::LINK,
        _ => mode::FILE,
    }
}

impl RemoteShared {
    pub(super) async fn open_for_listing(
        &self,
        session: Arc<RemoteSession>,
        inode: u64,
    ) -> Result<OpenDirectory, RemoteError> {
        let file = self.fid(&session, inode).await?.open(open::READ_ONLY | open::DIRECTORY).await?;
        Ok(OpenDirectory { session: session.number(), file: Arc::new(file), chunk: Arc::default() })
    }

    pub(super) async fn list(
        &self,
        inode: u64,
        fh: u64,
        offset: u64,
        listing: ReaddirBuffer,
    ) -> Result<ReaddirBuffer, Refusal> {
        let mut session = self.link.session().await?;
        let not_open = || Refusal::new(Code::BadFile, "not open");
        let mut directory = self.directories.get(fh).ok_or_else(not_open)?;
        if directory.session != session.number() {
            // The server's offsets are stable across connections, so reading resumes where it was.
            let reopened = self.with_retry(|session| self.open_for_listing(session, inode)).await?;
            self.directories.replace(fh, reopened.clone());
            (session, directory) = (self.link.session().await?, reopened);
        }
        directory.list(&session, offset, listing).await.map_err(|error| error.into_refusal(RequestEffect::ReadOnly))
    }
}
