//! The inode-based interface between the FUSE frontend and a tree. Each operation completes immediately or returns a
//! future.

use crate::fs::core::tree::{Completion, CreateKind, OpenMode, OpenedFile};
use crate::text::Refusal;
use polyfuse::reply::ReaddirOut;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::time::Duration;

/// The inode of the root, which the kernel knows without a lookup.
pub const ROOT_INODE: u64 = 1;

/// The fields of stat(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    pub inode: u64,
    /// Type and permission bits, as in st_mode.
    pub mode: u32,
    pub links: u32,
    pub uid: u32,
    pub gid: u32,
    /// In bytes.
    pub size: u64,
    /// Modification time since the epoch.
    pub modified: Duration,
}

/// The result of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LookupEntry {
    pub attributes: Attributes,
    /// The kernel may cache the entry: in this directory the name never refers to another file, even after this one is
    /// removed.
    pub cacheable: bool,
}

/// The fields of statfs(2).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatFs {
    pub block_bytes: u32,
    pub blocks: u64,
    pub blocks_free: u64,
    /// Free blocks available to unprivileged users.
    pub blocks_available: u64,
    pub files: u64,
    pub files_free: u64,
    pub name_bytes_max: u32,
}

/// A readdir reply buffer of the size that the kernel requested.
pub struct ReaddirBuffer(ReaddirOut);

impl ReaddirBuffer {
    pub(super) fn new(capacity_bytes: u32) -> ReaddirBuffer {
        ReaddirBuffer(ReaddirOut::new(usize::try_from(capacity_bytes).unwrap_or(0)))
    }

    pub(super) fn into_reply(self) -> ReaddirOut {
        self.0
    }

    /// Adds an entry with the type bits of `mode`. `offset` is where reading resumes after it. Returns false if the
    /// buffer is full.
    pub fn push(&mut self, name: &str, inode: u64, mode: u32, offset: u64) -> bool {
        !self.0.entry(OsStr::new(name), inode, mode >> 12, offset)
    }
}

/// A tree that can be mounted. `uid` is that of the calling process. Dropping a returned future cancels the operation.
pub trait Mountable: Send + Sync + 'static {
    /// Looks up `name` in a directory. Each reply that reaches the kernel increments the inode's lookup count.
    fn lookup(&self, uid: u32, directory: u64, name: &str) -> Completion<LookupEntry>;

    /// Decrements an inode's lookup count.
    fn forget(&self, _inode: u64, _lookups: u64) {}

    /// stat(2).
    fn attributes(&self, uid: u32, inode: u64) -> Completion<Attributes>;

    /// Opens a directory and returns the handle that is passed to each [`Mountable::readdir`].
    fn open_directory(&self, uid: u32, inode: u64) -> Completion<u64>;

    /// Fills `listing` with the entries after `offset` (0 for the start), including `.` and `..`.
    fn readdir(&self, uid: u32, inode: u64, fh: u64, offset: u64, listing: ReaddirBuffer) -> Completion<ReaddirBuffer>;

    fn close_directory(&self, _fh: u64) {}

    fn readlink(&self, uid: u32, inode: u64) -> Completion<String>;

    fn open(&self, uid: u32, inode: u64, mode: OpenMode) -> Completion<OpenedFile>;

    /// rmdir(2) or unlink(2).
    fn remove(&self, uid: u32, directory: u64, name: &str, is_directory: bool) -> Completion<()>;

    /// truncate(2) or, without a size, the time change of touch(1). Returns the new attributes.
    fn truncate(&self, uid: u32, inode: u64, size: Option<u64>) -> Completion<Attributes>;

    /// Produces the error for an attempt to create or change `name` in a directory.
    fn refuse_create(&self, uid: u32, directory: u64, name: &str, creation: CreateKind) -> Completion<Infallible>;

    /// statfs(2).
    fn statfs(&self, uid: u32) -> Completion<StatFs>;

    /// Records an error of the frontend itself in the user's `/err`.
    fn record_error(&self, uid: u32, refusal: &Refusal);
}
