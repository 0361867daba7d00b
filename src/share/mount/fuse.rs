//! Translates the kernel's FUSE requests.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use fuser::{
    BsdFileFlags, Errno, FileHandle, Filesystem, FopenFlags, INodeNo, InitFlags, KernelConfig, LockOwner, Notifier,
    OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry,
    ReplyLock, ReplyOpen, ReplyStatfs, ReplyWrite, Request as Caller, RequestId, TimeOrNow, WriteFlags,
};
use rustix::fs::OFlags;

use super::files::Files;
use super::locks::{LockRequest, Locks};
use super::names::Names;
use super::own_mount::OwnMount;
use super::replies::Replies;
use crate::protocol::{
    DATA_BYTES_MAX, LockKind, LockMode, NAME_BYTES_MAX, NewFile, NewTime, Place, Range, Reply, Request, Time, Version,
};

/// The handle of a file that this process has opened itself. No other file has it.
const OWN_HANDLE: FileHandle = FileHandle(0);

pub(super) struct Frontend {
    pub(super) files: Arc<Files>,
    pub(super) names: Names,
    pub(super) locks: Locks,
    pub(super) replies: Arc<Replies>,
    pub(super) own_mount: Arc<OwnMount>,
    /// Set before the first request.
    pub(super) kernel: Arc<OnceLock<Notifier>>,
}

impl Frontend {
    fn reply_uncached(&self, caller: &Caller, id: INodeNo, reply: ReplyAttr) {
        match self.names.uncached_entry(id.0) {
            Ok(entry) => self.replies.attributes(caller.request_id(), &entry),
            Err(errno) => reply.error(errno),
        }
    }
}

impl Filesystem for Frontend {
    fn init(&mut self, _: &Caller, config: &mut KernelConfig) -> io::Result<()> {
        let mut wanted = InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_PARALLEL_DIROPS;
        // Without these, the kernel keeps the locks, and they hold only within this mount.
        wanted.set(InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS, self.files.link.version >= Version::Two);
        if config.add_capabilities(wanted).is_err() || config.set_max_write(DATA_BYTES_MAX).is_err() {
            return Err(io::Error::other("the kernel's FUSE is too old"));
        }
        Ok(())
    }

    fn interrupt(&self, _: &Caller, request: RequestId) -> Result<(), Errno> {
        self.locks.interrupt(request)
    }

    fn lookup(&self, caller: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        self.names.look_up(caller, &place(dir, name), reply);
    }

    fn getattr(&self, caller: &Caller, id: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        if let Some(entry) = self.names.staging.former_directory(caller.pid(), id.0) {
            return self.replies.attributes(caller.request_id(), &entry);
        }
        if let Some(local) = self.names.local_on(id.0) {
            return local.redirect(reply);
        }
        self.names.record_stat(caller, id.0);
        match self.names.entry(id.0) {
            Ok(entry) => self.replies.attributes(caller.request_id(), &entry),
            Err(errno) => reply.error(errno),
        }
    }

    /// A change of the owner succeeds without effect, because `tar` and `cp -p` make one as root.
    fn setattr(
        &self,
        caller: &Caller,
        id: INodeNo,
        mode: Option<u32>,
        _uid: Option<u32>,
        _gid: Option<u32>,
        size: Option<u64>,
        accessed: Option<TimeOrNow>,
        modified: Option<TimeOrNow>,
        _: Option<SystemTime>,
        handle: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        if self.own_mount.is_caller(caller.pid()) {
            // The kernel may apply this answer after a later change.
            return self.reply_uncached(caller, id, reply);
        }
        if let Some(local) = self.names.local_on(id.0) {
            return match mode.map_or(Ok(()), |mode| local.set_mode(mode)) {
                Ok(()) => self.reply_uncached(caller, id, reply),
                Err(error) => reply.error(error.into()),
            };
        }
        if size == Some(0)
            && let Err(errno) = self.names.check_may_empty(caller, id.0)
        {
            return reply.error(errno);
        }
        let set = self.files.target(id.0, handle.map(|handle| handle.0)).and_then(|target| {
            self.files.link.call(Request::Set {
                target,
                mode,
                size,
                accessed: new_time(accessed),
                modified: new_time(modified),
            })
        });
        match set {
            Ok(_) => self.getattr(caller, id, handle, reply),
            Err(errno) => reply.error(errno),
        }
    }

