//! The guest's connection to the server: pipelined requests, and the state that their answers change.
//!
//! The thread that receives never waits for the kernel, which may be waiting for an answer.
//!
//! The link of a share with `--keep` outlasts its connection, and gets another when the client [returns](super::lost).

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

use fuser::{Errno, FileHandle, FopenFlags, ReplyOpen};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::events::Batch;
use super::prefetch::Prefetcher;
use super::replica::{Invalidation, Replica};
use super::stream::{Connection, EndSignal, Stream};
use crate::protocol::{self, FileId, Handle, Message, Reply, Request, Start};

/// The connection is cut if a request is pending and nothing arrives for this long, or at most twice that.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Programs wait for a lost client until it has been away for this long. No signal interrupts that wait.
const OUTAGE_WAIT: Duration = Duration::from_secs(15);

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
    /// The server has asked for the end.
    pub(super) is_dismissed: bool,
    phase: Phase,
    /// Cuts the connection. None while there is none.
    cut: Option<EndSignal>,
    /// A lost connection does not end the share.
    pub(super) awaits_return: bool,
    /// When the connection was lost, until the files work again.
    outage: Option<Instant>,
    /// Grows at the beginning and at the end of each outage.
    pub(super) outage_changes: u64,
    /// The thread that has attached the connection. During an outage only it may send, to prepare the new server.
    connector: Option<ThreadId>,
    /// The batches of invalidations that were taken, and those of them that the kernel has got.
    batches_taken: u64,
    batches_done: u64,
    /// Each is a blocked thread of the guest. A dropped reply fails with EIO.
    delayed_opens: HashMap<Handle, (ReplyOpen, FopenFlags)>,
}

pub(super) struct Link {
    is_kept: bool,
    /// Locked before `state`.
    output: Mutex<Option<BufWriter<Stream>>>,
    pub(super) end_signal: EndSignal,
    state: Mutex<State>,
    on_answer: Condvar,
    on_invalidation: Condvar,
    on_invalidated: Condvar,
    on_event: Condvar,
    on_phase: Condvar,
}

impl Link {
    /// It has no connection yet.
    pub(super) fn new(start: &Start) -> io::Result<Link> {
        let state = State {
            replica: Replica::new(start.root.clone()),
            prefetcher: Prefetcher::default(),
            answered: 0,
            pending: VecDeque::new(),
            replies: HashMap::new(),
            messages: 0,
            is_dismissed: false,
            phase: Phase::Serving,
            cut: None,
            awaits_return: false,
            outage: None,
            outage_changes: 0,
            connector: None,
            batches_taken: 0,
            batches_done: 0,
            delayed_opens: HashMap::new(),
        };
        Ok(Link {
            is_kept: start.spec.extras.is_kept,
            output: Mutex::default(),
            end_signal: EndSignal::new()?,
            state: Mutex::new(state),
            on_answer: Condvar::new(),
            on_invalidation: Condvar::new(),
            on_invalidated: Condvar::new(),
            on_event: Condvar::new(),
            on_phase: Condvar::new(),
        })
    }

    /// Returns the input for [`Link::receive_all`].
    pub(super) fn connect(&self, connection: Connection) -> BufReader<Stream> {
        let mut output = self.output.lock();
        *output = Some(connection.output);
        let mut state = self.state();
        if state.phase == Phase::Ended {
            connection.cut.raise();
        }
        state.cut = Some(connection.cut);
        state.connector = Some(std::thread::current().id());
        if state.outage.is_some() {
            // Requests wait again, even after a long outage, because the files will work in a moment.
            state.outage = Some(Instant::now());
        }
        self.on_phase.notify_all();
        connection.input
    }

