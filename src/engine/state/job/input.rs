//! Job input: the bytes written to `in`. Every attempt on any node reads the same input. Its tail is replicated with
//! the job, which for small input is all of it; `stored_input` has what precedes the tail.

use super::JobChange;
use super::arrays::change_each_member;
use crate::rules::Rules;
use crate::transaction::Transaction;
use crate::{EventKind, InputMode, Job, JobId, JobState};
use blixard_text::Refusal;
use imbl::Vector;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::sync::{Arc, LazyLock};

/// The most input that one job has in the state. Before the rules for stored input, it limits the whole input.
pub const TAIL_BYTES_MAX: u64 = 1 << 20;

/// How much longer than its `timeout=` a job waits for its files.
const UPLOAD_TIMEOUT_MS: u64 = 3_600_000;

/// The tail of a job's standard input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInput {
    #[serde(rename = "pieces")]
    chunks: Vector<Arc<ByteBuf>>,
    bytes: u64,
    closed: bool,
}

impl JobInput {
    /// An input without bytes, for an evicted job, which stores none.
    pub(super) fn empty(closed: bool) -> &'static JobInput {
        static OPEN: LazyLock<JobInput> = LazyLock::new(JobInput::default);
        static CLOSED: LazyLock<JobInput> = LazyLock::new(|| JobInput { closed: true, ..JobInput::default() });
        if closed { &CLOSED } else { &OPEN }
    }

    /// The length in bytes.
    pub fn len(&self) -> u64 {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// The chunks from `offset` on.
    pub fn chunks_from(&self, offset: u64) -> impl Iterator<Item = &[u8]> {
        let mut skipped = usize::try_from(offset).unwrap_or(usize::MAX);
        self.chunks.iter().filter_map(move |chunk| {
            let rest = chunk.get(skipped..);
            skipped = skipped.saturating_sub(chunk.len());
            rest.filter(|rest| !rest.is_empty())
        })
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes = self.bytes.saturating_add(bytes.len() as u64);
        self.chunks.push_back(Arc::new(ByteBuf::from(bytes)));
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
    }

    pub(super) fn is_length_consistent(&self) -> bool {
        let counted: u64 = self.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        self.bytes == counted
    }
}

impl Job {
    /// The job that holds this job's input: the parent of its array, its schedule, or else itself.
    pub fn input_holder(&self) -> JobId {
        self.array_parent().or(self.run_of).unwrap_or(self.id)
    }

    /// Keeps a job from taking a node's capacity and its own `timeout=` while its files are being uploaded.
    pub(super) fn await_files(&mut self, rules: Rules) {
        // An array's members do the waiting.
        if self.spec.input == InputMode::Files && self.array.is_none() && rules.awaits_job_files() {
            (self.awaits_files, self.state) = (true, JobState::Pending);
        }
    }

    /// A job with `timeout=` must end even if its client has died during the upload.
    pub(super) fn upload_deadline_ms(&self) -> Option<u64> {
        if !self.awaits_files || self.runs.is_some() {
            return None;
        }
        Some(self.changed.millis().saturating_add(self.spec.timeout_ms?).saturating_add(UPLOAD_TIMEOUT_MS))
    }

    fn files_arrived(&mut self) -> JobChange {
        self.awaits_files = false;
        self.ready_if_unblocked()
    }
}

/// Closes the job's input, and releases the job or the members that have waited for that.
pub(super) fn close_input(tx: &mut Transaction<'_>, job: &mut Job) -> Result<JobChange, Refusal> {
    match tx.state.jobs.inputs.get_mut(&job.id) {
        Some(input) if !input.is_closed() && !job.state.is_final() => input.close(),
        _ => return Ok(JobChange::Unchanged),
    }
    if job.awaits_files {
        return Ok(job.files_arrived());
    }
    if job.members().any(|id| tx.state.jobs.get(id).is_some_and(|member| member.awaits_files)) {
        change_each_member(tx, job, |_, member| {
            Ok(if member.awaits_files { member.files_arrived() } else { JobChange::Unchanged })
        })?;
    }
    Ok(JobChange::Changed(EventKind::Set))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn input_can_be_read_from_any_offset(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..20), 0..20),
            offset in 0_usize..300,
        ) {
            let mut input = JobInput::default();
            chunks.iter().for_each(|chunk| input.push(chunk));
            let whole = chunks.concat();
            let rest: Vec<u8> = input.chunks_from(offset as u64).flatten().copied().collect();
            prop_assert_eq!(&rest[..], whole.get(offset..).unwrap_or_default());
            prop_assert_eq!(input.len(), whole.len() as u64);
            prop_assert!(input.is_length_consistent());
        }
    }
}
