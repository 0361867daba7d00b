//! The submission queue: the bounded queue that feeds the appender, and the submitters that wait for outcomes.
//!
//! An entry gets its number, timestamp and queue position in one step, so the three orders agree. From then on the
//! appender owns it, and a submitter that goes away has no effect. But an entry must not take effect long after its
//! deadline, when the submitter may have retried elsewhere. An entry that is unsent at its deadline is never sent. For
//! one that was sent, the appender resends an abort record instead; see [`PendingEntry::abort_record`].

use blixard_engine_log::{BATCH_RECORDS_MAX, RECORD_BYTES_MAX};
use blixard_engine_state::{Command, Entry, EntryId, NodeId, Outcome, Principal};
use blixard_text::{Code, Refusal};
use blixard_util::clock::{HybridClock, HybridTime};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

/// Capacity of the appender's queue: two full batches. Further submitters wait for a slot until their deadline. With
/// the largest entries the queue holds 128 MiB.
const QUEUE_MAX: usize = 2 * BATCH_RECORDS_MAX;

/// A numbered entry, ready to be appended.
#[derive(Debug)]
pub(crate) struct PendingEntry {
    id: EntryId,
    at: HybridTime,
    /// When the submitter stops waiting.
    pub(crate) deadline: Instant,
    /// The entry is written even when disk space is low: it is an agent's, or it only frees resources.
    pub(crate) may_use_reserve: bool,
    /// The encoded entry.
    pub(crate) bytes: Bytes,
}

impl PendingEntry {
    /// See [`EntryId::n`].
    pub(crate) fn n(&self) -> u64 {
        self.id.n
    }

    /// The bytes to resend for an entry that may have been sent already: the entry itself, or its abort record once the
    /// deadline has passed.
    pub(crate) fn resend_bytes(&self, now: Instant) -> Bytes {
        if now < self.deadline { self.bytes.clone() } else { self.abort_record() }
    }

    /// An empty entry with the same id. The state machine applies whichever of the two is first in the log.
    fn abort_record(&self) -> Bytes {
        Entry { id: self.id, at: self.at, by: Principal::Agent, commands: Vec::new() }.encode().into()
    }
}

/// What a submitter learns about its entry.
#[derive(Debug)]
pub(crate) struct Receipt {
    /// False if the entry was never appended, or if its place in the log is unknown.
    pub(crate) is_applied: bool,
    pub(crate) outcome: Outcome,
}

impl Receipt {
    pub(crate) fn applied(outcome: Outcome) -> Receipt {
        Receipt { is_applied: true, outcome }
    }

    pub(crate) fn failed(refusal: Refusal) -> Receipt {
        Receipt { is_applied: false, outcome: Err(refusal) }
    }
}

/// The submitters waiting for an outcome. There is at most one per queued or appended entry, so the queue bounds their
/// number.
#[derive(Debug, Default)]
pub(crate) struct Waiters(Mutex<WaiterTable>);

#[derive(Debug, Default)]
struct WaiterTable {
    /// Keyed by entry number.
    by_entry: BTreeMap<u64, oneshot::Sender<Receipt>>,
    /// See [`Waiters::take_peak`].
    peak: usize,
    /// The highest entry number that may have been sent.
    last_sent: u64,
}

