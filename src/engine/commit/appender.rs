//! The appender: drains the submission queue into the log in batches, with one append in flight at a time.
//!
//! Invariant: an append with an unknown outcome is retried, with the same entries or their abort records, before
//! anything newer is sent. The state machine applies each entry only once, so retrying is safe. Moving on without
//! knowing the outcome could reorder entries.

use super::group_commit::GroupCommit;
use super::pending::{PendingEntry, Waiters};
use super::quorum_loss::QuorumLossDetector;
use crate::failure::EngineFailure;
use blixard_engine_log::{AppendError, BATCH_BYTES_MAX, BATCH_RECORDS_MAX, Log};
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;
use blixard_util::mutants::{Mutant, injected};
use bytes::Bytes;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// The delay before an append with an unknown outcome is retried. Its maximum is short compared with an election.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

const APPLIER_STOPPED: &str = "the applier has stopped";

pub(crate) struct Appender {
    pub(crate) queue: mpsc::Receiver<PendingEntry>,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) quorum_loss: Arc<QuorumLossDetector>,
    /// The highest `n` of this node and boot that has been applied.
    pub(crate) applied: watch::Receiver<u64>,
}

impl Appender {
    /// Runs until the queue is closed and empty, or the log fails.
    pub(crate) async fn run(mut self) -> Result<(), EngineFailure> {
        let mut received = Vec::with_capacity(BATCH_RECORDS_MAX);
        let (mut newest, mut group_commit) = (0, GroupCommit::new());
        while self.queue.recv_many(&mut received, BATCH_RECORDS_MAX).await > 0 {
            group_commit.linger(&mut self.queue, &mut received, self.waiters.take_peak()).await;
            let started = Instant::now();
            let mut waiting: VecDeque<PendingEntry> = received.drain(..).collect();
            while !waiting.is_empty() {
                if let Some(last) = self.append(take_batch(&mut waiting)).await? {
                    newest = last;
                    self.quorum_loss.append_committed();
                }
            }
            group_commit.appended(started);
        }
        // On shutdown, wait until the submitters of the last append have their results.
        let answered = self.applied.wait_for(|n| *n >= newest).await;
        answered.map(drop).map_err(|_ended| EngineFailure::Other(APPLIER_STOPPED.to_owned()))
    }

    /// Appends one batch, retrying until its outcome is known. Returns the number of its last entry, or `None` if it
    /// was rejected.
    async fn append(&mut self, mut batch: Vec<PendingEntry>) -> Result<Option<u64>, EngineFailure> {
        if let Some(reason) = self.log.disk_full_message() {
            let rejected: Vec<PendingEntry> = batch.extract_if(.., |pending| !pending.may_use_reserve).collect();
            let message = format!("{reason}; stop, kill, cancel and delete still work; nothing was done");
            self.reject(&rejected, &Refusal::no_space(message));
        }
        self.waiters.mark_sent(&mut batch);
        let Some(last) = batch.last().map(PendingEntry::n) else { return Ok(None) };
        self.quorum_loss.append_started();
        let mut backoff = RETRY_BACKOFF;
        let mut in_doubt = false;
        loop {
            if injected(Mutant::EarlyAnswer) {
                self.waiters.complete(batch.iter().map(|pending| (pending.n(), (0, Ok(Vec::new())))));
            }
            let now = Instant::now();
            let record =
                |pending: &PendingEntry| if in_doubt { pending.resend_bytes(now) } else { pending.bytes.clone() };
            let records: Vec<Bytes> = batch.iter().map(record).collect();
            let deadline = batch.iter().map(|pending| pending.deadline).filter(|deadline| *deadline > now).min();
            match append_until(&*self.log, records, deadline).await {
                Ok(()) => return Ok(Some(last)),
                Err(AppendError::Fatal(reason)) => return Err(EngineFailure::LogEnded(reason)),
                Err(AppendError::NotDone(reason)) if !in_doubt => {
                    self.reject(&batch, &Refusal::again(format!("busy: {reason}; nothing was done")));
                    return Ok(None);
                }
                Err(AppendError::Full(reason)) if !in_doubt => {
                    self.reject(&batch, &Refusal::no_space(format!("{reason}; nothing was done")));
                    return Ok(None);
                }
                Err(error) if injected(Mutant::UnknownIsRefused) => {
                    self.reject(&batch, &Refusal::again(format!("busy: {error}")));
                    return Ok(None);
                }
                Err(error) => {
                    blixard_util::warn!(%error, "the outcome of an append is unknown; retrying");
                    in_doubt = true;
                }
            }
            // The append may commit late, which makes the retry unnecessary.
            let seen = self.applied.wait_for(|n| *n >= last);
            if let Ok(result) = tokio::time::timeout(backoff.next_delay(), seen).await {
                let ended = |_| EngineFailure::Other(APPLIER_STOPPED.to_owned());
                return result.map(|_seen| Some(last)).map_err(ended);
            }
        }
    }

    fn reject(&self, batch: &[PendingEntry], refusal: &Refusal) {
        self.waiters.complete(batch.iter().map(|pending| (pending.n(), (0, Err(refusal.clone())))));
    }
}

/// Appends, but gives up at `deadline`. The log may still be waiting for a leader or a connection by then, and must not
/// go on to send an entry whose submitter has been told that it timed out.
async fn append_until(log: &dyn Log, records: Vec<Bytes>, deadline: Option<Instant>) -> Result<(), AppendError> {
    let Some(deadline) = deadline else { return log.append(records).await };
    let expired = |_elapsed| Err(AppendError::Unknown("an entry reached its deadline".to_owned()));
    tokio::time::timeout_at(deadline, log.append(records)).await.unwrap_or_else(expired)
}

/// Takes as many entries from the front as fit in one append, and at least one.
fn take_batch(waiting: &mut VecDeque<PendingEntry>) -> Vec<PendingEntry> {
    let mut batch = Vec::with_capacity(waiting.len());
    let mut size = 0;
    while let Some(next) = waiting.pop_front() {
        if size + next.bytes.len() > BATCH_BYTES_MAX && !batch.is_empty() {
            waiting.push_front(next);
            break;
        }
        size += next.bytes.len();
        batch.push(next);
    }
    batch
}
