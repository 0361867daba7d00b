//! Opens the engine: recovers the state, starts the tasks, and catches up with the cluster.

use super::{Engine, EngineArchive, EngineOptions, EngineShared, EngineTasks};
use crate::commit::appender::Appender;
use crate::commit::applier::Applier;
use crate::commit::divergence::DivergenceDetector;
use crate::commit::metrics::CommitMetrics;
use crate::commit::pending::{SubmissionQueue, Waiters};
use crate::commit::quorum_loss::QuorumLossDetector;
use crate::commit::recovery::{Recovered, recover};
use crate::commit::snapshots::{SnapshotScheduler, write_snapshots};
use crate::commit::speculative_apply::{BatchApplier, SpeculativeApply};
use crate::failure::EngineFailure;
use crate::storage::archive::{Archive, ArchiveOptions};
use crate::storage::audit;
use crate::storage::backup::BACKUPS_MAX;
use blixard_engine_log::feed::ReplicationFeed;
use blixard_engine_log::{CommitReceiver, Log, LogError, Watermark};
use blixard_engine_state::{NodeId, State};
use blixard_util::clock::HybridClock;
use blixard_util::task::{Task, TaskKind};
use futures::FutureExt;
use parking_lot::Mutex;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, watch};

static ENGINE: TaskKind = TaskKind::new("engine");

/// How long a starting node may go without progress while it catches up with the leader.
const CATCH_UP_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between attempts to catch up.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(200);

impl Engine {
    /// Opens the engine on a log: recovers the state and starts the tasks. `boot` counts this node's starts, and must
    /// be higher than in any earlier start.
    pub async fn open(
        log: Arc<dyn Log>,
        committed: CommitReceiver,
        clock: Arc<HybridClock>,
        node: NodeId,
        boot: u64,
    ) -> Result<Engine, LogError> {
        Self::open_with(log, committed, clock, node, boot, EngineOptions::default()).await
    }

    /// Like [`Engine::open`], with explicit options.
    pub async fn open_with(
        log: Arc<dyn Log>,
        committed: CommitReceiver,
        clock: Arc<HybridClock>,
        node: NodeId,
        boot: u64,
        options: EngineOptions,
    ) -> Result<Engine, LogError> {
        let (mut recorder, audit_reader, audit_writer) = audit::open(options.audit_dir.as_deref())
            .map_err(|error| LogError::Failed(format!("cannot open the audit trail: {error}")))?;
        let (failure_sender, failed) = watch::channel(None);
        let writing = audit_writer
            .start()
            .map_err(|error| LogError::Failed(format!("cannot start the audit trail's thread: {error}")))?;
        let audit_writer = supervise("audit trail", writing, failure_sender.clone());
        let archive = match &options.archive {
            EngineArchive::InMemory => Some(Archive::start(ArchiveOptions::default())),
            EngineArchive::Given(archive) => Some(archive.clone()),
            EngineArchive::None => None,
        };
        let Recovered { replica, view, snapshot, replayed, rules_raised, check } = recover(
            &log,
            (&mut recorder, &audit_reader),
            archive.as_ref(),
            node,
            options.entry_format,
            options.saved_events.as_deref(),
        )
        .await?;
        let mut stamp = options.stamp.clone();
        if let Some(stamp) = &mut stamp {
            stamp.raise(replica.state.rules().number()).map_err(|error| LogError::Failed(error.to_string()))?;
        }
        // In a cluster, the log may extend further than this node knows yet.
        if log.is_sole_replica() {
            recorder.rewind_to(replica.seq).await.map_err(LogError::Failed)?;
        }
        log.publish_after(replica.seq);
        let waiters = Arc::new(Waiters::default());
        let (submissions, queue) = SubmissionQueue::new(waiters.clone(), clock.clone(), node, boot);
        let (applied, applied_receiver) = watch::channel(0);
        let snapshot_requested = Arc::new(Notify::new());
        if rules_raised {
            snapshot_requested.notify_one();
        }
        let every = (options.snapshot_every_records, options.snapshot_every_bytes);
        let (snapshots, snapshot_requests) =
            SnapshotScheduler::new(every, snapshot, replayed, snapshot_requested.clone());
        let final_snapshot = snapshots.final_snapshot();
        let quorum_loss = Arc::new(QuorumLossDetector::default());
        let appender = Appender {
            queue,
            log: log.clone(),
            waiters: waiters.clone(),
            quorum_loss: quorum_loss.clone(),
            applied: applied_receiver,
        };
        let batch_applier = BatchApplier { node, boot, entry_format: options.entry_format, audit: recorder.clone() };
        let applier = Applier {
            replica,
            log: log.clone(),
            view: view.clone(),
            clock: clock.clone(),
            waiters,
            snapshots,
            archive: archive.clone(),
            batch_applier,
            speculative: SpeculativeApply::default(),
            replay_check: check,
            stamp,
            applied,
            divergence: DivergenceDetector::default(),
        };
        let tasks = EngineTasks {
            appender: supervise("appender", appender.run(), failure_sender.clone()),
            applier: supervise("applier", applier.run(committed), failure_sender.clone()),
            snapshots: supervise(
                "snapshots",
                write_snapshots(snapshot_requests, log.clone(), recorder, archive.clone()),
                failure_sender.clone(),
            ),
            _archive_watch: archive.clone().map(|archive| supervise("archive", archive.ended(), failure_sender)),
            audit_writer,
            final_snapshot,
        };
        let submissions = Mutex::new(Some(Arc::new(submissions)));
        let tasks = Mutex::new(Some(tasks));
        let backup_slots = Arc::new(Semaphore::new(BACKUPS_MAX));
        let feed = ReplicationFeed::new(log.clone());
        let shared = EngineShared {
            view,
            log,
            clock,
            submissions,
            quorum_loss,
            commit_metrics: CommitMetrics::default(),
            audit_reader,
            archive,
            options,
            feed,
            backup_slots,
            backup_copy_slots: Arc::new(Semaphore::new(BACKUPS_MAX)),
            snapshot_requested,
            failed,
            tasks,
        };
        let shared = Arc::new(shared);
        let engine = Engine { shared };
        engine.finish_open(node, boot).await?;
        Ok(engine)
    }

