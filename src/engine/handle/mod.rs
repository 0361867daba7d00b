//! The engine's handle, held by the tree and the agent: submit commands, read the state, and watch for changes.

mod open;

use crate::commit::change_watch::ChangeWatch;
use crate::commit::metrics::CommitMetrics;
use crate::commit::pending::{Receipt, SubmissionQueue};
use crate::commit::quorum_loss::{QuorumLossDetector, STALL_TIMEOUT};
use crate::commit::snapshots::FinalSnapshot;
use crate::commit::view::{Events, View};
use crate::failure::EngineFailure;
use crate::storage::archive::Archive;
use crate::storage::audit::{AuditLines, AuditReader};
use crate::storage::backup;
use crate::storage::backup::BACKUPS_MAX;
use crate::storage::format_stamp::FormatStamp;
use blixard_engine_log::feed::{FeedResponse, ReplicationFeed};
use blixard_engine_log::{AppendError, Health, Log};
use blixard_engine_state::{Command, ConsistencyChecksum, ENTRY_FORMAT, Principal, Reply, State};
use blixard_text::{Refusal, hex};
use blixard_util::chunk_stream::ChunkReader;
use blixard_util::clock::{ClockError, HybridClock, HybridTime};
use blixard_util::mutants::{Mutant, injected};
use blixard_util::task::Task;
use parking_lot::Mutex;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

/// The engine's configuration.
#[derive(Debug, Clone)]
pub struct EngineOptions {
    /// The total time that a submitter waits for a queue slot and then for the outcome.
    pub submit_timeout: Duration,
    /// A snapshot is due after this many records or `snapshot_every_bytes` of records, whichever comes first. A large
    /// state is snapshotted less often.
    pub snapshot_every_records: u64,
    pub snapshot_every_bytes: u64,
    /// The audit trail's directory. `None` keeps a short trail in memory.
    pub audit_dir: Option<PathBuf>,
    /// The newest entry format that this node reads: [`ENTRY_FORMAT`], unless it is emulating an older release.
    pub entry_format: u8,
    /// The stamp of the data directory, which follows the rules in force.
    pub stamp: Option<FormatStamp>,
    /// Whether closing writes a snapshot, so that the next release has no entries of this one to replay.
    pub snapshot_at_close: bool,
    /// The file that keeps the recent events across a clean stop.
    pub saved_events: Option<std::path::PathBuf>,
    pub archive: EngineArchive,
}

/// The archive that an engine feeds.
#[derive(Debug, Clone)]
pub enum EngineArchive {
    /// A new archive in memory, which lacks the records before the log's snapshot.
    InMemory,
    /// The engine closes this archive when it closes.
    Given(Archive),
    /// No archive, as on a worker.
    None,
}

impl Default for EngineOptions {
    /// The submit timeout is longer than an election and shorter than a user will wait. Snapshots are frequent enough
    /// that startup replays for at most a second and the log stays small.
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
            archive: EngineArchive::InMemory,
        }
    }
}

/// How long closing waits for submitted entries to be appended and applied.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long closing waits for its snapshot. The service unit allows 60 s for the whole stop.
const FINAL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a reader waits for the audit trail to catch up with the applied state.
const AUDIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the engine. Clones share the same state, and the tasks stop when the last clone is dropped.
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
    quorum_loss: Arc<QuorumLossDetector>,
    commit_metrics: CommitMetrics,
    audit_reader: AuditReader,
    archive: Option<Archive>,
    options: EngineOptions,
    /// The replication feed for nodes that follow the log.
    feed: ReplicationFeed,
    /// Limits the number of concurrent backup readers.
    backup_slots: Arc<Semaphore>,
    /// Limits the copies of the history database that backups hold.
    backup_copy_slots: Arc<Semaphore>,
    /// Asks the applier for a snapshot.
    snapshot_requested: Arc<Notify>,
    failed: watch::Receiver<Option<EngineFailure>>,
    /// None once closed.
    tasks: Mutex<Option<EngineTasks>>,
}

/// The engine's tasks. Each is aborted when its handle is dropped.
struct EngineTasks {
    appender: Task<()>,
    applier: Task<()>,
    snapshots: Task<()>,
    audit_writer: Task<()>,
    /// Fails the engine if the archive fails.
    _archive_watch: Option<Task<()>>,
    final_snapshot: FinalSnapshot,
}

