//! The read view: the latest applied state, its sequence number and the recent events, which only the applier writes.
//! It also has the exits that the agent could not commit.

use super::apply_times::ApplyTimes;
use super::uncommitted_exits::UncommittedExits;
use crate::storage::replica::consistency_checksum;
use crate::storage::saved_events::SavedEvents;
use arc_swap::ArcSwap;
use blixard_engine_log::ChainHash;
use blixard_engine_state::{Command, ConsistencyChecksum, Event, State};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Number of events kept for readers that fall behind. At about 200 bytes each, they take some 4 MiB.
pub const EVENTS_MAX: usize = 16_384;

/// The result of reading the events after a sequence number.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Events {
    /// The events in order; empty if there are no new ones. The events of one entry are never split across results.
    Some(Vec<Event>),
    /// Some of the requested events have been dropped. Those after `oldest` are still available.
    Lost {
        /// Resume with `events_after(oldest, ..)`.
        oldest: u64,
    },
}

/// A ring buffer of the recent events.
#[derive(Debug)]
struct EventRing {
    events: VecDeque<Event>,
    /// The events of entries up to this one have been dropped.
    dropped: u64,
}

/// A state and the digest of all decisions that led to it.
#[derive(Debug)]
struct PublishedState {
    state: Arc<State>,
    digest: ChainHash,
}

#[derive(Debug)]
pub(crate) struct View {
    published: ArcSwap<PublishedState>,
    /// When the last entry was applied. Monotonic, so setting the wall clock does not affect the age.
    last_applied_at: Mutex<Instant>,
    pub(crate) apply_times: ApplyTimes,
    ring: Mutex<EventRing>,
    newest: watch::Sender<u64>,
    uncommitted_exits: UncommittedExits,
}

impl View {
    /// The view of a freshly recovered state, with no earlier events.
    pub(crate) fn new(state: Arc<State>, digest: ChainHash, seq: u64) -> Self {
        View {
            published: ArcSwap::from_pointee(PublishedState { state, digest }),
            last_applied_at: Mutex::new(Instant::now()),
            apply_times: ApplyTimes::default(),
            ring: Mutex::new(EventRing { events: VecDeque::new(), dropped: seq }),
            newest: watch::Sender::new(seq),
            uncommitted_exits: UncommittedExits::default(),
        }
    }

    /// The recent events, to be saved for the next run of the daemon.
    pub(crate) fn save_events(&self) -> SavedEvents {
        let ring = self.ring.lock();
        SavedEvents {
            digest: self.published.load().digest,
            after: ring.dropped,
            events: ring.events.iter().cloned().collect(),
        }
    }

    /// Restores the events that led to the current state, as saved by the previous run.
    pub(super) fn restore_events(&self, saved: SavedEvents) {
        let ring = EventRing { events: saved.events.into(), dropped: saved.after };
        *self.ring.lock() = ring;
    }

    /// Publishes a state installed from a snapshot. The events that led to it are unknown.
    pub(crate) fn publish_snapshot(&self, state: Arc<State>, digest: ChainHash, seq: u64) {
        *self.ring.lock() = EventRing { events: VecDeque::new(), dropped: seq };
        self.published.store(Arc::new(PublishedState { state, digest }));
    }

    /// Publishes a new state and the events that led to it.
    pub(crate) fn publish(&self, state: Arc<State>, digest: ChainHash, events: Vec<Event>) {
        let mut ring = self.ring.lock();
        ring.events.extend(events);
        ring.trim();
        // A reader of an event must find its state too. A job's follower would otherwise ignore its last event.
        let former = self.published.swap(Arc::new(PublishedState { state, digest }));
        drop(ring);
        drop(former);
    }

    /// Wakes the watchers. Call after [`View::publish`], so that a woken reader sees the change.
    pub(crate) fn notify_watchers(&self, seq: u64) {
        *self.last_applied_at.lock() = Instant::now();
        self.newest.send_replace(seq);
    }

    /// Time since the last entry was applied on this node, or since the node started.
    pub(crate) fn age(&self) -> Duration {
        self.last_applied_at.lock().elapsed()
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.published.load().state.clone()
    }

    pub(crate) fn shown_state(&self) -> Arc<State> {
        self.uncommitted_exits.preview(|| self.state())
    }

    /// Adds an exit to the shown state, and wakes the watchers.
    pub(crate) fn show_exit(&self, exit: Command) {
        self.uncommitted_exits.insert(exit);
        self.newest.send_modify(|_unchanged| {});
    }

    /// The digest of the current state, if `seq` is its sequence number.
    pub(crate) fn digest_of(&self, seq: u64) -> Option<ChainHash> {
        let published = self.published.load();
        (published.state.seq() == seq).then_some(published.digest)
    }

    /// The consistency checksum of the current state.
    pub(crate) fn claim(&self) -> ConsistencyChecksum {
        let published = self.published.load();
        consistency_checksum(published.state.seq(), &published.digest)
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.newest.subscribe()
    }

    pub(crate) fn events_after(&self, seq: u64, max: usize) -> Events {
        let ring = self.ring.lock();
        if seq < ring.dropped {
            return Events::Lost { oldest: ring.dropped };
        }
        let start = ring.events.partition_point(|event| event.seq <= seq);
        let mut found: Vec<Event> = ring.events.iter().skip(start).take(max.max(1)).cloned().collect();
        // A reader resumes after the last sequence number, so it must get the rest of that entry's events now.
        if let Some(last) = found.last().map(|event| event.seq) {
            let next = start + found.len();
            found.extend(ring.events.iter().skip(next).take_while(|event| event.seq == last).cloned());
        }
        Events::Some(found)
    }
}

impl EventRing {
    /// Drops the oldest events, a whole entry at a time, until at most [`EVENTS_MAX`] remain.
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
