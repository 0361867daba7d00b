//! `jobs/ID/in`: the job's input. Writes append to it, and closing a writable open ends it. Reads return the input so
//! far.
//!
//! A small write is a log entry, and extends the input's tail in the state. A large write, or one that finds the tail
//! full, moves the tail to the content store.

use crate::access::privacy::is_node;
use crate::core::commit::{self, End, Progress, Sink, WriteError};
use crate::core::handles::OpenContext;
use crate::core::table::RequestContext;
use blixard_engine_services::inputs::{InputRead, read_input};
use blixard_engine_state::{Command, InputMode, InputStep, JobId, TAIL_BYTES_MAX};
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

/// The largest write that is one log entry.
const LOGGED_WRITE_BYTES_MAX: usize = 128 << 10;
/// The largest write to the content store, which is also the largest 9P message.
const STORED_WRITE_BYTES_MAX: usize = 1 << 20;

pub(crate) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let file = Arc::new(InputFile { open: OpenContext::of(request), cursor: Mutex::default() });
    let jobs = &request.state.jobs;
    let has_part = jobs.input(file.job()).is_some_and(|tail| !tail.is_closed()) && jobs.input_bytes(file.job()) > 0;
    let sink = InputSink { file: file.clone(), writable: mode.write, would_repeat: has_part && !mode.append };
    Ok(commit::open(OpenContext::of(request), sink, move |offset, count| {
        let file = file.clone();
        Completion::Later(Box::pin(async move { file.open.record_error(file.read(offset, count).await) }))
    }))
}

struct InputSink {
    file: Arc<InputFile>,
    writable: bool,
    /// An earlier writer has left a part of the input, and this one starts from the beginning.
    would_repeat: bool,
}

struct InputFile {
    open: OpenContext,
    cursor: Mutex<ReadCursor>,
}

#[derive(Default)]
struct ReadCursor {
    offset: u64,
    /// The bytes at `offset` that have been loaded already.
    loaded: Bytes,
}

impl InputFile {
    fn job(&self) -> JobId {
        JobId(self.open.object)
    }

    async fn read(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let (server, mut cursor) = (&self.open.server, self.cursor.lock().await);
        // A node fetches one part, at its offset.
        let peer_store = server.input_store().filter(|_| is_node(&self.open.caller));
        if peer_store.is_some() && cursor.offset != offset {
            *cursor = ReadCursor { offset, loaded: Bytes::new() };
        }
        if cursor.loaded.is_empty() {
            let holder = server.state().jobs.get(self.job()).map_or(self.job(), |job| job.input_holder());
            cursor.loaded = match peer_store {
                Some(store) => store.read_for_peer(self.job(), offset).await?,
                None => match read_input(server.engine(), server.input_store(), holder, cursor.offset).await? {
                    InputRead::Data(bytes) => bytes,
                    InputRead::Pending | InputRead::End | InputRead::Absent => Bytes::new(),
                },
            };
        }
        let count = count.min(cursor.loaded.len());
        cursor.offset += count as u64;
        Ok(cursor.loaded.split_to(count))
    }

    async fn write(&self, data: &[u8]) -> Result<(), Refusal> {
        let server = &self.open.server;
        let job = self.job();
        let store = server.input_store();
        let limit = if store.is_some() { STORED_WRITE_BYTES_MAX } else { LOGGED_WRITE_BYTES_MAX };
        if data.len() > limit {
            let message = format!("invalid write: {} bytes exceed the limit of {limit} per write", data.len());
            return Err(Refusal::invalid(message));
        }
        let Some(store) = store else { return self.write_to_log(data).await };
        let fits_tail =
            server.state().jobs.input(job).is_none_or(|tail| tail.len() + data.len() as u64 <= TAIL_BYTES_MAX);
        if fits_tail && data.len() <= LOGGED_WRITE_BYTES_MAX {
            match self.write_to_log(data).await {
                // The store may have room when the quota for tails has none.
                Err(Refusal { code: Code::NoSpace, .. }) => {}
                logged => return logged,
            }
        }
        let stored = store.append(&self.open.caller.user, job, data).await;
        // After other errors, such as a lost quorum, the writer can resume.
        if let Err(Refusal { code: Code::NoSpace | Code::Fault | Code::HostDown, message, .. }) = &stored {
            self.stop_job(Command::JobInputStore { job, step: InputStep::Fail { message: message.clone() } }).await;
        }
        stored
    }

    async fn write_to_log(&self, data: &[u8]) -> Result<(), Refusal> {
        let command = Command::JobInput { job: self.job(), bytes: data.to_vec(), end: false };
        self.open.server.engine().submit(self.open.principal(), vec![command]).await.map(drop)
    }

    /// Submits the command before the writer learns of the failure, or else in the background.
    async fn stop_job(&self, command: Command) {
        if self.open.server.engine().submit(self.open.principal(), vec![command.clone()]).await.is_err() {
            self.open.server.submit_on_close(self.open.principal(), command);
        }
    }
}

impl Sink for InputSink {
    async fn write(&mut self, _offset: u64, data: Bytes) -> Result<Progress, WriteError> {
        // The job may have read that part already, so it cannot be replaced.
        if self.would_repeat {
            let message = "invalid write: the job has a part of its input already; append the rest with >>, or \
                           cancel the job and submit it again";
            return Err(Refusal::invalid(message).into());
        }
        let Err(refusal) = self.file.write(&data).await else { return Ok(Progress::Accepted) };
        let job = self.file.job();
        if self.file.open.server.state().jobs.was_cancelled_with_open_input(job) {
            let step = InputStep::Fail { message: refusal.message.clone() };
            self.file.stop_job(Command::JobInputStore { job, step }).await;
        }
        Err(WriteError::Resumable(refusal))
    }

    fn cancelled(&self) -> Option<Refusal> {
        None
    }

    /// Writes have no offsets, so nothing shows that a failed one was repeated. The input then stays open.
    fn close(&mut self, end: End) -> Result<(), Refusal> {
        let open = &self.file.open;
        let job = self.file.job();
        let state = open.server.state();
        let takes_input = state.jobs.get(job).is_some_and(|job| {
            job.spec.input != InputMode::None && job.input_holder() == job.id && !job.state.is_final()
        });
        if self.writable && takes_input && matches!(end, End::Closed { was_resumed: false }) {
            open.server.submit_on_close(open.principal(), Command::JobInput { job, bytes: Vec::new(), end: true });
        }
        Ok(())
    }
}
