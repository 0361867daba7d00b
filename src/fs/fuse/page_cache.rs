//! Keeps splice(2) and sendfile(2) from reading a file through the kernel's page cache.
//!
//! Recent kernels serve these calls from the page cache in spite of FOPEN_DIRECT_IO. That cache belongs to the inode,
//! but the contents of a file belong to one open. The frontend therefore refuses a read for the cache with EINVAL, and
//! programs fall back to read(2).
//!
//! At the inode's cached size, the kernel reports an end of file without sending any read. So this module keeps the
//! cached size above the offset of each reader that may have more to read:
//!
//! - FUSE_NOTIFY_STORE of one byte raises the size.
//! - FUSE_NOTIFY_INVAL_INODE makes pending replies stale. stat(2) returns such a reply, but the kernel does not cache
//!   it, so programs still see the size that the tree reports.
//!
//! lseek(2) with SEEK_END uses the cached size. For a file that has a size, it is raised no further than necessary.

use super::mountable::{Attributes, PAGE_BYTES};
use super::short_stream::Reader;
use blixard_fs_tree::OpenMode;
use fuser::{FileType, INodeNo, Notifier};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle as Runtime;

/// The cached size of a stream stays at least this far ahead of its readers, because copy_file_range(2) and io_uring
/// read no further. A huge size would be simpler, but `>>` writes at that offset, and would exceed a `ulimit -f`.
const STREAM_LEAD_BYTES: u64 = 1 << 20;
/// A program can write at any offset, but the kernel rejects sizes near 2^63.
const SIZE_MAX: u64 = 1 << 48;
/// Stands for the file handle of a setattr. Real ones start at 1.
const SETATTR: u64 = 0;

/// An open file.
#[derive(Clone, Copy)]
pub(super) struct OpenId {
    pub(super) inode: u64,
    pub(super) fh: u64,
}

/// Whether a reader can seek to the end of its file.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    Sized,
    Endless,
}

/// The kernel's view of the regular files of one mount.
pub(super) struct PageCache {
    notifier: OnceLock<Notifier>,
    runtime: Runtime,
    /// The kernel bounds this table: an entry goes when the kernel forgets the inode.
    inodes: Mutex<HashMap<u64, Inode>>,
}

#[derive(Default)]
struct Inode {
    /// A lower bound of the cached size. A reply never raises it, because the kernel may drop the reply as stale.
    cached: u64,
    /// The size that the kernel would have cached without any raise.
    unraised: u64,
    /// The cached size that the readers need.
    needed: u64,
    /// By file handle.
    readers: BTreeMap<u64, OpenReader>,
    /// The open files for which the kernel lowers the size after our reply. It has done so by their next request.
    shrinking: BTreeSet<u64>,
    /// Counts the events that may have undone a raise that was under way.
    shrinks: u64,
    last_stat: Option<LastStat>,
}

struct OpenReader {
    opener: Reader,
    extent: Extent,
    /// It has not read yet, and cannot write.
    is_unused: bool,
}

#[derive(Clone, Copy)]
struct LastStat {
    size: u64,
    /// File handles only grow. A later open may have other contents.
    newest_reader: u64,
}

impl Inode {
    fn begin_shrink(&mut self, fh: u64) {
        self.shrinking.insert(fh);
        self.cached = 0;
    }

    fn end_shrink(&mut self, fh: u64) {
        if self.shrinking.remove(&fh) {
            self.shrinks += 1;
        }
    }

    fn is_endless(&self, fh: u64) -> bool {
        matches!(self.readers.get(&fh), Some(OpenReader { extent: Extent::Endless, .. }))
    }

    /// Notes that a reader's offset has moved to `end`.
    fn advance(&mut self, fh: u64, end: u64, may_have_more: bool) {
        let needed = match self.last_stat {
            // Whole steps make raises rare.
            _ if self.is_endless(fh) => (end / STREAM_LEAD_BYTES + 2).saturating_mul(STREAM_LEAD_BYTES),
            Some(stat) if fh <= stat.newest_reader && end <= stat.size => stat.size,
            _ if may_have_more => end.saturating_add(1),
            // The reader may seek back, as a shell's `read` does.
            _ => end,
        };
        self.needed = self.needed.max(needed.min(SIZE_MAX));
    }
}

impl PageCache {
    pub(super) fn new(runtime: Runtime) -> PageCache {
        PageCache { notifier: OnceLock::new(), runtime, inodes: Mutex::default() }
    }

