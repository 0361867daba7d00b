//! `jobs/ID/wait`, `out` and `err`.

use crate::core::exclusive::Checkout;
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::streams;
use crate::core::table::RequestContext;
use crate::forward;
use blixard_engine_adapters::{JobOutput, OutputStream};
use blixard_engine_state::{JobId, JobState, JobSummary};
use blixard_fs_tree::{Completion, Handle, OpenMode, StreamRequest, gone};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::FutureExt;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// `jobs/ID/wait`: returns one line once the job has ended or been deleted.
pub(crate) fn wait(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    streams::one_line(request, mode, |state, id| match state.jobs.state_of(JobId(id)) {
        None => Some(streams::DELETED.to_owned()),
        Some(state) => state.is_final().then(|| state.to_string()),
    })
}

/// `jobs/ID/out` and `err`: the output from its start until the attempt ends.
pub(crate) fn output(
    request: &RequestContext<'_>,
    mode: OpenMode,
    which: OutputStream,
) -> Result<Arc<dyn Handle>, Refusal> {
    request.state.jobs.summary(JobId(request.object)).ok_or_else(gone)?;
    let (source, open) = (OnceCell::new(), OpenContext::of(request));
    Ok(Arc::new(JobOutputHandle(Arc::new(OutputReader { open, mode, which, source }))))
}

/// An output and its read offset.
type OutputCursor = (Box<dyn JobOutput>, u64);

/// Where the job's output is read from.
enum OutputSource {
    /// The job has no output.
    Empty,
    /// On this node, with the number of the attempt. The cursor is `None` while a read is in progress.
    Local(u64, Mutex<Option<OutputCursor>>),
    /// On another node.
    Remote(Arc<dyn Handle>),
}

/// Whether an attempt of the job has started, according to the replicated state.
fn has_started(job: &JobSummary) -> bool {
    match job.state {
        JobState::Assigned => false,
        JobState::Pending | JobState::Ready => job.has_exit,
        _ => true,
    }
}

struct OutputReader {
    open: OpenContext,
    mode: OpenMode,
    which: OutputStream,
    source: OnceCell<OutputSource>,
}

impl OutputReader {
    /// Waits for an attempt to start and opens its output. With `nonblock`, returns `None` if none has started.
    async fn source(&self, nonblock: bool) -> Result<Option<&OutputSource>, Refusal> {
        if nonblock && !self.source.initialized() && self.wait_for_start().now_or_never().is_none() {
            return Ok(None);
        }
        self.source.get_or_try_init(|| self.open_source()).await.map(Some)
    }

    fn job(&self) -> Result<JobSummary, Refusal> {
        self.open.server.state().jobs.summary(JobId(self.open.object)).ok_or_else(gone)
    }

    /// Waits for an attempt to start and returns the job.
    async fn wait_for_start(&self) -> Result<JobSummary, Refusal> {
        let server = &self.open.server;
        let mut changes = server.engine().changes();
        loop {
            changes.borrow_and_update();
            let job = self.job()?;
            if has_started(&job) {
                return Ok(job);
            }
            tokio::select! {
                changed = changes.changed() => {
                    changed.map_err(|_closed| Refusal::again("interrupted: the node is shutting down"))?;
                }
                // The local agent knows of the start before it is committed.
                () = server.host().job_started(job.id, job.attempt) => return Ok(job),
            }
        }
    }

    async fn open_source(&self) -> Result<OutputSource, Refusal> {
        let job = self.wait_for_start().await?;
        let (id, state) = (job.id, self.open.server.state());
        let request = self.open.request(&state);
        match job.node {
            None => Ok(OutputSource::Empty),
            Some(node) if node == request.server.node() => {
                let output = request.server.host().job_output(id, job.attempt, self.which).await?;
                Ok(output.map_or(OutputSource::Empty, |output| {
                    OutputSource::Local(job.attempt, Mutex::new(Some((output, 0))))
                }))
            }
            Some(node) => {
                forward::open_job_file(&request, node, self.which.name(), self.mode).map(OutputSource::Remote)
            }
        }
    }

    /// Reads at an offset, or without one at the cursor.
    async fn read(&self, at: Option<u64>, count: usize) -> Result<Bytes, Refusal> {
        match self.source(self.mode.nonblock).await? {
            None | Some(OutputSource::Empty) => Ok(Bytes::new()),
            Some(OutputSource::Remote(handle)) => {
                handle.read(at.map_or(StreamRequest::Next, StreamRequest::At).encode(), count).resolve().await
            }
            Some(OutputSource::Local(_, source)) => {
                let mut checkout = Checkout::take(source)?;
                let Some((output, cursor)) = checkout.get() else { return Ok(Bytes::new()) };
                let read = match self.mode.nonblock {
                    true => output.read_now(at.unwrap_or(*cursor), count).await,
                    false => output.read(at.unwrap_or(*cursor), count).await,
                };
                let read = read.map_err(|error| Refusal::fault(error.to_string()))?;
                if at.is_none() {
                    *cursor += read.len() as u64;
                }
                Ok(read)
            }
        }
    }

    /// The length of the output so far.
    async fn size(&self, request: StreamRequest) -> Result<u64, Refusal> {
        match self.source(true).await? {
            None | Some(OutputSource::Empty) => Ok(0),
            Some(OutputSource::Remote(handle)) => request.measure(&**handle).await,
            Some(OutputSource::Local(attempt, _)) => {
                // A blocked read may have this open's reader.
                let output = self.open.server.host().job_output(JobId(self.open.object), *attempt, self.which).await?;
                let Some(mut output) = output else { return Ok(0) };
                output.size().await.map_err(|error| Refusal::fault(error.to_string()))
            }
        }
    }
}

struct JobOutputHandle(Arc<OutputReader>);

impl Handle for JobOutputHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let (reader, request) = (self.0.clone(), StreamRequest::decode(offset));
        Completion::Later(Box::pin(async move {
            let read = match request {
                StreamRequest::Next => reader.read(None, count).await,
                StreamRequest::At(offset) => reader.read(Some(offset), count).await,
                StreamRequest::Size | StreamRequest::SizeEstimate => {
                    reader.size(request).await.map(StreamRequest::size_reply)
                }
            };
            reader.open.record_read_error(request, read)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
