//! The interface between a file tree and the frontends that serve it: qid paths, stats and handles.
//!
//! The tree does not depend on which frontend calls it, and a frontend knows nothing of what a file means. Only the
//! operations that return a [`Completion`] may block, and they are cancelled by dropping its future. All others return
//! immediately.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

pub mod error_replay;
pub mod fair_slots;
pub mod logins;
pub mod sessions;

pub use blixard_api::behaviour::{Behaviour, BlockingKind, Format, Resumption, Sizing, Writes};

use blixard_text::{Code, Refusal};
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The identity of a file, which a fid or an inode refers to. It is both the qid.path and the inode number, packed from
/// kind, file and id, and is the same on every node and across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct QidPath(pub u64);

impl QidPath {
    /// `/`. FUSE requires it to be inode 1.
    pub const ROOT: QidPath = QidPath(1);
}

/// The verified identity of a frontend's peer. An ordinary client's own claims are not part of it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Credential {
    /// The uid that the kernel reported.
    Uid(u32),
    /// A certificate signed by the cluster's CA, whose private key the peer holds.
    Certificate {
        /// The user that it was issued to.
        name: String,
        /// In hexadecimal.
        serial: String,
        /// Milliseconds since the epoch.
        issued_ms: u64,
        /// It is 0 in the logins that older releases have stored.
        #[serde(default)]
        expires_ms: u64,
    },
    /// A node of the cluster, acting for a user that it names.
    Node {
        /// The node's name, from its certificate.
        name: String,
        /// The node's id, from its certificate.
        number: Option<u64>,
        /// The user that the node vouches for; empty until it attaches.
        user: String,
    },
    /// A token that the peer has presented.
    Token {
        /// The user that the token names.
        user_id: u64,
        sha256: [u8; 32],
    },
    /// The cookie of a browser login on this node.
    Browser { sha256: [u8; 32] },
    /// The channel of a VM or a job on this node. The name is its path, such as `vms/42`.
    Guest { name: String },
    /// An unauthenticated peer.
    #[default]
    Unknown,
}

/// The authentication method of a request that another node forwarded.
pub const AUTH_BY_NODE: &str = "another node's word";

/// The authenticated originator of a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Caller {
    /// The uid that the kernel reported, if any.
    pub uid: Option<u32>,
    /// The cluster user's name; `none` for an anonymous caller.
    pub user: String,
    /// A browser login that the caller issues ends with this credential.
    pub credential: Credential,
    /// The authentication method, such as `unix socket uid`, as shown in `/me`.
    pub authenticated_by: &'static str,
    /// The frontend or dialect, such as `fuse` or `9P2000.L`. Only shown in `/me`.
    pub dialect: &'static str,
    /// The address or pid of the connection; may be empty. It is shown in `/me` and selects the errors that `/err`
    /// shows.
    pub from: String,
}

/// The type of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    Directory,
    /// A seekable file, usually a text rendered from the state at the open.
    File,
    /// A file that ignores offsets and has one cursor per open, such as `events` or `new`.
    Stream,
    Link,
}

/// A file's attributes, as seen by one caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stat {
    pub qid_path: QidPath,
    pub kind: FileKind,
    /// Permission bits (0o777) that reflect this caller's actual access.
    pub mode: u32,
    /// The size if opened now. 0 for streams and directories; for a link, the length of its target.
    pub size: u64,
    /// The qid version, which changes with the content.
    pub version: u32,
    /// Milliseconds since the epoch, by the cluster's clock.
    pub mtime_ms: u64,
    pub owner: String,
    /// The owner's uid on this node.
    pub owner_uid: u32,
    /// The gid on this node.
    pub group_gid: u32,
    /// 2 plus the number of subdirectories for a directory; otherwise 1.
    pub nlink: u32,
    /// Whether the directory entry may be cached: within the same directory the name never refers to another file, even
    /// after this one is removed. The file's existence may not be cached.
    pub cacheable: bool,
}

