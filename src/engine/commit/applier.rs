//! The apply loop of the replicated state machine: applies committed records in order, and publishes the results.
//!
//! The effects of each batch happen in this order:
//!
//! 1. Write the durable watermark, so that a later loss of records is detected.
//! 2. Queue the archive's records, so that a reader who sees the new state also waits for them.
//! 3. Publish the view to readers, and wake the watchers.
//! 4. Reply to the submitters.
//! 5. Do the background work: audit lines and snapshots.

use super::divergence::DivergenceDetector;
use super::pending::{Receipt, Waiters, outcome_unknown};
use super::replay_check::ReplayCheck;
use super::snapshots::SnapshotScheduler;
use super::speculative_apply::{AppliedBatch, BatchApplier, RecordCheckpoint, SpeculativeApply};
use super::view::View;
use crate::failure::EngineFailure;
use crate::storage::archive::Archive;
use crate::storage::format_stamp::FormatStamp;
use crate::storage::replica::{ReplayError, Replica, consistency_checksum};
use blixard_engine_log::{CommitReceiver, Log, Record};
use blixard_engine_state::{EntryId, event};
use blixard_util::clock::HybridClock;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The target number of records per batch. Readers see each batch atomically.
pub(super) const APPLY_BATCH_MAX: usize = 256;
/// How long an announced record may take to become readable. A snapshot can end in the middle of a log entry, which
/// arrives after it.
const READABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling interval for such a record.
const READABLE_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The delay before a failed log read is retried.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(crate) struct Applier {
    pub(crate) replica: Replica,
    pub(crate) log: Arc<dyn Log>,
    pub(crate) view: Arc<View>,
    pub(crate) clock: Arc<HybridClock>,
    pub(crate) waiters: Arc<Waiters>,
    pub(crate) snapshots: SnapshotScheduler,
    /// None on a worker.
    pub(crate) archive: Option<Archive>,
    pub(crate) batch_applier: BatchApplier,
    pub(crate) speculative: SpeculativeApply,
    /// Checks that replay reproduces the records and results that the previous run acknowledged. `None` once replay has
    /// caught up.
    pub(crate) replay_check: Option<ReplayCheck>,
    /// The stamp of the data directory, if there is a directory.
    pub(crate) stamp: Option<FormatStamp>,
    /// The highest `n` of this node and boot that has been applied.
    pub(crate) applied: watch::Sender<u64>,
    /// Detects divergence from other nodes' replicas.
    pub(crate) divergence: DivergenceDetector,
}

/// The result of one attempt to read missed records.
enum CatchUp {
    Advanced,
    Stalled { reason: String, retry_delay: Duration },
}

impl Applier {
    /// Runs until the log ends, which is always a failure: the engine drops this task before it closes the log.
    pub(crate) async fn run(mut self, mut committed: CommitReceiver) -> Result<(), EngineFailure> {
        let mut records = Vec::with_capacity(APPLY_BATCH_MAX);
        let mut uncommitted = committed.precommit();
        loop {
            let is_open = tokio::select! {
                biased;
                () = self.snapshots.await_request(), if self.replay_check.is_none() => {
                    self.snapshots.snapshot_if_due(&self.replica);
                    continue;
                }
                is_open = committed.receive(&mut records, APPLY_BATCH_MAX) => is_open,
                // Records that are written but not committed are applied ahead, while the commit is on its way.
                Some(written) = uncommitted.recv() => {
                    self.speculative.speculate(&self.batch_applier, &self.replica, written);
                    continue;
                }
            };
            if !is_open {
                return Err(EngineFailure::LogEnded("its stream of records was closed".to_owned()));
            }
            self.apply_received(&records).await?;
            records.clear();
            // The channel drops records when it is full, and no later record may come to reveal the gap.
            if let Some(newest) = committed.newest_when_empty()
                && newest > self.replica.seq
            {
                self.catch_up(newest).await?;
            }
        }
    }

