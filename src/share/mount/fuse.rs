//! Translates the kernel's FUSE requests. Locks are left to the kernel, so they hold within the mount.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags,
    KernelConfig, LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectoryPlus,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request as Caller, TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;
use rustix::fs::{FileType as Kind, OFlags};

use super::files::Files;
use crate::protocol::{DATA_BYTES_MAX, FileId, Handle, NewFile, NewTime, Place, Reply, Request, Time};

/// Changes are pushed, so this only bounds the effect of a race with one.
const TTL: Duration = Duration::from_secs(10);
const NAME_BYTES_MAX: u32 = 255;

pub(super) struct Frontend {
    files: Arc<Files>,
    /// The uid and gid of all files.
    owner: (u32, u32),
    /// The names that each open directory had at its first read. Offsets refer to them.
    listings: Mutex<HashMap<Handle, Arc<[OsString]>>>,
}

impl Frontend {
    pub(super) fn new(files: Arc<Files>, owner: (u32, u32)) -> Frontend {
        Frontend { files, owner, listings: Mutex::default() }
    }

    fn stat(&self, id: FileId) -> Result<(FileAttr, Generation), Errno> {
        let inode = self.files.stat(id)?;
        let found = &inode.attributes;
        let attributes = FileAttr {
            ino: INodeNo(id),
            size: found.size,
            blocks: found.size.div_ceil(512),
            atime: system_time(found.accessed),
            mtime: system_time(found.modified),
            ctime: system_time(found.changed),
            crtime: UNIX_EPOCH,
            kind: match found.kind() {
                Kind::Directory => FileType::Directory,
                Kind::Symlink => FileType::Symlink,
                Kind::Fifo => FileType::NamedPipe,
                Kind::Socket => FileType::Socket,
                _ => FileType::RegularFile,
            },
            perm: (found.mode & 0o7777) as u16,
            nlink: found.links,
            uid: self.owner.0,
            gid: self.owner.1,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        Ok((attributes, Generation(inode.generation)))
    }

    fn reply_entry(&self, found: Result<FileId, Errno>, reply: ReplyEntry) {
        match found.and_then(|id| self.stat(id)) {
            Ok((attributes, generation)) => reply.entry(&TTL, &attributes, generation),
            Err(errno) => reply.error(errno),
        }
    }

    fn names(&self, dir: FileId, handle: Handle, offset: u64) -> Result<Arc<[OsString]>, Errno> {
        if offset > 0
            && let Some(names) = self.listings.lock().get(&handle)
        {
            return Ok(names.clone());
        }
        self.files.list(dir)?;
        let mut names = vec![OsString::from("."), OsString::from("..")];
        names.extend(self.files.inode(dir)?.entries.iter().flat_map(|entries| entries.keys().cloned()));
        let names = Arc::<[OsString]>::from(names);
        self.listings.lock().insert(handle, names.clone());
        Ok(names)
    }

    fn fill(&self, dir: INodeNo, handle: Handle, offset: u64, reply: &mut ReplyDirectoryPlus) -> Result<(), Errno> {
        for (index, name) in self.names(dir.0, handle, offset)?.iter().enumerate().skip(offset as usize) {
            let id = match index {
                0 => Some(dir.0),
                1 => Some(self.files.inode(dir.0)?.names.last().map_or(dir.0, |name| name.dir)),
                _ => self.files.link.state().replica.find(&place(dir, name)),
            };
            let (attributes, generation) = match id.map(|id| self.stat(id)) {
                // It has been removed since.
                None | Some(Err(Errno::ESTALE)) => continue,
                Some(found) => found?,
            };
            if reply.add(attributes.ino, index as u64 + 1, name, &TTL, &attributes, generation) {
                break;
            }
        }
        Ok(())
    }
}

impl Filesystem for Frontend {
    fn init(&mut self, _: &Caller, config: &mut KernelConfig) -> io::Result<()> {
        let wanted = InitFlags::FUSE_DO_READDIRPLUS | InitFlags::FUSE_PARALLEL_DIROPS;
        if config.add_capabilities(wanted).is_err() || config.set_max_write(DATA_BYTES_MAX).is_err() {
            return Err(io::Error::other("the kernel's FUSE is too old"));
        }
        Ok(())
    }

    fn lookup(&self, _: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.files.find(&place(dir, name)).transpose() {
            Some(found) => self.reply_entry(found, reply),
            // Inode 0 lets the kernel cache the miss.
            None => match self.stat(dir.0) {
                Ok((any, generation)) => reply.entry(&TTL, &FileAttr { ino: INodeNo(0), ..any }, generation),
                Err(errno) => reply.error(errno),
            },
        }
    }

