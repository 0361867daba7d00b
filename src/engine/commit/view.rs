//! What readers see: the newest state, its number, and the last events. Written by the applier alone.

use crate::engine::log::ChainHash;
use crate::engine::state::{ConsistencyChecksum, Event, State};
use crate::engine::storage::replica::consistency_checksum;
use crate::engine::storage::saved_events::SavedEvents;
use arc_swap::ArcSwap;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How many events are kept for readers who come late: at about 200 bytes each a bound of some 4 MiB.
pub const EVENTS_MAX: usize = 16_384;

/// The events after a place, or why there are none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Events {
    /// In order; empty if nothing has happened since. All events of one entry are together in one answer.
    Some(Vec<Event>),
    /// Events after that place have been dropped; those after `oldest` are still there.
    Lost {
        /// Go on with `events_after(oldest, ..)`.
        oldest: u64,
    },
}

/// The last events.
#[derive(Debug)]
struct EventRing {
    events: VecDeque<Event>,
    /// Events of entries up to this one are gone.
    dropped: u64,
}

/// A state, and the digest of all that was decided on the way to it.
#[derive(Debug)]
struct PublishedState {
    state: Arc<State>,
    digest: ChainHash,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct View {
    published: ArcSwap<PublishedState>,
    /// When that was, for who wants to know how old it is: no clock is asked that people set.
    last_applied_at: Mutex<Instant>,
    ring: Mutex<EventRing>,
    newest: watch::Sender<u64>,
}

impl View {
    /// The view of a state just recovered; events before it are not known.
    pub(crate) fn new(state: Arc<State>, digest: ChainHash, seq: u64) -> Self {
        View {
            published: ArcSwap::from_pointee(PublishedState { state, digest }),
            last_applied_at: Mutex::new(Instant::now()),
            ring: Mutex::new(EventRing { events: VecDeque::new(), dropped: seq }),
            newest: watch::Sender::new(seq),
        }
    }

    /// The recent events, for the next start.
    pub(crate) fn save_events(&self) -> SavedEvents {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        SavedEvents {
            digest: self.published.load().digest,
            after: ring.dropped,
            events: ring.events.iter().cloned().collect(),
        }
    }

    /// Takes the events that led to the current state from the previous run.
    pub(super) fn restore_events(&self, saved: SavedEvents) {
        let ring = EventRing { events: saved.events.into(), dropped: saved.after };
        *self.ring.lock().unwrap_or_else(PoisonError::into_inner) = ring;
    }

    /// Shows a state that came as a whole: what happened on the way to it is not known.
    pub(crate) fn publish_snapshot(&self, state: Arc<State>, digest: ChainHash, seq: u64) {
        *self.ring.lock().unwrap_or_else(PoisonError::into_inner) = EventRing { events: VecDeque::new(), dropped: seq };
        self.published.store(Arc::new(PublishedState { state, digest }));
    }

    /// Shows a new state and what happened on the way to it.
    pub(crate) fn publish(&self, state: Arc<State>, digest: ChainHash, events: Vec<Event>) {
        {
            let mut ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
            ring.events.extend(events);
            ring.trim();
        }
        self.published.store(Arc::new(PublishedState { state, digest }));
    }

    /// Wakes those who wait for news. After [`View::publish`], so that who wakes finds what woke them.
    pub(crate) fn notify_watchers(&self, seq: u64) {
        *self.last_applied_at.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
        self.newest.send_replace(seq);
    }

    /// How long ago the last entry was applied here, or the node was started.
    pub(crate) fn age(&self) -> Duration {
        self.last_applied_at.lock().unwrap_or_else(PoisonError::into_inner).elapsed()
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.published.load().state.clone()
    }

    /// The digest of the state whose number this is, if that is the newest.
    pub(crate) fn digest_of(&self, seq: u64) -> Option<ChainHash> {
        let published = self.published.load();
        (published.state.seq() == seq).then_some(published.digest)
    }

    /// What this node has.
    pub(crate) fn claim(&self) -> ConsistencyChecksum {
        let published = self.published.load();
        consistency_checksum(published.state.seq(), &published.digest)
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    pub(crate) fn events_after(&self, seq: u64, max: usize) -> Events {
        let ring = self.ring.lock().unwrap_or_else(PoisonError::into_inner);
        if seq < ring.dropped {
            return Events::Lost { oldest: ring.dropped };
        }
        let start = ring.events.partition_point(|event| event.seq <= seq);
        let mut found: Vec<Event> = ring.events.iter().skip(start).take(max.max(1)).cloned().collect();
        // Whoever goes on with the last number must not miss the rest of that entry's events.
        if let Some(last) = found.last().map(|event| event.seq) {
            let next = start + found.len();
            found.extend(ring.events.iter().skip(next).take_while(|event| event.seq == last).cloned());
        }
        Events::Some(found)
    }
}

impl EventRing {
    /// Drops the oldest, always all of one entry, until no more than [`EVENTS_MAX`] are left.
    fn trim(&mut self) {
        while self.events.len() > EVENTS_MAX {
            let Some(first) = self.events.pop_front() else { return };
            self.dropped = first.seq;
            while self.events.front().is_some_and(|event| event.seq == first.seq) {
                self.events.pop_front();
            }
        }
    }
}