    /// Applies received records, skipping duplicates and reading any gaps from the log.
    async fn apply_received(&mut self, records: &[Record]) -> Result<(), EngineFailure> {
        let mut rest = records;
        loop {
            let duplicates = rest.iter().take_while(|record| record.seq <= self.replica.seq).count();
            rest = rest.get(duplicates..).unwrap_or_default();
            let Some(first) = rest.first() else { return Ok(()) };
            if first.seq > self.replica.seq + 1 {
                self.catch_up(first.seq - 1).await?;
                continue;
            }
            let count = rest.iter().zip(first.seq..).take_while(|(record, seq)| record.seq == *seq).count();
            let (consecutive, after_gap) = rest.split_at_checked(count).unwrap_or((rest, &[]));
            self.apply_consecutive(consecutive).await?;
            rest = after_gap;
        }
    }

    /// Reads and applies the records that overflowed the channel, up to and including `upto`.
    async fn catch_up(&mut self, upto: u64) -> Result<(), EngineFailure> {
        blixard_util::debug!(from = self.replica.seq, upto, "reading missed records from the log");
        let mut deadline = Instant::now() + READABLE_TIMEOUT;
        while self.replica.seq < upto {
            let after = self.replica.seq;
            match self.apply_from_log().await? {
                CatchUp::Advanced => deadline = Instant::now() + READABLE_TIMEOUT,
                CatchUp::Stalled { reason, .. } if Instant::now() > deadline => {
                    return Err(EngineFailure::Other(format!("record {}: {reason}", after + 1)));
                }
                CatchUp::Stalled { retry_delay, .. } => tokio::time::sleep(retry_delay).await,
            }
        }
        Ok(())
    }

    /// Applies the next batch of the log, or the log's snapshot if that batch has been compacted.
    async fn apply_from_log(&mut self) -> Result<CatchUp, EngineFailure> {
        let records = match self.log.read(self.replica.seq, APPLY_BATCH_MAX).await {
            Ok(records) => records,
            Err(error) => {
                // If this node was away for long, the records may have been compacted into a snapshot.
                if self.install_snapshot().await.map_err(|reason| format!("{error} ({reason})"))? {
                    return Ok(CatchUp::Advanced);
                }
                // A worker may have asked one member for the records and another for the snapshot. The second member
                // still has the records, so a retry can succeed.
                let reason = format!("{error} (there is no newer snapshot)");
                return Ok(CatchUp::Stalled { reason, retry_delay: READ_RETRY_DELAY });
            }
        };
        if records.is_empty() {
            // The record is in a log entry that is not applied here yet. There is no event to wait for, so poll.
            let reason = "it was announced but is not in the log".to_owned();
            return Ok(CatchUp::Stalled { reason, retry_delay: READABLE_POLL_INTERVAL });
        }
        self.apply_consecutive(&records).await?;
        Ok(CatchUp::Advanced)
    }

    /// Installs the log's newest snapshot. Returns false if it is no newer than the replica.
    async fn install_snapshot(&mut self) -> Result<bool, String> {
        let snapshot = self.log.snapshot().await.map_err(|error| error.to_string())?;
        let Some(snapshot) = snapshot.filter(|snapshot| snapshot.seq > self.replica.seq) else { return Ok(false) };
        let replica = Replica::from_snapshot(&snapshot).map_err(|error| error.to_string())?;
        blixard_util::info!(
            from = self.replica.seq,
            to = replica.seq,
            "installing a snapshot: the records before it have been compacted"
        );
        self.replica = replica;
        // The records that the check still expects are inside the snapshot, and will not be replayed.
        if self.replay_check.as_ref().is_some_and(|check| check.end() <= self.replica.seq) {
            self.replay_check = None;
        }
        self.record_progress()?;
        if let Some(archive) = &self.archive {
            archive.resume(&self.replica);
        }
        let Replica { state, seq, digest, .. } = &self.replica;
        self.record_apply_time();
        self.view.publish_snapshot(state.clone(), *digest, *seq);
        self.view.notify_watchers(*seq);
        if let Some((boot, n)) = state.nodes.last_entry_of(self.batch_applier.node)
            && boot == self.batch_applier.boot
        {
            self.complete_as_unknown(n);
        }
        Ok(true)
    }

    /// Completes this node's entries up to `n` with an unknown outcome: they are in the snapshot, which does not keep
    /// their results.
    fn complete_as_unknown(&self, n: u64) {
        let BatchApplier { node, boot, .. } = self.batch_applier;
        let reason = "the node was behind, and received a snapshot that includes the command";
        let receipt = |n| (n, Receipt::failed(outcome_unknown(EntryId { node, boot, n }, reason)));
        self.waiters.complete(self.waiters.waiting_up_to(n).into_iter().map(receipt));
        self.applied.send_replace(n);
    }

