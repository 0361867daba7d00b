//! The engine's handle: what the tree and the agent hold. Submit, look, wait for news.

use super::commit::appender::Appender;
use super::commit::applier::Applier;
use super::commit::change_watch::ChangeWatch;
use super::commit::divergence::DivergenceDetector;
use super::commit::pending::{Applied, SubmissionQueue, Waiters};
use super::commit::recovery::{Recovered, recover};
use super::commit::snapshots::{FinalSnapshot, SnapshotScheduler, write_snapshots};
use super::commit::speculative_apply::{BatchApplier, SpeculativeApply};
use super::commit::view::{Events, View};
use super::failure::EngineFailure;
use super::log::feed::{FeedResponse, ReplicationFeed};
use super::log::{AppendError, CommitReceiver, Health, Log, LogError, Watermark};
use super::state::{Command, ConsistencyChecksum, ENTRY_FORMAT, NodeId, Principal, Reply, State};
use super::storage::audit;
use super::storage::audit::{AuditLines, AuditReader};
use super::storage::backup;
use super::storage::backup::BACKUPS_MAX;
use super::storage::format_stamp::FormatStamp;
use crate::text::Refusal;
use crate::util::chunk_stream::ChunkReader;
use crate::util::clock::{ClockError, HybridClock, HybridTime};
use crate::util::mutants::{Mutant, injected};
use futures::FutureExt;
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

/// How the engine is set.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// How long a submitter waits for a place in the queue and then for the outcome, together.
    pub submit_timeout: Duration,
    /// A snapshot is due after so many records, or so many bytes of records, whichever comes first; of a large state later.
    pub snapshot_every_records: u64,
    /// See [`EngineOptions::snapshot_every_records`].
    pub snapshot_every_bytes: u64,
    /// The folder of the audit trail; None keeps a short one in memory.
    pub audit_dir: Option<PathBuf>,
    /// The newest format of entries that this node reads: [`ENTRY_FORMAT`], unless it stands for an older release.
    pub entry_format: u8,
    /// The stamp of the data directory, which follows the rules in force.
    pub stamp: Option<FormatStamp>,
    /// Whether closing writes a snapshot, so that the next release has no entries of this one to replay.
    pub snapshot_at_close: bool,
    /// The file that keeps the recent events across a clean stop.
    pub saved_events: Option<std::path::PathBuf>,
}

impl Default for EngineOptions {
    /// Ten seconds: longer than an election takes, shorter than people wait. Snapshots often enough that a start replays for
    /// a second at most and the log stays small.
    fn default() -> Self {
        EngineOptions {
            submit_timeout: Duration::from_secs(10),
            snapshot_every_records: 70_000,
            snapshot_every_bytes: 16 * 1024 * 1024,
            audit_dir: None,
            entry_format: ENTRY_FORMAT,
            stamp: None,
            snapshot_at_close: false,
            saved_events: None,
        }
    }
}

/// How long a node of a cluster may hear nothing new at its start, once there is a leader, before it has come as far as the others are.
const CATCH_UP_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two tries.
const CATCH_UP_RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long closing waits for what has been submitted to be appended and applied.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long closing waits for its snapshot. The service unit allows 60 s for the whole stop.
const FINAL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a reader waits for the audit trail to have what is applied.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The handle; a clone is the same engine. When the last one is dropped, the engine's tasks end.
#[derive(Debug, Clone)]
pub struct Engine {
    shared: Arc<EngineShared>,
}

struct EngineShared {
    view: Arc<View>,
    log: Arc<dyn Log>,
    clock: Arc<HybridClock>,
    /// None once closed.
    submissions: Mutex<Option<Arc<SubmissionQueue>>>,
    audit_reader: AuditReader,
    options: EngineOptions,
    /// For those that follow the log.
    feed: ReplicationFeed,
    /// A place for each backup that is being read.
    backup_slots: Arc<Semaphore>,
    /// A snapshot is wanted with the next entry.
    snapshot_requested: Arc<AtomicBool>,
    failed: watch::Receiver<Option<EngineFailure>>,
    /// None once closed.
    tasks: Mutex<Option<EngineTasks>>,
}

