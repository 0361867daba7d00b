//! The guest's connection to the server: pipelined requests, and the state that their answers change.
//!
//! The thread that receives never waits for the kernel, which may be waiting for an answer.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::fs::File;
use std::io::{BufWriter, Read, Write};
use std::time::Duration;

use fuser::Errno;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::prefetch::Prefetcher;
use super::replica::{Invalidation, Replica};
use crate::protocol::{self, Attributes, FileId, Message, Reply, Request};

/// The share ends if a request is pending and nothing arrives for this long, or at most twice that.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// At the end, the kernel may still be writing back mapped pages. Files that stay idle this long belong to daemons.
const WRITEBACK_PAUSE: Duration = Duration::from_secs(1);

/// Who gets the reply to a request.
#[derive(Clone, Copy)]
pub(super) enum Recipient {
    Caller,
    /// Those who have this file open get an error.
    Writers(FileId),
    Nobody,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    Serving,
    Ending,
    Ended,
}

pub(super) struct State {
    pub(super) replica: Replica,
    pub(super) prefetcher: Prefetcher,
    /// Requests are numbered from 1, and answered in order.
    pub(super) answered: u64,
    /// The buffers of the stream bound it.
    pending: VecDeque<Recipient>,
    replies: HashMap<u64, Result<Reply, Errno>>,
    messages: u64,
    phase: Phase,
}

pub(super) struct Link {
    /// Locked before `state`.
    output: Mutex<BufWriter<File>>,
    state: Mutex<State>,
    on_answer: Condvar,
    on_invalidation: Condvar,
    on_phase: Condvar,
}

impl Link {
    pub(super) fn new(output: File, root: Attributes) -> Link {
        let state = State {
            replica: Replica::new(root),
            prefetcher: Prefetcher::default(),
            answered: 0,
            pending: VecDeque::new(),
            replies: HashMap::new(),
            messages: 0,
            phase: Phase::Serving,
        };
        Link {
            output: Mutex::new(BufWriter::new(output)),
            state: Mutex::new(state),
            on_answer: Condvar::new(),
            on_invalidation: Condvar::new(),
            on_phase: Condvar::new(),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn call(&self, request: Request) -> Result<Reply, Errno> {
        let number = self.send(&[request], Recipient::Caller)?;
        self.wait_for(number)?.replies.remove(&number).unwrap_or(Err(Errno::EIO))
    }

    /// Returns the number of the first request.
    pub(super) fn send(&self, requests: &[Request], recipient: Recipient) -> Result<u64, Errno> {
        let mut output = self.output.lock();
        let mut state = self.state();
        let first = state.answered + state.pending.len() as u64 + 1;
        if let Recipient::Writers(id) = recipient {
            state.replica.get_mut(id)?.last_write = first;
        }
        state.pending.extend(requests.iter().map(|_| recipient));
        drop(state);
        let sent = requests.iter().try_for_each(|request| protocol::send(&mut *output, request));
        if sent.and_then(|()| output.flush()).is_err() {
            self.end();
            return Err(Errno::ENOTCONN);
        }
        Ok(first)
    }

    /// Waits until this request has been answered.
    pub(super) fn wait_for(&self, number: u64) -> Result<MutexGuard<'_, State>, Errno> {
        let mut state = self.state();
        self.on_answer.wait_while(&mut state, |state| state.answered < number && state.phase != Phase::Ended);
        if state.answered < number { Err(Errno::ENOTCONN) } else { Ok(state) }
    }

    pub(super) fn receive_all(&self, mut input: impl Read) {
        while let Ok(message) = protocol::receive(&mut input) {
            let state = &mut *self.state();
            state.messages += 1;
            match message {
                Message::Listing { dir, entries, is_last } => state.replica.add_listing(dir, entries, is_last),
                Message::Changes(changes) => state.replica.apply(changes),
                Message::Contents(id, data) => state.prefetcher.store(&mut state.replica, id, data.into_vec()),
                Message::Reply(reply) => {
                    state.deliver(reply.map_err(Errno::from_i32));
                    self.on_answer.notify_all();
                }
                Message::Start(..) | Message::End => {
                    state.phase = state.phase.max(Phase::Ending);
                    self.on_phase.notify_all();
                }
            }
            if !state.replica.invalidations.is_empty() {
                self.on_invalidation.notify_all();
            }
        }
    }

    /// None at the end.
    pub(super) fn next_invalidations(&self) -> Option<BTreeSet<Invalidation>> {
        let mut state = self.state();
        self.on_invalidation
            .wait_while(&mut state, |state| state.replica.invalidations.is_empty() && state.phase != Phase::Ended);
        (state.phase != Phase::Ended).then(|| std::mem::take(&mut state.replica.invalidations))
    }

    /// Returns when the link has failed, or the server has asked for the end and has got all writes.
    pub(super) fn wait_for_end(&self) {
        let mut state = self.state();
        while state.phase != Phase::Ended {
            let messages = state.messages;
            let is_waiting = !state.pending.is_empty();
            let is_over = match state.phase {
                Phase::Serving => self.on_phase.wait_for(&mut state, SILENCE_MAX).timed_out() && is_waiting,
                _ if is_waiting => self.on_answer.wait_for(&mut state, SILENCE_MAX).timed_out(),
                _ if state.replica.has_writers() => {
                    self.on_answer.wait_for(&mut state, WRITEBACK_PAUSE).timed_out() && state.pending.is_empty()
                }
                _ => true,
            };
            if is_over && state.messages == messages {
                break;
            }
        }
        drop(state);
        self.end();
    }

    /// Fails all that wait.
    pub(super) fn end(&self) {
        self.state().phase = Phase::Ended;
        for waiters in [&self.on_answer, &self.on_invalidation, &self.on_phase] {
            waiters.notify_all();
        }
    }
}

impl State {
    fn deliver(&mut self, reply: Result<Reply, Errno>) {
        self.answered += 1;
        match (self.pending.pop_front(), reply) {
            (Some(Recipient::Caller), reply) => drop(self.replies.insert(self.answered, reply)),
            (Some(Recipient::Writers(id)), Err(errno)) => {
                for open in self.replica.get_mut(id).into_iter().flat_map(|inode| inode.opens.values_mut()) {
                    open.error = Some(errno);
                }
            }
            _ => {}
        }
    }
}
