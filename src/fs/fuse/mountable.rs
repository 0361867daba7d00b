//! The inode-based interface between the FUSE frontend and a tree. Each operation completes immediately or returns a
//! future.

use blixard_fs_tree::{Behaviour, Completion, CreateKind, OpenMode, OpenedFile, Sizing};
use blixard_text::Refusal;
use fuser::{FileAttr, FileType, INodeNo, ReplyDirectory};
use std::convert::Infallible;
use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

/// The inode of the root, which the kernel knows without a lookup.
pub const ROOT_INODE: u64 = 1;
/// The kernel splits writes at page boundaries.
pub const PAGE_BYTES: u32 = 4096;
/// The I/O size that `stat` recommends, which is also the limit of one write.
pub(super) const BLOCK_BYTES: u32 = 64 * 1024;
/// The size of `struct fuse_dirent` without its name. Entries are padded to a multiple of 8 bytes.
const DIRENT_HEADER_BYTES: usize = 24;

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

impl Attributes {
    pub(super) fn kind(self) -> FileType {
        file_type(self.mode)
    }

    pub(super) fn to_fuse(self) -> FileAttr {
        let modified = UNIX_EPOCH.checked_add(self.modified).unwrap_or(UNIX_EPOCH);
        FileAttr {
            ino: INodeNo(self.inode),
            size: self.size,
            blocks: self.size.div_ceil(512),
            atime: modified,
            mtime: modified,
            ctime: modified,
            crtime: modified,
            kind: self.kind(),
            perm: (self.mode & 0o7777) as u16,
            nlink: self.links,
            uid: self.uid,
            gid: self.gid,
            rdev: 0,
            blksize: BLOCK_BYTES,
            flags: 0,
        }
    }
}

/// A tree has no devices, sockets or FIFOs.
fn file_type(mode: u32) -> FileType {
    match rustix::fs::FileType::from_raw_mode(mode) {
        rustix::fs::FileType::Directory => FileType::Directory,
        rustix::fs::FileType::Symlink => FileType::Symlink,
        _ => FileType::RegularFile,
    }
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

/// As many directory entries as fit in one readdir reply. It is separate from the reply, which must outlive a failed or
/// cancelled listing.
pub struct ReaddirBuffer {
    entries: Vec<BufferedEntry>,
    /// All names, concatenated to save an allocation per entry.
    names: String,
    free_bytes: usize,
}

struct BufferedEntry {
    name: Range<usize>,
    inode: u64,
    kind: FileType,
    offset: u64,
}

impl ReaddirBuffer {
    pub(super) fn new(capacity_bytes: usize) -> ReaddirBuffer {
        ReaddirBuffer { entries: Vec::new(), names: String::new(), free_bytes: capacity_bytes }
    }

    /// Adds an entry with the type bits of `mode`. `offset` is where reading resumes after it. Returns false if the
    /// buffer is full.
    pub fn push(&mut self, name: &str, inode: u64, mode: u32, offset: u64) -> bool {
        let entry_bytes = (DIRENT_HEADER_BYTES + name.len()).next_multiple_of(8);
        let Some(free_bytes) = self.free_bytes.checked_sub(entry_bytes) else { return false };
        self.free_bytes = free_bytes;
        let start = self.names.len();
        self.names.push_str(name);
        self.entries.push(BufferedEntry { name: start..self.names.len(), inode, kind: file_type(mode), offset });
        true
    }

    pub(super) fn send(self, mut reply: ReplyDirectory) {
        for BufferedEntry { name, inode, kind, offset } in self.entries {
            let full = reply.add(INodeNo(inode), offset, kind, self.names.get(name).unwrap_or_default());
            if full {
                break;
            }
        }
        reply.ok();
    }
}

/// A tree that can be mounted. `uid` is that of the calling process. Dropping a returned future cancels the operation.
pub trait Mountable: Send + Sync + 'static {
    /// Looks up `name` in a directory. Each success increments the inode's lookup count.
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

    /// A file's name in its directory, unless the file is gone.
    fn name(&self, uid: u32, inode: u64) -> Option<String>;

    /// How the file must be read and written.
    fn behaviour(&self, _uid: u32, _inode: u64) -> Behaviour {
        Behaviour::PLAIN
    }

    /// `Some` for a stream whose size can be requested from an open file.
    fn sizing(&self, uid: u32, inode: u64) -> Option<Sizing>;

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