/// What runs; each ends when its handle is dropped.
struct EngineTasks {
    appender: AbortOnDropHandle<()>,
    applier: AbortOnDropHandle<()>,
    snapshots: AbortOnDropHandle<()>,
    audit_writer: AbortOnDropHandle<()>,
    final_snapshot: FinalSnapshot,
}

impl std::fmt::Debug for EngineShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("log", &self.log.path()).finish_non_exhaustive()
    }
}

impl Engine {
    /// Opens the engine over a log: recovers the state and starts the tasks. `boot` counts this node's starts and must be
    /// higher than that of any earlier start.
    pub async fn open(
        log: Arc<dyn Log>,
        committed: CommitReceiver,
        clock: Arc<HybridClock>,
        node: NodeId,
        boot: u64,
    ) -> Result<Engine, LogError> {
        Self::open_with(log, committed, clock, node, boot, EngineOptions::default()).await
    }

    /// As [`Engine::open`], with other settings.
    pub async fn open_with(
        log: Arc<dyn Log>,
        committed: CommitReceiver,
        clock: Arc<HybridClock>,
        node: NodeId,
        boot: u64,
        options: EngineOptions,
    ) -> Result<Engine, LogError> {
        let (mut recorder, audit_reader, audit_writer) = audit::open(options.audit_dir.as_deref())
            .map_err(|error| LogError::Failed(format!("the audit trail can't be opened: {error}")))?;
        let (failure_sender, failed) = watch::channel(None);
        let writing = audit_writer
            .start()
            .map_err(|error| LogError::Failed(format!("the audit trail has no thread: {error}")))?;
        let audit_writer = supervise("audit trail", writing, failure_sender.clone());
        let Recovered { replica, view, snapshot, replayed, rules_raised, check } =
            recover(&*log, (&recorder, &audit_reader), node, options.entry_format, options.saved_events.as_deref())
                .await?;
        let mut stamp = options.stamp.clone();
        if let Some(stamp) = &mut stamp {
            stamp.raise(replica.state.rules()).map_err(|error| LogError::Failed(error.to_string()))?;
        }
        // In a cluster the log may reach further than this node knows yet.
        if log.is_sole_replica() {
            recorder.rewind_to(replica.seq).await.map_err(LogError::Failed)?;
        }
        log.publish_after(replica.seq);
        let waiters = Arc::new(Waiters::default());
        let (submissions, queue) = SubmissionQueue::new(waiters.clone(), clock.clone(), node, boot);
        let (applied, applied_receiver) = watch::channel(0);
        let snapshot_requested = Arc::new(AtomicBool::new(rules_raised));
        let every = (options.snapshot_every_records, options.snapshot_every_bytes);
        let (snapshots, snapshot_requests) =
            SnapshotScheduler::new(every, snapshot, replayed, snapshot_requested.clone());
        let final_snapshot = snapshots.final_snapshot();
        let appender = Appender { queue, log: log.clone(), waiters: waiters.clone(), applied: applied_receiver };
        let batch_applier = BatchApplier { node, boot, entry_format: options.entry_format, audit: recorder.clone() };
        let applier = Applier {
            replica,
            log: log.clone(),
            view: view.clone(),
            waiters,
            snapshots,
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
                write_snapshots(snapshot_requests, log.clone(), recorder),
                failure_sender,
            ),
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
            audit_reader,
            options,
            feed,
            backup_slots,
            snapshot_requested,
            failed,
            tasks,
        };
        let shared = Arc::new(shared);
        let engine = Engine { shared };
        engine.finish_open(node, boot).await?;
        Ok(engine)
    }

    /// In a cluster, first comes as far as the others are; then the clock goes on from what the log has.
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
                    "the cluster's log ends at record {newest}, but records up to {seq} were acknowledged on this node: the others \
                     have lost them"
                )));
            }
        }
        let state = self.state();
        check_boot(&state, node, boot)?;
        shared.clock.resume(state.now());
        if let Some(newest) = state.newest_timestamp(node) {
            shared.clock.resume(newest);
        }
        Ok(())
    }

    /// Submits one transaction and waits for its outcome: when this returns `Ok`, the commands are durable, have taken effect, and
    /// [`Engine::state`] shows it. Dropping the future does not take the commands back.
    ///
    /// Refusals of the engine's own: EAGAIN and ENOSPC when nothing was done; ETIMEDOUT, with the entry's id, when it is
    /// not known what became of it.
    pub async fn submit(&self, by: Principal, commands: Vec<Command>) -> Result<Vec<Reply>, Refusal> {
        let (_seq, outcome) = self.submit_entry(by, commands).await?;
        outcome
    }

    async fn submit_entry(&self, by: Principal, commands: Vec<Command>) -> Result<Applied, Refusal> {
        check_formats(&self.state(), &commands)?;
        let submissions = self.shared.submissions.lock().unwrap_or_else(PoisonError::into_inner).clone();
        match submissions {
            Some(submissions) => submissions.submit(by, commands, self.shared.options.submit_timeout).await,
            None => Err(Refusal::again("busy: the node is going down; nothing was done")),
        }
    }

    /// The newest state. Keep it as long as you like: it never changes, and writers go on beside it.
    pub fn state(&self) -> Arc<State> {
        self.shared.view.state()
    }

    /// What is in the log after a record: at most `max` records, or the snapshot if they have been cut.
    ///
    /// # Errors
    /// EIO: the log can't be read.
    pub async fn log_after(&self, after: u64, max: usize) -> Result<FeedResponse, Refusal> {
        let page = self.shared.feed.read_after(after, max).await;
        page.map_err(|error| Refusal::fault(format!("the log can't be read: {error}")))
    }

    /// How long ago something was applied here last.
    pub fn age(&self) -> Duration {
        self.shared.view.age()
    }

    /// Up to where this node has applied the log, and what came of it.
    pub fn claim(&self) -> ConsistencyChecksum {
        self.shared.view.claim()
    }

    /// A hash over everything that was decided up to the entry `seq`, in hexadecimal, if that is the newest that was applied: the same on
    /// all nodes, or one of them has gone wrong.
    pub fn digest_of(&self, seq: u64) -> Option<String> {
        self.shared.view.digest_of(seq).map(|digest| digest.iter().map(|byte| format!("{byte:02x}")).collect())
    }

    /// What this node's own hybrid clock shows; it goes on while nothing is submitted.
    ///
    /// # Errors
    /// The clock of the machine can't be read.
    pub fn time(&self) -> Result<HybridTime, ClockError> {
        self.shared.clock.peek()
    }

    /// Why users can write nothing through this node, for want of room on its disk: a sentence.
    pub fn disk_full_reason(&self) -> Option<String> {
        self.shared.log.disk_full_message()
    }

    /// What the clock of the node that leads shows while it is asked, in milliseconds since the Unix epoch. None: nobody else leads.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn leader_clock(&self) -> Result<Option<u64>, AppendError> {
        self.shared.log.leader_clock().await
    }

    /// The number of the newest applied entry; wakes at each change.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.view.changes()
    }

    /// As [`Engine::changes`], for who looks at the whole state and need not be woken by each entry of many.
    pub fn coalesced_changes(&self) -> ChangeWatch {
        ChangeWatch::new(self.changes())
    }

    /// What happened after the entry `seq`: at most `max` events, and the rest of the last one's entry. Go on with the
    /// last event's `seq`.
    pub fn events_after(&self, seq: u64, max: usize) -> Events {
        self.shared.view.events_after(seq, max)
    }

    /// Returns when this node has applied everything that was committed anywhere before the call: up to which entry that is. It
    /// asks the leader, and puts nothing into the log.
    ///
    /// # Errors
    /// EAGAIN: no majority has answered in time.
    pub async fn sync(&self) -> Result<u64, Refusal> {
        self.catch_up(self.shared.options.submit_timeout).await
    }

    fn to_log_error(&self, cause: EngineFailure) -> LogError {
        match cause {
            EngineFailure::Diverged(detail) => LogError::Damaged {
                path: self.shared.log.path(),
                detail,
                advice: "it is made anew from the others".to_owned(),
            },
            EngineFailure::Version(detail) => LogError::Version { path: self.shared.log.path(), detail },
            other => LogError::Failed(other.to_string()),
        }
    }

    /// Those who lead may be starting as well.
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
            tracing::warn!(%refusal, "waiting for the others");
            tokio::time::sleep(CATCH_UP_RETRY_DELAY).await;
        }
    }

    async fn catch_up(&self, timeout: Duration) -> Result<u64, Refusal> {
        if injected(Mutant::StaleSync) {
            return Ok(self.state().seq());
        }
        let catching_up = async {
            let newest = self.shared.log.newest().await;
            let newest = newest.map_err(|error| Refusal::again(format!("busy: no quorum: {error}")))?;
            let mut changes = self.changes();
            let reached = changes.wait_for(|seq| *seq >= newest).await;
            reached.map(drop).map_err(|_ended| Refusal::again("busy: the node is going down"))?;
            Ok(newest)
        };
        let timed_out = |_| {
            Refusal::again(format!("busy: no quorum: nothing was heard of the leader within {} s", timeout.as_secs()))
        };
        tokio::time::timeout(timeout, catching_up).await.map_err(timed_out)?
    }

    /// How the log is at this moment, as far as this node knows.
    pub fn health(&self) -> Health {
        self.shared.log.health()
    }

    /// Waits until the engine can't go on, and says why. The process must end then: what is in the log is safe, and a new start
    /// finds it. Never returns after [`Engine::close`].
    pub async fn failed(&self) -> EngineFailure {
        let mut failed = self.shared.failed.clone();
        let reason = match failed.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone(),
            Err(_closed) => None,
        };
        match reason {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }

    /// The engine's own tasks, and whether each still runs; none when it is closed. One that ends is the engine's end.
    pub fn tasks(&self) -> Vec<(&'static str, bool)> {
        let tasks = self.shared.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(EngineTasks { appender, applier, snapshots, audit_writer, .. }) = &*tasks else { return Vec::new() };
        [("appender", appender), ("applier", applier), ("snapshots", snapshots), ("audit", audit_writer)]
            .map(|(name, task)| (name, !task.is_finished()))
            .to_vec()
    }

    /// The audit trail after the entry `seq`: at most `max` lines, up to what [`Engine::state`] shows now.
    pub async fn audit_after(&self, seq: u64, max: usize) -> Result<AuditLines, Refusal> {
        let applied = *self.shared.view.changes().borrow();
        match tokio::time::timeout(AUDIT_TIMEOUT, self.shared.audit_reader.read_after(seq, max, applied)).await {
            Ok(lines) => lines.map_err(|error| Refusal::fault(format!("invalid answer from the disk: {error}"))),
            Err(_elapsed) => Err(Refusal::again("busy: the audit trail is being written; try again")),
        }
    }

    /// Has a snapshot of the state written with the next entry, which the next renewal of a lease is at the latest, and the log cut behind the one
    /// before it: on this node alone.
    pub fn snapshot(&self) {
        self.shared.snapshot_requested.store(true, Ordering::Relaxed);
    }

    /// Begins to read a backup of what [`Engine::state`] shows now.
    ///
    /// # Errors
    /// EBUSY: as many are being read as can be at a time.
    pub fn backup(&self) -> Result<ChunkReader, Refusal> {
        let slot = self.shared.backup_slots.clone().try_acquire_owned().map_err(|_none| {
            Refusal::busy(format!(
                "busy: {BACKUPS_MAX} backups are being read from this node, which is the most: try again"
            ))
        })?;
        Ok(backup::stream(self.state(), slot))
    }

    /// Ends it: takes no more submissions, lets those that are in the queue come through, closes the log. Bounded in time.
    pub async fn close(&self) {
        self.close_with(async {}).await;
    }

    /// The same, and ends what brings the log here: when the queue has come through, which it can't without that, and before the log is closed.
    pub async fn close_with(&self, stop_transport: impl Future<Output = ()>) {
        // The queue ends when its last sender goes: submitters that are waiting for a place keep it open until they have it.
        self.shared.submissions.lock().unwrap_or_else(PoisonError::into_inner).take();
        let tasks = self.shared.tasks.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(EngineTasks { appender, applier, snapshots, audit_writer, final_snapshot }) = tasks else {
            return stop_transport.await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, appender).await.is_err() {
            tracing::warn!("closing with commands still on their way; the next start will show what became of them");
        }
        stop_transport.await;
        drop(applier);
        self.stop_snapshots(snapshots, final_snapshot).await;
        self.save_events().await;
        // It ends when the tasks that record are gone, and has written everything by then.
        if tokio::time::timeout(CLOSE_TIMEOUT, audit_writer).await.is_err() {
            tracing::warn!("closing before the audit trail was written; the next start adds what is missing");
        }
        self.shared.log.close().await;
    }

    async fn save_events(&self) {
        let Some(path) = self.shared.options.saved_events.clone() else { return };
        let events = self.shared.view.save_events();
        let written =
            tokio::time::timeout(CLOSE_TIMEOUT, crate::util::blocking::run(move || events.write(&path))).await;
        if !matches!(written, Ok(Ok(Ok(())))) {
            tracing::warn!(?written, "cannot save the recent events; streams will not resume across this restart");
        }
    }

    /// Ends the snapshot task, after a last snapshot if this is a clean stop.
    async fn stop_snapshots(&self, task: AbortOnDropHandle<()>, final_snapshot: FinalSnapshot) {
        if !self.shared.options.snapshot_at_close || self.shared.failed.borrow().is_some() {
            return;
        }
        let written = async {
            final_snapshot.request().await;
            task.await
        };
        if tokio::time::timeout(FINAL_SNAPSHOT_TIMEOUT, written).await.is_err() {
            tracing::warn!("closing without a final snapshot; the next start replays the log");
        }
    }
}

