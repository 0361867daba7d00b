//! Locks, which the server takes on the real files. As in NFS, a lock is also where caches become coherent: the data
//! is sent before an unlock, and what others have changed is dropped before a lock is granted.
//!
//! Both steps wait for the kernel, which needs the FUSE threads meanwhile. So locks have a thread of their own.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use fuser::{Errno, ReplyEmpty, RequestId};

use super::files::Files;
use super::own_mount::OwnMount;
use crate::protocol::{FileId, Handle, LockKind, LockMode, LockOwner, ROOT, Range, Reply, Request, is_shared_memory};

/// The limit of queued requests, and that of blocked ones.
const REQUESTS_MAX: usize = 1_024;
/// No event reports that a program outside this mount has released a lock.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// close(2) returns before the kernel reports the end of an open file, so a request can overtake that by a moment.
const LAST_CLOSE_DELAY_MAX: Duration = Duration::from_millis(100);

pub(super) struct LockRequest {
    pub(super) id: RequestId,
    pub(super) file: FileId,
    pub(super) handle: Handle,
    pub(super) kind: LockKind,
    pub(super) mode: LockMode,
    pub(super) waits: bool,
    pub(super) reply: ReplyEmpty,
}

enum Work {
    Set(LockRequest),
    Interrupt(RequestId),
    Retry,
}

pub(super) struct Locks {
    files: Arc<Files>,
    queue: SyncSender<Work>,
}

impl Locks {
    /// Also returns the work of the thread.
    pub(super) fn new(files: Arc<Files>, mount: Arc<OwnMount>) -> (Locks, impl FnOnce()) {
        let (queue, work) = sync_channel(REQUESTS_MAX);
        let worker = Worker { files: files.clone(), mount, blocked: Vec::new() };
        (Locks { files, queue }, move || worker.run(&work))
    }

    pub(super) fn set(&self, request: LockRequest) {
        if let Err(TrySendError::Full(Work::Set(request))) = self.queue.try_send(Work::Set(request)) {
            request.reply.error(Errno::ENOLCK);
        }
    }

    /// After EAGAIN, fuser passes the interrupt again.
    pub(super) fn interrupt(&self, id: RequestId) -> Result<(), Errno> {
        self.queue.try_send(Work::Interrupt(id)).map_err(|_| Errno::EAGAIN)
    }

    pub(super) fn find_conflict(
        &self,
        file: FileId,
        handle: Handle,
        owner: LockOwner,
        range: Range,
        mode: LockMode,
    ) -> Result<Option<(Range, LockMode)>, Errno> {
        self.files.ensure_open_on_server(file, handle)?;
        match self.files.link.call(Request::TestLock { handle, owner, range, mode })? {
            Reply::Conflict(conflict) => Ok(conflict),
            _ => Err(Errno::EIO),
        }
    }

    /// A process loses its byte-range locks when it closes the file. The kernel reports only writable descriptors.
    pub(super) fn on_close(&self, file: FileId, handle: Handle, owner: LockOwner) -> Result<(), Errno> {
        let mut has_locks = false;
        for (number, open) in &mut self.files.inode(file)?.opens {
            has_locks |= open.lock_owners.remove(&owner);
            open.lock_holders.remove(&Some(owner));
            if *number == handle && open.has_locked {
                open.last_close = Some(Instant::now());
            }
        }
        if has_locks {
            self.files.link.call(Request::ReleaseLocks(file, owner))?;
            let _retried_later = self.queue.try_send(Work::Retry);
        }
        Ok(())
    }

    /// Releases the locks of an open file, while the replica still shows that it may have some.
    pub(super) fn on_last_close(&self, file: FileId, handle: Handle) {
        if self.files.inode(file).is_ok_and(|inode| inode.opens.get(&handle).is_some_and(|open| open.has_locked)) {
            self.files.close_on_server(handle);
            let _retried_later = self.queue.try_send(Work::Retry);
        }
    }
}

struct Worker {
    files: Arc<Files>,
    mount: Arc<OwnMount>,
    /// With the time of their arrival, oldest first.
    blocked: Vec<(LockRequest, Instant)>,
}

