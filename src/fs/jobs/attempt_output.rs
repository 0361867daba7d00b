//! Reads one stream of one attempt of a job, from this node or from the node where the attempt ran.

use super::output::{Output, await_state, not_restored, shutting_down};
use crate::core::evicted::fetch;
use crate::core::exclusive::Checkout;
use crate::core::handles::OpenContext;
use crate::core::qid::{QidParts, kind};
use crate::forward;
use blixard_engine_adapters::{AdapterError, JobOutput, OutputStream};
use blixard_engine_state::{ExitKind, JobId, JobState, JobSummary, NodeId, State};
use blixard_fs_tree::{Handle, OpenMode, StreamRequest, gone};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The attempt that an open file reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    Number(u64),
    /// The latest at the first read.
    Latest,
    /// Like `Latest`, but a blocking read fails at the end of the output if another attempt follows.
    Last,
}

/// An output and its read offset.
type OutputCursor = (Box<dyn JobOutput>, u64);

enum Source {
    /// The job has no output.
    Empty,
    /// On this node. The cursor is `None` while a read is in progress.
    Local(Mutex<Option<OutputCursor>>),
    /// On another node.
    Remote(Arc<dyn Handle>),
}

pub(super) struct AttemptOutput {
    open: OpenContext,
    wanted: Wanted,
    mode: OpenMode,
    which: OutputStream,
    /// With the number of the attempt.
    source: OnceCell<(u64, Source)>,
    /// Decided once, because programs repeat a failed read, or fall back to another system call.
    is_retried: OnceCell<bool>,
}

impl Output for AttemptOutput {
    fn context(&self) -> &OpenContext {
        &self.open
    }

    async fn read(&self, at: Option<u64>, count: usize) -> Result<Bytes, Refusal> {
        let Some((attempt, source)) = self.source(self.mode.nonblock).await? else { return Ok(Bytes::new()) };
        let data = match source {
            Source::Empty => Bytes::new(),
            Source::Remote(handle) => {
                handle.read(at.map_or(StreamRequest::Next, StreamRequest::At).encode(), count).resolve().await?
            }
            Source::Local(cursor) => self.read_local(*attempt, cursor, at, count).await?,
        };
        // The end of a non-blocking read only means that there is no more yet.
        if data.is_empty() && self.wanted == Wanted::Last && !self.mode.nonblock {
            let outcome = || await_state(&self.open, |state| is_retried(state, self.id(), *attempt));
            if *self.is_retried.get_or_try_init(outcome).await? {
                return Err(retried(self.id(), *attempt, self.which));
            }
        }
        Ok(data)
    }

    async fn size(&self, request: StreamRequest) -> Result<u64, Refusal> {
        match self.source(true).await? {
            // `tail -f` would watch this size for ever.
            Some((attempt, _)) if self.wanted == Wanted::Last && self.job().is_ok_and(|job| job.attempt > *attempt) => {
                Err(retried(self.id(), *attempt, self.which))
            }
            None | Some((_, Source::Empty)) => Ok(0),
            Some((_, Source::Remote(handle))) => request.measure(&**handle).await,
            // A blocked read may have this open's reader.
            Some((attempt, Source::Local(_))) => match self.open_local(*attempt).await? {
                Some(mut output) => output.size().await.map_err(|error| fault(&error)),
                None => Ok(0),
            },
        }
    }
}

impl AttemptOutput {
    pub(super) fn new(open: OpenContext, wanted: Wanted, mode: OpenMode, which: OutputStream) -> AttemptOutput {
        AttemptOutput { open, wanted, mode, which, source: OnceCell::new(), is_retried: OnceCell::new() }
    }

    pub(super) fn id(&self) -> JobId {
        JobId(self.open.object)
    }

    /// The attempt that is being read, once one has started.
    pub(super) fn attempt(&self) -> Option<u64> {
        self.source.get().map(|(attempt, _)| *attempt)
    }

    fn job(&self) -> Result<JobSummary, Refusal> {
        self.open.server.state().jobs.summary(self.id()).ok_or_else(gone)
    }

    /// Waits for the attempt to start and opens its output. With `nonblock`, returns `None` if it has not started.
    async fn source(&self, nonblock: bool) -> Result<Option<&(u64, Source)>, Refusal> {
        if nonblock && !self.source.initialized() && self.wait_for_start().now_or_never().is_none() {
            return Ok(None);
        }
        self.source.get_or_try_init(|| self.open_source()).await.map(Some)
    }

    /// Whether the attempt has started, according to the replicated state.
    fn has_started(&self, job: JobSummary) -> bool {
        match (self.wanted, job.state) {
            (Wanted::Number(attempt), state) => attempt < job.attempt || state != JobState::Assigned,
            (_, JobState::Assigned) => false,
            (_, JobState::Pending | JobState::Ready) => job.has_exit,
            _ => true,
        }
    }

