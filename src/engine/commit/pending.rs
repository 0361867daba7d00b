//! Entries on their way into the log, and those who wait for their outcome.
//!
//! An entry gets its number, its stamp and its place in the queue in one step, so that the three orders are the same.
//! From then on it is the appender's: a submitter who goes away changes nothing. But no entry takes effect long after its submitter was to have an
//! answer, when they may have done it again elsewhere: one that was not sent by then never is, and of one that was sent the appender sends the
//! closing instead, see [`Pending::closing`].

use crate::engine::log::{BATCH_RECORDS_MAX, RECORD_BYTES_MAX};
use crate::engine::state::{By, Command, Entry, EntryId, NodeId, Outcome};
use crate::text::{Code, Refusal};
use crate::util::clock::{HybridClock, HybridTime};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// How many entries may wait for the appender: two appends' worth. Later submitters wait for a place within their
/// deadline. With the largest entries this holds 128 MiB.
const QUEUE_MAX: usize = 2 * BATCH_RECORDS_MAX;

/// An entry with its number, ready to be appended.
#[derive(Debug)]
pub(crate) struct Pending {
    id: EntryId,
    at: HybridTime,
    /// When its submitter is to have an answer.
    until: Instant,
    /// A user has asked for it.
    pub(crate) of_user: bool,
    /// The entry.
    pub(crate) bytes: Bytes,
}

impl Pending {
    /// See [`EntryId::n`].
    pub(crate) fn n(&self) -> u64 {
        self.id.n
    }

    /// What is to be sent of an entry that may have been sent before: itself, or its closing when nobody waits for it any more.
    pub(crate) fn again(&self, now: Instant) -> Bytes {
        if now < self.until { self.bytes.clone() } else { self.closing() }
    }

    /// An entry with the same identity that does nothing. The state machine takes the one of the two that is first in the log.
    fn closing(&self) -> Bytes {
        Entry { id: self.id, at: self.at, by: By::Agent, commands: Vec::new() }.encode().into()
    }
}

/// What became of an entry, and where in the log it is (0: nowhere).
pub(crate) type Applied = (u64, Outcome);

/// Those who wait. At most one a queued or appended entry, so as bounded as the queue.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<Waiting>);

#[derive(Debug, Default)]
struct Waiting {
    /// By the number of their entry.
    of: BTreeMap<u64, oneshot::Sender<Applied>>,
    /// See [`Waiters::peak`].
    peak: usize,
    /// The highest number of an entry that may have been sent.
    sent: u64,
}

impl Waiters {
    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, n: u64) -> oneshot::Receiver<Applied> {
        let (sender, receiver) = oneshot::channel();
        let mut waiting = self.lock();
        waiting.of.insert(n, sender);
        waiting.peak = waiting.peak.max(waiting.of.len());
        receiver
    }

    /// How many have waited at once since this was asked last.
    pub(crate) fn peak(&self) -> usize {
        let mut waiting = self.lock();
        let now = waiting.of.len();
        std::mem::replace(&mut waiting.peak, now)
    }

    /// Those who wait for an entry up to this one.
    pub(crate) fn upto(&self, n: u64) -> Vec<u64> {
        self.lock().of.range(..=n).map(|(n, _)| *n).collect()
    }

    /// These are sent now, but for those whose time is over: they are taken out, and their submitters told so.
    pub(crate) fn send(&self, batch: &mut Vec<Pending>) {
        let Some(last) = batch.last().map(Pending::n) else { return };
        let mut waiting = self.lock();
        waiting.sent = last;
        // With the lock, so that it is later than whenever somebody has stopped waiting.
        let now = Instant::now();
        for late in batch.extract_if(.., |pending| now >= pending.until) {
            if let Some(waiter) = waiting.of.remove(&late.n()) {
                let _gone = waiter.send((0, Err(never_sent())));
            }
        }
    }

    /// Nobody waits for this one any more. True: it has not been sent, and never will be.
    fn withdraw(&self, n: u64) -> bool {
        let mut waiting = self.lock();
        waiting.of.remove(&n);
        n > waiting.sent
    }

    /// Answers those who wait for these entries, if somebody still does.
    pub(crate) fn complete(&self, outcomes: impl IntoIterator<Item = (u64, Applied)>) {
        let mut waiting = self.lock();
        for (n, applied) in outcomes {
            if let Some(waiter) = waiting.of.remove(&n) {
                let _gone = waiter.send(applied);
            }
        }
    }
}

