//! What is being written is told to whoever applies it, so that they can begin before it is committed.

use super::index::after;
use super::state_machine::Shared;
use super::types::Entry;
use crate::engine::log::committed::Writes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;

/// With more entries on their way than this the disks are not what is waited for.
const ON_THEIR_WAY_MAX: usize = 16;

/// See the module.
#[derive(Debug, Clone)]
pub(super) struct Telling {
    pub(super) shared: Shared,
    pub(super) writes: Writes,
}

impl Telling {
    /// These are the last entries of the log, of which so many are new. Their records are numbered as if all before them were to be committed.
    pub(super) fn tell<'e>(&self, entries: impl DoubleEndedIterator<Item = &'e Entry>, new: usize) {
        let (next, mut records) = {
            let numbers = self.shared.numbers();
            (after(numbers.applied.as_ref()), numbers.newest())
        };
        let on_their_way = entries.rev().take_while(|entry| entry.log_id().index() >= next);
        let mut on_their_way: Vec<&Entry> = on_their_way.take(ON_THEIR_WAY_MAX + 1).collect();
        on_their_way.reverse();
        let is_next = on_their_way.first().is_some_and(|first| first.log_id().index() == next);
        if !is_next || on_their_way.len() > ON_THEIR_WAY_MAX {
            return;
        }
        let known = on_their_way.len().saturating_sub(new);
        for (nth, entry) in on_their_way.into_iter().enumerate() {
            let EntryPayload::Normal(joined) = &entry.payload else { continue };
            if nth < known {
                records += joined.count().unwrap_or_default();
            } else if let Some(split) = joined.split(records) {
                records += split.len() as u64;
                self.writes.tell(split);
            }
        }
    }
}
