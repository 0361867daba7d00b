//! `vms/ID/userdata`: cloud-init user data. Writes are collected, and the close commits them as one command.
//!
//! close(2) returns before this server sees the close. A writer therefore holds the VM's lock from its open until its
//! commit, and readers, later writers and `start` queue for the same lock.
//!
//! A mount asks before the close whether the commit will succeed, so close(2) can fail. Shells ignore that, and other
//! clients do not ask. So the next `start` fails too, because cloud-init applies most user data on the first boot only.

use crate::core::commit::{self, End, Progress, Sink, WriteError};
use crate::core::handles::{OpenContext, not_open_for, slice};
use crate::core::qid::{QidParts, kind};
use crate::core::replaceable::WritePosition;
use crate::core::server::{Extension, Server};
use crate::core::table::{BlobFile, RequestContext};
use blixard_engine_state::vm::check_takes_userdata;
use blixard_engine_state::{Command, Conditions, Principal, State, VmId, VmVerb};
use blixard_fs_tree::{Caller, Completion, Handle, OpenMode, gone};
use blixard_text::{Code, NotText, Refusal, message};
use blixard_userdata::{self as userdata, Userdata};
use bytes::Bytes;
use futures::future::{BoxFuture, MaybeDone, maybe_done};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::borrow::Cow;
use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

/// Truncation is ignored: a write at offset 0 replaces the whole text.
pub(super) static USERDATA: BlobFile = BlobFile { open, size, truncate: Some(|_, _| {}) };

/// How long an operation waits for an earlier writer to close the file and for its commit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of closed files awaiting their commit.
const QUEUED_MAX: usize = 1_024;
/// The maximum number of commits in progress.
const CONCURRENT_MAX: usize = 64;
/// A shell writes line by line. Each check parses the whole draft, so writes beyond this are left to the close.
const RECHECKED_BYTES_MAX: usize = 4 << 10;

/// The lock on one VM's user data. It holds the error of the last close, until a `start` has reported it.
type Lock = Arc<Mutex<Option<Refusal>>>;
type LockGuard = OwnedMutexGuard<Option<Refusal>>;

/// The user data that is being written through this node.
pub(crate) struct Drafts {
    locks: parking_lot::Mutex<HashMap<VmId, Lock>>,
    /// The length of each VM's last written draft, for as long as that draft exists.
    lengths: parking_lot::Mutex<HashMap<VmId, Weak<usize>>>,
    closed: mpsc::Sender<Draft>,
    to_commit: Mutex<mpsc::Receiver<Draft>>,
}

impl Default for Drafts {
    fn default() -> Drafts {
        let (closed, to_commit) = mpsc::channel(QUEUED_MAX);
        Drafts { locks: Default::default(), lengths: Default::default(), closed, to_commit: Mutex::new(to_commit) }
    }
}

impl Extension for Drafts {
    fn run<'a>(&'a self, server: &'a Server, stop: CancellationToken) -> BoxFuture<'a, ()> {
        self.commit_closed(server, stop).boxed()
    }

    fn before_submit<'a>(&'a self, commands: &'a [(usize, Command)]) -> BoxFuture<'a, Result<(), Refusal>> {
        self.before_start(commands).boxed()
    }
}

impl Drafts {
    /// Commits the drafts of closed files, until `stop`.
    async fn commit_closed(&self, server: &Server, stop: CancellationToken) {
        let mut to_commit = self.to_commit.lock().await;
        let mut commits = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some(draft) = to_commit.recv(), if commits.len() < CONCURRENT_MAX => commits.push(draft.commit(server)),
                Some(()) = commits.next() => {}
                () = stop.cancelled() => return,
            }
        }
    }

    /// Waits until the user data that was written to the VMs that these commands start has been committed.
    ///
    /// # Errors
    /// EBUSY if a file is still open for writing. The error of a failed close, once.
    async fn before_start(&self, commands: &[(usize, Command)]) -> Result<(), Refusal> {
        for (_, command) in commands {
            let Command::Vm { vm, verb: VmVerb::Start | VmVerb::Restart, .. } = command else { continue };
            let Some(lock) = self.existing_lock(*vm) else { continue };
            let mut close_error = timeout(LOCK_TIMEOUT, lock.lock()).await.map_err(|_| still_open(*vm))?;
            if let Some(error) = close_error.take() {
                let advice = "write userdata again, or repeat the command to use the previous user data";
                return Err(Refusal::new(error.code, message!("VM ", *vm, " was not started: {error}; {advice}")));
            }
        }
        Ok(())
    }

    fn existing_lock(&self, vm: VmId) -> Option<Lock> {
        self.locks.lock().get(&vm).cloned()
    }

    /// Makes `length` the size of the VM's file until the returned value is dropped.
    fn publish_length(&self, vm: VmId, length: usize) -> Arc<usize> {
        let (length, mut lengths) = (Arc::new(length), self.lengths.lock());
        lengths.retain(|_, length| length.strong_count() > 0);
        lengths.insert(vm, Arc::downgrade(&length));
        length
    }

    fn draft_length(&self, vm: VmId) -> Option<usize> {
        Some(*self.lengths.lock().get(&vm)?.upgrade()?)
    }

    /// The VM's lock. Also drops the locks that are no longer needed.
    fn lock_for_writing(&self, state: &State, vm: VmId) -> Lock {
        let mut locks = self.locks.lock();
        let has_error = |lock: &Lock| lock.try_lock().is_ok_and(|error| error.is_some());
        locks.retain(|vm, lock| Arc::strong_count(lock) > 1 || has_error(lock) && state.vms.get(*vm).is_some());
        locks.entry(vm).or_default().clone()
    }
}

