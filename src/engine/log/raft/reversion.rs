//! Detects a member whose log has gone backwards, as after a restore of its disk from an image.
//!
//! Such a member has forgotten votes and acknowledgements, so its Raft id must not be used again. Only a leader that
//! has seen one of those acknowledgements can tell.

use super::types::{LogId, Vote};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// The file in the log's directory that marks the store as unusable. It holds the reason.
pub const REJOIN_MARKER: &str = "rejoin";

/// The newest entry that each member has acknowledged to this node, and the term in which it did.
#[derive(Debug, Default)]
pub(super) struct Acknowledgements(Mutex<BTreeMap<u64, (Vote, LogId)>>);

impl Acknowledgements {
    /// An entry of an earlier term may have been truncated since.
    pub(super) fn newest(&self, member: u64, vote: Vote) -> Option<LogId> {
        let (term, entry) = *self.0.lock().get(&member)?;
        (term == vote).then_some(entry)
    }

    pub(super) fn record(&self, member: u64, vote: Vote, entry: Option<LogId>) {
        let Some(entry) = entry else { return };
        let mut all = self.0.lock();
        let known = all.entry(member).or_insert((vote, entry));
        if (vote.leader_id, entry) > (known.0.leader_id, known.1) {
            *known = (vote, entry);
        }
    }
}
