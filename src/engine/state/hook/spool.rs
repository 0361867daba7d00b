//! The bounded queue of one hook's undelivered messages, and its dead list.
//!
//! The limits count messages, not bytes: a message has a bounded size, and the length of its wording, which may differ
//! between releases, must decide nothing.

use super::message::{Gap, Message};
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most messages that one hook spools.
pub const SPOOL_MAX: usize = 65_536;
/// When all spools together hold this many, each is limited to [`SPOOL_RESERVED`].
pub const SPOOLS_MAX: usize = 262_144;
/// The room that a hook has however full the other spools are.
pub const SPOOL_RESERVED: usize = 1_024;
pub const DEAD_MAX: usize = 256;
/// A gap ends when one part in this many of the backlog has been delivered. If it ended at once, a slow receiver's
/// spool would fill up with gap messages.
const GAP_END_DIVISOR: usize = 16;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spool {
    /// The position of the last message that has left. Positions count from 1.
    cursor: u64,
    /// By position, from the one after the cursor.
    messages: OrdMap<u64, Arc<Message>>,
    /// The events that are being dropped, and the backlog at which spooling resumes.
    overflow: Option<(Gap, usize)>,
    /// By the position that they had.
    dead: OrdMap<u64, Arc<DeadMessage>>,
    delivered: u64,
    dropped: u64,
}

/// A message that the sender has given up on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadMessage {
    pub message: Arc<Message>,
    pub error: String,
}

impl Spool {
    pub fn cursor(&self) -> u64 {
        self.cursor
    }

    pub fn get(&self, position: u64) -> Option<&Arc<Message>> {
        self.messages.get(&position)
    }

    pub fn backlog(&self) -> usize {
        self.messages.len()
    }

    /// Oldest first.
    pub fn dead(&self) -> impl ExactSizeIterator<Item = &Arc<DeadMessage>> {
        self.dead.values()
    }

    /// How many messages the receiver has accepted.
    pub fn delivered(&self) -> u64 {
        self.delivered
    }

    /// How many messages were lost to a full spool, a full dead list or a purge.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Whether it takes another message, when all spools together hold `total`.
    pub(super) fn has_room(&self, total: usize) -> bool {
        let limit = if total < SPOOLS_MAX { SPOOL_MAX } else { SPOOL_RESERVED };
        self.overflow.is_none() && self.backlog() < limit
    }

    pub(super) fn push(&mut self, message: Arc<Message>) {
        self.messages.insert(self.last_position() + 1, message);
    }

    fn last_position(&self) -> u64 {
        self.cursor + self.backlog() as u64
    }

    /// Counts an event of the entry `seq` for which there is no room.
    pub(super) fn drop_event(&mut self, seq: u64) {
        let resume_at = self.backlog() - self.backlog() / GAP_END_DIVISOR;
        let (gap, _) = self.overflow.get_or_insert((Gap { count: 0, first_seq: seq, last_seq: seq }, resume_at));
        (gap.count, gap.last_seq) = (gap.count + 1, seq);
        self.dropped += 1;
    }

    /// Ends an overflow once there is room again. The caller spools the gap.
    pub(super) fn take_gap(&mut self) -> Option<Gap> {
        let backlog = self.backlog();
        self.overflow.take_if(|(_, resume_at)| backlog <= *resume_at).map(|(gap, _)| gap)
    }

    fn pop(&mut self) -> Option<Arc<Message>> {
        let message = self.messages.remove(&(self.cursor + 1))?;
        self.cursor += 1;
        Some(message)
    }

    /// Removes the messages up to this position as delivered.
    pub(super) fn acknowledge(&mut self, position: u64) {
        while self.cursor < position && self.pop().is_some() {
            self.delivered += 1;
        }
    }

    /// Moves the first message to the dead list. A full list drops its oldest.
    pub(super) fn give_up(&mut self, error: String) {
        let Some(message) = self.pop() else { return };
        self.dead.insert(self.cursor, Arc::new(DeadMessage { message, error }));
        let oldest = self.dead.keys().next().copied();
        if let Some(oldest) = oldest.filter(|_| self.dead.len() > DEAD_MAX) {
            self.dead.remove(&oldest);
            self.dropped += 1;
        }
    }

    /// Appends the dead messages to the backlog, which may then exceed its limit by their number.
    pub(super) fn retry_dead(&mut self) {
        for dead in std::mem::take(&mut self.dead).values() {
            self.push(dead.message.clone());
        }
    }

    pub(super) fn purge(&mut self) {
        let dropped = self.dropped + (self.backlog() + self.dead.len()) as u64;
        *self = Spool { cursor: self.last_position(), delivered: self.delivered, dropped, ..Spool::default() };
    }

    pub(super) fn is_well_formed(&self) -> bool {
        let has_position = |position| self.messages.is_empty() || self.messages.contains_key(&position);
        has_position(self.cursor + 1)
            && has_position(self.last_position())
            && self.backlog() <= SPOOL_MAX + DEAD_MAX
            && self.dead.len() <= DEAD_MAX
            && self.overflow.is_none_or(|(_, resume_at)| resume_at < self.backlog())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hook::Content;
    use blixard_util::clock::HybridTime;

    fn spool_of(count: usize) -> Spool {
        let mut spool = Spool::default();
        for number in 1..=count as u64 {
            spool.push(Arc::new(Message { number, at: HybridTime(0), content: Content::Test }));
        }
        spool
    }

    #[test]
    fn full_spools_leave_every_hook_its_reserve() {
        assert!(spool_of(SPOOL_RESERVED - 1).has_room(SPOOLS_MAX));
        assert!(!spool_of(SPOOL_RESERVED).has_room(SPOOLS_MAX));
        assert!(spool_of(SPOOL_RESERVED).has_room(SPOOLS_MAX - 1));
    }

    #[test]
    fn a_full_dead_list_drops_its_oldest_and_a_retry_keeps_the_order() {
        let mut spool = spool_of(DEAD_MAX + 3);
        (0..DEAD_MAX + 2).for_each(|_| spool.give_up("rejected".to_owned()));
        assert_eq!((spool.backlog(), spool.dead().len(), spool.dropped()), (1, DEAD_MAX, 2));
        spool.retry_dead();
        let numbers: Vec<u64> = spool.messages.values().map(|message| message.number).collect();
        let last = DEAD_MAX as u64 + 3;
        assert_eq!(numbers, [last].into_iter().chain(3..last).collect::<Vec<_>>());
        assert!(spool.is_well_formed());
    }
}