/// The fields of a qid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QidInfo {
    pub qid_path: QidPath,
    pub kind: FileKind,
    /// Changes with the content.
    pub version: u32,
}

impl QidInfo {
    pub fn of(stat: &Stat) -> QidInfo {
        QidInfo { qid_path: stat.qid_path, kind: stat.kind, version: stat.version }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirEntry {
    pub name: String,
    pub qid_path: QidPath,
    pub kind: FileKind,
    /// Resumes the listing after this entry. It stays valid while objects are created and deleted.
    pub cookie: u64,
}

/// How a file is opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OpenMode {
    pub read: bool,
    pub write: bool,
    /// O_TRUNC.
    pub truncate: bool,
    /// O_APPEND.
    pub append: bool,
    /// O_NONBLOCK: a stream returns the available data and then end of file.
    pub nonblock: bool,
}

/// A result that is available now, or a future for it. Dropping the future cancels the wait, but a command already
/// submitted to the log may still take effect.
pub enum Completion<T> {
    Now(Result<T, Refusal>),
    Later(BoxFuture<'static, Result<T, Refusal>>),
}

impl<T> Completion<T> {
    /// Waits for the result.
    pub async fn resolve(self) -> Result<T, Refusal> {
        match self {
            Completion::Now(result) => result,
            Completion::Later(wait) => wait.await,
        }
    }

    pub fn map<U>(self, convert: impl FnOnce(T) -> U + Send + 'static) -> Completion<U>
    where
        T: 'static,
        U: 'static,
    {
        self.and_then(|value| Ok(convert(value)))
    }

    pub fn and_then<U>(self, convert: impl FnOnce(T) -> Result<U, Refusal> + Send + 'static) -> Completion<U>
    where
        T: 'static,
        U: 'static,
    {
        match self {
            Completion::Now(result) => Completion::Now(result.and_then(convert)),
            Completion::Later(wait) => Completion::Later(Box::pin(async move { wait.await.and_then(convert) })),
        }
    }
}

/// An open file. Each open has its own handle. Calls may be concurrent, and the handle serializes them where necessary.
/// Dropping it closes the file.
pub trait Handle: Send + Sync {
    /// Reads up to `count` bytes at `offset`. An empty result is end of file. Streams ignore `offset`.
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes>;
    /// Writes all of `data` and returns its length, or rejects all of it.
    fn write(&self, offset: u64, data: Bytes) -> Completion<usize>;
    /// True if the data of its reads and writes must not appear in traces.
    fn is_confidential(&self) -> bool {
        false
    }
    /// Marks the written data as incomplete, so that the close does not commit it.
    fn abort_upload(&self) {}
    /// Like `write`, for a file of lines that must know their place in a longer text.
    fn write_lines(&self, lines: Lines) -> Completion<usize> {
        self.write(0, lines.text)
    }
    /// Fails if a file of lines can tell that it would refuse this line. It changes nothing, and records no error.
    fn rehearse(&self, _line: Lines) -> Completion<()> {
        Completion::Now(Ok(()))
    }
    /// True once a request has switched a file of lines to binary data.
    fn takes_data(&self) -> bool {
        false
    }
}

/// Whole lines of a text that may have taken several writes.
pub struct Lines {
    pub text: Bytes,
    /// The number of earlier lines, all of which are done.
    pub before: usize,
}

impl Lines {
    /// The lines of a text that has no others.
    pub fn alone(text: Bytes) -> Lines {
        Lines { text, before: 0 }
    }
}

/// An empty write at this offset means [`Handle::abort_upload`]. Unlike the call, it passes through 9P.
pub const ABORT_OFFSET: u64 = 0xB4 << 56;

/// An empty write at this offset ends the unfinished line of a file that [takes lines](OpenedFile::takes_lines), and
/// returns its outcome. Frontends send it for an fsync and for a close.
pub const END_LINE_OFFSET: u64 = 0xB6 << 56;

/// The result of an open.
pub struct OpenedFile {
    pub handle: Arc<dyn Handle>,
    /// Offsets are ignored and there is one cursor (FOPEN_STREAM).
    pub stream: bool,
    /// The file is open for writing, and answers a write at [`END_LINE_OFFSET`].
    pub takes_lines: bool,
}

/// A read at this offset asks whether a job's output has ended, and gets [`COMPLETE_REPLY`] if so. Other
/// [`Sizing::Growing`] streams take it for a [`StreamRequest::SizeEstimate`].
pub const COMPLETE_OFFSET: u64 = (0xB3 << 56) | 1;
pub const COMPLETE_REPLY: &[u8] = b"yes";

/// The meaning of a read of a stream that has a [`Sizing`]. It is encoded in the top byte of the offset, so it passes
/// through 9P and forwarding, and no file offset can be mistaken for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamRequest {
    /// An ordinary read: the data at the cursor.
    Next,
    /// The data at this offset, for a [`Sizing::Growing`] stream. The cursor stays.
    At(u64),
    /// The length that this open delivers, as 8 bytes in little-endian order.
    Size,
    /// Like `Size`, for an open that will not be read. It must be cheap, may be inexact, and adds nothing to `/err`.
    SizeEstimate,
}

impl StreamRequest {
    const TAG_SHIFT: u32 = 56;
    const OFFSET_MAX: u64 = (1 << Self::TAG_SHIFT) - 1;