    /// Must be called before the first request is served.
    pub(super) fn connect(&self, notifier: Notifier) {
        self.notifier.get_or_init(|| notifier);
    }

    /// The attributes for the reply to a lookup. Programs do not see them: each stat(2) asks again.
    pub(super) fn attributes_for_lookup(&self, file: Attributes) -> Attributes {
        if file.kind() != FileType::RegularFile {
            return file;
        }
        let mut inodes = self.inodes.lock();
        let inode = inodes.entry(file.inode).or_insert_with(|| Inode { cached: file.size, ..Inode::default() });
        inode.unraised = file.size;
        let size = file.size.max(inode.needed);
        inode.cached = inode.cached.min(size);
        Attributes { size, ..file }
    }

    /// The kernel caches the reply to a setattr even if it is stale. It must suit a reader that opens meanwhile.
    pub(super) fn attributes_for_setattr(&self, file: Attributes) -> Attributes {
        let mut inodes = self.inodes.lock();
        let inode = inodes.entry(file.inode).or_default();
        inode.unraised = file.size;
        inode.begin_shrink(SETATTR);
        Attributes { size: file.size.max(inode.needed).max(1), ..file }
    }

    /// Must precede the reply to a getattr. Only that of lseek(2) names an open file, the `seeker`.
    pub(super) fn before_getattr_reply(&self, number: u64, size: u64, seeker: Option<u64>) {
        let mut inodes = self.inodes.lock();
        let Some(inode) = inodes.get_mut(&number) else { return };
        inode.unraised = size;
        inode.last_stat = inode.readers.last_key_value().map(|(&newest_reader, _)| LastStat { size, newest_reader });
        if size >= inode.needed {
            inode.cached = inode.cached.min(size);
        } else if let Some(fh) = seeker {
            // The kernel must cache this size to seek to it.
            inode.begin_shrink(fh);
        } else {
            drop(inodes);
            // A negative offset leaves the pages alone, so this cannot block.
            self.notify(|kernel| kernel.inval_inode(INodeNo(number), -1, 0));
        }
    }

    pub(super) fn add_reader(&self, open: OpenId, opener: Reader, extent: Extent, mode: OpenMode) {
        let mut inodes = self.inodes.lock();
        let inode = inodes.entry(open.inode).or_default();
        inode.readers.insert(open.fh, OpenReader { opener, extent, is_unused: !mode.write });
        inode.advance(open.fh, 0, true);
        inode.needed = inode.needed.max(1);
    }

    /// Whether a seek to the end would skip a file that has no size. Python seeks there to append, and Java after a
    /// read, and neither is harmed by the answer 0.
    pub(super) fn is_unread_stream(&self, open: OpenId) -> bool {
        let inodes = self.inodes.lock();
        let reader = inodes.get(&open.inode).and_then(|inode| inode.readers.get(&open.fh));
        matches!(reader, Some(OpenReader { extent: Extent::Endless, is_unused: true, .. }))
    }

    /// Whether a read for the page cache may be served. mmap(2), which git uses, has no fallback.
    pub(super) fn admits_read(&self, open: OpenId, thread: u32, name: &str) -> bool {
        if !has_mapping(thread, open.inode, name) {
            return false;
        }
        let mut inodes = self.inodes.lock();
        let Some(inode) = inodes.get_mut(&open.inode) else { return false };
        let Some(&OpenReader { opener, .. }) = inode.readers.get(&open.fh) else { return false };
        // Another program's splice would get these pages. That is no concern for a later open, which drops them.
        for other in inode.readers.values() {
            let is_other_user = other.opener.uid != opener.uid;
            let may_splice = other.opener.pid != opener.pid && other.is_unused;
            if is_other_user || may_splice {
                return false;
            }
        }
        // The kernel takes a short read for the file's size.
        inode.begin_shrink(open.fh);
        true
    }

    /// Runs `reply` once the reader can go on at `end` by any system call.
    pub(super) fn after_read(self: &Arc<Self>, open: OpenId, end: u64, may_have_more: bool, reply: impl Then) {
        let mut inodes = self.inodes.lock();
        let inode = inodes.entry(open.inode).or_default();
        inode.end_shrink(open.fh);
        inode.readers.entry(open.fh).and_modify(|reader| reader.is_unused = false);
        let needed_before = inode.needed;
        inode.advance(open.fh, end, may_have_more);
        // A busy reader would otherwise move the end that another program is seeking to.
        let may_disturb_seek = inode.needed == needed_before && !inode.shrinking.is_empty();
        drop(inodes);
        if may_disturb_seek { reply() } else { self.raise_size(open.inode, reply) }
    }