    /// The thread that receives then ends the share, or begins an outage.
    pub(super) fn cut(&self) {
        self.state().cut.iter().for_each(EndSignal::raise);
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Repeats the request after an outage. The server may have carried it out just before, and remembers that of a
    /// creation.
    pub(super) fn call(&self, request: Request) -> Result<Reply, Errno> {
        self.across_outages(|| self.call_once(&request))
    }

    pub(super) fn call_once(&self, request: &Request) -> Result<Reply, Errno> {
        self.call_all(std::slice::from_ref(request))?.pop().unwrap_or(Err(Errno::EIO))
    }

    /// Takes one round trip. Fails if the connection is lost meanwhile.
    pub(super) fn call_all(&self, requests: &[Request]) -> Result<Vec<Result<Reply, Errno>>, Errno> {
        let first = self.send(requests, Recipient::Caller)?;
        let numbers = first..first + requests.len() as u64;
        let mut state = self.wait_for(numbers.end - 1)?;
        let replies = Vec::from_iter(numbers.filter_map(|number| state.replies.remove(&number)));
        if replies.len() < requests.len() { Err(Errno::ENOTCONN) } else { Ok(replies) }
    }

    /// Makes another attempt after each outage that has made one fail.
    pub(super) fn across_outages<T>(&self, mut attempt: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
        loop {
            let changes = self.state().outage_changes;
            let outcome = attempt();
            if !matches!(outcome, Err(Errno::ENOTCONN)) {
                return outcome;
            }
            let state = self.state();
            if state.outage.is_none() && state.outage_changes == changes {
                return outcome;
            }
            drop(state);
            self.wait_for_return()?;
        }
    }

    /// Returns the number of the first request.
    pub(super) fn send(&self, requests: &[Request], recipient: Recipient) -> Result<u64, Errno> {
        let mut output = self.output.lock();
        let Some(output) = output.as_mut() else { return Err(Errno::ENOTCONN) };
        let mut state = self.state();
        let is_too_early = state.outage.is_some() && state.connector != Some(std::thread::current().id());
        // A close must pass, because it is not repeated and the server may have opened the file again.
        if state.phase == Phase::Ended || (is_too_early && !matches!(requests, [Request::Close(_)])) {
            return Err(Errno::ENOTCONN);
        }
        let first = state.answered + state.pending.len() as u64 + 1;
        let awaits_return = state.awaits_return;
        if let Recipient::Writers(id) = recipient {
            let inode = state.replica.get_mut(id)?;
            inode.last_write = first;
            if self.is_kept {
                inode.unconfirmed.extend(requests.iter().cloned());
            }
        }
        state.pending.extend(requests.iter().map(|_| recipient));
        drop(state);
        let sent = requests.iter().try_for_each(|request| protocol::send(&mut *output, request));
        if sent.and_then(|()| output.flush()).is_err() {
            self.cut();
            // Otherwise the requests are pending, like any others when an outage begins.
            if !awaits_return {
                return Err(Errno::ENOTCONN);
            }
        }
        Ok(first)
    }

    /// Waits until this request has been answered.
    pub(super) fn wait_for(&self, number: u64) -> Result<MutexGuard<'_, State>, Errno> {
        let mut state = self.state();
        self.on_answer.wait_while(&mut state, |state| state.answered < number && state.phase != Phase::Ended);
        if state.answered < number { Err(Errno::ENOTCONN) } else { Ok(state) }
    }

    /// Returns when the connection is lost.
    pub(super) fn receive_all(&self, input: impl Read) {
        self.receive_messages(input);
        // A sender may be blocked with the lock of the output.
        self.cut();
        let mut output = self.output.lock();
        *output = None;
        let mut state = self.state();
        if !state.awaits_return || state.phase != Phase::Serving {
            drop(state);
            return self.end();
        }
        state.begin_outage();
        for waiters in [&self.on_answer, &self.on_invalidation, &self.on_phase] {
            waiters.notify_all();
        }
    }

    fn receive_messages(&self, mut input: impl Read) {
        while let Ok(message) = protocol::receive_message(&mut input) {
            let state = &mut *self.state();
            state.messages += 1;
            match message {
                Message::Listing { dir, entries, is_last } => state.replica.add_listing(dir, entries, is_last),
                Message::Changes(changes) => state.replica.apply(changes),
                Message::Found(place, attributes) => state.replica.discover(place, attributes),
                Message::CatchUp(token) => drop(state.replica.invalidations.insert(Invalidation::CatchUp(token))),
                Message::Contents(id, data) => state.prefetcher.store(&mut state.replica, id, data.into_vec()),
                Message::Reply(reply) => {
                    state.deliver(reply.map_err(Errno::from_i32));
                    self.on_answer.notify_all();
                }
                Message::Start(..) | Message::End => {
                    state.is_dismissed = true;
                    state.phase = state.phase.max(Phase::Ending);
                    self.on_phase.notify_all();
                }
            }
            if !state.replica.invalidations.is_empty() {
                self.on_invalidation.notify_all();
            }
            if !state.replica.events.is_empty() {
                self.on_event.notify_all();
            }
        }
    }

    /// The caller has passed the previous batch to the kernel. None at the end.
    pub(super) fn next_invalidations(&self) -> Option<BTreeSet<Invalidation>> {
        let mut state = self.state();
        state.batches_done = state.batches_taken;
        self.on_invalidated.notify_all();
        self.on_invalidation
            .wait_while(&mut state, |state| state.replica.invalidations.is_empty() && state.phase != Phase::Ended);
        state.batches_taken += 1;
        (state.phase != Phase::Ended).then(|| std::mem::take(&mut state.replica.invalidations))
    }

    /// Has the kernel forget the attributes of all files, without waiting for that.
    pub(super) fn invalidate_attributes(&self) {
        self.state().replica.invalidate_attributes();
        self.on_invalidation.notify_all();
    }

    /// Replies to an open once the kernel has the file's new size.
    pub(super) fn delay_open(&self, file: FileId, handle: Handle, reply: ReplyOpen, options: FopenFlags) {
        let mut state = self.state();
        if state.phase != Phase::Ended {
            state.delayed_opens.insert(handle, (reply, options));
            state.replica.invalidations.extend([Invalidation::Size(file), Invalidation::Open(handle)]);
            self.on_invalidation.notify_all();
        }
    }

    pub(super) fn finish_open(&self, handle: Handle) {
        let delayed = self.state().delayed_opens.remove(&handle);
        if let Some((reply, options)) = delayed {
            reply.opened(FileHandle(handle), options);
        }
    }