impl std::fmt::Debug for EngineShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Engine").field("log", &self.log.path()).finish_non_exhaustive()
    }
}

impl Engine {
    /// Submits one transaction and waits for its outcome. On `Ok`, the commands are durable, applied, and visible in
    /// [`Engine::state`]. Dropping the future does not cancel them.
    ///
    /// The engine itself returns EAGAIN or ENOSPC when nothing was done, and ETIMEDOUT, with the entry's ID, when the
    /// outcome is unknown.
    pub async fn submit(&self, by: Principal, commands: Vec<Command>) -> Result<Vec<Reply>, Refusal> {
        check_nodes_can_read(&self.state(), &commands)?;
        let started = tokio::time::Instant::now();
        let result = self.submit_entry(by, commands).await;
        self.shared.commit_metrics.record(&result, started.elapsed());
        result?.outcome
    }

    async fn submit_entry(&self, by: Principal, commands: Vec<Command>) -> Result<Receipt, Refusal> {
        // Without a quorum, a user's write fails at once. An agent's report waits for one.
        if matches!(by, Principal::User(_)) {
            self.check_quorum()?;
        }
        let Some(submissions) = self.shared.submissions.lock().clone() else {
            return Err(Refusal::again("busy: the node is going down; nothing was done"));
        };
        submissions.submit(by, commands, self.shared.options.submit_timeout).await
    }

    fn check_quorum(&self) -> Result<(), Refusal> {
        self.shared.quorum_loss.check(&*self.shared.log, &self.shared.view)
    }

    /// The newest state: an immutable value, so holding it does not block writers.
    pub fn state(&self) -> Arc<State> {
        self.shared.view.state()
    }

    /// The history database. None on a worker.
    pub fn archive(&self) -> Option<&Archive> {
        self.shared.archive.as_ref()
    }

    /// The state for readers of the tree: [`Engine::state`], plus the exits passed to [`Engine::show_exit`].
    pub fn shown_state(&self) -> Arc<State> {
        self.shared.view.shown_state()
    }

    /// Shows this node's readers the exit of a VM or job whose report cannot commit, until the log has caught up.
    pub fn show_exit(&self, report: Command) {
        self.shared.view.show_exit(report);
    }

    /// Up to `max` records after `after`, or the snapshot if they have been compacted. Fails with EIO if the log cannot
    /// be read.
    pub async fn log_after(&self, after: u64, max: usize) -> Result<FeedResponse, Refusal> {
        let page = self.shared.feed.read_after(after, max).await;
        page.map_err(|error| Refusal::fault(format!("cannot read the log: {error}")))
    }

    /// The time since this node last applied an entry.
    pub fn age(&self) -> Duration {
        self.shared.view.age()
    }

    /// The age of the state, if this node has had no quorum for longer than elections take.
    pub fn stale_for(&self) -> Option<Duration> {
        Some(self.age()).filter(|age| *age >= STALL_TIMEOUT && !self.health().quorum)
    }

    /// When this node applied an entry that has changed an object, in milliseconds by its clock. None for an old entry.
    pub fn applied_ms(&self, seq: u64) -> Option<u64> {
        self.shared.view.apply_times.applied_ms(seq)
    }

    /// This node's consistency checksum: its applied sequence number and state digest.
    pub fn claim(&self) -> ConsistencyChecksum {
        self.shared.view.claim()
    }

    /// The hex digest of all outcomes up to the entry `seq`, if that is the newest applied entry. All nodes have the
    /// same digest unless one has diverged.
    pub fn digest_of(&self, seq: u64) -> Option<String> {
        self.shared.view.digest_of(seq).map(hex)
    }

    /// This node's hybrid clock, which advances even while nothing is submitted. Fails if the system clock cannot be
    /// read.
    pub fn time(&self) -> Result<HybridTime, ClockError> {
        self.shared.clock.peek()
    }

    pub fn clock(&self) -> &HybridClock {
        &self.shared.clock
    }

    /// A message if this node rejects users' writes because its disk is nearly full.
    pub fn disk_full_reason(&self) -> Option<String> {
        self.shared.log.disk_full_message()
    }

