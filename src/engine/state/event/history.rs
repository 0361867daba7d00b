//! Per-object event history, delta-encoded to about ten bytes per event so that each of 10,000 VMs can have one.

use crate::EventKind;
use crate::support::message::EVENT_MESSAGE_BYTES_MAX;
use crate::support::positional::append;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};

/// The number of events kept per object.
pub const HISTORY_MAX: usize = 64;

/// A buffer size that fits almost every event.
const PACKED_BYTES_TYPICAL: usize = 16;

/// One packed event: the seq and milliseconds since the previous event, and its kind.
type PackedEvent = (u64, u64, EventKind);

/// The last [`HISTORY_MAX`] events of an object, oldest first. Times are truncated to milliseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The (seq, milliseconds) that the first event's deltas are relative to.
    before: (u64, u64),
    /// (seq, milliseconds) of the last event.
    last: (u64, u64),
    count: u16,
    #[serde(with = "serde_bytes")]
    packed: Box<[u8]>,
}

impl History {
    /// Appends an event, dropping the oldest one if the history is full.
    pub(crate) fn push(&mut self, seq: u64, at: HybridTime, kind: &EventKind) {
        let mut kept: &[u8] = &self.packed;
        if usize::from(self.count) >= HISTORY_MAX
            && let Ok(((delta_seq, delta_ms, _), rest)) = postcard::take_from_bytes::<PackedEvent>(kept)
        {
            self.before = (self.before.0.saturating_add(delta_seq), self.before.1.saturating_add(delta_ms));
            self.count -= 1;
            kept = rest;
        }
        let (delta_seq, delta_ms) = (seq.saturating_sub(self.last.0), at.millis().saturating_sub(self.last.1));
        let event = append(Vec::with_capacity(PACKED_BYTES_TYPICAL), &(delta_seq, delta_ms, kind));
        // Allocate exactly the size needed, because the buffer is long-lived.
        let packed = [kept, &event].concat();
        self.last = (seq.max(self.last.0), at.millis().max(self.last.1));
        self.count = self.count.saturating_add(1);
        self.packed = packed.into();
    }

    /// Yields (seq, time, kind), oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, HybridTime, EventKind)> {
        let (mut rest, (mut seq, mut ms)) = (&*self.packed, self.before);
        std::iter::from_fn(move || {
            let ((delta_seq, delta_ms, kind), after) = postcard::take_from_bytes::<PackedEvent>(rest).ok()?;
            (rest, seq, ms) = (after, seq.saturating_add(delta_seq), ms.saturating_add(delta_ms));
            Some((seq, HybridTime::from_millis(ms), kind))
        })
    }

    pub fn len(&self) -> usize {
        usize::from(self.count)
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether it decodes completely, is ordered, and is within its limits.
    pub(crate) fn is_well_formed(&self, seq: u64) -> bool {
        let bounded = |kind: &EventKind| match kind {
            EventKind::Failed(message)
            | EventKind::Trouble(message)
            | EventKind::Waiting(message)
            | EventKind::Health(_, message)
            | EventKind::Dead(message) => message.len() <= EVENT_MESSAGE_BYTES_MAX,
            _ => true,
        };
        // Decode only once: this runs for every object.
        let (mut count, mut last) = (0, 0);
        for (at, _, kind) in self.iter() {
            if !(last..=seq).contains(&at) || !bounded(&kind) {
                return false;
            }
            (count, last) = (count + 1, at);
        }
        count == self.len() && count <= HISTORY_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn the_most_recent_events_are_kept(
            steps in proptest::collection::vec((0_u64..300, 0_u64..100_000, 0_u64..5), 0..200),
        ) {
            let (mut history, mut model, mut seq, mut ms) = (History::default(), Vec::new(), 0, 1_700_000_000_000);
            for (delta_seq, delta_ms, generation) in steps {
                (seq, ms) = (seq + delta_seq, ms + delta_ms);
                let kind = match generation {
                    0 => EventKind::Failed("it broke".into()),
                    generation => EventKind::Running { generation },
                };
                history.push(seq, HybridTime::from_millis(ms), &kind);
                model.push((seq, HybridTime::from_millis(ms), kind));
            }
            let kept = model.split_off(model.len().saturating_sub(HISTORY_MAX));
            prop_assert_eq!(history.len(), kept.len());
            prop_assert_eq!(history.iter().collect::<Vec<_>>(), kept);
        }
    }

    #[test]
    fn an_event_costs_about_ten_bytes() {
        let mut history = History::default();
        for n in 0..1_000 {
            history.push(
                n * 1_000,
                HybridTime::from_millis(1_700_000_000_000 + n * 3_600_000),
                &EventKind::Running { generation: n },
            );
        }
        assert!(history.packed.len() <= 10 * HISTORY_MAX, "{}", history.packed.len());
    }
}
