//! The operations on a share's files. Each asks the server only for what the replica cannot answer.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use fuser::Errno;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::kept::KeptPoints;
use super::link::{Link, Recipient};
use super::prefetch::is_small_file;
use super::replica::{Contents, Inode, Open};
use crate::protocol::{FileId, Handle, NAME_BYTES_MAX, NewFile, Place, Reply, Request, Target};

/// Most readers are done by then, and cost the server nothing.
const HOLD_DELAY: Duration = Duration::from_millis(50);
/// A directory above this size, which is a few thousand names, is not listed only to find one of them.
const LARGE_DIRECTORY_BYTES: u64 = 128 << 10;
/// It is listed after one lookup for each so many bytes, because the round trips then cost more than the listing.
const DIRECTORY_BYTES_PER_LOOKUP: u64 = 4 << 10;

pub(super) struct Files {
    pub(super) link: Arc<Link>,
    /// The mount point of a share that can have others inside it, and the records of those.
    nesting: Option<(PathBuf, Arc<KeptPoints>)>,
    last_handle: AtomicU64,
    /// The readers of small files that the server does not know of.
    unheld: Mutex<BTreeMap<Handle, FileId>>,
    on_unheld: SyncSender<()>,
}

/// No request may be sent while it exists.
pub(super) type LockedInode<'a> = MappedMutexGuard<'a, Inode>;

impl Files {
    /// Also returns the work of a thread. It has the server hold the files that stay open, which the user may delete.
    pub(super) fn new(link: Arc<Link>, nesting: Option<(PathBuf, Arc<KeptPoints>)>) -> (Arc<Files>, impl FnOnce()) {
        let (on_unheld, wakeups) = sync_channel(1);
        let files =
            Arc::new(Files { link, nesting, last_handle: AtomicU64::new(0), unheld: Mutex::default(), on_unheld });
        let weak = Arc::downgrade(&files);
        let hold_slow_readers = move || {
            for files in wakeups.iter().map_while(|()| weak.upgrade()) {
                let next = files.new_handle();
                std::thread::sleep(HOLD_DELAY);
                files.hold_readers(|handle, _| handle < next);
            }
        };
        (files, hold_slow_readers)
    }

    pub(super) fn new_handle(&self) -> Handle {
        self.last_handle.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn inode(&self, id: FileId) -> Result<LockedInode<'_>, Errno> {
        MutexGuard::try_map(self.link.state(), |state| state.replica.get_mut(id).ok()).map_err(|_| Errno::ESTALE)
    }

    pub(super) fn target(&self, id: FileId, handle: Option<Handle>) -> Result<Target, Errno> {
        self.inode(id)?.target(handle)
    }