    fn readlink(&self, _: &Caller, id: INodeNo, reply: ReplyData) {
        match self.files.inode(id.0) {
            Ok(inode) => reply.data(inode.attributes.link_target.as_encoded_bytes()),
            Err(errno) => reply.error(errno),
        }
    }

    fn mknod(
        &self,
        caller: &Caller,
        dir: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        self.names.create(caller, place(dir, name), NewFile::Node { mode }, reply);
    }

    fn mkdir(&self, caller: &Caller, dir: INodeNo, name: &OsStr, mode: u32, _: u32, _: Owner, reply: ReplyEntry) {
        self.names.create(caller, place(dir, name), NewFile::Directory { mode }, reply);
    }

    fn symlink(&self, caller: &Caller, dir: INodeNo, name: &OsStr, target: &Path, _: Owner, reply: ReplyEntry) {
        self.names.create(caller, place(dir, name), NewFile::SymbolicLink(target.into()), reply);
    }

    fn link(&self, caller: &Caller, id: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.files.target(id.0, None) {
            Ok(source) => self.names.create(caller, place(dir, name), NewFile::HardLink(source), reply),
            Err(errno) => reply.error(errno),
        }
    }

    fn unlink(&self, caller: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.names.remove(caller, &place(dir, name), false), reply);
    }

    fn rmdir(&self, caller: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.names.remove(caller, &place(dir, name), true), reply);
    }

    fn rename(
        &self,
        caller: &Caller,
        dir: INodeNo,
        name: &OsStr,
        new_dir: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if self.own_mount.is_caller(caller.pid()) {
            return reply_empty(self.names.staging.confirm(), reply);
        }
        self.names.rename(caller, place(dir, name), &place(new_dir, new_name), flags.bits(), reply);
    }

    fn create(
        &self,
        caller: &Caller,
        dir: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        flags: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        let created = self.files.create_and_open(place(dir, name), mode);
        match created.and_then(|(id, handle)| Ok((self.names.entry(id)?, handle))) {
            Ok((entry, handle)) => self.replies.created(caller.request_id(), &entry, handle),
            // The user has just created it. The kernel then looks it up and opens it.
            Err(Errno::EEXIST) if !has_any(flags, OFlags::EXCL) => reply.error(Errno::ESTALE),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, caller: &Caller, id: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        if self.own_mount.is_caller(caller.pid()) {
            return reply.opened(OWN_HANDLE, FopenFlags::FOPEN_KEEP_CACHE);
        }
        let writes = has_any(flags.0, OFlags::WRONLY | OFlags::RDWR);
        let handle = match self.files.open(id.0, writes) {
            Ok(handle) => handle,
            Err(errno) => return reply.error(errno),
        };
        let keeps_pages = self.files.inode(id.0).is_ok_and(|mut inode| std::mem::replace(&mut inode.keeps_pages, true));
        let may_have_old_size = !keeps_pages && self.files.link.state().is_invalidating();
        if may_have_old_size && let Some(kernel) = self.kernel.get() {
            // A program that has just created a lock file must read all that the last holder has written.
            let _not_cached = kernel.inval_inode(id, -1, 0);
        }
        let mut options = FopenFlags::empty();
        options.set(FopenFlags::FOPEN_KEEP_CACHE, keeps_pages);
        options.set(FopenFlags::FOPEN_NOFLUSH, !writes);
        reply.opened(FileHandle(handle), options);
    }

    fn read(
        &self,
        _: &Caller,
        id: INodeNo,
        handle: FileHandle,
        offset: u64,
        count: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.files.read(id.0, handle.0, offset, count) {
            Ok(data) => reply.data(&data),
            Err(errno) => reply.error(errno),
        }
    }

    fn write(
        &self,
        _: &Caller,
        id: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        kind: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        // The kernel keeps the errors of mapped pages itself.
        let is_writeback = kind.contains(WriteFlags::FUSE_WRITE_CACHE);
        let appends = has_any(flags.0, OFlags::APPEND) && !is_writeback;
        let request = Request::Write { handle: handle.0, offset, appends, data: data.to_vec().into() };
        match self.files.write(id.0, handle.0, request, is_writeback) {
            Ok(()) => reply.written(data.len() as u32),
            Err(errno) => reply.error(errno),
        }
    }

    fn flush(&self, _: &Caller, id: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        if handle == OWN_HANDLE {
            return reply.ok();
        }
        let released = self.locks.on_close(id.0, handle.0, owner.0);
        reply_empty(self.files.flush(id.0, handle.0).and(released), reply);
    }

    fn fsync(&self, _: &Caller, id: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(self.files.sync(id.0, handle.0), reply);
    }

    fn release(
        &self,
        _: &Caller,
        id: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.locks.on_last_close(id.0, handle.0);
        self.files.close(id.0, handle.0);
        reply.ok();
    }

    fn getlk(
        &self,
        _: &Caller,
        id: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        mode: i32,
        _: u32,
        reply: ReplyLock,
    ) {
        let range = Range { first, last };
        match self.locks.find_conflict(id.0, handle.0, owner.0, range, LockMode::from_raw(mode)) {
            Ok(conflict) => {
                let (range, mode) = conflict.unwrap_or((range, LockMode::Unlocked));
                reply.locked(range.first, range.last, mode.as_raw(), 0);
            }
            Err(errno) => reply.error(errno),
        }
    }

    fn setlk(
        &self,
        caller: &Caller,
        id: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        first: u64,
        last: u64,
        mode: i32,
        _: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let kind = LockKind::Bytes(owner.0, Range { first, last });
        let mode = LockMode::from_raw(mode);
        self.locks.set(LockRequest { id: caller.request_id(), file: id.0, handle: handle.0, kind, mode, waits, reply });
    }

    fn flock(
        &self,
        caller: &Caller,
        id: INodeNo,
        handle: FileHandle,
        _: LockOwner,
        mode: i32,
        _: u32,
        waits: bool,
        reply: ReplyEmpty,
    ) {
        let kind = LockKind::File;
        let mode = LockMode::from_raw(mode);
        self.locks.set(LockRequest { id: caller.request_id(), file: id.0, handle: handle.0, kind, mode, waits, reply });
    }

    fn opendir(&self, _: &Caller, dir: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.files.enter(dir.0) {
            Ok(_) => reply.opened(FileHandle(self.files.new_handle()), FopenFlags::empty()),
            Err(errno) => reply.error(errno),
        }
    }

    fn readdirplus(&self, caller: &Caller, dir: INodeNo, handle: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        self.names.read(caller, dir.0, handle.0, offset, reply);
    }

    fn fsyncdir(&self, _: &Caller, dir: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(self.files.sync(dir.0, handle.0), reply);
    }

    fn releasedir(&self, _: &Caller, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.names.listings.lock().remove(&handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Caller, _: INodeNo, reply: ReplyStatfs) {
        match self.files.link.call(Request::Space) {
            Ok(Reply::Space { block_bytes, blocks, free_blocks, files, free_files }) => {
                reply.statfs(
                    blocks,
                    free_blocks,
                    free_blocks,
                    files,
                    free_files,
                    block_bytes,
                    NAME_BYTES_MAX as u32,
                    block_bytes,
                );
            }
            other => reply.error(other.err().unwrap_or(Errno::EIO)),
        }
    }
}

fn place(dir: INodeNo, name: &OsStr) -> Place {
    Place { dir: dir.0, name: name.to_owned() }
}

fn has_any(flags: i32, wanted: OFlags) -> bool {
    flags.cast_unsigned() & wanted.bits() != 0
}

fn reply_empty(outcome: Result<(), Errno>, reply: ReplyEmpty) {
    match outcome {
        Ok(()) => reply.ok(),
        Err(errno) => reply.error(errno),
    }
}

fn new_time(time: Option<TimeOrNow>) -> NewTime {
    const SECOND: i128 = 1_000_000_000;
    let nanoseconds = match time {
        None => return NewTime::Unchanged,
        Some(TimeOrNow::Now) => return NewTime::Now,
        Some(TimeOrNow::SpecificTime(time)) => match time.duration_since(UNIX_EPOCH) {
            Ok(after) => after.as_nanos().cast_signed(),
            Err(before) => -before.duration().as_nanos().cast_signed(),
        },
    };
    NewTime::At(Time {
        seconds: nanoseconds.div_euclid(SECOND) as i64,
        nanoseconds: nanoseconds.rem_euclid(SECOND) as u32,
    })
}