impl Worker {
    fn run(mut self, queue: &Receiver<Work>) {
        let mut last_retry = Instant::now();
        loop {
            let until_retry = RETRY_INTERVAL.saturating_sub(last_retry.elapsed());
            let mut is_retry_due = until_retry.is_zero();
            match queue.recv_timeout(if self.blocked.is_empty() { Duration::MAX } else { until_retry }) {
                Ok(Work::Set(request)) => {
                    is_retry_due |= request.mode == LockMode::Unlocked;
                    self.write_back(&request);
                    self.attempt(request, Instant::now());
                }
                Ok(Work::Interrupt(id)) => {
                    for (request, _) in self.blocked.extract_if(.., |(request, _)| request.id == id) {
                        request.reply.error(Errno::EINTR);
                    }
                }
                Ok(Work::Retry) | Err(RecvTimeoutError::Timeout) => is_retry_due = true,
                Err(RecvTimeoutError::Disconnected) => return,
            }
            if is_retry_due {
                for (request, arrival) in std::mem::take(&mut self.blocked) {
                    self.attempt(request, arrival);
                }
                last_retry = Instant::now();
            }
        }
    }

    /// Other writes need nothing: the server gets them before the request.
    fn write_back(&self, request: &LockRequest) {
        let Ok(inode) = self.files.inode(request.file) else { return };
        if request.mode == LockMode::Exclusive || !inode.opens.values().any(|open| open.has_locked) {
            // The request releases nothing. A shared lock could, by replacing an exclusive one.
            return;
        }
        if !inode.has_writers() {
            // A writable mapping keeps its file open.
            return;
        }
        if matches!(request.kind, LockKind::Bytes(..)) && inode.names.iter().any(|at| is_shared_memory(&at.name)) {
            // The server has claimed the file for this mount until its last close.
            return;
        }
        drop(inode);
        self.mount.write_back(request.file);
    }

    fn attempt(&mut self, request: LockRequest, arrival: Instant) {
        let is_refusal_premature = arrival.elapsed() < LAST_CLOSE_DELAY_MAX && self.may_overtake_close(&request);
        let waits = request.waits || is_refusal_premature;
        match self.ask_server(&request) {
            Ok(()) => request.reply.ok(),
            Err(Errno::EAGAIN) if waits && self.blocked.len() < REQUESTS_MAX => self.blocked.push((request, arrival)),
            Err(Errno::EAGAIN) if request.waits => request.reply.error(Errno::ENOLCK),
            Err(errno) => request.reply.error(errno),
        }
    }

    fn may_overtake_close(&self, request: &LockRequest) -> bool {
        let Ok(inode) = self.files.inode(request.file) else { return false };
        inode.opens.iter().any(|(handle, open)| {
            let was_just_closed = open.last_close.is_some_and(|time| time.elapsed() < LAST_CLOSE_DELAY_MAX);
            let may_be_closed = was_just_closed || !open.writes;
            *handle != request.handle && open.has_locked && may_be_closed
        })
    }

    fn ask_server(&self, request: &LockRequest) -> Result<(), Errno> {
        let &LockRequest { file, handle, kind, mode, .. } = request;
        self.files.ensure_open_on_server(file, handle)?;
        let mut inode = self.files.inode(file)?;
        let dir = inode.names.last().map_or(ROOT, |place| place.dir);
        let open = inode.opens.get_mut(&handle).ok_or(Errno::EBADF)?;
        open.has_locked = true;
        let (holder, is_whole_file) = match kind {
            LockKind::Bytes(owner, range) => (Some(owner), range == Range::WHOLE),
            LockKind::File => (None, true),
        };
        open.lock_owners.extend(holder);
        drop(inode);
        let link = &self.files.link;
        link.across_outages(|| {
            let changes = link.state().outage_changes;
            link.call_once(&Request::Lock { handle, kind, mode, dir })?;
            if let Some(open) = self.files.inode(file)?.opens.get_mut(&handle) {
                if mode != LockMode::Unlocked {
                    open.lock_holders.insert(holder);
                } else if is_whole_file {
                    open.lock_holders.remove(&holder);
                }
            }
            // The lock may have gone with its connection before it was recorded.
            if link.state().outage_changes == changes { Ok(()) } else { Err(Errno::ENOTCONN) }
        })?;
        if mode != LockMode::Unlocked {
            link.wait_for_invalidations()?;
        }
        Ok(())
    }
}
