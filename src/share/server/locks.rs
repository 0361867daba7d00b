//! The guest's locks, taken on the user's real files, where they meet those of other guests and of local programs.
//!
//! Each owner of byte-range locks gets an open file description of its own, so the kernel decides all conflicts.
//! Nothing here waits for a lock. All locks go with their descriptors when the server ends.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use rustix::fs::{FlockOperation, OFlags};
use rustix::io::Errno;

use super::claim::Claim;
use super::descriptor::{descriptor_limit, path_of, with_owner_access};
use crate::protocol::{FileId, Handle, LockMode, LockOwner, Range, is_shared_memory};

const DESCRIPTORS_MAX: usize = 4_096;

pub(super) struct Locks {
    is_read_only: bool,
    files: HashMap<FileId, LockedFile>,
}

/// A file that the guest has open.
pub(super) struct OpenFile {
    pub(super) file: File,
    pub(super) id: FileId,
    pub(super) handle: Handle,
}

struct LockedFile {
    owners: HashMap<LockOwner, Owner>,
    /// The handles that have asked for a lock. A mapping keeps its handle open, and so the claim.
    handles: BTreeSet<Handle>,
    claim: Option<Claim>,
}

struct Owner {
    description: File,
    /// The guest's kernel does not report every close, so the locks also end with the last of these.
    handles: BTreeSet<Handle>,
}

impl Locks {
    pub(super) fn new(is_read_only: bool) -> Locks {
        Locks { is_read_only, files: HashMap::new() }
    }

    pub(super) fn claim(&mut self, id: FileId) -> Option<&mut Claim> {
        self.files.get_mut(&id)?.claim.as_mut()
    }

    /// Fails with EAGAIN if another owner's lock is in the way.
    pub(super) fn set(&mut self, open: &OpenFile, owner: LockOwner, range: Range, mode: LockMode) -> io::Result<()> {
        if self.description(open.id, owner).is_none() {
            if mode == LockMode::Unlocked {
                return Ok(());
            }
            self.check_room()?;
        }
        let locked = match self.files.entry(open.id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let claim = claim_if_needed(&open.file, self.is_read_only)?;
                place.insert(LockedFile { owners: HashMap::new(), handles: BTreeSet::new(), claim })
            }
        };
        locked.handles.insert(open.handle);
        let owner = match locked.owners.entry(owner) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let description = match &locked.claim {
                    Some(claim) => reopen_for_writing(&claim.lock_table)?,
                    None if self.is_read_only => File::open(path_of(&open.file))?,
                    // A reader may take an exclusive lock later, through another handle.
                    None => reopen_for_writing(&open.file).or_else(|_| File::open(path_of(&open.file)))?,
                };
                place.insert(Owner { description, handles: BTreeSet::new() })
            }
        };
        owner.handles.insert(open.handle);
        set_range(&owner.description, range, mode)
    }

    /// A lock that would be in the way of this one.
    pub(super) fn find_conflict(
        &self,
        open: &OpenFile,
        owner: LockOwner,
        range: Range,
        mode: LockMode,
    ) -> io::Result<Option<(Range, LockMode)>> {
        if let Some(description) = self.description(open.id, owner) {
            return test_range(description, range, mode);
        }
        if let Some(LockedFile { claim: Some(claim), .. }) = self.files.get(&open.id) {
            return test_range(&claim.lock_table, range, mode);
        }
        if needs_claim(&open.file)? {
            // Any lock prevents the claim. SQLite would take a shared one as proof that the contents are valid.
            let is_in_use = test_range(&open.file, Range::WHOLE, LockMode::Exclusive)?.is_some();
            return Ok(is_in_use.then_some((Range::WHOLE, LockMode::Exclusive)));
        }
        test_range(&open.file, range, mode)
    }

    pub(super) fn release(&mut self, id: FileId, owner: LockOwner) {
        if let Some(locked) = self.files.get_mut(&id) {
            locked.owners.remove(&owner);
        }
    }

    pub(super) fn close(&mut self, handle: Handle) {
        self.files.retain(|_, locked| {
            if locked.handles.remove(&handle) {
                locked.owners.retain(|_, owner| {
                    owner.handles.remove(&handle);
                    !owner.handles.is_empty()
                });
            }
            if locked.handles.is_empty()
                && let Some(claim) = locked.claim.take()
            {
                claim.end();
            }
            !locked.handles.is_empty()
        });
    }

    fn description(&self, id: FileId, owner: LockOwner) -> Option<&File> {
        Some(&self.files.get(&id)?.owners.get(&owner)?.description)
    }

    /// Open files may take half of this process's descriptors, and locks a quarter.
    fn check_room(&self) -> io::Result<()> {
        let mut descriptors = 0;
        for locked in self.files.values() {
            descriptors += locked.owners.len() + if locked.claim.is_some() { 2 } else { 0 };
        }
        if descriptors >= DESCRIPTORS_MAX.min(descriptor_limit() / 4) {
            return Err(Errno::NOLCK.into());
        }
        Ok(())
    }
}