    pub fn decode(offset: u64) -> StreamRequest {
        match offset >> Self::TAG_SHIFT {
            0xB1 => StreamRequest::At(offset & Self::OFFSET_MAX),
            0xB2 => StreamRequest::Size,
            0xB3 => StreamRequest::SizeEstimate,
            _ => StreamRequest::Next,
        }
    }

    pub fn encode(self) -> u64 {
        match self {
            StreamRequest::Next => 0,
            StreamRequest::At(offset) => (0xB1 << Self::TAG_SHIFT) | offset.min(Self::OFFSET_MAX),
            StreamRequest::Size => 0xB2 << Self::TAG_SHIFT,
            StreamRequest::SizeEstimate => 0xB3 << Self::TAG_SHIFT,
        }
    }

    /// The reply to `Size` or `SizeEstimate`.
    pub fn size_reply(bytes: u64) -> Bytes {
        Bytes::copy_from_slice(&bytes.to_le_bytes())
    }

    /// Sends `Size` or `SizeEstimate` to an open file.
    pub async fn measure(self, handle: &dyn Handle) -> Result<u64, Refusal> {
        let reply = handle.read(self.encode(), size_of::<u64>()).resolve().await?;
        let bytes = reply.as_ref().try_into().map_err(|_| Refusal::fault("invalid reply to a request for a size"))?;
        Ok(u64::from_le_bytes(bytes))
    }
}

/// A file tree, as the frontends see it.
pub trait Tree: Send + Sync + 'static {
    /// Maps a credential to a caller. An unknown or revoked credential maps to the anonymous user.
    fn caller(&self, credential: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller;

    /// Checks whether the peer may connect. Called before a session starts.
    fn admit(&self, _credential: &Credential) -> Result<(), Refusal> {
        Ok(())
    }

    /// How long an admitted credential remains valid; `None` if it does not expire.
    fn time_left(&self, _credential: &Credential) -> Option<Duration> {
        None
    }

    /// Looks up `name` in `dir`. `..` is the parent, and the root is its own parent.
    fn walk(&self, caller: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal>;

    /// A file's name in its directory; `/` for the root.
    fn name(&self, caller: &Caller, qid_path: QidPath) -> Result<String, Refusal>;

    /// The size is 0 for a file whose contents would have to be loaded first.
    fn stat(&self, caller: &Caller, qid_path: QidPath) -> Result<Stat, Refusal>;

    /// Like `stat`, but waits for such a file to be loaded: tar and rsync read no more than the size. It also fails for
    /// a directory that `walk` has taken on trust, and that is not among the `remote_entries`.
    fn exact_stat(&self, caller: &Caller, qid_path: QidPath) -> Completion<Stat> {
        Completion::Now(self.stat(caller, qid_path))
    }

    /// Only the qid fields. This can be cheaper than `stat`, whose size may require rendering a text.
    fn qid_info(&self, caller: &Caller, qid_path: QidPath) -> Result<QidInfo, Refusal> {
        self.stat(caller, qid_path).map(|stat| QidInfo::of(&stat))
    }

    /// How the file must be read and written. The default is what a remote client assumes.
    fn behaviour(&self, caller: &Caller, qid_path: QidPath) -> Behaviour {
        Behaviour::of_name(&self.name(caller, qid_path).unwrap_or_default())
    }

    /// `Some` for a stream that answers every [`StreamRequest`] of its kind.
    fn sizing(&self, _caller: &Caller, _qid_path: QidPath) -> Option<Sizing> {
        None
    }

    /// Calls `visit` for each entry of `dir` after the cookie `after` (0 for the start), until it returns false. `.`
    /// and `..` are not listed.
    fn readdir(
        &self,
        caller: &Caller,
        dir: QidPath,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal>;

    /// The entries of `dir` that only another node knows, which `readdir` therefore lacks. They come last.
    fn remote_entries(&self, _caller: &Caller, _dir: QidPath) -> Completion<Vec<DirEntry>> {
        Completion::Now(Ok(Vec::new()))
    }

    /// `readdir`, followed by the result of `remote_entries`.
    fn readdir_with(
        &self,
        caller: &Caller,
        dir: QidPath,
        after: u64,
        remote: Vec<DirEntry>,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        let mut wants_more = true;
        self.readdir(caller, dir, after, &mut |entry| {
            wants_more = visit(entry);
            wants_more
        })?;
        if wants_more {
            remote.into_iter().filter(|entry| entry.cookie > after).all(visit);
        }
        Ok(())
    }

    /// A link's target. It contains no slash: it names an object in the same directory.
    fn readlink(&self, caller: &Caller, qid_path: QidPath) -> Result<String, Refusal>;

    /// Opens a file (not a directory).
    fn open(&self, caller: &Caller, qid_path: QidPath, mode: OpenMode) -> Result<OpenedFile, Refusal>;

    /// Removes `name` from `dir`: rmdir if `directory` is set, otherwise unlink. rmdir of an object's directory deletes
    /// the object.
    fn remove(&self, caller: &Caller, dir: QidPath, name: &str, directory: bool) -> Completion<()>;

    /// O_TRUNC, `truncate` or a setattr of the size. Rejected on read-only files, and a no-op on most others.
    fn truncate(&self, caller: &Caller, qid_path: QidPath, size: u64) -> Result<(), Refusal>;

    /// The error for an attempt to create `name` in `dir` (create, mkdir, symlink, link, mknod or rename).
    fn refuse_create(&self, caller: &Caller, dir: QidPath, name: &str, creation: CreateKind) -> Refusal;

    /// Records an error in the caller's `/err`. Frontends call it for their own errors, such as codec errors and
    /// limits.
    fn record_error(&self, caller: &Caller, refusal: &Refusal);
}

/// The kind of unsupported change that was attempted. It only selects the error message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreateKind {
    /// open(O_CREAT), creat.
    File,
    /// mkdir.
    Directory,
    /// symlink, link.
    Link,
    /// mknod.
    Special,
    /// rename.
    Rename,
    /// chmod, chown, utimes, xattr: attributes are not settable.
    Attributes,
}

/// The error for a file that has been removed from the tree.
pub fn gone() -> Refusal {
    Refusal::new(Code::NotFound, "not found: it has been removed")
}