/// The submitters' end of the queue.
#[derive(Debug)]
pub(crate) struct Submissions {
    queue: mpsc::Sender<Pending>,
    waiters: Arc<Waiters>,
    clock: Arc<HybridClock>,
    node: NodeId,
    boot: u64,
    /// The number of the newest entry. Held over numbering, stamping and queueing, and over nothing that waits.
    newest: Mutex<u64>,
}

impl Submissions {
    /// The queue's two ends.
    pub(crate) fn new(
        waiters: Arc<Waiters>,
        clock: Arc<HybridClock>,
        node: NodeId,
        boot: u64,
    ) -> (Submissions, mpsc::Receiver<Pending>) {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        (Submissions { queue, waiters, clock, node, boot, newest: Mutex::new(0) }, receiver)
    }

    /// Submits an entry and waits until it has been applied, or until the deadline.
    pub(crate) async fn submit(&self, by: By, commands: Vec<Command>, patience: Duration) -> Result<Applied, Refusal> {
        let deadline = Instant::now() + patience;
        let place = match tokio::time::timeout_at(deadline, self.queue.reserve()).await {
            Ok(Ok(place)) => place,
            Ok(Err(_closed)) => return Err(Refusal::again("busy: the node is going down; nothing was done")),
            Err(_elapsed) => {
                return Err(Refusal::again("busy: too many commands are waiting to be written; nothing was done"));
            }
        };
        let (id, mut answer) = self.enqueue(place, by, commands, deadline)?;
        match tokio::time::timeout_at(deadline, &mut answer).await {
            Ok(Ok(applied)) => Ok(applied),
            Ok(Err(_engine_ended)) => Err(unknown(id, "the node went down before the answer came")),
            Err(_elapsed) => {
                let withdrawn = self.waiters.withdraw(id.n);
                match answer.try_recv() {
                    Ok(applied) => Ok(applied),
                    Err(_) if withdrawn => Err(never_sent()),
                    Err(_) => Err(unknown(id, &format!("no answer within {} s", patience.as_secs_f32()))),
                }
            }
        }
    }

    /// Numbers, stamps and queues an entry: one step for all who come together.
    fn enqueue(
        &self,
        place: mpsc::Permit<'_, Pending>,
        by: By,
        commands: Vec<Command>,
        until: Instant,
    ) -> Result<(EntryId, oneshot::Receiver<Applied>), Refusal> {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let id = EntryId { node: self.node, boot: self.boot, n: *newest + 1 };
        let at = self.clock.now().map_err(|error| Refusal::again(format!("{error}; nothing was done")))?;
        let entry = Entry { id, at, by, commands };
        let (bytes, of_user) = (encode(&entry)?, matches!(entry.by, By::User(_)));
        let answer = self.waiters.add(id.n);
        place.send(Pending { id, at, until, of_user, bytes });
        *newest = id.n;
        Ok((id, answer))
    }
}

/// An entry's bytes, if it is within the limits.
fn encode(entry: &Entry) -> Result<Bytes, Refusal> {
    let count = entry.commands.len();
    if count == 0 {
        return Err(Refusal::invalid("invalid: a transaction needs at least one command"));
    }
    if count > Entry::COMMANDS_MAX {
        let max = Entry::COMMANDS_MAX;
        return Err(Refusal::new(
            Code::TooLong,
            format!("invalid: {count} commands in one transaction; at most {max} fit"),
        ));
    }
    let bytes = entry.encode();
    if bytes.len() > RECORD_BYTES_MAX {
        let size = bytes.len();
        return Err(Refusal::new(
            Code::TooLong,
            format!("invalid: a transaction of {size} bytes; at most {RECORD_BYTES_MAX} fit: write it in parts"),
        ));
    }
    Ok(bytes.into())
}

/// The answer to whoever has waited behind others in vain.
fn never_sent() -> Refusal {
    Refusal::again("busy: what was written through this node before has no answer yet; nothing was done")
}

/// The answer to whoever can't be told what came of an entry.
pub(crate) fn unknown(id: EntryId, why: &str) -> Refusal {
    Refusal::timed_out(format!(
        "interrupted: {why}; whether the command took effect is not known: look for id {id} in /log"
    ))
}
