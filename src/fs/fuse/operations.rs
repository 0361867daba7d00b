//! FUSE request dispatch: translates each kernel request into an operation on the mounted tree.
//!
//! fuser answers the requests that are not listed here with ENOSYS. The kernel then falls back, or reports the
//! operation as unsupported.

use super::blocked::BlockedRequests;
use super::files::{FileTable, OpenFile};
use super::mountable::{Attributes, Mountable, ReaddirBuffer};
use super::open::{KernelFile, OpenPlan, open_mode};
use super::page_cache::{OpenId, PageCache};
use super::program::is_removing;
use super::reply::{Reply, RequestKind, Responder, uid};
use super::short_stream::{Reader, Samples};
use super::sizes::{self, MeasuredStreams};
use super::spawn::contain;
use super::tar_times::TarTimes;
use super::truncation::UnwrittenFiles;
use super::writers::{Closer, Writers};
use blixard_fs_tree::{Completion, CreateKind};
use blixard_text::Refusal;
use bytes::Bytes;
use fuser::{
    AccessFlags, BsdFileFlags, CopyFileRangeFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, Owner, PollEvents, PollFlags, PollNotifier,
    RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyPoll,
    ReplyStatfs, ReplyWrite, Request, RequestId, TimeOrNow, WriteFlags,
};
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle as Runtime;

/// How long the kernel may cache a stable directory entry. A file removed in the meantime fails at stat or open; the
/// expiry lets the kernel forget it.
const ENTRY_TTL: Duration = Duration::from_secs(3600);
/// Attributes depend on the caller, so they are never cached.
const ATTRIBUTES_TTL: Duration = Duration::ZERO;
/// Requested if the kernel offers them. HANDLE_KILLPRIV saves a request at a write.
const CAPABILITIES: InitFlags = InitFlags::FUSE_HANDLE_KILLPRIV
    .union(InitFlags::FUSE_PARALLEL_DIROPS)
    .union(InitFlags::FUSE_AUTO_INVAL_DATA)
    .union(InitFlags::FUSE_ASYNC_DIO);
const READABLE: PollEvents = PollEvents::POLLIN.union(PollEvents::POLLRDNORM);
const WRITABLE: PollEvents = PollEvents::POLLOUT.union(PollEvents::POLLWRNORM);

/// The state shared by all request threads.
pub(super) struct FuseFrontend {
    mounted: Arc<dyn Mountable>,
    responder: Responder,
    files: Arc<FileTable>,
    writers: Arc<Writers>,
    unwritten: Arc<UnwrittenFiles>,
    measured: Arc<MeasuredStreams>,
    samples: Arc<Samples>,
    tar_times: Arc<TarTimes>,
    cache: Arc<PageCache>,
    write_bytes_max: u32,
}

impl FuseFrontend {
    pub(super) fn new(
        mounted: Arc<dyn Mountable>,
        runtime: Runtime,
        blocked: Arc<BlockedRequests>,
        cache: Arc<PageCache>,
        write_bytes_max: u32,
    ) -> FuseFrontend {
        let responder = Responder { mounted: Some(mounted.clone()), runtime, blocked };
        FuseFrontend {
            mounted,
            responder,
            files: Arc::default(),
            writers: Arc::default(),
            unwritten: Arc::default(),
            measured: Arc::default(),
            samples: Arc::default(),
            tar_times: Arc::default(),
            cache,
            write_bytes_max,
        }
    }

    /// Rejects a request that would create or change `name`, with the tree's errno.
    fn refuse(&self, request: &Request, parent: INodeNo, name: &OsStr, kind: CreateKind, reply: impl Reply) {
        let refused = self.mounted.refuse_create(uid(request), parent.0, &name.to_string_lossy(), kind);
        self.responder.respond(request, RequestKind::Other, refused, reply, |_, never| match never {});
    }

    /// Rejects a change of mode, owner or group. Editors set them to their current values after a save, even a failed
    /// one. The tree does not get that request, because it would record it as the user's last mistake.
    fn refuse_attributes(&self, request: &Request, inode: INodeNo, wanted: [Option<u32>; 3], reply: ReplyAttr) {
        let (mounted, uid, [mode, owner, group]) = (self.mounted.clone(), uid(request), wanted);
        let refused = Completion::Later(Box::pin(async move {
            let now = mounted.attributes(uid, inode.0).resolve().await?;
            let is_unchanged = mode.is_none_or(|mode| (mode ^ now.mode) & 0o7777 == 0)
                && owner.is_none_or(|owner| owner == now.uid)
                && group.is_none_or(|group| group == now.gid);
            if is_unchanged {
                return Err(Refusal::not_permitted("not permitted: owners and modes cannot be set"));
            }
            mounted.refuse_create(uid, inode.0, "", CreateKind::Attributes).resolve().await
        }));
        self.responder.respond(request, RequestKind::Other, refused, reply, |_, never| match never {});
    }

