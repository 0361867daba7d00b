//! Carries out a guest's requests.

use std::borrow::Cow;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, IoSlice, Read, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, RenameFlags, Timespec, Timestamps};
use rustix::io::{Errno, ReadWriteFlags};

use super::creations::Creations;
use super::descriptor::{path_of, reopen, with_owner_access};
use super::feed::Feed;
use super::locks::{Locks, OpenFile, set_flock};
use super::scope::Scope;
use crate::protocol::{
    ByteBuf, Cause, DATA_BYTES_MAX, FileId, Handle, LockKind, LockMode, Message, NewFile, NewTime, Place, ROOT, Reply,
    Request, SMALL_FILE_BYTES, Target,
};

/// There is no wildcard arm, so that a new request cannot pass `--read-only` by mistake.
pub(super) fn is_write(request: &Request) -> bool {
    match request {
        Request::Open { writes, .. } => *writes,
        // As on a read-only file system, where flock(2) needs no right to write.
        Request::Lock { kind, mode, .. } => matches!((kind, mode), (LockKind::Bytes(..), LockMode::Exclusive)),
        Request::Write { .. }
        | Request::Set { .. }
        | Request::Create(..)
        | Request::Remove { .. }
        | Request::Rename { .. } => true,
        Request::Mounted(_)
        | Request::Notice(_)
        | Request::List(_)
        | Request::Stat(_)
        | Request::Fetch(_)
        | Request::Close(_)
        | Request::Read { .. }
        | Request::Sync(_)
        | Request::Space
        | Request::Watch(_)
        | Request::Lookup(..)
        | Request::OpenName(..)
        | Request::TestLock { .. }
        | Request::ReleaseLocks(..)
        | Request::CaughtUp(_) => false,
    }
}

pub(super) fn handle(
    feed: &mut Feed,
    locks: &mut Locks,
    creations: &Creations,
    request: &Request,
) -> io::Result<Reply> {
    match request {
        Request::Mounted(_) | Request::Notice(_) | Request::CaughtUp(_) => {}
        Request::List(target) => list(feed, target)?,
        Request::Stat(target) => feed.report_file(&feed.scope.find(target)?, Cause::Host)?,
        Request::Fetch(target) => fetch(feed, locks, target)?,
        Request::Open { target, handle, writes } => {
            feed.scope.check_room_for_file()?;
            let file = reopen(&feed.scope.find(target)?, *writes)?;
            feed.report_file(&file, Cause::Host)?;
            feed.scope.hold(*handle, file);
        }
        Request::OpenName(place, handle) => return open_name(feed, place, *handle),
        Request::Close(handle) => {
            locks.close(*handle);
            feed.scope.close(*handle);
        }
        Request::Read { count, .. } if *count > DATA_BYTES_MAX => return Err(Errno::INVAL.into()),
        Request::Read { target, offset, count } => {
            let file = feed.scope.open(target, false)?;
            let mut data = read(&file, *offset, (*count).into())?;
            if *offset == 0
                && let Some(claim) = locks.claim(feed.scope.attributes(&file)?.id)
            {
                claim.show_magic(&mut data);
            }
            return Ok(Reply::Data(data));
        }
        Request::Write { handle, offset, appends, data } => {
            let file = feed.scope.find(&Target::Open(*handle))?;
            let is_elsewhere = *appends && file.metadata()?.len() != *offset;
            let mut data = Cow::from(data.as_slice());
            if *offset == 0
                && let Some(claim) = locks.claim(feed.scope.attributes(&file)?.id)
            {
                claim.withhold_magic(data.to_mut());
            }
            let written = if *appends { append(&file, &data) } else { file.write_all_at(&data, *offset) };
            // The guest's cache has the data already.
            feed.report_file(&file, if is_elsewhere || written.is_err() { Cause::HostWrite } else { Cause::Guest })?;
            written?;
        }
        Request::Sync(target) => feed.scope.open(target, false)?.sync_all()?,
        Request::Set { target, mode, size, accessed, modified } => {
            let file = feed.scope.find(target)?;
            if let Some(size) = size {
                feed.scope.open(target, true)?.set_len(*size)?;
            }
            if let Some(mode) = mode {
                set_mode(&file, *mode)?;
            }
            let times = Timestamps { last_access: timespec(*accessed), last_modification: timespec(*modified) };
            rustix::fs::utimensat(CWD, path_of(&file), &times, AtFlags::empty())?;
            feed.report_file(&file, Cause::Guest)?;
        }
        Request::Create(place, new) => create(feed, creations, place, new)?,
        Request::Remove { place, is_directory } => remove(feed, place, *is_directory)?,
        Request::Rename { from, to, flags } => rename(feed, from, to, RenameFlags::from_bits_retain(*flags))?,
        Request::Space => return space(&feed.scope.find(&Target::Root)?),
        Request::Watch(target) => {
            let dir = enter(feed, target)?;
            feed.watch(dir)?;
        }
        Request::Lookup(target, name) => {
            let dir = enter(feed, target)?;
            feed.look_up(Place { dir, name: name.clone() })?;
        }
        Request::Lock { handle, kind, mode, dir } => lock(feed, locks, *handle, *kind, *mode, *dir)?,
        Request::TestLock { handle, owner, range, mode } => {
            return locks.find_conflict(&open_file(feed, *handle)?, *owner, *range, *mode).map(Reply::Conflict);
        }
        Request::ReleaseLocks(id, owner) => locks.release(*id, *owner),
    }
    Ok(Reply::Done)
}