    /// Waits until the kernel knows of all changes so far. A FUSE thread must not call this: the kernel may need it.
    pub(super) fn wait_for_invalidations(&self) -> Result<(), Errno> {
        let mut state = self.state();
        let last = state.batches_taken + u64::from(!state.replica.invalidations.is_empty());
        self.on_invalidation.notify_all();
        self.on_invalidated.wait_while(&mut state, |state| state.batches_done < last && state.phase != Phase::Ended);
        if state.phase == Phase::Ended { Err(Errno::ENOTCONN) } else { Ok(()) }
    }

    /// Returns changes that programs can see already. None at the end.
    pub(super) fn next_events(&self) -> Option<Batch> {
        let mut state = self.state();
        self.on_event.wait_while(&mut state, |state| state.replica.events.is_empty() && state.phase != Phase::Ended);
        let events = state.replica.events.take();
        drop(state);
        self.wait_for_invalidations().ok()?;
        Some(events)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.state().phase == Phase::Serving
    }

    /// Starts an orderly end, as the server's request does.
    pub(super) fn begin_end(&self) {
        let mut state = self.state();
        state.phase = state.phase.max(Phase::Ending);
        self.on_phase.notify_all();
    }

    /// Returns when the share begins to end, or has lost its connection.
    pub(super) fn wait_while_serving(&self) {
        self.on_phase.wait_while(&mut self.state(), |state| state.phase == Phase::Serving && state.cut.is_some());
    }

    /// True if the share has no connection, but could go on with another.
    pub(super) fn is_lost(&self) -> bool {
        self.state().is_lost()
    }

    pub(super) fn wait_while_lost(&self) {
        self.on_phase.wait_while(&mut self.state(), |state| state.is_lost());
    }

    /// Makes a program's request wait during an outage. Fails once that has lasted too long.
    pub(super) fn wait_for_return(&self) -> Result<(), Errno> {
        let mut state = self.state();
        while let Some(since) = state.outage {
            if state.phase != Phase::Serving || self.on_phase.wait_until(&mut state, since + OUTAGE_WAIT).timed_out() {
                return Err(Errno::ENOTCONN);
            }
        }
        Ok(())
    }

    /// Lets the waiting requests pass, unless the new connection is lost too.
    pub(super) fn end_outage(&self) {
        let mut state = self.state();
        if state.cut.is_some() {
            state.outage = None;
            state.outage_changes += 1;
            self.on_phase.notify_all();
        }
    }

    pub(super) fn wait_for_end(&self) {
        self.on_phase.wait_while(&mut self.state(), |state| state.phase != Phase::Ended);
    }

    /// Cuts each connection whose server has stopped answering. Returns at the end.
    pub(super) fn cut_when_silent(&self) {
        let mut state = self.state();
        while state.phase != Phase::Ended {
            let messages = state.messages;
            let is_waiting = !state.pending.is_empty();
            let has_timed_out = self.on_phase.wait_for(&mut state, SILENCE_MAX).timed_out();
            if has_timed_out && is_waiting && state.messages == messages {
                state.cut.iter().for_each(EndSignal::raise);
            }
        }
    }

    /// Waits for the answers to all requests so far. False if the link has failed.
    pub(super) fn drain(&self) -> bool {
        let state = self.state();
        let last = state.answered + state.pending.len() as u64;
        drop(state);
        self.wait_for(last).is_ok_and(|state| state.phase != Phase::Ended)
    }

    /// Fails all that wait.
    pub(super) fn end(&self) {
        self.state().phase = Phase::Ended;
        self.state().delayed_opens.clear();
        self.cut();
        self.end_signal.raise();
        for waiters in [&self.on_answer, &self.on_invalidation, &self.on_invalidated, &self.on_event, &self.on_phase] {
            waiters.notify_all();
        }
    }
}

impl State {
    /// True if the kernel may still have cached something that has changed.
    pub(super) fn is_invalidating(&self) -> bool {
        self.batches_done < self.batches_taken || !self.replica.invalidations.is_empty()
    }

    fn is_lost(&self) -> bool {
        self.phase == Phase::Serving && self.cut.is_none()
    }

    /// The pending requests get no reply. Their callers repeat them, and [`super::resume`] repeats the writes.
    fn begin_outage(&mut self) {
        self.cut = None;
        self.outage.get_or_insert_with(Instant::now);
        self.outage_changes += 1;
        self.replica.drop_unfinished_listing();
        self.answered += self.pending.len() as u64;
        self.pending.clear();
    }

    fn deliver(&mut self, reply: Result<Reply, Errno>) {
        self.answered += 1;
        match (self.pending.pop_front(), reply) {
            (Some(Recipient::Caller), reply) => drop(self.replies.insert(self.answered, reply)),
            (Some(Recipient::Writers(id)), reply) => {
                let Ok(inode) = self.replica.get_mut(id) else { return };
                inode.unconfirmed.pop_front();
                if let Err(errno) = reply {
                    inode.fail_opens(errno);
                }
            }
            _ => {}
        }
    }
}