    /// Queries the leader's wall clock, in milliseconds since the Unix epoch. Returns `None` unless another node is the
    /// leader.
    pub async fn leader_clock(&self) -> Result<Option<u64>, AppendError> {
        self.shared.log.leader_clock().await
    }

    /// Watches the number of the newest applied entry.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.view.changes()
    }

    /// Like [`Engine::changes`], but rate-limited, for tasks that rescan the whole state.
    pub fn coalesced_changes(&self) -> ChangeWatch {
        ChangeWatch::new(self.changes())
    }

    /// Up to `max` events after the entry `seq`, plus the remaining events of the last one's entry. Continue from the
    /// last event's `seq`.
    pub fn events_after(&self, seq: u64, max: usize) -> Events {
        self.shared.view.events_after(seq, max)
    }

    /// A read barrier: waits until this node has applied everything committed before the call, and returns that
    /// sequence number. This is Raft's read index: the leader is queried, and nothing is appended.
    ///
    /// Fails with EAGAIN if no majority responds in time.
    pub async fn sync(&self) -> Result<u64, Refusal> {
        self.check_quorum()?;
        self.catch_up(self.shared.options.submit_timeout).await
    }

    async fn catch_up(&self, timeout: Duration) -> Result<u64, Refusal> {
        if injected(Mutant::StaleSync) {
            return Ok(self.state().seq());
        }
        match tokio::time::timeout(timeout, self.wait_for_read_index()).await {
            Ok(reached) => reached,
            Err(_elapsed) => {
                let seconds = timeout.as_secs();
                Err(Refusal::again(format!("busy: no quorum: the leader did not respond within {seconds} s")))
            }
        }
    }

    async fn wait_for_read_index(&self) -> Result<u64, Refusal> {
        let newest = self.shared.log.newest().await;
        let newest = newest.map_err(|error| Refusal::again(format!("busy: no quorum: {error}")))?;
        if self.changes().wait_for(|seq| *seq >= newest).await.is_err() {
            return Err(Refusal::again("busy: the node is going down"));
        }
        Ok(newest)
    }

    /// The latency and failures of this node's submissions.
    pub fn commit_metrics(&self) -> &CommitMetrics {
        &self.shared.commit_metrics
    }

    /// The log's current health, as this node sees it.
    pub fn health(&self) -> Health {
        self.shared.log.health()
    }

    /// Waits for a fatal error. The process must then exit: the log is safe, and a restart recovers from it. Never
    /// returns after [`Engine::close`].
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

    /// The engine's tasks, and whether each is running. Empty once closed. The engine fails if any of them stops.
    pub fn tasks(&self) -> Vec<(&'static str, bool)> {
        let tasks = self.shared.tasks.lock();
        let Some(EngineTasks { appender, applier, snapshots, audit_writer, .. }) = &*tasks else { return Vec::new() };
        [("appender", appender), ("applier", applier), ("snapshots", snapshots), ("audit", audit_writer)]
            .map(|(name, task)| (name, !task.is_finished()))
            .to_vec()
    }

    /// Up to `max` audit lines after the entry `seq`, current as of [`Engine::state`].
    pub async fn audit_after(&self, seq: u64, max: usize) -> Result<AuditLines, Refusal> {
        let applied = *self.shared.view.changes().borrow();
        match tokio::time::timeout(AUDIT_TIMEOUT, self.shared.audit_reader.read_after(seq, max, applied)).await {
            Ok(lines) => lines.map_err(|error| Refusal::fault(format!("invalid response from the disk: {error}"))),
            Err(_elapsed) => Err(Refusal::again("busy: the audit trail is being written; try again")),
        }
    }

    /// Requests a local snapshot. The log is then compacted up to the previous snapshot.
    pub fn snapshot(&self) {
        self.shared.snapshot_requested.notify_one();
    }

    /// The newest state, and a copy of the history database at exactly that state.
    pub async fn backup_source(&self) -> Result<(Arc<State>, backup::DatabaseCopy), Refusal> {
        let archive = self.archive().ok_or_else(|| Refusal::fault("a worker has no history database"))?;
        let _slot = backup_slot(&self.shared.backup_copy_slots)?;
        let (state, file) = archive.export().await.map_err(|refusal| {
            Refusal::new(refusal.code, format!("cannot make a complete backup on this node: {}", refusal.message))
        })?;
        Ok((state, backup::DatabaseCopy { file, _slot }))
    }

    /// Streams a backup of a state; without `read_part`, one that lacks stored job input. Fails with EBUSY if too many
    /// are being read.
    pub fn backup_of(
        &self,
        state: Arc<State>,
        database: Option<Arc<backup::DatabaseCopy>>,
        read_part: Option<backup::PartReader>,
    ) -> Result<ChunkReader, Refusal> {
        Ok(backup::stream(state, database, read_part, backup_slot(&self.shared.backup_slots)?))
    }

    /// Stops accepting submissions, drains the queue, and closes the log, all in bounded time.
    pub async fn close(&self) {
        self.close_with(async {}).await;
    }

    /// Like [`Engine::close`], but also awaits `stop_transport`: after the queue has drained, which needs the
    /// transport, and before the log is closed.
    pub async fn close_with(&self, stop_transport: impl Future<Output = ()>) {
        // The queue closes when its last sender is dropped. Submitters that are waiting for a slot keep it open until
        // they get one.
        self.shared.submissions.lock().take();
        let tasks = self.shared.tasks.lock().take();
        let Some(EngineTasks { appender, applier, snapshots, audit_writer, final_snapshot, .. }) = tasks else {
            return stop_transport.await;
        };
        if tokio::time::timeout(CLOSE_TIMEOUT, appender).await.is_err() {
            blixard_util::warn!("closing with commands still in flight; the next start will show their outcome");
        }
        stop_transport.await;
        // After a timeout the final snapshot is older, and the next start replays the rest.
        let _finished = tokio::time::timeout(CLOSE_TIMEOUT, final_snapshot.await_batch()).await;
        drop(applier);
        self.stop_snapshots(snapshots, final_snapshot).await;
        self.save_events().await;
        if let Some(archive) = &self.shared.archive
            && tokio::time::timeout(CLOSE_TIMEOUT, archive.close()).await.is_err()
        {
            blixard_util::warn!(
                "closing before the history database was flushed; the next start adds the missing rows"
            );
        }
        // The writer finishes its queue and exits once all recorders are dropped.
        if tokio::time::timeout(CLOSE_TIMEOUT, audit_writer).await.is_err() {
            blixard_util::warn!("closing before the audit trail was flushed; the next start adds the missing lines");
        }
        self.shared.log.close().await;
    }

    async fn save_events(&self) {
        let Some(path) = self.shared.options.saved_events.clone() else { return };
        let events = self.shared.view.save_events();
        let writing = async {
            let written = blixard_util::blocking::run(move || events.write(&path)).await?;
            written.map_err(|error| error.to_string())
        };
        let error = match tokio::time::timeout(CLOSE_TIMEOUT, writing).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.to_string(),
        };
        blixard_util::warn!(%error, "cannot save the recent events; streams will not resume across this restart");
    }

    /// Stops the snapshot task, after a final snapshot if this is a clean stop.
    async fn stop_snapshots(&self, task: Task<()>, final_snapshot: FinalSnapshot) {
        if !self.shared.options.snapshot_at_close || self.shared.failed.borrow().is_some() {
            return;
        }
        let written = async {
            final_snapshot.request().await;
            task.await
        };
        if tokio::time::timeout(FINAL_SNAPSHOT_TIMEOUT, written).await.is_err() {
            blixard_util::warn!("closing without a final snapshot; the next start replays the log");
        }
    }
}

fn backup_slot(slots: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Refusal> {
    slots.clone().try_acquire_owned().map_err(|_none| {
        Refusal::busy(format!(
            "busy: the limit of {BACKUPS_MAX} concurrent backups from this node is reached: try again"
        ))
    })
}

/// Rejects commands that some node cannot read until it is upgraded.
fn check_nodes_can_read(state: &State, commands: &[Command]) -> Result<(), Refusal> {
    let needed = commands.iter().filter(|command| !command.sets_rules()).map(Command::since).max().unwrap_or_default();
    let Some(node) = state.nodes.iter().find(|node| node.entry_format < needed) else { return Ok(()) };
    Err(Refusal::again(format!(
        "busy: node '{}' runs blixard {}, which cannot read this command yet (format {needed}): upgrade it first; \
         nothing was done",
        node.name, node.release
    )))
}
