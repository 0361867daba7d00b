//! `jobs/ID/in`: the job's input. Writes append to it, and closing a writable open ends it. Reads return the input so
//! far.
//!
//! A small write is a log entry, and extends the input's tail in the state. A large write, or one that finds the tail
//! full, moves the tail to the content store.

use crate::access::privacy::is_node;
use crate::core::handles::OpenContext;
use crate::core::on_close::Aborted;
use crate::core::table::RequestContext;
use blixard_engine_agent::{InputRead, read_input};
use blixard_engine_state::rules::RULES_STORED_INPUT;
use blixard_engine_state::{
    Command, Conditions, InputMode, InputStep, JobId, JobVerb, Principal, State, TAIL_BYTES_MAX,
};
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;

/// The largest write that is one log entry.
const LOGGED_WRITE_BYTES_MAX: usize = 128 << 10;
/// The largest write to the content store, which is also the largest 9P message.
const STORED_WRITE_BYTES_MAX: usize = 1 << 20;

pub(crate) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let file = InputFile {
        open: OpenContext::of(request),
        cursor: Mutex::default(),
        write_order: Mutex::default(),
        unconfirmed_writes: AtomicU64::new(0),
    };
    Ok(Arc::new(JobInputHandle { file: Arc::new(file), writable: mode.write, aborted: Aborted::default() }))
}

struct JobInputHandle {
    file: Arc<InputFile>,
    writable: bool,
    aborted: Aborted,
}

struct InputFile {
    open: OpenContext,
    cursor: Mutex<ReadCursor>,
    /// Keeps pipelined writes in order.
    write_order: Mutex<()>,
    /// Writes through this open that failed or whose outcome is unknown. If there are any, the close does not end the
    /// input, because partial input would pass for complete.
    unconfirmed_writes: AtomicU64,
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

    fn user(&self) -> Principal {
        Principal::User(self.open.caller.user.clone())
    }

    async fn read(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let (server, mut cursor) = (&self.open.server, self.cursor.lock().await);
        // A node fetches one part, at its offset.
        let peer_store = server.input_store().filter(|_| is_node(&self.open.caller));
        if peer_store.is_some() && cursor.offset != offset {
            *cursor = ReadCursor { offset, loaded: Bytes::new() };
        }
        if cursor.loaded.is_empty() {
            cursor.loaded = match peer_store {
                Some(store) => store.read_for_peer(self.job(), offset).await?,
                None => match read_input(server.engine(), server.input_store(), self.job(), cursor.offset).await? {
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
        let (server, job, _turn) = (&self.open.server, self.job(), self.write_order.lock().await);
        let fits_tail =
            |state: &State| state.jobs.input(job).is_none_or(|tail| tail.len() + data.len() as u64 <= TAIL_BYTES_MAX);
        let (has_rules, fits_tail) = (server.state().rules() >= RULES_STORED_INPUT, fits_tail(&server.state()));
        let store = server.input_store().filter(|_| has_rules);
        let limit = if store.is_some() { STORED_WRITE_BYTES_MAX } else { LOGGED_WRITE_BYTES_MAX };
        if data.len() > limit {
            let message = format!("invalid write: {} bytes exceed the limit of {limit} per write", data.len());
            return Err(Refusal::invalid(message));
        }
        let Some(store) = store else {
            let logged = self.write_to_log(data).await;
            if !has_rules && !fits_tail && logged.as_ref().is_err_and(|refusal| refusal.code == Code::NoSpace) {
                // The older rules cannot fail a job, but it must not wait for the rest for ever.
                self.stop_job(Command::Job { job, verb: JobVerb::Cancel, conditions: Conditions::default() }).await;
            }
            return logged;
        };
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
        self.open.server.engine().submit(self.user(), vec![command]).await.map(drop)
    }

    /// Submits the command before the writer learns of the failure, or else in the background.
    async fn stop_job(&self, command: Command) {
        if self.open.server.engine().submit(self.user(), vec![command.clone()]).await.is_err() {
            self.open.server.submit_on_close(self.user(), command);
        }
    }
}

impl Handle for JobInputHandle {
    fn abort_upload(&self) {
        self.aborted.set();
    }

    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let file = self.file.clone();
        Completion::Later(Box::pin(async move { file.open.record_error(file.read(offset, count).await) }))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        let file = self.file.clone();
        file.unconfirmed_writes.fetch_add(1, Ordering::SeqCst);
        Completion::Later(Box::pin(async move {
            file.open.record_error(file.write(&data).await)?;
            file.unconfirmed_writes.fetch_sub(1, Ordering::SeqCst);
            Ok(data.len())
        }))
    }
}

impl Drop for JobInputHandle {
    fn drop(&mut self) {
        let (file, id) = (&self.file, self.file.job());
        let job = file.open.server.state().jobs.get(id).cloned();
        let is_end = self.writable && !self.aborted.is_set() && file.unconfirmed_writes.load(Ordering::SeqCst) == 0;
        if is_end && job.is_some_and(|job| job.spec.input != InputMode::None && !job.state.is_final()) {
            file.open.server.submit_on_close(file.user(), Command::JobInput { job: id, bytes: Vec::new(), end: true });
        }
    }
}
