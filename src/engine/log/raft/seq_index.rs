//! Maps record sequence numbers to Raft entries. Records are numbered from 1 without gaps. An entry holds the records
//! of one append, or none.

use super::index::next_index;
use super::types::{LogId, StoredMembership};
use std::collections::VecDeque;

/// Covers the entries that this node has applied.
#[derive(Debug, Default)]
pub(super) struct SeqIndex {
    /// The last applied entry.
    pub(super) applied: Option<LogId>,
    /// The Raft index of the first entry in `ends`, and the number of records before it.
    first: (u64, u64),
    /// For each entry, the number of records up to its end.
    ends: VecDeque<u64>,
    /// The memberships, oldest first, starting with the oldest one that a future snapshot may need.
    members: VecDeque<StoredMembership>,
}

/// An entry's Raft index, and the number of records before it and up to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntrySpan {
    pub(super) index: u64,
    pub(super) before: u64,
    pub(super) end: u64,
}

impl SeqIndex {
    /// The newest sequence number.
    pub(super) fn newest(&self) -> u64 {
        self.ends.back().copied().unwrap_or(self.first.1)
    }

    /// The current membership.
    pub(super) fn members(&self) -> StoredMembership {
        self.members.back().cloned().unwrap_or_default()
    }

    /// Adds an applied entry that holds `records` records.
    pub(super) fn add(&mut self, id: LogId, records: u64) {
        self.applied = Some(id);
        self.ends.push_back(self.newest() + records);
    }

    /// Adds an applied membership change.
    pub(super) fn change_members(&mut self, members: StoredMembership) {
        self.members.push_back(members);
    }

    /// Restarts the index after a snapshot that ends at the entry `last` and covers `records` records.
    pub(super) fn reset_to_snapshot(&mut self, last: Option<LogId>, records: u64, members: StoredMembership) {
        let first = (next_index(last.as_ref()), records);
        *self = SeqIndex { applied: last, first, ends: VecDeque::new(), members: [members].into() };
    }

    /// Drops the entries up to this Raft index.
    pub(super) fn drop_up_to(&mut self, up_to: u64) {
        while self.first.0 <= up_to
            && let Some(end) = self.ends.pop_front()
        {
            self.first = (self.first.0 + 1, end);
        }
    }

    fn span_at(&self, position: usize) -> Option<EntrySpan> {
        let end = *self.ends.get(position)?;
        let before = position.checked_sub(1).and_then(|before| self.ends.get(before)).copied().unwrap_or(self.first.1);
        Some(EntrySpan { index: self.first.0 + position as u64, before, end })
    }

    /// The entry that holds the record after this one. None if that record does not exist yet.
    ///
    /// # Errors
    /// The record was dropped. The error is the last dropped sequence number.
    pub(super) fn with_record_after(&self, record: u64) -> Result<Option<EntrySpan>, u64> {
        if record < self.first.1 {
            return Err(self.first.1);
        }
        Ok(self.span_at(self.ends.partition_point(|end| *end <= record)))
    }

    /// The first entry that ends exactly at sequence number `records`, or else the last one that ends before it. Later
    /// entries never change the result. None if the entry was dropped, or is the end of the snapshot at which the index
    /// starts.
    pub(super) fn last_within(&self, records: u64) -> Option<EntrySpan> {
        if records <= self.first.1 {
            return None;
        }
        let position = self.ends.partition_point(|end| *end < records);
        let exact = self.span_at(position).filter(|entry| entry.end == records);
        exact.or_else(|| self.span_at(position.checked_sub(1)?))
    }

    /// The Raft index of the last entry that a snapshot of `records` records fully covers. None if it was dropped.
    pub(super) fn covered_by(&self, records: u64) -> Option<u64> {
        let snapshot_end = || self.first.0.checked_sub(1).filter(|_| records >= self.first.1);
        self.last_within(records).map(|within| within.index).or_else(snapshot_end)
    }

    /// The membership in effect at this entry. Drops earlier memberships.
    pub(super) fn members_at(&mut self, index: u64) -> StoredMembership {
        let is_in_effect =
            |members: &StoredMembership| members.log_id().as_ref().is_none_or(|since| since.index() <= index);
        while self.members.get(1).is_some_and(is_in_effect) {
            self.members.pop_front();
        }
        self.members.front().cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::RaftTypes;
    use openraft::type_config::alias::LeaderIdOf;
    use openraft::vote::RaftLeaderId;

    fn id(index: u64) -> LogId {
        LogId::new(LeaderIdOf::<RaftTypes>::new(1, 1).to_committed(), index)
    }

    #[test]
    fn each_record_maps_to_its_entry() {
        let mut seq_index = SeqIndex::default();
        // A membership entry, a blank entry, then records.
        for (index, records) in [0, 0, 3, 1, 0, 2].into_iter().enumerate() {
            seq_index.add(id(index as u64), records);
        }
        assert_eq!(seq_index.newest(), 6);
        let found = |seq_index: &SeqIndex, after| {
            seq_index.with_record_after(after).map(|span| span.map(|span| (span.index, span.before)))
        };
        let all: Vec<_> = (0..7).map(|after| found(&seq_index, after)).collect();
        let three = Ok(Some((2, 0)));
        assert_eq!(all, [three, three, three, Ok(Some((3, 3))), Ok(Some((5, 4))), Ok(Some((5, 4))), Ok(None)]);
        let within = |records| seq_index.last_within(records).map(|span| (span.index, span.end));
        assert_eq!(
            [within(2), within(3), within(4), within(5)],
            [Some((1, 0)), Some((2, 3)), Some((3, 4)), Some((4, 4))]
        );
        seq_index.drop_up_to(3);
        assert_eq!((found(&seq_index, 3), found(&seq_index, 4)), (Err(4), Ok(Some((5, 4)))));
        assert_eq!((seq_index.last_within(3), seq_index.newest()), (None, 6));
        seq_index.reset_to_snapshot(Some(id(9)), 20, StoredMembership::default());
        seq_index.add(id(10), 0);
        assert_eq!(seq_index.last_within(20), None, "later entries are not in the snapshot");
        assert_eq!([19, 20].map(|records| seq_index.covered_by(records)), [None, Some(9)]);
        seq_index.add(id(11), 1);
        assert_eq!((found(&seq_index, 19), found(&seq_index, 20)), (Err(20), Ok(Some((11, 20)))));
    }
}
