//! The pre-commit feed: sends records to the applier while they are being written, for speculative apply.

use super::index::next_index;
use super::state_machine::SequencerShared;
use super::types::Entry;
use crate::committed::PrecommitSender;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;

/// With more entries in flight than this, the disks are not the bottleneck, so speculation does not help.
const IN_FLIGHT_MAX: usize = 16;

#[derive(Debug, Clone)]
pub(super) struct PrecommitFeed {
    pub(super) shared: SequencerShared,
    pub(super) sender: PrecommitSender,
}

impl PrecommitFeed {
    /// Sends the records of the last `new` of `entries`, which are the tail of the log. They are numbered as if all
    /// earlier entries will be committed.
    pub(super) fn send<'e>(&self, entries: impl DoubleEndedIterator<Item = &'e Entry>, new: usize) {
        let (next, mut records) = {
            let numbers = self.shared.numbers();
            (next_index(numbers.applied.as_ref()), numbers.newest())
        };
        let in_flight = entries.rev().take_while(|entry| entry.log_id().index() >= next);
        let mut in_flight: Vec<&Entry> = in_flight.take(IN_FLIGHT_MAX + 1).collect();
        in_flight.reverse();
        let is_next = in_flight.first().is_some_and(|first| first.log_id().index() == next);
        if !is_next || in_flight.len() > IN_FLIGHT_MAX {
            return;
        }
        let already_sent = in_flight.len().saturating_sub(new);
        for (index, entry) in in_flight.into_iter().enumerate() {
            let EntryPayload::Normal(joined) = &entry.payload else { continue };
            if index < already_sent {
                records += joined.count().unwrap_or_default();
            } else if let Some(split) = joined.split(records) {
                records += split.len() as u64;
                self.sender.send(split);
            }
        }
    }
}