    /// Notes a write, and returns its offset for the tree. With O_APPEND, the kernel's is the cached size, and an
    /// upload would take a raise for a hole.
    pub(super) fn before_write(&self, open: OpenId, offset: u64, length: u64, mode: OpenMode) -> u64 {
        let mut inodes = self.inodes.lock();
        let Some(inode) = inodes.get_mut(&open.inode) else { return offset };
        inode.end_shrink(open.fh);
        // A write and a setattr exclude each other in the kernel.
        inode.end_shrink(SETATTR);
        if mode.read {
            inode.advance(open.fh, offset.saturating_add(length), true);
        }
        if mode.append { inode.unraised } else { offset }
    }

    /// Runs `reply` once the writer can read on. `end` is by the offset for the tree.
    pub(super) fn after_write(self: &Arc<Self>, number: u64, end: u64, reply: impl Then) {
        if let Some(inode) = self.inodes.lock().get_mut(&number) {
            inode.unraised = inode.unraised.max(end);
        }
        self.raise_size(number, reply);
    }

    pub(super) fn close(self: &Arc<Self>, open: OpenId) {
        if let Some(inode) = self.inodes.lock().get_mut(&open.inode) {
            inode.end_shrink(open.fh);
            inode.readers.remove(&open.fh);
            if inode.readers.is_empty() {
                inode.needed = 0;
                // From now on, any reply may lower the size.
                inode.shrinks += 1;
            }
        }
        self.raise_size(open.inode, || ());
    }

    pub(super) fn forget(&self, number: u64) {
        let mut inodes = self.inodes.lock();
        // A new lookup and its open may have overtaken this request.
        if inodes.get(&number).is_some_and(|inode| inode.readers.is_empty()) {
            inodes.remove(&number);
        }
    }

    /// Runs `then` once the cached size is as large as the readers need. Usually it is already.
    pub(super) fn raise_size(self: &Arc<Self>, number: u64, then: impl Then) {
        let shortfall = match self.inodes.lock().get(&number) {
            Some(inode) if inode.cached < inode.needed => Some((inode.needed, inode.shrinks)),
            _ => None,
        };
        let Some((size, shrinks)) = shortfall else { return then() };
        let cache = self.clone();
        // The store locks a page. A splice may hold that lock until a request thread has refused its read.
        self.runtime.spawn_blocking(move || {
            cache.notify(|kernel| store_last_byte(kernel, INodeNo(number), size));
            if let Some(inode) = cache.inodes.lock().get_mut(&number)
                && inode.shrinks == shrinks
                && inode.shrinking.is_empty()
            {
                inode.cached = inode.cached.max(size);
            }
            then();
        });
    }

    fn notify(&self, send: impl FnOnce(&Notifier) -> io::Result<()>) {
        if let Some(Err(error)) = self.notifier.get().map(send) {
            blixard_util::warn!(%error, "cannot update the kernel's size of a file");
        }
    }
}

/// Work that may have to wait for the kernel, and then runs on another thread.
pub(super) trait Then: FnOnce() + Send + 'static {}

impl<F: FnOnce() + Send + 'static> Then for F {}

fn store_last_byte(kernel: &Notifier, inode: INodeNo, size: u64) -> io::Result<()> {
    let mut offset = size.saturating_sub(1);
    // A last byte at the start of its page would make the page valid, and a splice would deliver it.
    if offset.is_multiple_of(PAGE_BYTES.into()) {
        offset += 1;
    }
    // A reply with a smaller size may be under way. This also keeps the byte out of a page that is mapped.
    kernel.inval_inode(inode, offset.cast_signed(), 1)?;
    kernel.store(inode, offset, &[0])
}

/// Whether the thread's process has mapped this file. FUSE reports neither mmap(2) nor the cause of a read.
fn has_mapping(thread: u32, inode: u64, name: &str) -> bool {
    const INODE_COLUMN: usize = 4;
    let maps = std::fs::read(format!("/proc/{thread}/maps")).unwrap_or_default();
    let (inode, suffix) = (inode.to_string(), format!("/{name}"));
    String::from_utf8_lossy(&maps)
        .lines()
        .any(|line| line.ends_with(&suffix) && line.split_whitespace().nth(INODE_COLUMN) == Some(&inode))
}
