//! What is mounted: the few operations that the kernel asks for, speaking inodes, each answered now or later.

use crate::fs::core::tree::{Completion, CreateKind, OpenMode, OpenedFile};
use crate::text::Refusal;
use polyfuse::reply::ReaddirOut;
use std::convert::Infallible;
use std::ffi::OsStr;
use std::time::Duration;

/// The inode of the root, which the kernel knows without a lookup.
pub const ROOT_INODE: u64 = 1;

/// What stat(2) shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attributes {
    /// Which file.
    pub inode: u64,
    /// Type and permission bits, as st_mode has them.
    pub mode: u32,
    /// Number of links.
    pub links: u32,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Bytes.
    pub size: u64,
    /// Last change, since the epoch.
    pub modified: Duration,
}

/// What a name led to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LookupEntry {
    /// What is there.
    pub attributes: Attributes,
    /// The kernel may remember the way: in this directory, the name never means another file, not even when this one is gone.
    pub cacheable: bool,
}

/// What statfs(2) shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StatFs {
    /// Bytes in a block.
    pub block_bytes: u32,
    /// Blocks.
    pub blocks: u64,
    /// Free ones.
    pub blocks_free: u64,
    /// Those that are free for everybody.
    pub blocks_available: u64,
    /// Inodes.
    pub files: u64,
    /// Free ones.
    pub files_free: u64,
    /// The longest name, in bytes.
    pub name_bytes_max: u32,
}

/// A part of a directory, with room for as much as the kernel asked for.
pub struct ReaddirBuffer(ReaddirOut);

impl ReaddirBuffer {
    pub(super) fn new(capacity_bytes: u32) -> ReaddirBuffer {
        ReaddirBuffer(ReaddirOut::new(usize::try_from(capacity_bytes).unwrap_or(0)))
    }

    pub(super) fn into_reply(self) -> ReaddirOut {
        self.0
    }

    /// Adds an entry, whose type bits are those of `mode`; reading goes on after it at `offset`. False: there is no room for it.
    pub fn push(&mut self, name: &str, inode: u64, mode: u32, offset: u64) -> bool {
        !self.0.entry(OsStr::new(name), inode, mode >> 12, offset)
    }
}

/// What can be mounted. `uid` is that of the process which asks. Dropping what is answered later cancels it.
pub trait Mountable: Send + Sync + 'static {
    /// What `name` is in a directory. Each answer that reaches the kernel is one lookup of the inode, until it is forgotten.
    fn lookup(&self, uid: u32, directory: u64, name: &str) -> Completion<LookupEntry>;

    /// The kernel forgets so many lookups of an inode.
    fn forget(&self, _inode: u64, _lookups: u64) {}

    /// What stat(2) shows.
    fn attributes(&self, uid: u32, inode: u64) -> Completion<Attributes>;

    /// Opens a directory; the number is given back with each [`Mountable::readdir`].
    fn open_directory(&self, uid: u32, inode: u64) -> Completion<u64>;

    /// The entries of a directory after the one with this offset (0: from the start), as many as there is room for; `.` and `..`
    /// are among them.
    fn readdir(&self, uid: u32, inode: u64, fh: u64, offset: u64, listing: ReaddirBuffer) -> Completion<ReaddirBuffer>;

    /// The end of an open directory.
    fn close_directory(&self, _fh: u64) {}

    /// A link's target.
    fn readlink(&self, uid: u32, inode: u64) -> Completion<String>;

    /// Opens a file.
    fn open(&self, uid: u32, inode: u64, mode: OpenMode) -> Completion<OpenedFile>;

    /// rmdir(2), or unlink(2).
    fn remove(&self, uid: u32, directory: u64, name: &str, is_directory: bool) -> Completion<()>;

    /// truncate(2); without a size the change of times that touch(1) wants. The answer is what stat(2) shows then.
    fn truncate(&self, uid: u32, inode: u64, size: Option<u64>) -> Completion<Attributes>;

    /// Why `name` can't be made in a directory, or be changed.
    fn refuse_create(&self, uid: u32, directory: u64, name: &str, creation: CreateKind) -> Completion<Infallible>;

    /// What statfs(2) shows.
    fn statfs(&self, uid: u32) -> Completion<StatFs>;

    /// Notes a refusal of the front itself where the user finds it.
    fn record_error(&self, uid: u32, refusal: &Refusal);
}
