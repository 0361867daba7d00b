//! `jobs/ID/wait`, `in`, `out` and `err`.

use crate::engine::adapters::{Output, Which};
use crate::engine::state::{self, By, Command, Job, JobId, JobState};
use crate::fs::core::exclusive::Lent;
use crate::fs::core::handles::{Open, not_for, slice};
use crate::fs::core::streams;
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode, gone};
use crate::fs::forward;
use crate::text::Refusal;
use bytes::Bytes;
use futures::FutureExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::OnceCell;

/// The longest write to `in`, in bytes: it is one entry of the log.
const WRITE_BYTES_MAX: usize = 128 << 10;

/// `jobs/ID/wait`: one line, when the job has ended or is gone.
pub(crate) fn wait(asked: &Asked<'_>, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    streams::one_line(asked, how, |state, id| match state.job(JobId(id)) {
        None => Some(streams::DELETED.to_owned()),
        Some(job) => job.state.is_final().then(|| job.state.to_string()),
    })
}

/// `jobs/ID/in`: what is written is kept for the job, and the close of an open for writing is its end. Reading gives what was written.
pub(crate) fn input(asked: &Asked<'_>, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let (read, untaken) = (AtomicU64::new(0), Arc::new(AtomicU64::new(0)));
    Ok(Arc::new(Input { open: Open::of(asked), read, write: how.write, untaken }))
}

struct Input {
    open: Open,
    /// How far it was read through this open.
    read: AtomicU64,
    write: bool,
    /// Writes through this open that were not taken, or of which nobody knows: its close is no end then, for what is there would be
    /// taken for all.
    untaken: Arc<AtomicU64>,
}

impl Input {
    fn job(&self) -> JobId {
        JobId(self.open.object)
    }

    fn more(&self, bytes: Vec<u8>, end: bool) -> (By, Command) {
        (By::User(self.open.who.user.clone()), Command::JobInput { job: self.job(), bytes, end })
    }
}

impl Handle for Input {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        let state = self.open.server.state();
        let from = self.read.load(Ordering::SeqCst);
        let piece = state.job_input(self.job()).and_then(|input| input.after(from).next().map(Bytes::copy_from_slice));
        let part = slice(&piece.unwrap_or_default(), 0, count);
        self.read.fetch_add(part.len() as u64, Ordering::SeqCst);
        Answer::Now(Ok(part))
    }

    fn write(&self, _offset: u64, data: Bytes) -> Answer<usize> {
        let length = data.len();
        if length > WRITE_BYTES_MAX {
            self.untaken.fetch_add(1, Ordering::SeqCst);
            let sentence = format!("invalid write: {length} bytes at once, and {WRITE_BYTES_MAX} are the most");
            return Answer::Now(self.open.noted(Err(Refusal::invalid(sentence))));
        }
        if length == 0 {
            return Answer::Now(Ok(0));
        }
        let (open, (by, command)) = (self.open.clone(), self.more(data.to_vec(), false));
        let untaken = self.untaken.clone();
        untaken.fetch_add(1, Ordering::SeqCst);
        Answer::Later(Box::pin(async move {
            let written = open.server.engine().submit(by, vec![command]).await;
            if written.is_ok() {
                untaken.fetch_sub(1, Ordering::SeqCst);
            }
            open.noted(written).map(|_| length)
        }))
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        let job = self.open.server.state().job(self.job()).cloned();
        let is_end = self.write && self.untaken.load(Ordering::SeqCst) == 0;
        if is_end && job.is_some_and(|job| job.spec.input != state::Input::None && !job.state.is_final()) {
            let (by, command) = self.more(Vec::new(), true);
            self.open.server.submit_later(by, command);
        }
    }
}

/// `jobs/ID/out` and `err`: from the beginning on, until the attempt has ended.
pub(crate) fn output(asked: &Asked<'_>, how: OpenMode, which: Which) -> Result<Arc<dyn Handle>, Refusal> {
    asked.state.job(JobId(asked.object)).ok_or_else(gone)?;
    let (begun, open) = (OnceCell::new(), Open::of(asked));
    Ok(Arc::new(Printed(Arc::new(Printing { open, how, which, begun }))))
}

/// An output, and how far it was read.
type Source = (Box<dyn Output>, u64);

/// Where its output comes from.
enum Begun {
    /// It never had any.
    Nothing,
    /// From this host; None while somebody reads.
    Here(Mutex<Option<Source>>),
    /// From another node.
    There(Arc<dyn Handle>),
}

/// Has an attempt of the job begun, as far as the log knows?
fn has_begun(job: &Job) -> bool {
    match job.state {
        JobState::Assigned => false,
        JobState::Pending | JobState::Ready => job.exit.is_some(),
        _ => true,
    }
}

struct Printing {
    open: Open,
    how: OpenMode,
    which: Which,
    begun: OnceCell<Begun>,
}

impl Printing {
    /// Waits until an attempt has begun; None: none has, and nobody wants to wait.
    async fn begun(&self) -> Result<Option<&Begun>, Refusal> {
        if self.how.nonblock && !self.begun.initialized() && self.begins().now_or_never().is_none() {
            return Ok(None);
        }
        self.begun.get_or_try_init(|| self.begin()).await.map(Some)
    }

    fn job(&self) -> Result<Arc<Job>, Refusal> {
        self.open.server.state().job(JobId(self.open.object)).cloned().ok_or_else(gone)
    }

    /// The job, once an attempt of it has begun.
    async fn begins(&self) -> Result<Arc<Job>, Refusal> {
        let server = &self.open.server;
        let mut changes = server.engine().changes();
        loop {
            changes.borrow_and_update();
            let job = self.job()?;
            if has_begun(&job) {
                return Ok(job);
            }
            tokio::select! {
                changed = changes.changed() => {
                    changed.map_err(|_closed| Refusal::again("interrupted: the node is going down"))?;
                }
                // The first who knows is the host itself.
                () = server.host().job_begins(job.id, job.attempt) => return Ok(job),
            }
        }
    }

    async fn begin(&self) -> Result<Begun, Refusal> {
        let job = self.begins().await?;
        let (id, state) = (job.id, self.open.server.state());
        let asked = self.open.asked(&state);
        match job.node {
            None => Ok(Begun::Nothing),
            Some(node) if node == asked.server.node() => {
                let output = asked.server.host().job_output(id, job.attempt, self.which).await?;
                Ok(output.map_or(Begun::Nothing, |output| Begun::Here(Mutex::new(Some((output, 0))))))
            }
            Some(node) => forward::of_job(&asked, node, self.which.name(), self.how).map(Begun::There),
        }
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        match self.begun().await? {
            None | Some(Begun::Nothing) => Ok(Bytes::new()),
            Some(Begun::There(handle)) => match handle.read(0, count) {
                Answer::Now(read) => read,
                Answer::Later(read) => read.await,
            },
            Some(Begun::Here(source)) => {
                let mut lent = Lent::of(source)?;
                let Some((output, offset)) = lent.get() else { return Ok(Bytes::new()) };
                let read = match self.how.nonblock {
                    true => output.read_now(*offset, count).await,
                    false => output.read(*offset, count).await,
                };
                let read = read.map_err(|error| Refusal::fault(error.to_string()))?;
                *offset += read.len() as u64;
                Ok(read)
            }
        }
    }
}

struct Printed(Arc<Printing>);

impl Handle for Printed {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        let printing = self.0.clone();
        Answer::Later(Box::pin(async move {
            let read = printing.read(count).await;
            printing.open.noted(read)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Answer<usize> {
        Answer::Now(Err(not_for("writing")))
    }
}