fn still_open(vm: VmId) -> Refusal {
    Refusal::busy(message!("VM ", vm, " is busy: its userdata is still being written; close the file and retry"))
}

fn stored(state: &State, vm: VmId) -> Result<Arc<str>, Refusal> {
    Ok(state.vms.get(vm).ok_or_else(gone)?.boot.userdata().cloned().unwrap_or_default())
}

/// Counts a draft that is not committed yet, because a `>>` that follows it takes its offset from the size.
fn size(request: &RequestContext<'_>) -> u64 {
    let vm = VmId(request.object);
    let draft = request.server.extension::<Drafts>().ok().and_then(|drafts| drafts.draft_length(vm));
    // The request's state may be from before the commit of a draft that has just been dropped.
    draft.unwrap_or_else(|| stored(&request.server.state(), vm).map_or(0, |text| text.len())) as u64
}

/// The writes of one open file.
struct Draft {
    vm: VmId,
    caller: Caller,
    lock: MaybeDone<BoxFuture<'static, LockGuard>>,
    position: WritePosition,
    /// See [`Drafts::publish_length`].
    length: Option<Arc<usize>>,
    /// The new contents. None if the file was neither truncated nor written.
    contents: Option<Vec<u8>>,
    /// How much of `contents` was stored before, if the writer appends.
    stored_bytes: usize,
}

impl Draft {
    fn new(request: &RequestContext<'_>, drafts: &Drafts, mode: OpenMode) -> Draft {
        let vm = VmId(request.object);
        let lock = drafts.lock_for_writing(request.state, vm);
        let mut lock = maybe_done(tokio::task::unconstrained(lock.lock_owned()).boxed());
        // The first poll joins the lock's queue, so drafts are committed in the order of their opens.
        (&mut lock).now_or_never();
        let contents = mode.truncate.then(Vec::new);
        let length = mode.truncate.then(|| drafts.publish_length(vm, 0));
        let (caller, position) = (request.caller.clone(), WritePosition::new(mode));
        Draft { vm, caller, lock, position, length, contents, stored_bytes: 0 }
    }

    async fn acquire_lock(&mut self) -> Result<(), Refusal> {
        timeout(LOCK_TIMEOUT, &mut self.lock).await.map_err(|_| still_open(self.vm))
    }

    async fn add(&mut self, server: &Server, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        self.acquire_lock().await?;
        let state = server.state();
        let vm = state.vms.get(self.vm).ok_or_else(gone)?;
        check_takes_userdata(vm)?;
        let stored = stored(&state, self.vm)?;
        let append = self.position.appends(offset, self.contents.as_ref().map_or(stored.len(), Vec::len))?;
        if let Some(contents) = self.contents.as_mut().filter(|contents| !contents.is_empty()) {
            userdata::check_length(contents.len() + data.len())?;
            let is_checked = contents.len() < RECHECKED_BYTES_MAX && data.contains(&b'\n');
            contents.extend_from_slice(data);
            return if is_checked { self.check_prefix() } else { Ok(()) };
        }
        let before = if append && self.contents.is_none() { stored } else { Arc::default() };
        userdata::check_length(before.len() + data.len())?;
        self.stored_bytes = before.len();
        self.contents = Some([before.as_bytes(), data].concat());
        // Most programs write once, so this reports most errors at write(2).
        self.check_prefix()
    }

    /// Appended text is decoded by itself, because it may have a byte order mark of its own.
    fn input(&self, decode: fn(&[u8]) -> Result<Cow<'_, str>, NotText>) -> Result<Vec<u8>, Refusal> {
        let (stored, written) = self.contents.as_deref().unwrap_or_default().split_at(self.stored_bytes);
        if stored.is_empty() {
            return Ok(written.to_vec());
        }
        Ok([stored, decode(written)?.as_bytes()].concat())
    }

    fn check_prefix(&self) -> Result<(), Refusal> {
        userdata::check_prefix(&self.input(blixard_text::decode_prefix)?)
    }

    /// None if nothing is to be saved.
    fn parse(&self) -> Option<Result<Userdata, Refusal>> {
        self.contents.is_some().then(|| userdata::parse(&self.input(blixard_text::decode)?))
    }

