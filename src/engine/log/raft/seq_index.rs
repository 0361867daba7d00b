//! Which record is in which entry of Raft's log: records are counted from 1 without gaps, and an entry has as many as were appended together,
//! or none.

use super::index::next_index;
use super::types::{LogId, StoredMembership};
use std::collections::VecDeque;

/// What this node has applied.
#[derive(Debug, Default)]
pub(super) struct SeqIndex {
    /// The last entry that is applied.
    pub(super) applied: Option<LogId>,
    /// The index of the first entry in `ends`, and how many records there are before it.
    first: (u64, u64),
    /// How many records there are up to the end of each entry.
    ends: VecDeque<u64>,
    /// Who was a member from which entry on, the oldest first: what a snapshot may be of, and later.
    members: VecDeque<StoredMembership>,
}

/// An entry, and how many records there are before it and up to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntrySpan {
    pub(super) index: u64,
    pub(super) before: u64,
    pub(super) end: u64,
}

impl SeqIndex {
    /// How many records there are.
    pub(super) fn newest(&self) -> u64 {
        self.ends.back().copied().unwrap_or(self.first.1)
    }

    /// The members now.
    pub(super) fn members(&self) -> StoredMembership {
        self.members.back().cloned().unwrap_or_default()
    }

    /// An entry was applied, with so many records.
    pub(super) fn add(&mut self, id: LogId, records: u64) {
        self.applied = Some(id);
        self.ends.push_back(self.newest() + records);
    }

    /// From an entry on there are other members.
    pub(super) fn change_members(&mut self, members: StoredMembership) {
        self.members.push_back(members);
    }

    /// Goes on after a snapshot of everything up to this entry, which are so many records.
    pub(super) fn reset_to_snapshot(&mut self, last: Option<LogId>, records: u64, members: StoredMembership) {
        let first = (next_index(last.as_ref()), records);
        *self = SeqIndex { applied: last, first, ends: VecDeque::new(), members: [members].into() };
    }

    /// Entries up to this one are not asked for any more.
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

    /// The entry with the record after this one. None: there is none yet.
    ///
    /// # Errors
    /// It is not there any more: the last record that is gone.
    pub(super) fn with_record_after(&self, record: u64) -> Result<Option<EntrySpan>, u64> {
        if record < self.first.1 {
            return Err(self.first.1);
        }
        Ok(self.span_at(self.ends.partition_point(|end| *end <= record)))
    }

    /// The entry by whose end there are so many records, or else the last one before it: the same whatever comes later. None: it is not there any more,
    /// or the snapshot ends there from which the numbers go on.
    pub(super) fn last_within(&self, records: u64) -> Option<EntrySpan> {
        if records <= self.first.1 {
            return None;
        }
        let position = self.ends.partition_point(|end| *end < records);
        let exact = self.span_at(position).filter(|entry| entry.end == records);
        exact.or_else(|| self.span_at(position.checked_sub(1)?))
    }

    /// The index of the last entry that is in a snapshot of so many records, whole. None: it is not there any more.
    pub(super) fn covered_by(&self, records: u64) -> Option<u64> {
        let snapshot_end = || self.first.0.checked_sub(1).filter(|_| records >= self.first.1);
        self.last_within(records).map(|within| within.index).or_else(snapshot_end)
    }

    /// The members by this entry; earlier ones are not asked for any more.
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
    use crate::engine::log::raft::types::RaftTypes;
    use openraft::type_config::alias::LeaderIdOf;
    use openraft::vote::RaftLeaderId;

    fn id(index: u64) -> LogId {
        LogId::new(LeaderIdOf::<RaftTypes>::new(1, 1).to_committed(), index)
    }

    #[test]
    fn each_record_maps_to_its_entry() {
        let mut seq_index = SeqIndex::default();
        // The members, a blank, then records.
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
        assert_eq!(seq_index.last_within(20), None, "what follows is not in the snapshot");
        assert_eq!([19, 20].map(|records| seq_index.covered_by(records)), [None, Some(9)]);
        seq_index.add(id(11), 1);
        assert_eq!((found(&seq_index, 19), found(&seq_index, 20)), (Err(20), Ok(Some((11, 20)))));
    }
}