    /// The inode after the writes that are under way.
    fn written(&self, id: FileId) -> Result<LockedInode<'_>, Errno> {
        let last_write = self.inode(id)?.last_write;
        drop(self.link.wait_for(last_write)?);
        let may_await_return = !self.inode(id)?.unconfirmed.is_empty();
        if may_await_return && let Err(errno) = self.link.wait_for_return() {
            // The data may still arrive, but the program cannot know that.
            self.inode(id)?.lose_write();
            return Err(errno);
        }
        self.inode(id)
    }

    /// The inode with attributes that the kernel may cache.
    pub(super) fn stat(&self, id: FileId) -> Result<LockedInode<'_>, Errno> {
        let mut inode = self.inode(id)?;
        inode.is_known = true;
        if !inode.needs_stat && inode.last_write == 0 {
            return Ok(inode);
        }
        let needs_stat = std::mem::take(&mut inode.needs_stat);
        drop(inode);
        if needs_stat {
            match self.target(id, None) {
                // If its other name is gone too, an event says so.
                Ok(target) => drop(self.link.call(Request::Stat(target))),
                Err(_) => self.inode(id)?.attributes.links = 0,
            }
        }
        self.written(id)
    }

    pub(super) fn list(&self, dir: FileId) -> Result<(), Errno> {
        if !self.inode(dir)?.is_listed {
            self.link.call(Request::List(self.target(dir, None)?))?;
        }
        Ok(())
    }

    /// Asks for the changes in a directory, which a program may watch without ever reading it.
    pub(super) fn watch(&self, dir: FileId) -> Result<(), Errno> {
        let mut inode = self.inode(dir)?;
        if self.needs_watch(&inode) {
            inode.entries = Some(BTreeMap::new());
            let target = inode.target(None)?;
            drop(inode);
            self.link.across_outages(|| self.link.send(&[Request::Watch(target.clone())], Recipient::Nobody))?;
        }
        Ok(())
    }

    pub(super) fn needs_watch(&self, inode: &Inode) -> bool {
        inode.attributes.kind().is_dir() && inode.entries.is_none()
    }

    /// Lists a directory, or only watches it if it is large. True if it is listed.
    pub(super) fn enter(&self, dir: FileId) -> Result<bool, Errno> {
        let inode = self.inode(dir)?;
        if inode.is_listed {
            return Ok(true);
        }
        let size = inode.attributes.size;
        let has_few_lookups = u64::from(inode.lookups) < size / DIRECTORY_BYTES_PER_LOOKUP;
        drop(inode);
        if size > LARGE_DIRECTORY_BYTES && has_few_lookups {
            self.watch(dir)?;
            return Ok(false);
        }
        self.list(dir)?;
        Ok(true)
    }

    pub(super) fn find(&self, place: &Place) -> Result<Option<FileId>, Errno> {
        if place.name.len() > NAME_BYTES_MAX {
            return Err(Errno::ENAMETOOLONG);
        }
        let is_listed = self.enter(place.dir)?;
        let known = self.link.state().replica.find(place);
        if is_listed || known.is_some() {
            return Ok(known);
        }
        self.inode(place.dir)?.lookups += 1;
        self.link.call(Request::Lookup(self.target(place.dir, None)?, place.name.clone()))?;
        Ok(self.link.state().replica.find(place))
    }

    /// Makes a request, unless it would write where another share belongs.
    pub(super) fn call_unless_reserved(&self, request: Request) -> Result<Reply, Errno> {
        self.check_not_reserved(&request)?;
        self.link.call(request)
    }

    /// Changes attributes. After an outage, the new size and time must not be taken for another program's change.
    pub(super) fn set(&self, id: FileId, size: Option<u64>, request: Request) -> Result<Reply, Errno> {
        // Unconfirmed writes are recognised by the size and the data that they leave, which this would alter.
        let has_unconfirmed_writes = !self.inode(id)?.unconfirmed.is_empty();
        let mut inode = if has_unconfirmed_writes { self.written(id)? } else { self.inode(id)? };
        inode.size_being_set = Some(size.unwrap_or(inode.attributes.size));
        drop(inode);
        let outcome = self.call_unless_reserved(request);
        if let Ok(mut inode) = self.inode(id) {
            inode.size_being_set = None;
        }
        outcome
    }

    fn check_not_reserved(&self, request: &Request) -> Result<(), Errno> {
        let is_reserved = match request {
            Request::Rename { from, to, .. } => self.is_reserved(from) || self.is_reserved(to),
            Request::Create(place, _)
            | Request::Remove { place, .. }
            | Request::Open { target: Target::Named(place, _), writes: true, .. }
            | Request::Set { target: Target::Named(place, _), .. } => self.is_reserved(place),
            _ => false,
        };
        if is_reserved { Err(Errno::EROFS) } else { Ok(()) }
    }

    fn is_reserved(&self, place: &Place) -> bool {
        let Some((mount_point, kept)) = &self.nesting else { return false };
        let path = self.link.state().replica.path(place);
        path.is_some_and(|path| kept.reserves(mount_point, &path))
    }

    pub(super) fn create(&self, place: Place, new: NewFile) -> Result<FileId, Errno> {
        self.enter(place.dir)?;
        self.call_unless_reserved(Request::Create(place.clone(), new))?;
        self.find(&place)?.ok_or(Errno::ESTALE)
    }

    pub(super) fn create_and_open(&self, place: Place, mode: u32) -> Result<(FileId, Handle), Errno> {
        let handle = self.new_handle();
        let created = self.create(place, NewFile::Open { mode, handle }).and_then(|id| self.inode(id));
        let mut inode = created.inspect_err(|_| self.close_on_server(handle))?;
        inode.opens.insert(handle, Open { is_held: true, writes: true, ..Open::default() });
        inode.keeps_pages = true;
        Ok((inode.attributes.id, handle))
    }

    pub(super) fn remove(&self, place: &Place, is_directory: bool) -> Result<(), Errno> {
        let request = Request::Remove { place: place.clone(), is_directory };
        self.check_not_reserved(&request)?;
        let removed = self.prepare_unlink(place)?;
        let mut is_repeated = false;
        self.link.across_outages(|| {
            // The first attempt may have succeeded, and another file may have the name by now.
            if std::mem::replace(&mut is_repeated, true) && self.find(place)? != removed {
                return Ok(());
            }
            self.link.call_once(&request).map(drop)
        })
    }

    pub(super) fn rename(&self, from: &Place, to: &Place, flags: u32) -> Result<(), Errno> {
        let request = Request::Rename { from: from.clone(), to: to.clone(), flags };
        self.check_not_reserved(&request)?;
        let moved = self.find(from)?;
        let replaced = self.prepare_unlink(to)?;
        let mut is_repeated = false;
        self.link.across_outages(|| {
            // The first attempt may have succeeded, and a second one could move another file.
            if std::mem::replace(&mut is_repeated, true) && self.find(from)? != moved {
                return if self.find(to)? == moved { Ok(()) } else { Err(Errno::ENOENT) };
            }
            // The server does the same for the writes that fail there.
            let is_incomplete = moved.is_some_and(|id| self.inode(id).is_ok_and(|inode| inode.has_lost_write));
            if is_incomplete && replaced.is_some() {
                return Err(Errno::EIO);
            }
            self.link.call_once(&request).map(drop)
        })
    }

    /// Returns the file that is about to lose this name. Those who have it open can go on reading it.
    fn prepare_unlink(&self, place: &Place) -> Result<Option<FileId>, Errno> {
        let unlinked = self.find(place)?;
        self.hold_readers(|_, id| Some(id) == unlinked);
        Ok(unlinked)
    }

    pub(super) fn open(&self, id: FileId, writes: bool) -> Result<Handle, Errno> {
        let handle = self.new_handle();
        let mut inode = self.inode(id)?;
        if writes && inode.names.is_empty() && !inode.has_writers() {
            // Only readers keep this file. The kernel looks again, and the data goes to the one that has the name.
            return Err(Errno::ESTALE);
        }
        inode.opens.insert(handle, Open { writes, ..Open::default() });
        drop(inode);
        if writes || !self.fetch(id).unwrap_or(false) {
            self.open_on_server(id, handle, writes).inspect_err(|_| self.close(id, handle))?;
        } else {
            self.unheld.lock().insert(handle, id);
            let _awake_already = self.on_unheld.try_send(());
        }
        Ok(handle)
    }

    /// True if the file is small, and its data has reached the guest.
    fn fetch(&self, id: FileId) -> Result<bool, Errno> {
        let inode = self.inode(id)?;
        let request = match inode.contents {
            // The open has found it through a name that the kernel is about to forget.
            _ if inode.names.is_empty() || !is_small_file(&inode) => return Ok(false),
            // It is likely to be gone before a later read.
            _ if inode.pin().is_some() => return Ok(false),
            Contents::Used => return Ok(true),
            Contents::Here { .. } => Some(0),
            Contents::Requested(number) => Some(number),
            Contents::Unfetched => None,
        };
        drop(inode);
        let mut state = self.link.wait_for(request.map_or_else(|| self.fetch_batch(id), Ok)?)?;
        let Contents::Here { data, .. } = &state.replica.get(id)?.contents else { return Ok(false) };
        let bytes = data.len() as u64;
        state.prefetcher.count_use(bytes);
        Ok(true)
    }

    /// Returns the number of the request for the needed file.
    fn fetch_batch(&self, needed: FileId) -> Result<u64, Errno> {
        let batch = {
            let state = &mut *self.link.state();
            state.prefetcher.batch(&state.replica, needed)
        };
        let requests: Result<Vec<Request>, Errno> =
            batch.iter().map(|id| self.target(*id, None).map(Request::Fetch)).collect();
        let first = self.link.send(&requests?, Recipient::Nobody)?;
        for (id, number) in batch.into_iter().zip(first..) {
            if let Ok(mut inode) = self.inode(id)
                && matches!(inode.contents, Contents::Unfetched)
            {
                inode.contents = Contents::Requested(number);
            }
        }
        Ok(first)
    }

    fn hold_readers(&self, is_due: impl Fn(Handle, FileId) -> bool) {
        let readers = self.unheld.lock().clone();
        for (handle, id) in readers {
            if is_due(handle, id) {
                let _reported_to_its_reader = self.open_on_server(id, handle, false);
                self.unheld.lock().remove(&handle);
            }
        }
    }

    /// Has the server open the file of a reader who has done without that so far.
    pub(super) fn ensure_open_on_server(&self, id: FileId, handle: Handle) -> Result<(), Errno> {
        let inode = self.inode(id)?;
        let &Open { is_held, is_lost, .. } = inode.opens.get(&handle).ok_or(Errno::EBADF)?;
        drop(inode);
        if is_lost {
            return Err(Errno::ENOTCONN);
        }
        if !is_held {
            self.open_on_server(id, handle, false)?;
            self.unheld.lock().remove(&handle);
        }
        Ok(())
    }

    fn open_on_server(&self, id: FileId, handle: Handle, writes: bool) -> Result<(), Errno> {
        let open =
            |through| self.call_unless_reserved(Request::Open { target: self.target(id, through)?, handle, writes });
        let pin = if writes { None } else { self.inode(id)?.pin() };
        match open(pin) {
            // The pin has just expired.
            Err(Errno::EBADF) => open(None)?,
            outcome => outcome?,
        };
        if let Ok(mut inode) = self.inode(id)
            && let Some(open) = inode.opens.get_mut(&handle)
        {
            open.is_held = true;
            return Ok(());
        }
        // It was closed meanwhile.
        self.close_on_server(handle);
        Ok(())
    }

    pub(super) fn close(&self, id: FileId, handle: Handle) {
        self.unheld.lock().remove(&handle);
        let open = self.link.state().replica.close(id, handle);
        if open.is_some_and(|open| open.is_held) {
            self.close_on_server(handle);
        }
    }

    pub(super) fn close_on_server(&self, handle: Handle) {
        let _closed_with_the_link = self.link.send(&[Request::Close(handle)], Recipient::Nobody);
    }

    pub(super) fn read(&self, id: FileId, handle: Handle, offset: u64, count: u32) -> Result<Vec<u8>, Errno> {
        if let Contents::Here { data, read_bytes } = &mut self.written(id)?.contents {
            let start = data.len().min(offset as usize);
            let end = data.len().min(start + count as usize);
            if (start..end).contains(read_bytes) {
                *read_bytes = end;
            }
            return Ok(data.get(start..end).unwrap_or_default().to_vec());
        }
        match self.link.call(Request::Read { target: self.target(id, Some(handle))?, offset, count })? {
            Reply::Data(data) => Ok(data.into_vec()),
            _ => Err(Errno::EIO),
        }
    }

    /// Write-behind. Only the first write waits, because a shell ignores errors at the close.
    pub(super) fn write(&self, id: FileId, handle: Handle, request: Request, must_wait: bool) -> Result<(), Errno> {
        let has_connection = self.link.wait_for_return().is_ok();
        let mut inode = self.inode(id)?;
        let open = inode.opens.get_mut(&handle).ok_or(Errno::EBADF)?;
        if open.is_lost {
            // The user has heard of this file already.
            inode.has_lost_write = true;
            inode.keeps_pages = false;
            return Err(Errno::ENOTCONN);
        }
        if !has_connection {
            inode.lose_write();
            return Err(Errno::ENOTCONN);
        }
        let has_written = std::mem::replace(&mut open.has_written, true);
        let has_failed = open.error.is_some();
        drop(inode);
        let send = || self.link.send(std::slice::from_ref(&request), Recipient::Writers(id));
        if !has_failed && let Err(errno) = self.link.across_outages(send) {
            self.inode(id)?.lose_write();
            return Err(errno);
        }
        // Checked after the send, so that the share's end either waits for this write or fails it.
        let is_ending = !self.link.is_serving();
        if has_failed || must_wait || !has_written || is_ending { self.take_error(id, handle) } else { Ok(()) }
    }

    /// The error stays, because the descriptor that is closed may be a copy whose owner ignores it.
    pub(super) fn flush(&self, id: FileId, handle: Handle) -> Result<(), Errno> {
        self.written(id)?.opens.get(&handle).and_then(|open| open.error).map_or(Ok(()), Err)
    }

    pub(super) fn sync(&self, id: FileId, handle: Handle) -> Result<(), Errno> {
        self.link.call(Request::Sync(self.target(id, Some(handle))?))?;
        self.take_error(id, handle)
    }

    fn take_error(&self, id: FileId, handle: Handle) -> Result<(), Errno> {
        let mut inode = self.written(id)?;
        let Some(open) = inode.opens.get_mut(&handle) else { return Ok(()) };
        open.has_written &= open.error.is_none();
        open.error.take().map_or(Ok(()), Err)
    }
}