    /// Makes the checks of the close and of the commit.
    async fn confirm(&mut self, server: &Server) -> Result<(), Refusal> {
        let Some(Userdata { text, .. }) = self.parse().transpose()? else { return Ok(()) };
        if let Err(error) = server.engine().sync().await {
            // The close still tries, and a quorum may be back by then.
            let message = format!("timed out: userdata may not be saved: {error}; read the file back");
            return Err(Refusal::new(Code::TimedOut, message));
        }
        State::clone(&server.state()).rehearse(server.node(), self.principal(), self.command(text))
    }

    /// Validates at once, so that `err` has the error as soon as possible, and queues the commit.
    fn close(mut self, server: &Server, drafts: &Drafts) {
        match self.parse() {
            None => {}
            Some(Err(error)) => self.finish(server, Err(error)),
            Some(Ok(Userdata { text, .. })) => {
                self.length = Some(drafts.publish_length(self.vm, text.len()));
                self.contents = Some(text.into_bytes());
                if let Err(full) = drafts.closed.try_send(self) {
                    let error = Refusal::again("userdata was not saved: too many commits are waiting");
                    full.into_inner().finish(server, Err(error));
                }
            }
        }
    }

    async fn commit(mut self, server: &Server) {
        let committed = self.submit(server).await;
        self.finish(server, committed);
    }

    async fn submit(&mut self, server: &Server) -> Result<(), Refusal> {
        self.acquire_lock().await?;
        let text = String::from_utf8_lossy(&self.contents.take().unwrap_or_default()).into_owned();
        let (principal, command) = (self.principal(), self.command(text));
        server.engine().submit(principal, vec![command]).await.map(drop)
    }

    fn principal(&self) -> Principal {
        Principal::User(self.caller.user.clone())
    }

    fn command(&self, text: String) -> Command {
        Command::Vm { vm: self.vm, verb: VmVerb::Userdata { text }, conditions: Conditions::default() }
    }

    /// Records the outcome for `err` and for the next `start`, and releases the lock.
    fn finish(mut self, server: &Server, outcome: Result<(), Refusal>) {
        if let Err(error) = &outcome {
            let directory = QidParts::new(kind::VMS, 0, self.vm.0).pack();
            server.record_error_at(&self.caller, directory, error.clone());
        }
        if let Some(mut close_error) = Pin::new(&mut self.lock).take_output() {
            *close_error = outcome.err();
        }
    }
}

fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let drafts = request.server.extension::<Drafts>()?;
    let open = OpenContext::of(request);
    let draft = mode.write.then(|| Draft::new(request, &drafts, mode));
    let sink = UserdataSink { server: open.server.clone(), drafts: drafts.clone(), draft };
    let reader = Arc::new(Reader { open: open.clone(), mode, drafts, text: Mutex::default() });
    Ok(commit::open(open, sink, move |offset, count| Completion::Later(Box::pin(reader.clone().read(offset, count)))))
}

struct UserdataSink {
    server: Server,
    drafts: Arc<Drafts>,
    draft: Option<Draft>,
}

impl Sink for UserdataSink {
    async fn write(&mut self, offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        let draft = self.draft.as_mut().ok_or_else(|| not_open_for("writing"))?;
        draft.add(&self.server, offset, &data).await.inspect_err(|_| draft.length = None)?;
        draft.position.advance(offset, data.len());
        draft.length = draft.contents.as_ref().map(|contents| self.drafts.publish_length(draft.vm, contents.len()));
        Ok(Progress::Accepted)
    }

    async fn confirm(&mut self) -> Result<(), Refusal> {
        let Some(draft) = &mut self.draft else { return Ok(()) };
        draft.confirm(&self.server).await
    }

    fn cancelled(&self) -> Option<Refusal> {
        self.draft.as_ref().map(|draft| still_open(draft.vm))
    }

    /// A draft has no length after a failed write. Its writer has seen that error, so the next start does not.
    fn close(&mut self, end: End) -> Result<(), Refusal> {
        match (self.draft.take().filter(|draft| draft.length.is_some()), end) {
            (Some(draft), End::Closed { .. }) => draft.close(&self.server, &self.drafts),
            (Some(draft), End::Aborted) => draft.finish(&self.server, Err(commit::not_saved("userdata"))),
            _ => {}
        }
        Ok(())
    }
}

struct Reader {
    open: OpenContext,
    mode: OpenMode,
    drafts: Arc<Drafts>,
    /// The text that the first read found.
    text: Mutex<Option<Bytes>>,
}

impl Reader {
    async fn read(self: Arc<Self>, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let mut text = self.text.lock().await;
        let text = match &mut *text {
            Some(text) => text,
            none => none.insert(self.committed_text().await?),
        };
        Ok(slice(text, offset, count))
    }

    async fn committed_text(&self) -> Result<Bytes, Refusal> {
        let (server, vm) = (&self.open.server, VmId(self.open.object));
        if let Some(lock) = self.drafts.existing_lock(vm).filter(|_| !self.mode.write) {
            // A writer that keeps the file open does not block readers: they get the previous text.
            drop(timeout(LOCK_TIMEOUT, lock.lock()).await);
        }
        Ok(Bytes::copy_from_slice(stored(&server.state(), vm)?.as_bytes()))
    }
}