    async fn wait_for_start(&self) -> Result<JobSummary, Refusal> {
        let server = &self.open.server;
        let mut changes = server.engine().changes();
        loop {
            changes.borrow_and_update();
            let job = self.job()?;
            if self.has_started(job) {
                return Ok(job);
            }
            tokio::select! {
                changed = changes.changed() => changed.map_err(|_closed| shutting_down())?,
                // The local agent knows of the start before it is committed.
                () = server.host().job_started(job.id, job.attempt) => return Ok(job),
            }
        }
    }

    async fn open_source(&self) -> Result<(u64, Source), Refusal> {
        let job = self.wait_for_start().await?;
        let (attempt, node) = match self.wanted {
            Wanted::Number(attempt) if attempt < job.attempt => (attempt, Some(self.node_of_earlier(attempt).await?)),
            _ => (job.attempt, job.node),
        };
        let source = match node {
            None if job.has_exit && job.state.is_final() => return Err(not_restored(job.id)),
            None => Source::Empty,
            Some(node) if node != self.open.server.node() => Source::Remote(self.open_remote(node, attempt)?),
            Some(_) => match self.open_local(attempt).await? {
                Some(output) => Source::Local(Mutex::new(Some((output, 0)))),
                None if attempt < job.attempt => return Err(self.not_kept(attempt)),
                None => Source::Empty,
            },
        };
        Ok((attempt, source))
    }

    async fn node_of_earlier(&self, attempt: u64) -> Result<NodeId, Refusal> {
        let state = self.open.server.state();
        let node = match state.jobs.get(self.id()) {
            Some(job) => job.node_of_attempt(attempt),
            None => {
                let evicted = fetch::jobs(&self.open.server, &[self.id()]).await?;
                evicted.first().ok_or_else(gone)?.node_of_attempt(attempt)
            }
        };
        node.ok_or_else(|| self.not_kept(attempt))
    }

    async fn open_local(&self, attempt: u64) -> Result<Option<Box<dyn JobOutput>>, Refusal> {
        self.open.server.host().job_output(self.id(), attempt, self.which).await
    }

    fn open_remote(&self, node: NodeId, attempt: u64) -> Result<Arc<dyn Handle>, Refusal> {
        let (state, name) = (self.open.server.state(), self.which.name());
        // The other node may be at the next attempt by the time of the read.
        let can_name_attempt = has_directory(self.id(), attempt);
        let file = if can_name_attempt { format!("attempts/{attempt}/{name}") } else { name.to_owned() };
        forward::open_job_file(&self.open.request(&state), node, &file, self.mode)
    }

    async fn read_local(
        &self,
        attempt: u64,
        source: &Mutex<Option<OutputCursor>>,
        at: Option<u64>,
        count: usize,
    ) -> Result<Bytes, Refusal> {
        let mut checkout = Checkout::take(source)?;
        let Some((output, cursor)) = checkout.get() else { return Ok(Bytes::new()) };
        let offset = at.unwrap_or(*cursor);
        let read = match self.mode.nonblock {
            true => output.read_now(offset, count).await,
            false => output.read(offset, count).await,
        };
        let mut data = read.map_err(|error| fault(&error))?;
        // The next attempt moves this one's output, and a reader that had yet to open the file then finds none.
        if data.is_empty()
            && self.job().is_ok_and(|job| job.attempt > attempt)
            && let Some(saved) = self.open_local(attempt).await?
        {
            *output = saved;
            data = output.read_now(offset, count).await.map_err(|error| fault(&error))?;
        }
        if at.is_none() {
            *cursor += data.len() as u64;
        }
        Ok(data)
    }

    fn not_kept(&self, attempt: u64) -> Refusal {
        Refusal::not_found(format!(
            "the output of attempt {attempt} of job {} was not found: the attempt never started, or its node did not \
             keep it",
            self.id()
        ))
    }
}

/// Whether another attempt follows this one. `None` while the attempt has no outcome.
pub(super) fn is_retried(state: &State, id: JobId, attempt: u64) -> Option<bool> {
    let Some(summary) = state.jobs.summary(id) else { return Some(false) };
    if summary.attempt > attempt {
        return Some(true);
    }
    if summary.is_active() {
        return None;
    }
    // Without a quorum, a job is shown as pending after any exit.
    if let Some(job) = state.jobs.get(id).filter(|job| job.is_uncommitted()) {
        let has_succeeded = job.exit.as_ref().is_some_and(|exit| exit.how == ExitKind::Code(0));
        let is_last = has_succeeded || job.stop_reason.is_some() || job.failures > job.spec.retries;
        return is_last.then_some(false);
    }
    Some(!summary.state.is_final())
}

pub(super) fn retried(job: JobId, attempt: u64, which: OutputStream) -> Refusal {
    Refusal::stale(format!(
        "this output is from attempt {attempt} of job {job}, and a retry follows; read wait first, and then {} again",
        which.name()
    ))
}

/// False if the two numbers do not fit in a qid path, so that `attempts` cannot list the attempt.
fn has_directory(job: JobId, attempt: u64) -> bool {
    QidParts::new(kind::JOBS, 0, job.0).member_path(attempt).is_some()
}

fn fault(error: &AdapterError) -> Refusal {
    Refusal::fault(error.to_string())
}
