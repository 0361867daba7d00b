//! Entries on their way into the log, and those who wait for their outcome.
//!
//! An entry gets its number, its stamp and its place in the queue in one step, so that the three orders are the same.
//! From then on it is the appender's: a submitter who goes away changes nothing. But no entry takes effect long after its submitter was to have an
//! answer, when they may have done it again elsewhere: one that was not sent by then never is, and of one that was sent the appender sends the
//! closing instead, see [`PendingEntry::abort_record`].

use crate::engine::log::{BATCH_RECORDS_MAX, RECORD_BYTES_MAX};
use crate::engine::state::{Command, Entry, EntryId, NodeId, Outcome, Principal};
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
pub(crate) struct PendingEntry {
    id: EntryId,
    at: HybridTime,
    /// When its submitter is to have an answer.
    deadline: Instant,
    /// A user has asked for it.
    pub(crate) from_user: bool,
    /// The entry.
    pub(crate) bytes: Bytes,
}

impl PendingEntry {
    /// See [`EntryId::n`].
    pub(crate) fn n(&self) -> u64 {
        self.id.n
    }

    /// What is to be sent of an entry that may have been sent before: itself, or its closing when nobody waits for it any more.
    pub(crate) fn resend_bytes(&self, now: Instant) -> Bytes {
        if now < self.deadline { self.bytes.clone() } else { self.abort_record() }
    }

    /// An entry with the same identity that does nothing. The state machine takes the one of the two that is first in the log.
    fn abort_record(&self) -> Bytes {
        Entry { id: self.id, at: self.at, by: Principal::Agent, commands: Vec::new() }.encode().into()
    }
}

/// What became of an entry, and where in the log it is (0: nowhere).
pub(crate) type Applied = (u64, Outcome);

/// Those who wait. At most one a queued or appended entry, so as bounded as the queue.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<WaiterTable>);

#[derive(Debug, Default)]
struct WaiterTable {
    /// By the number of their entry.
    by_entry: BTreeMap<u64, oneshot::Sender<Applied>>,
    /// See [`Waiters::take_peak`].
    peak: usize,
    /// The highest number of an entry that may have been sent.
    last_sent: u64,
}

impl Waiters {
    fn lock(&self) -> MutexGuard<'_, WaiterTable> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, n: u64) -> oneshot::Receiver<Applied> {
        let (sender, receiver) = oneshot::channel();
        let mut table = self.lock();
        table.by_entry.insert(n, sender);
        table.peak = table.peak.max(table.by_entry.len());
        receiver
    }

    /// How many have waited at once since this was asked last.
    pub(crate) fn take_peak(&self) -> usize {
        let mut table = self.lock();
        let now = table.by_entry.len();
        std::mem::replace(&mut table.peak, now)
    }

    /// Those who wait for an entry up to this one.
    pub(crate) fn waiting_up_to(&self, n: u64) -> Vec<u64> {
        self.lock().by_entry.range(..=n).map(|(n, _)| *n).collect()
    }

    /// These are sent now, but for those whose time is over: they are taken out, and their submitters told so.
    pub(crate) fn mark_sent(&self, batch: &mut Vec<PendingEntry>) {
        let Some(last) = batch.last().map(PendingEntry::n) else { return };
        let mut table = self.lock();
        table.last_sent = last;
        // With the lock, so that it is later than whenever somebody has stopped waiting.
        let now = Instant::now();
        for expired in batch.extract_if(.., |pending| now >= pending.deadline) {
            if let Some(waiter) = table.by_entry.remove(&expired.n()) {
                let _gone = waiter.send((0, Err(never_sent())));
            }
        }
    }

    /// Nobody waits for this one any more. True: it has not been sent, and never will be.
    fn withdraw(&self, n: u64) -> bool {
        let mut table = self.lock();
        table.by_entry.remove(&n);
        n > table.last_sent
    }

    /// Answers those who wait for these entries, if somebody still does.
    pub(crate) fn complete(&self, outcomes: impl IntoIterator<Item = (u64, Applied)>) {
        let mut table = self.lock();
        for (n, applied) in outcomes {
            if let Some(waiter) = table.by_entry.remove(&n) {
                let _gone = waiter.send(applied);
            }
        }
    }
}

/// The submitters' end of the queue.
#[derive(Debug)]
pub(crate) struct SubmissionQueue {
    queue: mpsc::Sender<PendingEntry>,
    waiters: Arc<Waiters>,
    clock: Arc<HybridClock>,
    node: NodeId,
    boot: u64,
    /// The number of the newest entry. Held over numbering, stamping and queueing, and over nothing that waits.
    newest: Mutex<u64>,
}

impl SubmissionQueue {
    /// The queue's two ends.
    pub(crate) fn new(
        waiters: Arc<Waiters>,
        clock: Arc<HybridClock>,
        node: NodeId,
        boot: u64,
    ) -> (SubmissionQueue, mpsc::Receiver<PendingEntry>) {
        let (queue, receiver) = mpsc::channel(QUEUE_MAX);
        (SubmissionQueue { queue, waiters, clock, node, boot, newest: Mutex::new(0) }, receiver)
    }

    /// Submits an entry and waits until it has been applied, or until the deadline.
    pub(crate) async fn submit(
        &self,
        by: Principal,
        commands: Vec<Command>,
        timeout: Duration,
    ) -> Result<Applied, Refusal> {
        let deadline = Instant::now() + timeout;
        let permit = match tokio::time::timeout_at(deadline, self.queue.reserve()).await {
            Ok(Ok(permit)) => permit,
            Ok(Err(_closed)) => return Err(Refusal::again("busy: the node is going down; nothing was done")),
            Err(_elapsed) => {
                return Err(Refusal::again("busy: too many commands are waiting to be written; nothing was done"));
            }
        };
        let (id, mut outcome_rx) = self.enqueue(permit, by, commands, deadline)?;
        match tokio::time::timeout_at(deadline, &mut outcome_rx).await {
            Ok(Ok(applied)) => Ok(applied),
            Ok(Err(_engine_ended)) => Err(outcome_unknown(id, "the node went down before the answer came")),
            Err(_elapsed) => {
                let withdrawn = self.waiters.withdraw(id.n);
                match outcome_rx.try_recv() {
                    Ok(applied) => Ok(applied),
                    Err(_) if withdrawn => Err(never_sent()),
                    Err(_) => Err(outcome_unknown(id, &format!("no answer within {} s", timeout.as_secs_f32()))),
                }
            }
        }
    }

    /// Numbers, stamps and queues an entry: one step for all who come together.
    fn enqueue(
        &self,
        permit: mpsc::Permit<'_, PendingEntry>,
        by: Principal,
        commands: Vec<Command>,
        deadline: Instant,
    ) -> Result<(EntryId, oneshot::Receiver<Applied>), Refusal> {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let id = EntryId { node: self.node, boot: self.boot, n: *newest + 1 };
        let at = self.clock.now().map_err(|error| Refusal::again(format!("{error}; nothing was done")))?;
        let entry = Entry { id, at, by, commands };
        let (bytes, from_user) = (encode(&entry)?, matches!(entry.by, Principal::User(_)));
        let outcome_rx = self.waiters.add(id.n);
        permit.send(PendingEntry { id, at, deadline, from_user, bytes });
        *newest = id.n;
        Ok((id, outcome_rx))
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
pub(crate) fn outcome_unknown(id: EntryId, reason: &str) -> Refusal {
    Refusal::timed_out(format!(
        "interrupted: {reason}; whether the command took effect is not known: look for id {id} in /log"
    ))
}