    /// Checks replay against the watermark. The watermark does not move until all acknowledged records have been
    /// replayed.
    fn check_watermark(&mut self, checkpoint: &RecordCheckpoint) -> Result<(), EngineFailure> {
        ReplayCheck::advance(&mut self.replay_check, checkpoint).map_err(|mismatch| match mismatch {
            ReplayError::Damaged(detail) => EngineFailure::Diverged(detail),
            ReplayError::Version(detail) => EngineFailure::Version(detail),
        })
    }

    /// Call it before the replica's state is published, so that no reader finds a change without its time.
    fn record_apply_time(&self) {
        let (published_seq, state) = (self.view.state().seq(), &self.replica.state);
        if state.last_changed_seq() > published_seq
            && let Ok(now) = self.clock.peek()
        {
            self.view.apply_times.record(published_seq, state.seq(), now.millis());
        }
    }

    /// Writes the stamp and the watermark. Both must be written before the new state is visible.
    fn record_progress(&mut self) -> Result<(), String> {
        if let Some(stamp) = &mut self.stamp {
            stamp.raise(self.replica.state.rules().number()).map_err(|error| error.to_string())?;
        }
        if self.replay_check.is_none() {
            self.log.store_watermark(self.replica.watermark()).map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// Compares other nodes' consistency checksums with this node's.
    fn check_divergence(&mut self, checkpoint: &RecordCheckpoint) -> Result<(), EngineFailure> {
        self.divergence.record_local(consistency_checksum(checkpoint.seq, &checkpoint.digest));
        for (node, claim) in checkpoint.claims.iter().filter(|(node, _)| *node != self.batch_applier.node) {
            self.divergence.record_remote(*node, *claim);
            self.divergence.check(&self.replica.state, self.batch_applier.node).map_err(EngineFailure::Diverged)?;
        }
        Ok(())
    }

    /// Applies consecutive records, reusing speculative results where possible, and publishes them.
    async fn apply_consecutive(&mut self, records: &[Record]) -> Result<(), EngineFailure> {
        let mut rest = records;
        while !rest.is_empty() {
            let (count, batch) = match self.speculative.take(&self.replica, rest) {
                Some(speculated) => speculated,
                None => (rest.len(), self.batch_applier.apply(&self.replica, rest)?),
            };
            let (applied, later) = rest.split_at_checked(count).unwrap_or((rest, &[]));
            self.publish_batch(applied, batch).await?;
            rest = later;
        }
        Ok(())
    }

    /// Carries out the effects of a batch, in the order that the module's comment gives.
    async fn publish_batch(&mut self, records: &[Record], batch: AppliedBatch) -> Result<(), EngineFailure> {
        let AppliedBatch { replica, checkpoints, events, results, audit_lines, archive_steps } = batch;
        let mut newest_replica = self.snapshots.lock_newest().await;
        self.replica = replica;
        for checkpoint in &checkpoints {
            self.check_watermark(checkpoint)?;
            self.check_divergence(checkpoint)?;
        }
        self.record_progress()?;
        if event::has_rules_raise(&events) {
            self.snapshots.request();
        }

        let Replica { state, seq, digest, .. } = &self.replica;
        if let Some(archive) = &self.archive {
            archive.push(archive_steps, state, self.replay_check.is_none());
        }
        self.record_apply_time();
        self.view.publish(state.clone(), *digest, events);
        self.view.notify_watchers(*seq);

        let newest_own = results.last().map(|(n, _)| *n);
        self.waiters.complete(results);
        if let Some(n) = newest_own {
            self.applied.send_replace(n);
        }

        self.batch_applier.audit.record(audit_lines).await?;
        self.snapshots.count(records);
        // A snapshot would make the decisions of an unverified replay permanent.
        if self.replay_check.is_none() {
            *newest_replica = Some(self.replica.clone());
            self.snapshots.snapshot_if_due(&self.replica);
        }
        drop(newest_replica);
        // Backpressure: the archive's queue is bounded.
        if let Some(archive) = &self.archive {
            archive.wait_for_room().await;
        }
        Ok(())
    }
}
