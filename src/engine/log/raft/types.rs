//! The openraft type configuration, and the entry payload: the records of one append.

use crate::Record;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use openraft::type_config::alias::{LogIdOf, StoredMembershipOf, VoteOf};
use serde::{Deserialize, Serialize};
use std::fmt;

openraft::declare_raft_types!(
    /// The type configuration for openraft.
    pub RaftTypes:
        D = RecordBatch,
        R = u64,
        NodeId = u64,
        Node = (),
        AsyncRuntime = openraft_rt_tokio::TokioRuntime,
);

/// Identifies a Raft entry by its index and the leader that wrote it.
pub(super) type LogId = LogIdOf<RaftTypes>;
pub(super) type Vote = VoteOf<RaftTypes>;
pub(super) type StoredMembership = StoredMembershipOf<RaftTypes>;
pub(super) type Entry = <RaftTypes as openraft::RaftTypeConfig>::Entry;

/// The records of one entry in a single buffer. Each is prefixed with its length as a little-endian u32.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordBatch(Bytes);

const LENGTH_BYTES: usize = size_of::<u32>();

impl RecordBatch {
    /// Concatenates records. None if one is too long for the length prefix.
    pub(super) fn join(records: &[Bytes]) -> Option<RecordBatch> {
        let size = records.iter().map(|record| LENGTH_BYTES + record.len()).sum();
        let mut joined = BytesMut::with_capacity(size);
        for record in records {
            joined.put_u32_le(u32::try_from(record.len()).ok()?);
            joined.put_slice(record);
        }
        Some(RecordBatch(joined.freeze()))
    }

    /// Splits the buffer into records numbered from `after + 1`, without copying. None if it is malformed.
    pub(super) fn split(&self, after: u64) -> Option<Vec<Record>> {
        let mut rest = self.0.clone();
        let mut records = Vec::new();
        for seq in after + 1.. {
            if rest.is_empty() {
                break;
            }
            let length = rest.try_get_u32_le().ok()? as usize;
            if length > rest.len() {
                return None;
            }
            records.push(Record { seq, bytes: rest.split_to(length) });
        }
        Some(records)
    }

    /// The number of records. None if the buffer is malformed.
    pub(super) fn count(&self) -> Option<u64> {
        let (mut rest, mut count) = (self.0.as_ref(), 0);
        while let Some((length, more)) = rest.split_first_chunk::<LENGTH_BYTES>() {
            rest = more.get(u32::from_le_bytes(*length) as usize..)?;
            count += 1;
        }
        rest.is_empty().then_some(count)
    }

    /// In bytes.
    pub(super) fn size(&self) -> usize {
        self.0.len()
    }
}

impl fmt::Debug for RecordBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl fmt::Display for RecordBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "records of {} bytes", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn joined_records_split_back_with_sequence_numbers(
            records in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..200), 0..20),
            after in 0_u64..1_000,
        ) {
            let records: Vec<Bytes> = records.into_iter().map(Bytes::from).collect();
            let numbered = (after + 1..).zip(records.clone()).map(|(seq, bytes)| Record { seq, bytes });
            let joined = RecordBatch::join(&records).unwrap();
            prop_assert_eq!(joined.count(), Some(records.len() as u64));
            prop_assert_eq!(joined.split(after), Some(numbered.collect()));
        }

        #[test]
        fn arbitrary_bytes_are_parsed_safely(bytes: Vec<u8>) {
            let size = bytes.len();
            let records = RecordBatch(bytes.into());
            prop_assert_eq!(records.count(), records.split(0).map(|records| records.len() as u64));
            let records = records.split(0).unwrap_or_default();
            prop_assert!(records.iter().map(|record| record.bytes.len()).sum::<usize>() <= size);
        }
    }
}
