//! What jobs read: the bytes written to `in`, kept with the job, so that each attempt reads the same, on whatever node.

use super::quota::Share;
use super::{Job, JobChange};
use crate::engine::state::apply::Work;
use crate::engine::state::{About, JobId, Operation, Reply, What};
use crate::text::Refusal;
use imbl::Vector;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::sync::Arc;

/// The most that one job can be given to read, in bytes. What is larger is a file for it.
pub const INPUT_BYTES_MAX: u64 = 1 << 20;

/// What a job is given to read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInput {
    pieces: Vector<Arc<ByteBuf>>,
    bytes: u64,
    closed: bool,
}

impl JobInput {
    /// How much there is, in bytes.
    pub fn len(&self) -> u64 {
        self.bytes
    }

    /// Is there nothing?
    pub fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Does no more come?
    pub fn is_closed(&self) -> bool {
        self.closed
    }

    /// What comes after so many bytes, in pieces.
    pub fn after(&self, offset: u64) -> impl Iterator<Item = &[u8]> {
        let mut skipped = usize::try_from(offset).unwrap_or(usize::MAX);
        self.pieces.iter().filter_map(move |piece| {
            let rest = piece.get(skipped..);
            skipped = skipped.saturating_sub(piece.len());
            rest.filter(|rest| !rest.is_empty())
        })
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.bytes = self.bytes.saturating_add(bytes.len() as u64);
        self.pieces.push_back(Arc::new(ByteBuf::from(bytes)));
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
    }

    pub(crate) fn is_counted(&self) -> bool {
        let counted: u64 = self.pieces.iter().map(|piece| piece.len() as u64).sum();
        self.bytes == counted
    }
}

impl Work<'_> {
    /// No more comes.
    pub(super) fn close_input(&mut self, job: &Job) -> JobChange {
        match self.state.jobs.inputs.get_mut(&job.id) {
            Some(input) if !input.is_closed() && !job.state.is_final() => {
                input.close();
                JobChange::Now(What::Set)
            }
            _ => JobChange::Nothing,
        }
    }

    /// Whoever tells a job in somebody's VM something tells it to the VM: they must still be allowed to.
    pub(super) fn may_visit(&self, job: &Job) -> Result<(), Refusal> {
        match job.spec.vm.filter(|vm| self.state.vm(*vm).is_some()) {
            Some(vm) => self.allowed(About::Vm(vm), Operation::Control, format_args!("vms/{vm}")),
            None => Ok(()),
        }
    }

    /// More to read for a job; `end`: and that was all.
    pub(crate) fn job_input(&mut self, id: JobId, bytes: &[u8], end: bool) -> Result<Reply, Refusal> {
        let job = self.job_there(id)?;
        self.allowed(About::Job(id), Operation::Control, format_args!("job {id}"))?;
        self.may_visit(&job)?;
        if job.state.is_final() {
            return Err(Refusal::busy(format!("job {id} has ended and is busy with nothing: it reads no more")));
        }
        let Some(mut input) = self.state.jobs.inputs.get(&id).cloned() else {
            return Err(Refusal::invalid(format!(
                "invalid write: job {id} was made without input; make one with in=open"
            )));
        };
        if input.is_closed() {
            if bytes.is_empty() {
                return Ok(Reply::Unchanged);
            }
            return Err(Refusal::busy(format!("job {id} is busy: its input has ended already")));
        }
        let more = bytes.len() as u64;
        if input.len() + more > INPUT_BYTES_MAX {
            return Err(Refusal::no_space(format!(
                "no capacity: a job is given {} KiB to read at most; what is larger is a file for it",
                INPUT_BYTES_MAX >> 10
            )));
        }
        // The end of it is always taken.
        if more > 0 {
            self.make_room_for_input(&job.owner, more)?;
        }
        if !bytes.is_empty() {
            input.push(bytes);
        }
        if end {
            input.close();
        }
        self.state.jobs.take_share(&job.owner, Share::input(more));
        self.state.jobs.inputs.insert(id, input);
        self.put_job(job, What::Set);
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn it_is_read_on_from_anywhere(
            pieces in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..20), 0..20),
            offset in 0_usize..300,
        ) {
            let mut input = JobInput::default();
            pieces.iter().for_each(|piece| input.push(piece));
            let whole = pieces.concat();
            let rest: Vec<u8> = input.after(offset as u64).flatten().copied().collect();
            prop_assert_eq!(&rest[..], whole.get(offset..).unwrap_or_default());
            prop_assert_eq!(input.len(), whole.len() as u64);
            prop_assert!(input.is_counted());
        }
    }
}
