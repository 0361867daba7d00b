//! A client fid and the operations on its file.

use super::connection::{Connection, RawReply};
use super::{ClientError, MUTATION_TIMEOUT, REQUEST_TIMEOUT, unexpected};
use crate::field::{Cursor, DirEntry, Field};
use crate::linux::{AT_REMOVEDIR, Attributes, mode, setattr};
use crate::{Data, Dialect, List, Qid, Reply, Request};
use bytes::BytesMut;
use std::sync::Arc;

/// A client fid. It is clunked on drop.
pub struct Fid {
    pub(super) connection: Arc<Connection>,
    pub(super) number: u32,
    /// The fid may exist on the server, so it must be clunked.
    pub(super) needs_clunk: bool,
}

impl Drop for Fid {
    fn drop(&mut self) {
        if self.needs_clunk {
            self.connection.clunk_later(self.number);
        }
    }
}

/// The contents of an Rgetattr.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GetattrReply {
    pub qid: Qid,
    /// The valid attributes and any extra flags: bits from [`crate::linux::getattr`].
    pub valid: u64,
    pub attributes: Attributes,
}

/// A directory entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedEntry {
    pub name: String,
    pub qid: Qid,
    /// The offset at which to continue reading after this entry.
    pub offset: u64,
}

impl ListedEntry {
    /// The entry's memory use.
    pub(super) fn memory_bytes(&self) -> usize {
        size_of::<ListedEntry>() + self.name.len()
    }
}

/// The statfs(2) result for the server's file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatfsReply {
    pub block_bytes: u32,
    pub blocks: u64,
    pub blocks_free: u64,
    /// Free blocks available to unprivileged users.
    pub blocks_available: u64,
    /// The number of inodes.
    pub files: u64,
    pub files_free: u64,
    pub name_bytes_max: u32,
}

/// The operation that [`Fid::try_create`] attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreateOperation {
    /// Create and open a file, like creat(2).
    File,
    /// Create a directory.
    Directory,
    /// Create a symbolic link.
    Link,
    /// Create a special file, like mknod(2).
    Special,
    /// Rename an entry.
    Rename,
    /// Change the permission bits.
    Chmod,
}

impl Fid {
    /// Allocates a fid number that is not yet bound to a file.
    pub(super) fn new_unbound(&self) -> Fid {
        Fid { connection: self.connection.clone(), number: self.connection.new_fid(), needs_clunk: false }
    }

    pub(super) async fn call(&self, request: &Request<'_>) -> Result<RawReply, ClientError> {
        self.connection.call(Some(REQUEST_TIMEOUT), request).await
    }

    async fn call_mutating(&self, request: &Request<'_>) -> Result<RawReply, ClientError> {
        self.connection.call(Some(MUTATION_TIMEOUT), request).await
    }

    /// Sends one Twalk of at most 16 names to the unbound fid `to`.
    pub(super) async fn walk_to(&self, to: &mut Fid, names: &[&str]) -> Result<Vec<Qid>, ClientError> {
        let mut scratch = BytesMut::new();
        let request = walk_request(self.number, to.number, names, &mut scratch)?;
        // Until the reply arrives, and if it never does, the fid may exist on the server.
        to.needs_clunk = true;
        let walked = decode_walk(self.call(&request).await, names.len());
        to.needs_clunk = newfid_may_exist(&walked, names.len());
        walked
    }

    /// Sends one Twalk that moves this fid itself.
    pub(super) async fn walk_in_place(&self, names: &[&str]) -> Result<Vec<Qid>, ClientError> {
        let mut scratch = BytesMut::new();
        let request = walk_request(self.number, self.number, names, &mut scratch)?;
        decode_walk(self.call(&request).await, names.len())
    }

    /// Walks at most 16 names to a new fid. A partial walk fails with ENOENT.
    pub async fn walk(&self, names: &[&str]) -> Result<(Fid, Option<Qid>), ClientError> {
        const ENOENT: i32 = 2;
        let mut to = self.new_unbound();
        let qids = self.walk_to(&mut to, names).await?;
        if to.needs_clunk { Ok((to, qids.last().copied())) } else { Err(ClientError::Refused { errno: ENOENT }) }
    }

    /// Fetches the attributes selected by `mask`.
    pub async fn getattr(&self, mask: u64) -> Result<GetattrReply, ClientError> {
        decode_getattr(self.call(&Request::Getattr { fid: self.number, request_mask: mask }).await)
    }

    /// Walks to `name` in this directory and fetches its attributes, in one round trip.
    pub async fn walk_and_getattr(&self, name: &str, mask: u64) -> Result<(Fid, GetattrReply), ClientError> {
        let (mut to, mut scratch) = (self.new_unbound(), BytesMut::new());
        let twalk = walk_request(self.number, to.number, &[name], &mut scratch)?;
        let tgetattr = Request::Getattr { fid: to.number, request_mask: mask };
        to.needs_clunk = true;
        let [walked, getattr_response] = self.connection.call_all(Some(REQUEST_TIMEOUT), [&twalk, &tgetattr]).await?;
        let walked = decode_walk(walked, 1);
        to.needs_clunk = newfid_may_exist(&walked, 1);
        walked?;
        Ok((to, decode_getattr(getattr_response)?))
    }