    /// Answers a flush, an fsync or a release when `act` has told the tree of it.
    fn tell_tree(
        &self,
        request: &Request,
        fh: FileHandle,
        reply: ReplyEmpty,
        act: impl FnOnce(OpenFile) -> Completion<usize>,
    ) {
        contain(|| {
            let told = self.files.get(fh.0).map_or(Completion::Now(Ok(0)), act);
            self.responder.respond(request, RequestKind::Other, told, reply, |reply, _| reply.ok());
        });
    }

    fn truncate(
        &self,
        request: &Request,
        inode: u64,
        size: Option<u64>,
        fh: Option<FileHandle>,
    ) -> Completion<Attributes> {
        let (uid, gid) = (uid(request), request.gid().unwrap_or(u32::MAX));
        let caller = Reader { uid, pid: request.pid(), inode };
        let may_be_part_of_open = size == Some(0) && fh.is_none();
        if may_be_part_of_open && let Some(truncated) = self.unwritten.truncate(caller, &*self.mounted, &self.files) {
            // No program sees these attributes, so they are not worth a round trip to a remote tree.
            let mode = rustix::fs::FileType::RegularFile.as_raw_mode() | 0o600;
            return truncated.map(move |()| Attributes {
                inode,
                mode,
                links: 1,
                uid,
                gid,
                size: 0,
                modified: Duration::ZERO,
            });
        }
        self.mounted.truncate(uid, inode, size)
    }

    fn read_for_cache(&self, request: &Request, open: OpenId, offset: u64, size: u32, reply: ReplyData) {
        let name = self.mounted.name(uid(request), open.inode).unwrap_or_default();
        if !self.cache.admits_read(open, request.pid(), &name) {
            return reply.error(Errno::EINVAL);
        }
        let read = match (self.measured.get(open.inode, open.fh), self.files.get(open.fh)) {
            (Some(stream), _) if stream.is_growing() => {
                Completion::Later(Box::pin(async move { stream.read_existing(offset, size as usize).await }))
            }
            (_, Some(OpenFile::Finite(handle))) => handle.read(offset, size as usize),
            // A page stays locked during its read, which must therefore not wait for an event.
            _ => return reply.error(Errno::EINVAL),
        };
        self.responder.respond(request, RequestKind::Read, read, reply, |reply, data| reply.data(&data));
    }

    fn remove(&self, request: &Request, parent: INodeNo, name: &OsStr, is_directory: bool, reply: ReplyEmpty) {
        let Some(name) = name.to_str() else { return reply.error(Errno::ENOENT) };
        let removed = self.mounted.remove(uid(request), parent.0, name, is_directory);
        self.responder.respond(request, RequestKind::Other, removed, reply, |reply, ()| reply.ok());
    }
}