/// flock(2). Such a lock belongs to the open file, in the guest as here.
pub(super) fn set_flock(file: &File, mode: LockMode) -> io::Result<()> {
    let operation = match mode {
        LockMode::Unlocked => FlockOperation::NonBlockingUnlock,
        LockMode::Shared => FlockOperation::NonBlockingLockShared,
        LockMode::Exclusive => FlockOperation::NonBlockingLockExclusive,
    };
    Ok(rustix::fs::flock(file, operation)?)
}

fn claim_if_needed(file: &File, is_read_only: bool) -> io::Result<Option<Claim>> {
    if !needs_claim(file)? {
        return Ok(None);
    }
    let description = reopen_for_writing(file).map_err(|_| Errno::NOLCK)?;
    set_range(&description, Range::WHOLE, LockMode::Exclusive)?;
    Claim::new(description, is_read_only).map(Some)
}

fn needs_claim(file: &File) -> io::Result<bool> {
    Ok(fs::read_link(path_of(file))?.file_name().is_some_and(is_shared_memory))
}

fn reopen_for_writing(file: &File) -> io::Result<File> {
    let reopen = || File::options().read(true).write(true).open(path_of(file));
    // A file can be open for writing although its mode forbids that by now.
    if rustix::fs::fcntl_getfl(file)?.contains(OFlags::RDWR) { with_owner_access(&[file], reopen) } else { reopen() }
}

fn set_range(description: &File, range: Range, mode: LockMode) -> io::Result<()> {
    fcntl(description, FcntlArg::F_OFD_SETLK(&to_flock(range, mode)?))?;
    Ok(())
}

fn test_range(description: &File, range: Range, mode: LockMode) -> io::Result<Option<(Range, LockMode)>> {
    let mut found = to_flock(range, mode)?;
    fcntl(description, FcntlArg::F_OFD_GETLK(&mut found))?;
    let mode = LockMode::from_raw(found.l_type.into());
    if mode == LockMode::Unlocked {
        return Ok(None);
    }
    let first = found.l_start.cast_unsigned();
    let last = if found.l_len == 0 { Range::WHOLE.last } else { first + found.l_len.cast_unsigned() - 1 };
    Ok(Some((Range { first, last }, mode)))
}

fn to_flock(range: Range, mode: LockMode) -> io::Result<libc::flock> {
    if range.first > range.last || range.last > Range::WHOLE.last {
        return Err(Errno::INVAL.into());
    }
    let length = if range.last == Range::WHOLE.last { 0 } else { range.last - range.first + 1 };
    Ok(libc::flock {
        l_type: mode.as_raw() as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start: range.first.cast_signed(),
        l_len: length.cast_signed(),
        l_pid: 0,
    })
}