    /// Reads entries of the directory that is open on this fid, from `offset` (0 is the start). An empty result means
    /// the end.
    pub async fn list(&self, offset: u64, count: u32) -> Result<Vec<ListedEntry>, ClientError> {
        let response = self.call(&Request::Readdir { fid: self.number, offset, count }).await?;
        let reply = response.reply()?;
        let Reply::Readdir { data: Data(records) } = reply else { return Err(unexpected(&reply)) };
        let (mut cursor, mut entries) = (Cursor::new(records), Vec::new());
        while !cursor.is_empty() {
            let DirEntry { qid, offset, name, .. } = DirEntry::get(Dialect::L, &mut cursor)?;
            if name.is_empty() || name.contains(['/', '\0']) {
                return Err(ClientError::Protocol("a directory entry has a malformed name".into()));
            }
            entries.push(ListedEntry { name: name.to_owned(), qid, offset });
        }
        Ok(entries)
    }

    /// The target of a symbolic link.
    pub async fn readlink(&self) -> Result<String, ClientError> {
        let response = self.call(&Request::Readlink { fid: self.number }).await?;
        match response.reply()? {
            Reply::Readlink { target } => Ok(target.to_owned()),
            other => Err(unexpected(&other)),
        }
    }

    /// Removes an entry of this directory, like rmdir(2) if `is_directory` and like unlink(2) otherwise.
    pub async fn remove(&self, name: &str, is_directory: bool) -> Result<(), ClientError> {
        let flags = if is_directory { AT_REMOVEDIR } else { 0 };
        let response = self.call_mutating(&Request::Unlinkat { dirfid: self.number, name, flags }).await?;
        match response.reply()? {
            Reply::Unlinkat {} => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Sets the file's size.
    pub async fn truncate(&self, size: u64) -> Result<(), ClientError> {
        self.setattr(setattr::SIZE, 0, size).await
    }

    async fn setattr(&self, valid: u32, mode: u32, size: u64) -> Result<(), ClientError> {
        let fid = self.number;
        let request = Request::Setattr {
            fid,
            valid,
            mode,
            uid: 0,
            gid: 0,
            size,
            atime_sec: 0,
            atime_nsec: 0,
            mtime_sec: 0,
            mtime_nsec: 0,
        };
        let response = self.call_mutating(&request).await?;
        match response.reply()? {
            Reply::Setattr {} => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Attempts `operation` on `name` in this directory. A created file is closed again at once.
    pub async fn try_create(&self, name: &str, operation: CreateOperation) -> Result<(), ClientError> {
        let (fid, gid) = (self.number, rustix::process::getegid().as_raw());
        let request = match operation {
            CreateOperation::Directory => Request::Mkdir { dfid: fid, name, mode: mode::DIRECTORY, gid },
            CreateOperation::Link => Request::Symlink { fid, name, target: name, gid },
            CreateOperation::Special => Request::Mknod { dfid: fid, name, mode: mode::FILE, major: 0, minor: 0, gid },
            CreateOperation::Rename => {
                Request::Renameat { olddirfid: fid, oldname: name, newdirfid: fid, newname: name }
            }
            CreateOperation::Chmod => return self.setattr(setattr::MODE, 0, 0).await,
            CreateOperation::File => {
                let (clone, _) = self.walk(&[]).await?;
                let request = Request::Lcreate { fid: clone.number, name, flags: 0, mode: 0, gid };
                return clone.call_mutating(&request).await.map(drop);
            }
        };
        self.call_mutating(&request).await.map(drop)
    }

    /// Fetches the statfs(2) result.
    pub async fn statfs(&self) -> Result<StatfsReply, ClientError> {
        let response = self.call(&Request::Statfs { fid: self.number }).await?;
        match response.reply()? {
            Reply::Statfs { bsize, blocks, bfree, bavail, files, ffree, namelen, .. } => Ok(StatfsReply {
                block_bytes: bsize,
                blocks,
                blocks_free: bfree,
                blocks_available: bavail,
                files,
                files_free: ffree,
                name_bytes_max: namelen,
            }),
            other => Err(unexpected(&other)),
        }
    }
}

pub(super) fn walk_request<'a>(
    fid: u32,
    newfid: u32,
    names: &[&'a str],
    scratch: &'a mut BytesMut,
) -> Result<Request<'a>, ClientError> {
    let names = List::of(names, scratch).map_err(|e| ClientError::TooLong(e.to_string()))?;
    Ok(Request::Walk { fid, newfid, names })
}

/// The qids of the Rwalk for a walk of `names_len` names.
pub(super) fn decode_walk(response: Result<RawReply, ClientError>, names_len: usize) -> Result<Vec<Qid>, ClientError> {
    let response = response?;
    match response.reply()? {
        Reply::Walk { qids } if qids.len() <= names_len => Ok(qids.iter().collect()),
        other => Err(unexpected(&other)),
    }
}

/// Whether the walk's newfid may exist on the server.
pub(super) fn newfid_may_exist(walked: &Result<Vec<Qid>, ClientError>, names: usize) -> bool {
    match walked {
        Ok(qids) => qids.len() == names,
        Err(ClientError::Refused { .. }) => false,
        Err(_) => true,
    }
}

pub(super) fn decode_getattr(response: Result<RawReply, ClientError>) -> Result<GetattrReply, ClientError> {
    let response = response?;
    match response.reply()? {
        Reply::Getattr { valid, qid, attributes } => Ok(GetattrReply { qid, valid, attributes }),
        other => Err(unexpected(&other)),
    }
}