/// A request may have failed because of a change that no scan has found yet. The guest's kernel then repeats it once.
pub(super) fn correct_replica(feed: &mut Feed, failed: Request) -> io::Result<()> {
    match failed {
        Request::Create(place, _)
        | Request::List(Target::Named(place, _))
        | Request::Open { target: Target::Named(place, _), .. }
        | Request::Set { target: Target::Named(place, _), .. }
            if feed.scope.parent(&place).is_ok() =>
        {
            feed.report([(place, Cause::Host)])
        }
        _ => Ok(()),
    }
}

fn list(feed: &mut Feed, target: &Target) -> io::Result<()> {
    let dir = enter(feed, target)?;
    feed.list_ahead(dir)
}

/// Lets later requests name the files in this directory.
fn enter(feed: &mut Feed, target: &Target) -> io::Result<FileId> {
    match target {
        Target::Root => Ok(ROOT),
        Target::Named(place, id) if feed.scope.find(target)?.metadata()?.is_dir() => {
            feed.scope.add_directory(*id, place.clone())?;
            Ok(*id)
        }
        _ => Err(Errno::NOTDIR.into()),
    }
}

fn lock(
    feed: &mut Feed,
    locks: &mut Locks,
    handle: Handle,
    kind: LockKind,
    mode: LockMode,
    dir: FileId,
) -> io::Result<()> {
    let open = open_file(feed, handle)?;
    let was_claimed = locks.claim(open.id).is_some();
    match kind {
        LockKind::File => set_flock(&open.file, mode)?,
        LockKind::Bytes(owner, range) => locks.set(&open, owner, range, mode)?,
    }
    if mode == LockMode::Unlocked || was_claimed {
        return Ok(());
    }
    let _directory_is_gone = feed.refresh_if_scanned(dir);
    // The lock's last holder may have written through a mapping, which causes no event.
    feed.report_file(&open.file, Cause::HostWrite)
}

fn open_file(feed: &Feed, handle: Handle) -> io::Result<OpenFile> {
    let file = feed.scope.find(&Target::Open(handle))?;
    Ok(OpenFile { id: feed.scope.attributes(&file)?.id, file, handle })
}

fn open_name(feed: &mut Feed, place: &Place, handle: Handle) -> io::Result<Reply> {
    feed.scope.check_room_for_file()?;
    let file = reopen(&feed.scope.step(&feed.scope.parent(place)?.file, &place.name)?, false)?;
    // The guest may know the file from under its temporary name, when it was still empty.
    feed.report_file(&file, Cause::Host)?;
    let attributes = feed.scope.attributes(&file)?;
    feed.scope.hold(handle, file);
    Ok(Reply::Opened(attributes))
}

fn fetch(feed: &mut Feed, locks: &mut Locks, target: &Target) -> io::Result<()> {
    let file = feed.scope.open(target, false)?;
    let mut data = read(&file, 0, SMALL_FILE_BYTES + 1)?;
    if data.len() as u64 > SMALL_FILE_BYTES {
        return Err(Errno::FBIG.into());
    }
    let id = feed.scope.attributes(&file)?.id;
    if let Some(claim) = locks.claim(id) {
        claim.show_magic(&mut data);
    }
    feed.send(Message::Contents(id, data))
}

fn read(mut file: &File, offset: u64, count: u64) -> io::Result<ByteBuf> {
    let mut data = Vec::with_capacity(count as usize);
    file.seek(SeekFrom::Start(offset))?;
    file.take(count).read_to_end(&mut data)?;
    Ok(data.into())
}

/// Programs on both sides may append to one log.
fn append(file: &File, mut data: &[u8]) -> io::Result<()> {
    while !data.is_empty() {
        let written = rustix::io::pwritev2(file, &[IoSlice::new(data)], 0, ReadWriteFlags::APPEND)?;
        data = data.get(written..).unwrap_or_default();
    }
    Ok(())
}

/// No file becomes setuid or setgid.
fn set_mode(file: &File, mode: u32) -> io::Result<()> {
    let metadata = file.metadata()?;
    if metadata.is_symlink() {
        return Err(Errno::OPNOTSUPP.into());
    }
    let allowed = if metadata.is_dir() { 0o3777 } else { 0o777 };
    Ok(rustix::fs::chmod(path_of(file), Mode::from_raw_mode(mode & allowed))?)
}

