//! `out` and `err` of an array: the last attempt of each member, concatenated in the order of their indexes.
//!
//! The stream only grows. So it goes no further than the first unfinished member, and holds that member's output back
//! while a retry could replace it.

use super::attempt_output::{AttemptOutput, Wanted, is_retried, retried};
use super::output::{Output, await_state};
use crate::core::handles::OpenContext;
use blixard_engine_adapters::OutputStream;
use blixard_engine_state::{JobId, JobSummary, State};
use blixard_fs_tree::{OpenMode, StreamRequest};
use blixard_text::Refusal;
use bytes::Bytes;
use tokio::sync::Mutex;

pub(super) struct ArrayOutput {
    open: OpenContext,
    array: JobSummary,
    mode: OpenMode,
    which: OutputStream,
    reading: Mutex<Reading>,
    /// The number of ended members that have been measured, and their total size.
    measured: Mutex<(u32, u64)>,
}

#[derive(Default)]
struct Reading {
    cursor: u64,
    /// The index of the current member, and the offset at which its output starts.
    index: u32,
    start: u64,
    member: Option<AttemptOutput>,
    /// The members before the current one, each with the attempt that was read.
    passed: Vec<(JobId, u64)>,
}

impl Output for ArrayOutput {
    fn context(&self) -> &OpenContext {
        &self.open
    }

    async fn read(&self, at: Option<u64>, count: usize) -> Result<Bytes, Refusal> {
        let mut reading = self.reading.lock().await;
        let offset = at.unwrap_or(reading.cursor);
        if offset < reading.start {
            *reading = Reading { cursor: reading.cursor, ..Reading::default() };
        }
        let data = self.read_at(&mut reading, offset, count).await?;
        if at.is_none() {
            reading.cursor += data.len() as u64;
        }
        Ok(data)
    }

    async fn size(&self, request: StreamRequest) -> Result<u64, Refusal> {
        let mut measured = self.measured.lock().await;
        while let Some(id) = self.array.member(measured.0) {
            let has_ended = self.has_ended(id)?;
            if !is_at_last_attempt(&self.open.server.state(), id) {
                break;
            }
            let total = measured.1 + self.open_member(id).size(request).await?;
            if !has_ended {
                return Ok(total);
            }
            *measured = (measured.0 + 1, total);
        }
        Ok(measured.1)
    }
}

impl ArrayOutput {
    pub(super) fn new(open: OpenContext, array: JobSummary, mode: OpenMode, which: OutputStream) -> ArrayOutput {
        ArrayOutput { open, array, mode, which, reading: Mutex::default(), measured: Mutex::default() }
    }

    async fn read_at(&self, reading: &mut Reading, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        while let Some(id) = self.array.member(reading.index) {
            if reading.member.is_none() && !self.await_last_attempt(id).await? {
                return Ok(Bytes::new());
            }
            let had_ended = self.has_ended(id)?;
            let member = reading.member.get_or_insert_with(|| self.open_member(id));
            let data = member.read(Some(offset.saturating_sub(reading.start)), count).await?;
            if !data.is_empty() || (self.mode.nonblock && !had_ended) {
                return Ok(data);
            }
            let size = member.size(StreamRequest::Size).await?;
            // A member that was deleted meanwhile has the size 0, which would shift the rest of the stream.
            self.has_ended(id)?;
            reading.passed.push((id, member.attempt().unwrap_or_default()));
            (reading.index, reading.start, reading.member) = (reading.index + 1, reading.start + size, None);
        }
        // A user may have retried a member since it was read.
        let state = self.open.server.state();
        match reading.passed.iter().find(|(id, attempt)| is_retried(&state, *id, *attempt) == Some(true)) {
            Some((id, attempt)) => Err(retried(*id, *attempt, self.which)),
            None => Ok(Bytes::new()),
        }
    }

    /// Returns false if a non-blocking read would have to wait.
    async fn await_last_attempt(&self, id: JobId) -> Result<bool, Refusal> {
        if self.mode.nonblock {
            return Ok(is_at_last_attempt(&self.open.server.state(), id));
        }
        await_state(&self.open, |state| is_at_last_attempt(state, id).then_some(true)).await
    }

    fn open_member(&self, id: JobId) -> AttemptOutput {
        AttemptOutput::new(OpenContext { object: id.0, ..self.open.clone() }, Wanted::Last, self.mode, self.which)
    }

    /// Fails if the member has been deleted.
    fn has_ended(&self, id: JobId) -> Result<bool, Refusal> {
        let state = self.open.server.state().jobs.state_of(id);
        Ok(state.ok_or_else(|| member_gone(self.array.id, id))?.is_final())
    }
}

/// True if the job has ended, or has no retry left after its active attempt.
fn is_at_last_attempt(state: &State, id: JobId) -> bool {
    state.jobs.get(id).is_none_or(|job| job.state.is_final() || (job.is_active() && job.failures >= job.spec.retries))
}

pub(super) fn member_gone(array: JobId, member: JobId) -> Refusal {
    Refusal::not_found(format!(
        "job {member} of array {array} was not found: it was deleted; 'blixard job results {array} DIR' saves the \
         results of the other members"
    ))
}