    fn getattr(&self, _: &Caller, id: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.stat(id.0) {
            Ok((attributes, _)) => reply.attr(&TTL, &attributes),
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

    fn mknod(&self, _: &Caller, dir: INodeNo, name: &OsStr, mode: u32, _: u32, _: u32, _: Owner, reply: ReplyEntry) {
        self.reply_entry(self.files.create(place(dir, name), NewFile::Node { mode }), reply);
    }

    fn mkdir(&self, _: &Caller, dir: INodeNo, name: &OsStr, mode: u32, _: u32, _: Owner, reply: ReplyEntry) {
        self.reply_entry(self.files.create(place(dir, name), NewFile::Directory { mode }), reply);
    }

    fn symlink(&self, _: &Caller, dir: INodeNo, name: &OsStr, target: &Path, _: Owner, reply: ReplyEntry) {
        self.reply_entry(self.files.create(place(dir, name), NewFile::SymbolicLink(target.into())), reply);
    }

    fn link(&self, _: &Caller, id: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let source = self.files.target(id.0, None);
        self.reply_entry(
            source.and_then(|source| self.files.create(place(dir, name), NewFile::HardLink(source))),
            reply,
        );
    }

    fn unlink(&self, _: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let request = Request::Remove { place: place(dir, name), is_directory: false };
        reply_empty(self.files.unlink(&place(dir, name), request), reply);
    }

    fn rmdir(&self, _: &Caller, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let request = Request::Remove { place: place(dir, name), is_directory: true };
        reply_empty(self.files.unlink(&place(dir, name), request), reply);
    }

    fn rename(
        &self,
        _: &Caller,
        dir: INodeNo,
        name: &OsStr,
        new_dir: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let to = place(new_dir, new_name);
        let request = Request::Rename { from: place(dir, name), to: to.clone(), flags: flags.bits() };
        reply_empty(self.files.unlink(&to, request), reply);
    }

    fn create(
        &self,
        _: &Caller,
        dir: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        flags: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        match self.files.create_and_open(place(dir, name), mode).and_then(|(id, handle)| Ok((self.stat(id)?, handle))) {
            Ok(((attributes, generation), handle)) => {
                reply.created(&TTL, &attributes, generation, FileHandle(handle), FopenFlags::empty());
            }
            // The user has just created it. The kernel then looks it up and opens it.
            Err(Errno::EEXIST) if !has_any(flags, OFlags::EXCL) => reply.error(Errno::ESTALE),
            Err(errno) => reply.error(errno),
        }
    }

    fn open(&self, _: &Caller, id: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let writes = has_any(flags.0, OFlags::WRONLY | OFlags::RDWR);
        let handle = match self.files.open(id.0, writes) {
            Ok(handle) => handle,
            Err(errno) => return reply.error(errno),
        };
        let keeps_pages = self.files.inode(id.0).is_ok_and(|mut inode| std::mem::replace(&mut inode.keeps_pages, true));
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

    fn flush(&self, _: &Caller, id: INodeNo, handle: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply_empty(self.files.flush(id.0, handle.0), reply);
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
        self.files.close(id.0, handle.0);
        reply.ok();
    }

    fn opendir(&self, _: &Caller, dir: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.files.list(dir.0) {
            Ok(()) => reply.opened(FileHandle(self.files.new_handle()), FopenFlags::empty()),
            Err(errno) => reply.error(errno),
        }
    }

    fn readdirplus(&self, _: &Caller, dir: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectoryPlus) {
        match self.fill(dir, handle.0, offset, &mut reply) {
            Ok(()) => reply.ok(),
            Err(errno) => reply.error(errno),
        }
    }

    fn fsyncdir(&self, _: &Caller, dir: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(self.files.sync(dir.0, handle.0), reply);
    }

    fn releasedir(&self, _: &Caller, _: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.listings.lock().remove(&handle.0);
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
                    NAME_BYTES_MAX,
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

fn system_time(time: Time) -> SystemTime {
    let seconds = Duration::from_secs(time.seconds.unsigned_abs());
    let whole = if time.seconds < 0 { UNIX_EPOCH.checked_sub(seconds) } else { UNIX_EPOCH.checked_add(seconds) };
    whole.and_then(|whole| whole.checked_add(Duration::from_nanos(time.nanoseconds.into()))).unwrap_or(UNIX_EPOCH)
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