fn timespec(time: NewTime) -> Timespec {
    match time {
        NewTime::Unchanged => Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT },
        NewTime::Now => Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW },
        NewTime::At(time) => Timespec { tv_sec: time.seconds, tv_nsec: time.nanoseconds.into() },
    }
}

fn create(feed: &mut Feed, creations: &Creations, place: &Place, new: &NewFile) -> io::Result<()> {
    let dir = feed.scope.parent(place)?.file;
    let opened = match with_owner_access(&[&dir], || add_entry(&feed.scope, &dir, &place.name, new)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let found = feed.scope.step(&dir, &place.name).map_err(|_| Errno::EXIST)?;
            if creations.earlier_at(place) != Some(feed.scope.attributes(&found)?.id) {
                return Err(error);
            }
            // The guest repeats a request whose reply was lost with the last connection.
            match new {
                NewFile::Open { handle, .. } => Some((*handle, reopen(&found, true)?)),
                _ => None,
            }
        }
        added => added?,
    };
    if let Some((handle, file)) = opened {
        feed.scope.hold(handle, file);
    }
    let file = feed.scope.step(&dir, &place.name)?;
    let id = feed.scope.attributes(&file)?.id;
    creations.record(place, id);
    if let NewFile::Open { mode, .. } | NewFile::Directory { mode } | NewFile::Node { mode } = new {
        // The guest has applied its own umask. Some file systems have no modes.
        let inherited = file.metadata()?.mode() & Mode::SGID.bits();
        let _unsupported = set_mode(&file, mode | inherited);
    }
    feed.report([(place.clone(), Cause::Guest)])?;
    if let NewFile::Directory { .. } = new {
        let _only_saves_a_round_trip = list(feed, &Target::Named(place.clone(), id));
    }
    Ok(())
}

/// Returns the file if it is to stay open.
fn add_entry(scope: &Scope, dir: &File, name: &OsStr, new: &NewFile) -> io::Result<Option<(Handle, File)>> {
    match new {
        NewFile::Open { handle, .. } => {
            scope.check_room_for_file()?;
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            return Ok(Some((*handle, rustix::fs::openat(dir, name, flags, Mode::RUSR | Mode::WUSR)?.into())));
        }
        NewFile::Directory { .. } => rustix::fs::mkdirat(dir, name, Mode::RWXU)?,
        NewFile::Node { mode } => match FileType::from_raw_mode(*mode) {
            kind @ (FileType::RegularFile | FileType::Fifo | FileType::Socket) => {
                rustix::fs::mknodat(dir, name, kind, Mode::RUSR | Mode::WUSR, 0)?;
            }
            _ => return Err(Errno::PERM.into()),
        },
        NewFile::SymbolicLink(target) => rustix::fs::symlinkat(target, dir, name)?,
        NewFile::HardLink(target) => {
            let source = scope.find(target)?;
            rustix::fs::linkat(CWD, path_of(&source), dir, name, AtFlags::SYMLINK_FOLLOW)?;
        }
    }
    Ok(None)
}

fn remove(feed: &mut Feed, place: &Place, is_directory: bool) -> io::Result<()> {
    let dir = feed.scope.parent_to_leave(place)?;
    let removed = feed.scope.entry(&dir, &place.name).ok_or(Errno::NOENT)?;
    let flags = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
    with_owner_access(&[&dir.file], || Ok(rustix::fs::unlinkat(&dir.file, &place.name, flags)?))?;
    feed.forget(removed.id);
    feed.report([(place.clone(), Cause::Guest)])
}

fn rename(feed: &mut Feed, from: &Place, to: &Place, flags: RenameFlags) -> io::Result<()> {
    // A whiteout is a device.
    if !(RenameFlags::NOREPLACE | RenameFlags::EXCHANGE).contains(flags) {
        return Err(Errno::INVAL.into());
    }
    let [source, target] = feed.scope.parents(from, to)?;
    // A directory must be writable to get another parent.
    let moved = feed.scope.step(&source.file, &from.name)?;
    with_owner_access(&[&source.file, &target.file, &moved], || {
        Ok(rustix::fs::renameat_with(&source.file, &from.name, &target.file, &to.name, flags)?)
    })?;
    feed.report([(from.clone(), Cause::Guest), (to.clone(), Cause::Guest)])
}

fn space(root: &File) -> io::Result<Reply> {
    let found = rustix::fs::fstatvfs(root)?;
    Ok(Reply::Space {
        block_bytes: found.f_frsize.try_into().map_err(io::Error::other)?,
        blocks: found.f_blocks,
        free_blocks: found.f_bavail,
        files: found.f_files,
        free_files: found.f_favail,
    })
}
