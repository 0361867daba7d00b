//! Passes each of the kernel's FUSE requests to its share, and translates it.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use fuser::{
    BsdFileFlags, Errno, FileHandle, Filesystem, FopenFlags, INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags,
    Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyLock,
    ReplyOpen, ReplyStatfs, ReplyWrite, Request as Caller, RequestId, TimeOrNow, WriteFlags,
};
use rustix::fs::OFlags;

use super::locks::LockRequest;
use super::shares::Shares;
use crate::protocol::{
    DATA_BYTES_MAX, FileId, LockKind, LockMode, NAME_BYTES_MAX, NewFile, NewTime, Place, Range, Reply, Request, Time,
};

/// The handle of a file that this process has opened itself. No other file has it.
const OWN_HANDLE: FileHandle = FileHandle(0);
/// The error for a node whose share has ended, or has lost its client.
const ENDED: Errno = Errno::ENOTCONN;

pub(super) struct Router {
    pub(super) shares: Arc<Shares>,
}

impl Filesystem for Router {
    fn init(&mut self, _: &Caller, config: &mut KernelConfig) -> io::Result<()> {
        // Without these, the kernel would keep the locks, and they would hold only within this mount.
        let locks = InitFlags::FUSE_POSIX_LOCKS | InitFlags::FUSE_FLOCK_LOCKS;
        let wanted = InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_PARALLEL_DIROPS | locks;
        if config.add_capabilities(wanted).is_err() || config.set_max_write(DATA_BYTES_MAX).is_err() {
            return Err(io::Error::other("the kernel's FUSE is too old"));
        }
        Ok(())
    }

    fn interrupt(&self, _: &Caller, request: RequestId) -> Result<(), Errno> {
        let mut outcome = Ok(());
        for share in self.shares.all() {
            outcome = share.locks.interrupt(request).and(outcome);
        }
        outcome
    }

    fn forget(&self, _: &Caller, id: INodeNo, count: u64) {
        self.shares.nodes.lock().forget(id, count);
    }

    fn lookup(&self, caller: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.shares.file(dir) {
            Some((share, dir)) => share.names.look_up(caller, &place(dir, name), reply),
            None => self.shares.look_up_above(caller, dir, name, reply),
        }
    }

