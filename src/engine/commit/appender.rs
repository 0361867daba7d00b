//! The appender: drains the submission queue into the log in batches, with one append in flight at a time.
//!
//! Invariant: an append with an unknown outcome is retried, with the same entries or their abort records, before
//! anything newer is sent. The state machine applies each entry only once, so retrying is safe. Moving on without
//! knowing the outcome could reorder entries.

use super::group_commit::GroupCommit;
use super::pending::{PendingEntry, Receipt, Waiters};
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

pub(crate) struct Appender {
    pub(crate) queue: mpsc::Receiver<PendingEntry>,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) quorum_loss: Arc<QuorumLossDetector>,
    /// The highest `n` of this node and boot that has been applied.
    pub(crate) applied: watch::Receiver<u64>,
}

enum BatchOutcome {
    /// `last` is the number of the batch's last entry.
    Committed { last: u64 },
    /// No entry is in the log, and every submitter has been told so.
    Rejected,
}

impl Appender {
    /// Runs until the queue is closed and empty, or the log fails.
    pub(crate) async fn run(mut self) -> Result<(), EngineFailure> {
        let mut received = Vec::with_capacity(BATCH_RECORDS_MAX);
        let mut group_commit = GroupCommit::new();
        let mut newest_committed = 0;
        while self.queue.recv_many(&mut received, BATCH_RECORDS_MAX).await > 0 {
            group_commit.linger(&mut self.queue, &mut received, self.waiters.take_peak()).await;
            let started = Instant::now();
            let mut waiting: VecDeque<PendingEntry> = received.drain(..).collect();
            while !waiting.is_empty() {
                let batch = take_batch(&mut waiting);
                if let BatchOutcome::Committed { last } = self.append_batch(batch).await? {
                    newest_committed = last;
                    self.quorum_loss.append_committed();
                }
            }
            group_commit.appended(started);
        }
        // On shutdown, wait until the submitters of the last append have their results.
        self.wait_until_applied(newest_committed).await
    }

    /// Appends one batch, and retries until its outcome is known.
    async fn append_batch(&mut self, mut batch: Vec<PendingEntry>) -> Result<BatchOutcome, EngineFailure> {
        if let Some(reason) = self.log.disk_full_message() {
            let rejected: Vec<PendingEntry> = batch.extract_if(.., |pending| !pending.may_use_reserve).collect();
            let message = format!("{reason}; stop, kill, cancel and delete still work; nothing was done");
            self.reject(&rejected, &Refusal::no_space(message));
        }
        self.waiters.mark_sent(&mut batch);
        // The full disk and the entries' deadlines may have emptied the batch.
        let Some(last) = batch.last().map(PendingEntry::n) else { return Ok(BatchOutcome::Rejected) };
        self.quorum_loss.append_started();

        let mut backoff = RETRY_BACKOFF;
        // Once an attempt may have reached the log, a later refusal no longer proves that nothing was done.
        let mut is_in_doubt = false;
        loop {
            if injected(Mutant::EarlyAnswer) {
                self.waiters.complete(batch.iter().map(|pending| (pending.n(), Receipt::applied(Ok(Vec::new())))));
            }
            let now = Instant::now();
            let records = if is_in_doubt {
                batch.iter().map(|pending| pending.resend_bytes(now)).collect()
            } else {
                batch.iter().map(|pending| pending.bytes.clone()).collect()
            };
            let next_deadline = batch.iter().map(|pending| pending.deadline).filter(|deadline| *deadline > now).min();
            let refusal = match append_until(&*self.log, records, next_deadline).await {
                Ok(()) => return Ok(BatchOutcome::Committed { last }),
                Err(AppendError::Fatal(reason)) => return Err(EngineFailure::LogEnded(reason)),
                Err(AppendError::NotDone(reason)) if !is_in_doubt => {
                    Refusal::again(format!("busy: {reason}; nothing was done"))
                }
                Err(AppendError::Full(reason)) if !is_in_doubt => {
                    Refusal::no_space(format!("{reason}; nothing was done"))
                }
                Err(error) if injected(Mutant::UnknownIsRefused) => Refusal::again(format!("busy: {error}")),
                Err(error) => {
                    blixard_util::warn!(%error, "the outcome of an append is unknown; retrying");
                    is_in_doubt = true;
                    // The append may commit during the delay, which makes the retry unnecessary.
                    match tokio::time::timeout(backoff.next_delay(), self.wait_until_applied(last)).await {
                        Ok(applied) => return applied.map(|()| BatchOutcome::Committed { last }),
                        Err(_elapsed) => continue,
                    }
                }
            };
            self.reject(&batch, &refusal);
            return Ok(BatchOutcome::Rejected);
        }
    }

    /// Waits until the applier has reached this node's entry `n`.
    async fn wait_until_applied(&mut self, n: u64) -> Result<(), EngineFailure> {
        match self.applied.wait_for(|applied| *applied >= n).await {
            Ok(_) => Ok(()),
            Err(_closed) => Err(EngineFailure::Other("the applier has stopped".to_owned())),
        }
    }

    fn reject(&self, batch: &[PendingEntry], refusal: &Refusal) {
        self.waiters.complete(batch.iter().map(|pending| (pending.n(), Receipt::failed(refusal.clone()))));
    }
}

/// Appends, but gives up at `deadline`. The log may still be waiting for a leader or a connection by then, and must not
/// go on to send an entry whose submitter has been told that it timed out.
async fn append_until(log: &dyn Log, records: Vec<Bytes>, deadline: Option<Instant>) -> Result<(), AppendError> {
    let Some(deadline) = deadline else { return log.append(records).await };
    match tokio::time::timeout_at(deadline, log.append(records)).await {
        Ok(appended) => appended,
        Err(_elapsed) => Err(AppendError::Unknown("an entry reached its deadline".to_owned())),
    }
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
