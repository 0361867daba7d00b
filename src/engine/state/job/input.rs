//! Job input: the bytes written to `in`. Every attempt on any node reads the same input. Its tail is replicated with
//! the job, which for small input is all of it; `stored_input` has what precedes the tail.

use super::JobChange;
use crate::{EventKind, Job, Jobs};
use imbl::Vector;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::sync::{Arc, LazyLock};

/// The most input that one job has in the state. Before the rules for stored input, it limits the whole input.
pub const TAIL_BYTES_MAX: u64 = 1 << 20;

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

impl Jobs {
    pub(super) fn close_input(&mut self, job: &Job) -> JobChange {
        match self.inputs.get_mut(&job.id) {
            Some(input) if !input.is_closed() && !job.state.is_final() => {
                input.close();
                JobChange::Changed(EventKind::Set)
            }
            _ => JobChange::Unchanged,
        }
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