impl Waiters {
    fn lock(&self) -> MutexGuard<'_, WaiterTable> {
        self.0.lock()
    }

    pub(crate) fn add(&self, n: u64) -> oneshot::Receiver<Receipt> {
        let (sender, receiver) = oneshot::channel();
        let mut table = self.lock();
        table.by_entry.insert(n, sender);
        table.peak = table.peak.max(table.by_entry.len());
        receiver
    }

    /// The highest number of concurrent waiters since the previous call.
    pub(crate) fn take_peak(&self) -> usize {
        let mut table = self.lock();
        let now = table.by_entry.len();
        std::mem::replace(&mut table.peak, now)
    }

    /// The numbers, up to and including `n`, of the entries that have a waiter.
    pub(crate) fn waiting_up_to(&self, n: u64) -> Vec<u64> {
        self.lock().by_entry.range(..=n).map(|(n, _)| *n).collect()
    }

    /// Marks a batch as sent. Entries past their deadline are removed from it, and their submitters get an error.
    pub(crate) fn mark_sent(&self, batch: &mut Vec<PendingEntry>) {
        let Some(last) = batch.last().map(PendingEntry::n) else { return };
        let mut table = self.lock();
        table.last_sent = last;
        // Read the clock under the lock, so that it is later than the deadline of any submitter that has already
        // withdrawn.
        let now = Instant::now();
        for expired in batch.extract_if(.., |pending| now >= pending.deadline) {
            if let Some(waiter) = table.by_entry.remove(&expired.n()) {
                let _gone = waiter.send(Receipt::failed(never_sent()));
            }
        }
    }

    /// Removes the waiter of an entry. Returns true if the entry has not been sent and never will be.
    fn withdraw(&self, n: u64) -> bool {
        let mut table = self.lock();
        table.by_entry.remove(&n);
        n > table.last_sent
    }

    /// Delivers receipts, by entry number, to the submitters that are still waiting.
    pub(crate) fn complete(&self, receipts: impl IntoIterator<Item = (u64, Receipt)>) {
        let mut table = self.lock();
        for (n, receipt) in receipts {
            if let Some(waiter) = table.by_entry.remove(&n) {
                let _gone = waiter.send(receipt);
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
    /// The number of the newest entry. The lock is held across numbering, timestamping and queueing, none of which
    /// blocks.
    newest: Mutex<u64>,
}

impl SubmissionQueue {
    /// Returns both ends of the queue.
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
    ) -> Result<Receipt, Refusal> {
        let deadline = Instant::now() + timeout;
        let permit = match tokio::time::timeout_at(deadline, self.queue.reserve()).await {
            Ok(Ok(permit)) => permit,
            Ok(Err(_closed)) => return Err(Refusal::again("busy: the node is shutting down; nothing was done")),
            Err(_elapsed) => {
                return Err(Refusal::again("busy: too many commands are waiting to be written; nothing was done"));
            }
        };
        let (id, mut outcome_rx) = self.enqueue(permit, by, commands, deadline)?;
        match tokio::time::timeout_at(deadline, &mut outcome_rx).await {
            Ok(Ok(receipt)) => Ok(receipt),
            Ok(Err(_engine_ended)) => Err(outcome_unknown(id, "the node shut down before the outcome was known")),
            Err(_elapsed) => {
                let withdrawn = self.waiters.withdraw(id.n);
                match outcome_rx.try_recv() {
                    Ok(receipt) => Ok(receipt),
                    Err(_) if withdrawn => Err(never_sent()),
                    Err(_) => Err(outcome_unknown(id, &format!("no response within {} s", timeout.as_secs_f32()))),
                }
            }
        }
    }

    /// Numbers, timestamps and queues an entry, atomically with respect to concurrent submitters.
    fn enqueue(
        &self,
        permit: mpsc::Permit<'_, PendingEntry>,
        by: Principal,
        commands: Vec<Command>,
        deadline: Instant,
    ) -> Result<(EntryId, oneshot::Receiver<Receipt>), Refusal> {
        let mut newest = self.newest.lock();
        let id = EntryId { node: self.node, boot: self.boot, n: *newest + 1 };
        let at = self.clock.now().map_err(|error| Refusal::again(format!("{error}; nothing was done")))?;
        let entry = Entry { id, at, by, commands };
        let bytes = encode(&entry)?;
        let may_use_reserve = entry.by == Principal::Agent || entry.commands.iter().all(Command::frees_resources);
        let outcome_rx = self.waiters.add(id.n);
        permit.send(PendingEntry { id, at, deadline, may_use_reserve, bytes });
        *newest = id.n;
        Ok((id, outcome_rx))
    }
}

/// Encodes an entry, or rejects it if it exceeds the limits.
fn encode(entry: &Entry) -> Result<Bytes, Refusal> {
    let count = entry.commands.len();
    if count == 0 {
        return Err(Refusal::invalid("invalid: a transaction needs at least one command"));
    }
    if count > Entry::COMMANDS_MAX {
        let max = Entry::COMMANDS_MAX;
        return Err(Refusal::new(
            Code::TooLong,
            format!("invalid: {count} commands in one transaction; the limit is {max}"),
        ));
    }
    let bytes = entry.encode();
    if bytes.len() > RECORD_BYTES_MAX {
        let size = bytes.len();
        return Err(Refusal::new(
            Code::TooLong,
            format!(
                "invalid: a transaction of {size} bytes exceeds the limit of {RECORD_BYTES_MAX}; write it in parts"
            ),
        ));
    }
    Ok(bytes.into())
}

/// The error for an entry that timed out in the queue.
fn never_sent() -> Refusal {
    Refusal::again("busy: earlier writes through this node are still pending; nothing was done")
}

/// The error for an entry whose outcome is unknown.
pub(crate) fn outcome_unknown(id: EntryId, reason: &str) -> Refusal {
    Refusal::timed_out(format!(
        "interrupted: {reason}; the command may or may not have taken effect: look for id {id} in /log"
    ))
}