impl Filesystem for FuseFrontend {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let unsupported = |setting| io::Error::other(format!("the FUSE {setting} cannot be set"));
        config.set_max_write(self.write_bytes_max).map_err(|_| unsupported("write size"))?;
        // The kernel splits a write at the larger of the two sizes. An error means that this one is smaller already.
        let _ = config.set_max_readahead(self.write_bytes_max);
        config.add_capabilities(CAPABILITIES & config.capabilities()).map_err(|_| unsupported("capabilities"))
    }

    /// The connection has ended, so no blocked request can be answered any more.
    fn destroy(&self) {
        self.responder.blocked.cancel_all();
    }

    /// An interrupt that overtakes its request is not lost: fuser repeats it when the request's handler has returned.
    fn interrupt(&self, _: &Request, id: RequestId) -> Result<(), Errno> {
        self.responder.blocked.interrupt(id.0);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        contain(|| {
            let Some(name) = name.to_str() else { return reply.error(Errno::ENOENT) };
            let found = self.mounted.lookup(uid(request), parent.0, name);
            let (mounted, pid, name) = (self.mounted.clone(), request.pid(), name.to_owned());
            let cache = self.cache.clone();
            self.responder.respond(request, RequestKind::Query, found, reply, move |reply, entry| {
                if entry.attributes.kind() == FileType::Symlink && is_removing(pid, name.as_bytes()) {
                    mounted.forget(entry.attributes.inode, 1);
                    return send_link_as_directory(reply, entry.attributes);
                }
                let entry_ttl = if entry.cacheable { ENTRY_TTL } else { Duration::ZERO };
                let attributes = cache.attributes_for_lookup(entry.attributes);
                reply.entry_with_ttls(&ATTRIBUTES_TTL, &entry_ttl, &attributes.to_fuse(), Generation(0));
            });
        });
    }

    fn forget(&self, _: &Request, inode: INodeNo, lookups: u64) {
        contain(|| {
            self.cache.forget(inode.0);
            self.mounted.forget(inode.0, lookups);
        });
    }

    fn getattr(&self, request: &Request, inode: INodeNo, fh: Option<FileHandle>, reply: ReplyAttr) {
        contain(|| {
            let (uid, inode) = (uid(request), inode.0);
            // Told that the end is at 0, `tail` would print nothing. After an error, it reads the file.
            if fh.is_some_and(|fh| self.cache.is_unread_stream(OpenId { inode, fh: fh.0 })) {
                return reply.error(Errno::ESPIPE);
            }
            let open = match fh {
                Some(fh) => self.measured.get(inode, fh.0),
                None => self.measured.of_caller(inode, uid, request.pid()),
            };
            let found = self.mounted.attributes(uid, inode);
            let (cache, tar_times) = (self.cache.clone(), self.tar_times.clone());
            let reader = Reader { uid, pid: request.pid(), inode };
            let send = move |reply: ReplyAttr, mut attributes: Attributes| {
                attributes.modified = tar_times.reported(reader, attributes.modified);
                cache.before_getattr_reply(inode, attributes.size, fh.map(|fh| fh.0));
                send_attributes(reply, attributes);
            };
            if let Some(open) = open {
                // Measuring a disk may take minutes, so it can be interrupted like a read.
                let mounted = self.mounted.clone();
                let measured =
                    Completion::Later(Box::pin(
                        async move { Ok(open.measure(&*mounted, found.resolve().await?).await) },
                    ));
                return self.responder.respond(request, RequestKind::Read, measured, reply, send);
            }
            let found =
                if fh.is_none() { sizes::with_estimate(&self.mounted, &self.samples, reader, found) } else { found };
            self.responder.respond(request, RequestKind::Query, found, reply, send);
        });
    }

    /// Passes truncation and time changes to the tree. Rejects changes of owner and mode, which come from the cluster
    /// state.
    fn setattr(
        &self,
        request: &Request,
        inode: INodeNo,
        mode: Option<u32>,
        owner: Option<u32>,
        group: Option<u32>,
        size: Option<u64>,
        _atime: Option<TimeOrNow>,
        _mtime: Option<TimeOrNow>,
        _ctime: Option<SystemTime>,
        fh: Option<FileHandle>,
        _crtime: Option<SystemTime>,
        _chgtime: Option<SystemTime>,
        _bkuptime: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        contain(|| {
            if mode.is_some() || owner.is_some() || group.is_some() {
                return self.refuse_attributes(request, inode, [mode, owner, group], reply);
            }
            let truncated = self.truncate(request, inode.0, size, fh);
            let cache = self.cache.clone();
            self.responder.respond(request, RequestKind::Other, truncated, reply, move |reply, attributes| {
                send_attributes(reply, cache.attributes_for_setattr(attributes));
            });
        });
    }

    fn access(&self, request: &Request, inode: INodeNo, mask: AccessFlags, reply: ReplyEmpty) {
        contain(|| {
            // R_OK, W_OK and X_OK are the bits of "others" in a mode.
            let wanted = mask.bits().cast_unsigned() & 0o7;
            let found = self.mounted.attributes(uid(request), inode.0);
            self.responder.respond(request, RequestKind::Query, found, reply, move |reply, attributes| {
                if attributes.mode & wanted == wanted { reply.ok() } else { reply.error(Errno::EACCES) }
            });
        });
    }

    fn readlink(&self, request: &Request, inode: INodeNo, reply: ReplyData) {
        contain(|| {
            let target = self.mounted.readlink(uid(request), inode.0);
            self.responder.respond(request, RequestKind::Query, target, reply, |reply, to| reply.data(to.as_bytes()));
        });
    }

    fn statfs(&self, request: &Request, _: INodeNo, reply: ReplyStatfs) {
        contain(|| {
            let found = self.mounted.statfs(uid(request));
            self.responder.respond(request, RequestKind::Query, found, reply, |reply, fs| {
                let (free, available, block) = (fs.blocks_free, fs.blocks_available, fs.block_bytes);
                reply.statfs(fs.blocks, free, available, fs.files, fs.files_free, block, fs.name_bytes_max, block);
            });
        });
    }

    fn open(&self, request: &Request, inode: INodeNo, flags: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        contain(|| {
            let uid = uid(request);
            let plan = OpenPlan::new(&*self.mounted, uid, request.pid(), inode.0, flags);
            let (writers, watched_writes) = (self.writers.clone(), plan.watched_writes());
            let pid = request.pid();
            let opened = plan.open(&*self.mounted);
            let (samples, cache, unwritten) = (self.samples.clone(), self.cache.clone(), self.unwritten.clone());
            let (files, streams, runtime) = (self.files.clone(), self.measured.clone(), self.responder.runtime.clone());
            self.responder.respond(request, RequestKind::Query, opened, reply, move |reply, (plan, opened)| {
                let (mode, extent) = (plan.mode, plan.extent(&opened));
                let KernelFile { file, flags, measured } = plan.finish(opened, &samples, runtime);
                let Some(fh) = files.insert(uid, file) else { return reply.error(Errno::ENFILE) };
                let open = OpenId { inode: inode.0, fh };
                let opener = Reader { uid, pid, inode: inode.0 };
                if mode.read {
                    cache.add_reader(open, opener, extent, mode);
                }
                if mode.write {
                    unwritten.insert(opener, fh, mode);
                }
                if let Some(measured) = measured {
                    streams.insert(inode.0, fh, measured);
                }
                if let Some(writes) = watched_writes {
                    writers.insert(fh, opener, writes);
                }
                cache.raise_size(inode.0, move || reply.opened(FileHandle(fh), flags));
            });
        });
    }

    fn read(
        &self,
        request: &Request,
        inode: INodeNo,
        fh: FileHandle,
        offset: u64,
        size: u32,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        contain(|| {
            let Some(file) = self.files.get(fh.0) else { return reply.error(Errno::EBADF) };
            let open = OpenId { inode: inode.0, fh: fh.0 };
            // Only a direct read names a lock owner.
            if owner.is_none() {
                return self.read_for_cache(request, open, offset, size, reply);
            }
            let measured = self.measured.get(inode.0, fh.0);
            let is_measured = measured.is_some();
            let read = match measured.and_then(|stream| stream.failure()) {
                Some(refusal) => Completion::Now(Err(refusal)),
                None => file.read(offset, size, open_mode(flags).nonblock),
            };
            let cache = self.cache.clone();
            self.responder.respond(request, RequestKind::Read, read, reply, move |reply, data| {
                if data.is_empty() {
                    return reply.data(&data);
                }
                let end = offset.saturating_add(data.len() as u64);
                // Only a text fills each read but its last.
                let may_have_more = data.len() == size as usize || is_measured;
                cache.after_read(open, end, may_have_more, move || reply.data(&data));
            });
        });
    }

    fn write(
        &self,
        request: &Request,
        inode: INodeNo,
        fh: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        contain(|| {
            let Some(file) = self.files.get(fh.0) else { return reply.error(Errno::EBADF) };
            let mode = open_mode(flags);
            let kind = if mode.nonblock { RequestKind::NonblockingWrite } else { RequestKind::Other };
            self.writers.record_write(fh.0, owner, data);
            self.unwritten.remove(inode.0, fh.0);
            let cache = self.cache.clone();
            let offset = cache.before_write(OpenId { inode: inode.0, fh: fh.0 }, offset, data.len() as u64, mode);
            let written = file.write(offset, Bytes::copy_from_slice(data));
            self.responder.respond(request, kind, written, reply, move |reply, length| {
                let end = offset.saturating_add(length as u64);
                cache.after_write(inode.0, end, move || reply.written(u32::try_from(length).unwrap_or(u32::MAX)));
            });
        });
    }

    /// After EOPNOTSUPP the kernel would splice the data, up to the size that it has cached. EINVAL makes cp(1) read
    /// and write instead.
    fn copy_file_range(
        &self,
        _: &Request,
        _source: INodeNo,
        _source_fh: FileHandle,
        _source_offset: u64,
        _: INodeNo,
        _: FileHandle,
        _target_offset: u64,
        _length: u64,
        _: CopyFileRangeFlags,
        reply: ReplyWrite,
    ) {
        reply.error(Errno::EINVAL);
    }

    /// Never replies ENOSYS, after which the kernel would report every file of the mount as ready.
    fn poll(
        &self,
        _: &Request,
        _: INodeNo,
        fh: FileHandle,
        poller: PollNotifier,
        events: PollEvents,
        _: PollFlags,
        reply: ReplyPoll,
    ) {
        contain(|| {
            let readable = match self.files.get(fh.0) {
                Some(OpenFile::BlockingStream(file)) => events.intersects(READABLE) && file.poll_readable(poller),
                Some(_) => true,
                None => return reply.error(Errno::EBADF),
            };
            reply.poll(if readable { READABLE | WRITABLE } else { WRITABLE });
        });
    }

    /// Files that have nothing to report at close are opened with FOPEN_NOFLUSH, which Linux honours from 5.16 on.
    fn flush(&self, request: &Request, _: INodeNo, fh: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        let closer = Closer { pid: request.pid(), owner };
        self.tell_tree(request, fh, reply, |file| self.writers.flush(fh.0, file, closer));
    }

    fn fsync(&self, request: &Request, _: INodeNo, fh: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        self.tell_tree(request, fh, reply, |file| self.writers.fsync(fh.0, &file));
    }

    fn release(
        &self,
        request: &Request,
        inode: INodeNo,
        fh: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        self.tell_tree(request, fh, reply, |file| {
            self.measured.remove(inode.0, fh.0);
            self.unwritten.remove(inode.0, fh.0);
            self.cache.close(OpenId { inode: inode.0, fh: fh.0 });
            self.files.close(fh.0);
            self.writers.release(fh.0, file)
        });
    }

    fn opendir(&self, request: &Request, inode: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        contain(|| {
            let opened = self.mounted.open_directory(uid(request), inode.0);
            self.responder.respond(request, RequestKind::Query, opened, reply, |reply, fh| {
                reply.opened(FileHandle(fh), FopenFlags::empty());
            });
        });
    }

    fn readdir(&self, request: &Request, inode: INodeNo, fh: FileHandle, offset: u64, reply: ReplyDirectory) {
        contain(|| {
            let listing = ReaddirBuffer::new(reply.remaining_capacity());
            let listed = self.mounted.readdir(uid(request), inode.0, fh.0, offset, listing);
            self.responder.respond(request, RequestKind::Query, listed, reply, |reply, listing| listing.send(reply));
        });
    }

    fn fsyncdir(&self, _: &Request, _: INodeNo, _: FileHandle, _datasync: bool, reply: ReplyEmpty) {
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, fh: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        contain(|| {
            self.mounted.close_directory(fh.0);
            reply.ok();
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        contain(|| {
            self.remove(request, parent, name, false, reply);
        });
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        contain(|| {
            self.remove(request, parent, name, true, reply);
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: u32,
        _umask: u32,
        _flags: i32,
        _kill_suid_gid: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        contain(|| {
            self.refuse(request, parent, name, CreateKind::File, reply);
        });
    }

    fn mkdir(&self, request: &Request, parent: INodeNo, name: &OsStr, _: u32, _: u32, _: Owner, reply: ReplyEntry) {
        contain(|| {
            self.refuse(request, parent, name, CreateKind::Directory, reply);
        });
    }

    fn mknod(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _mode: u32,
        _umask: u32,
        _device: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        contain(|| {
            self.refuse(request, parent, name, CreateKind::Special, reply);
        });
    }

    fn symlink(&self, request: &Request, parent: INodeNo, name: &OsStr, _: &Path, _: Owner, reply: ReplyEntry) {
        contain(|| {
            self.refuse(request, parent, name, CreateKind::Link, reply);
        });
    }

    fn link(&self, request: &Request, _: INodeNo, new_parent: INodeNo, new_name: &OsStr, reply: ReplyEntry) {
        contain(|| {
            self.refuse(request, new_parent, new_name, CreateKind::Link, reply);
        });
    }

    fn rename(
        &self,
        request: &Request,
        _parent: INodeNo,
        _name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        contain(|| {
            self.refuse(request, new_parent, new_name, CreateKind::Rename, reply);
        });
    }
}

fn send_attributes(reply: ReplyAttr, attributes: Attributes) {
    reply.attr(&ATTRIBUTES_TTL, &attributes.to_fuse());
}

/// Makes the kernel pass on an rmdir of an object's name. The entry is not cached, and has an inode number that no file
/// has, so other programs keep seeing the link.
fn send_link_as_directory(reply: ReplyEntry, link: Attributes) {
    let directory = FileAttr { ino: INodeNo(!link.inode), kind: FileType::Directory, ..link.to_fuse() };
    reply.entry_with_ttls(&ATTRIBUTES_TTL, &Duration::ZERO, &directory, Generation(0));
}