/// A start whose number was used before would take its entries for repetitions of old ones.
fn check_boot(state: &State, node: NodeId, boot: u64) -> Result<(), LogError> {
    match state.last_entry_of(node) {
        Some((last, _)) if last >= boot => Err(LogError::Copied(format!(
            "this data folder is an old one: by it this is start {boot} of node {node}, and the log has entries of start {last}. If another machine goes on \
             with a copy of it, end that one. Then have the node removed, and this machine join again; a worker, or a node alone, can go on when {last} is written into its file boot"
        ))),
        _ => Ok(()),
    }
}

/// What not every node can read must wait until the last one is upgraded.
fn check_formats(state: &State, commands: &[Command]) -> Result<(), Refusal> {
    let needed = commands.iter().map(Command::since).max().unwrap_or_default();
    match state.nodes().find(|node| node.entry_format < needed) {
        None => Ok(()),
        Some(node) => Err(Refusal::again(format!(
            "busy: node '{}' runs blixard {}, which can't read this command yet (format {needed}): upgrade it first; nothing was done",
            node.name, node.release
        ))),
    }
}

/// Runs a task of the engine; when it fails or panics, the engine has failed.
fn supervise<E: Into<EngineFailure>>(
    name: &'static str,
    task: impl Future<Output = Result<(), E>> + Send + 'static,
    failure_sender: watch::Sender<Option<EngineFailure>>,
) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(async move {
        let reason = match AssertUnwindSafe(task).catch_unwind().await {
            Ok(Ok(())) => return,
            Ok(Err(cause)) => match cause.into() {
                EngineFailure::Other(cause) => EngineFailure::Other(format!("the {name} can't go on: {cause}")),
                known => known,
            },
            Err(_panic) => EngineFailure::Other(format!("the {name} has panicked; the trace has more")),
        };
        tracing::error!("{name}: {reason}");
        failure_sender.send_if_modified(|failed| {
            let first = failed.is_none();
            failed.get_or_insert(reason);
            first
        });
    }))
}