    /// Catches up with the cluster, if there is one, then resumes the clock from the log's latest timestamp.
    async fn finish_open(&self, node: NodeId, boot: u64) -> Result<(), LogError> {
        let shared = &self.shared;
        if !shared.log.is_sole_replica() {
            let newest = tokio::select! {
                reached = self.catch_up_at_start() => reached?,
                cause = self.failed() => return Err(self.to_log_error(cause)),
            };
            if let Some(Watermark { seq, .. }) =
                shared.log.watermark_at_open().filter(|watermark| watermark.seq > newest)
            {
                return Err(LogError::Failed(format!(
                    "the cluster's log ends at record {newest}, but records up to {seq} were acknowledged on this \
                     node: the other nodes have lost them"
                )));
            }
        }
        let state = self.state();
        check_boot(&state, node, boot)?;
        if let Some(archive) = &shared.archive {
            archive.settle().await.map_err(|cause| self.to_log_error(cause))?;
        }
        let newest = state.now().max(state.nodes.newest_timestamp(node).unwrap_or_default());
        shared.clock.resume(newest, state.plausible_downtime_ms());
        Ok(())
    }

    fn to_log_error(&self, cause: EngineFailure) -> LogError {
        match cause {
            EngineFailure::Diverged(detail) => LogError::Damaged {
                path: self.shared.log.path(),
                detail,
                advice: "it will be rebuilt from the other nodes".to_owned(),
            },
            EngineFailure::Version(detail) => LogError::Version { path: self.shared.log.path(), detail },
            EngineFailure::Archive(message) => LogError::Archive(message),
            other => LogError::Failed(other.to_string()),
        }
    }

    /// Catches up at startup, with retries, because the other nodes may be starting too.
    async fn catch_up_at_start(&self) -> Result<u64, LogError> {
        let mut deadline = tokio::time::Instant::now() + CATCH_UP_STALL_TIMEOUT;
        loop {
            let before = self.state().seq();
            let refusal = match self.catch_up(CATCH_UP_STALL_TIMEOUT).await {
                Ok(newest) => return Ok(newest),
                Err(refusal) => refusal,
            };
            let now = tokio::time::Instant::now();
            if self.shared.log.is_receiving_snapshot() || self.state().seq() != before {
                deadline = now + CATCH_UP_STALL_TIMEOUT;
            }
            if now >= deadline {
                return Err(LogError::Failed(refusal.message));
            }
            blixard_util::warn!(%refusal, "waiting for the other nodes");
            tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
        }
    }
}

/// Rejects a reused start number, whose entries would be mistaken for duplicates of old ones.
fn check_boot(state: &State, node: NodeId, boot: u64) -> Result<(), LogError> {
    match state.nodes.last_entry_of(node) {
        Some((last, _)) if last >= boot => Err(LogError::Copied {
            message: format!(
                "this data directory is out of date: it says that this is start {boot} of node {node}, but the log has \
             entries from start {last}. If another host is running a copy of it, stop that one. Then remove the node \
             and let this host join again; a worker or a single node can instead continue once {last} is written to \
             the file 'boot' in its data directory"
            ),
            last_boot: last,
            has_disks: state.vms.count_on(node) > 0 || state.volumes.on_node(node).next().is_some(),
        }),
        _ => Ok(()),
    }
}

/// Spawns an engine task. If it fails or panics, the engine fails.
fn supervise<E: Into<EngineFailure>>(
    name: &'static str,
    task: impl Future<Output = Result<(), E>> + Send + 'static,
    failure_sender: watch::Sender<Option<EngineFailure>>,
) -> Task<()> {
    ENGINE.spawn(async move {
        let reason = match AssertUnwindSafe(task).catch_unwind().await {
            Ok(Ok(())) => return,
            Ok(Err(cause)) => match cause.into() {
                EngineFailure::Other(cause) => EngineFailure::Other(format!("the {name} failed: {cause}")),
                known => known,
            },
            Err(_panic) => EngineFailure::Other(format!("the {name} panicked; see the daemon's log")),
        };
        ENGINE.record_failure(&format!("{name}: {reason}"));
        failure_sender.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(reason);
            first
        });
    })
}