    fn getattr(&self, caller: &Caller, id: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.shares.file(id) {
            Some((share, id)) => share.reply_attributes(caller, id, reply),
            None => self.shares.get_attributes_above(id, reply),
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
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        if share.own_mount.is_caller(caller.pid()) {
            // The kernel may apply this answer after a later change.
            return share.reply_uncached(caller, id, reply);
        }
        if let Some(local) = share.names.local_on(id) {
            return match mode.map_or(Ok(()), |mode| local.set_mode(mode)) {
                Ok(()) => share.reply_uncached(caller, id, reply),
                Err(error) => reply.error(error.into()),
            };
        }
        let set = share.files.target(id, handle.map(|handle| handle.0)).and_then(|target| {
            let (accessed, modified) = (new_time(accessed), new_time(modified));
            share.files.set(id, size, Request::Set { target, mode, size, accessed, modified })
        });
        if let Err(errno) = set {
            return reply.error(errno);
        }
        let is_emptied = size == Some(0);
        if is_emptied && let Ok(mut inode) = share.files.inode(id) {
            inode.has_lost_write = false;
        }
        share.reply_attributes(caller, id, reply);
    }

    fn readlink(&self, _: &Caller, id: INodeNo, reply: ReplyData) {
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        match share.files.inode(id) {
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
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        share.names.create(caller, place(dir, name), NewFile::Node { mode }, reply);
    }

    fn mkdir(&self, caller: &Caller, dir: INodeNo, name: &OsStr, mode: u32, _: u32, _: Owner, reply: ReplyEntry) {
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        share.names.create(caller, place(dir, name), NewFile::Directory { mode }, reply);
    }

    fn symlink(&self, caller: &Caller, dir: INodeNo, name: &OsStr, target: &Path, _: Owner, reply: ReplyEntry) {
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        share.names.create(caller, place(dir, name), NewFile::SymbolicLink(target.into()), reply);
    }

    fn link(&self, caller: &Caller, id: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let Some((share, id, dir)) = self.shares.two_files(id, dir) else { return reply.error(ENDED) };
        match share.files.target(id, None) {
            Ok(source) => share.names.create(caller, place(dir, name), NewFile::HardLink(source), reply),
            Err(errno) => reply.error(errno),
        }
    }

    fn unlink(&self, caller: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        reply_empty(share.names.remove(caller, &place(dir, name), false), reply);
    }

    fn rmdir(&self, caller: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        reply_empty(share.names.remove(caller, &place(dir, name), true), reply);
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
        let Some((share, dir, new_dir)) = self.shares.two_files(dir, new_dir) else { return reply.error(ENDED) };
        if share.own_mount.is_caller(caller.pid()) {
            return reply_empty(share.names.staging.confirm(), reply);
        }
        share.names.rename(&place(dir, name), &place(new_dir, new_name), flags.bits(), reply);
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
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        let created = share.files.create_and_open(place(dir, name), mode);
        match created.and_then(|(id, handle)| Ok((share.names.entry(id)?, handle))) {
            Ok((entry, handle)) => share.replies.created(caller.request_id(), &entry, handle),
            // The user has just created it. The kernel then looks it up and opens it.
            Err(Errno::EEXIST) if !has_any(flags, OFlags::EXCL) => reply.error(Errno::ESTALE),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, caller: &Caller, id: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        if share.own_mount.is_caller(caller.pid()) {
            return reply.opened(OWN_HANDLE, FopenFlags::FOPEN_KEEP_CACHE);
        }
        let writes = has_any(flags.0, OFlags::WRONLY | OFlags::RDWR);
        let handle = match share.files.open(id, writes) {
            Ok(handle) => handle,
            Err(errno) => return reply.error(errno),
        };
        let keeps_pages = share.files.inode(id).is_ok_and(|mut inode| std::mem::replace(&mut inode.keeps_pages, true));
        let may_have_old_size = !keeps_pages && share.files.link.state().is_invalidating();
        if may_have_old_size {
            // A program that has just created a lock file must read all that the last holder has written.
            share.replies.cache.invalidate_attributes(id);
        }
        let mut options = FopenFlags::empty();
        options.set(FopenFlags::FOPEN_KEEP_CACHE, keeps_pages);
        options.set(FopenFlags::FOPEN_NOFLUSH, !writes);
        // The file may have grown after the kernel has checked its attributes for this open.
        if share.files.inode(id).is_ok_and(|mut inode| std::mem::take(&mut inode.has_grown)) {
            return share.files.link.delay_open(id, handle, reply, options);
        }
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
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        match share.files.read(id, handle.0, offset, count) {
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
        let Some((share, id)) = self.shares.file_at_once(id) else { return reply.error(ENDED) };
        // The kernel keeps the errors of mapped pages itself.
        let is_writeback = kind.contains(WriteFlags::FUSE_WRITE_CACHE);
        let appends = has_any(flags.0, OFlags::APPEND) && !is_writeback;
        let request = Request::Write { handle: handle.0, offset, appends, data: data.to_vec().into() };
        match share.files.write(id, handle.0, request, is_writeback) {
            Ok(()) => reply.written(data.len() as u32),
            Err(errno) => reply.error(errno),
        }
    }

    fn flush(&self, _: &Caller, id: INodeNo, handle: FileHandle, owner: LockOwner, reply: ReplyEmpty) {
        // Each child of a program closes its files, and need not wait for a lost client.
        let Some((share, id)) = self.shares.file_at_once(id) else { return reply.error(ENDED) };
        if handle == OWN_HANDLE {
            return reply.ok();
        }
        let released = share.locks.on_close(id, handle.0, owner.0);
        reply_empty(share.files.flush(id, handle.0).and(released), reply);
    }

    fn fsync(&self, _: &Caller, id: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        reply_empty(share.files.sync(id, handle.0), reply);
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
        let Some((share, id)) = self.shares.file_at_once(id) else { return reply.error(ENDED) };
        share.locks.on_last_close(id, handle.0);
        share.files.close(id, handle.0);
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
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        let range = Range { first, last };
        match share.locks.find_conflict(id, handle.0, owner.0, range, LockMode::from_raw(mode)) {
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
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        let kind = LockKind::Bytes(owner.0, Range { first, last });
        let mode = LockMode::from_raw(mode);
        share.locks.set(LockRequest { id: caller.request_id(), file: id, handle: handle.0, kind, mode, waits, reply });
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
        let Some((share, id)) = self.shares.file(id) else { return reply.error(ENDED) };
        let kind = LockKind::File;
        let mode = LockMode::from_raw(mode);
        share.locks.set(LockRequest { id: caller.request_id(), file: id, handle: handle.0, kind, mode, waits, reply });
    }

    fn opendir(&self, _: &Caller, dir: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        match share.files.enter(dir) {
            Ok(_) => reply.opened(FileHandle(share.files.new_handle()), FopenFlags::empty()),
            Err(errno) => reply.error(errno),
        }
    }

    fn readdirplus(&self, caller: &Caller, dir: INodeNo, handle: FileHandle, offset: u64, reply: ReplyDirectoryPlus) {
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        share.names.read(caller, dir, handle.0, offset, reply);
    }

    fn fsyncdir(&self, _: &Caller, dir: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        let Some((share, dir)) = self.shares.file(dir) else { return reply.error(ENDED) };
        reply_empty(share.files.sync(dir, handle.0), reply);
    }

    fn releasedir(&self, _: &Caller, id: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        let Some((share, _)) = self.shares.file_at_once(id) else { return reply.error(ENDED) };
        share.names.listings.lock().remove(&handle.0);
        reply.ok();
    }

    fn statfs(&self, _: &Caller, id: INodeNo, reply: ReplyStatfs) {
        // `df` need not wait for a lost client, and another share recognises the mount by this error.
        let Some((share, _)) = self.shares.file_at_once(id) else { return reply.error(ENDED) };
        match share.files.link.call_once(&Request::Space) {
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

fn place(dir: FileId, name: &OsStr) -> Place {
    Place { dir, name: name.to_owned() }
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
