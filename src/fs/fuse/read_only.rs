//! A plain read-only file system. Its files never change, so the kernel may cache and map them.

use super::mountable::{Attributes, LookupEntry, PAGE_BYTES, ReaddirBuffer};
use super::reply::{RequestKind, Responder};
use super::spawn::contain;
use blixard_fs_tree::Completion;
use bytes::Bytes;
use fuser::{
    Errno, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags,
    ReplyAttr, ReplyData, ReplyDirectory, ReplyEntry, ReplyOpen, ReplyStatfs, Request, RequestId,
};
use std::ffi::OsStr;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Its expiry only lets the kernel forget what is unused.
const TTL: Duration = Duration::from_secs(3600);
const NAME_BYTES_MAX: u32 = 255;

/// An inode always has the same attributes and the same contents. Only a directory's entries may change.
pub trait ReadOnlyTree: Send + Sync + 'static {
    fn lookup(&self, directory: u64, name: &str) -> Completion<LookupEntry>;

    fn attributes(&self, inode: u64) -> Completion<Attributes>;

    /// Prepares for [`ReadOnlyTree::readdir`]. Returns true if the entries never change.
    fn open_directory(&self, inode: u64) -> Completion<bool>;

    /// Fills `listing` with the entries after `offset` (0 for the start), including `.` and `..`.
    fn readdir(&self, inode: u64, offset: u64, listing: ReaddirBuffer) -> Completion<ReaddirBuffer>;

    fn readlink(&self, inode: u64) -> Completion<String>;

    /// It is short only at the end of the file.
    fn read(&self, inode: u64, offset: u64, count: usize) -> Completion<Bytes>;
}

pub(super) struct ReadOnlyFrontend {
    pub(super) tree: Arc<dyn ReadOnlyTree>,
    pub(super) responder: Responder,
}

impl Filesystem for ReadOnlyFrontend {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = InitFlags::FUSE_PARALLEL_DIROPS | InitFlags::FUSE_CACHE_SYMLINKS;
        let added = config.add_capabilities(wanted & config.capabilities());
        added.map_err(|_| io::Error::other("the FUSE capabilities cannot be set"))
    }

    fn destroy(&self) {
        self.responder.blocked.cancel_all();
    }

    fn interrupt(&self, _: &Request, id: RequestId) -> Result<(), Errno> {
        self.responder.blocked.interrupt(id.0);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        contain(|| {
            let Some(name) = name.to_str() else { return reply.error(Errno::ENOENT) };
            let found = self.tree.lookup(parent.0, name);
            self.responder.respond(request, RequestKind::Query, found, reply, |reply, entry| {
                let entry_ttl = if entry.cacheable { TTL } else { Duration::ZERO };
                reply.entry_with_ttls(&TTL, &entry_ttl, &entry.attributes.to_fuse(), Generation(0));
            });
        });
    }

    fn getattr(&self, request: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        contain(|| {
            let send = |reply: ReplyAttr, attributes: Attributes| reply.attr(&TTL, &attributes.to_fuse());
            self.responder.respond(request, RequestKind::Query, self.tree.attributes(inode.0), reply, send);
        });
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        contain(|| {
            let target = self.tree.readlink(inode.0);
            self.responder.respond(request, RequestKind::Query, target, reply, |reply, to| reply.data(to.as_bytes()));
        });
    }

    /// After ENOSYS the kernel opens all files by itself, and keeps their pages.
    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        reply.error(Errno::ENOSYS);
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        contain(|| {
            let read = self.tree.read(inode.0, offset, size as usize);
            self.responder.respond(request, RequestKind::Query, read, reply, |reply, data| reply.data(&data));
        });
    }

    fn opendir(&self, request: &Request, inode: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        contain(|| {
            let opened = self.tree.open_directory(inode.0);
            self.responder.respond(request, RequestKind::Query, opened, reply, |reply, is_fixed| {
                let cached = FopenFlags::FOPEN_CACHE_DIR | FopenFlags::FOPEN_KEEP_CACHE;
                reply.opened(FileHandle(0), if is_fixed { cached } else { FopenFlags::empty() });
            });
        });
    }

    fn readdir(&self, request: &Request, inode: INodeNo, _: FileHandle, offset: u64, reply: ReplyDirectory) {
        contain(|| {
            let listed = self.tree.readdir(inode.0, offset, ReaddirBuffer::new(reply.remaining_capacity()));
            self.responder.respond(request, RequestKind::Query, listed, reply, |reply, listing| listing.send(reply));
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        reply.statfs(0, 0, 0, 0, 0, PAGE_BYTES, NAME_BYTES_MAX, PAGE_BYTES);
    }
}
