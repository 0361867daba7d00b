//! Job input: the bytes written to `in`. They are replicated with the job, so every attempt on any node reads the same
//! input.

use super::quota::JobQuotaUsage;
use super::{Job, JobChange};
use crate::engine::state::apply::Transaction;
use crate::engine::state::{AccessTarget, EventKind, JobId, Operation, Reply};
use crate::text::Refusal;
use imbl::Vector;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::sync::Arc;

/// The input limit of one job. Larger input must be passed as a file.
pub const INPUT_BYTES_MAX: u64 = 1 << 20;

/// A job's standard input.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInput {
    #[serde(rename = "pieces")]
    chunks: Vector<Arc<ByteBuf>>,
    bytes: u64,
    closed: bool,
}

impl JobInput {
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

    pub(crate) fn is_length_consistent(&self) -> bool {
        let counted: u64 = self.chunks.iter().map(|chunk| chunk.len() as u64).sum();
        self.bytes == counted
    }
}

impl Transaction<'_> {
    pub(super) fn close_input(&mut self, job: &Job) -> JobChange {
        match self.state.jobs.inputs.get_mut(&job.id) {
            Some(input) if !input.is_closed() && !job.state.is_final() => {
                input.close();
                JobChange::Changed(EventKind::Set)
            }
            _ => JobChange::Unchanged,
        }
    }

    /// Controlling a job that runs inside an existing VM also controls that VM, so the user must still have that right.
    pub(super) fn check_target_vm_access(&self, job: &Job) -> Result<(), Refusal> {
        match job.spec.vm.filter(|vm| self.state.vm(*vm).is_some()) {
            Some(vm) => self.check_permission(AccessTarget::Vm(vm), Operation::Control, format_args!("vms/{vm}")),
            None => Ok(()),
        }
    }

    /// Appends to a job's input, and closes it if `end` is set.
    pub(crate) fn job_input(&mut self, id: JobId, bytes: &[u8], end: bool) -> Result<Reply, Refusal> {
        let job = self.existing_job(id)?;
        self.check_permission(AccessTarget::Job(id), Operation::Control, format_args!("job {id}"))?;
        self.check_target_vm_access(&job)?;
        if job.state.is_final() {
            return Err(Refusal::busy(format!("job {id} cannot accept input (busy): it has finished")));
        }
        let Some(mut input) = self.state.jobs.inputs.get(&id).cloned() else {
            return Err(Refusal::invalid(format!(
                "invalid write: job {id} was created without input; create a job with in=open"
            )));
        };
        if input.is_closed() {
            if bytes.is_empty() {
                return Ok(Reply::Unchanged);
            }
            return Err(Refusal::busy(format!("job {id} is busy: its input is already closed")));
        }
        let added_bytes = bytes.len() as u64;
        if input.len() + added_bytes > INPUT_BYTES_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: input exceeds the limit of {} KiB; pass larger input as a file",
                INPUT_BYTES_MAX >> 10
            )));
        }
        // Closing the input needs no quota and always succeeds.
        if added_bytes > 0 {
            self.reserve_input_space(&job.owner, added_bytes)?;
        }
        if !bytes.is_empty() {
            input.push(bytes);
        }
        if end {
            input.close();
        }
        self.state.jobs.charge_quota(&job.owner, JobQuotaUsage::input(added_bytes));
        self.state.jobs.inputs.insert(id, input);
        self.put_job(job, EventKind::Set);
        Ok(Reply::Done)
    }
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
