//! The Raft log: openraft provides consensus, on top of our own storage.
//!
//! Only this module depends on openraft, and openraft's errors do not leave it ([`errors`]).
//!
//! - Storage: entries are in append-only segment files ([`frame`], [`segments`], [`index`], [`writer`], [`store`]).
//!   Each node takes its own [`snapshots`]. [`start`] recovers both at startup, past harmless damage ([`salvage`]).
//!   All files are on a [`disk`]: the host's ([`host_disk`]) or the simulator's.
//! - Records get their sequence numbers when they are committed ([`seq_index`], [`state_machine`]), and are sent for
//!   speculative apply before that ([`precommit_feed`]).
//! - Cluster: RPCs between members ([`network`], [`wire`], [`snapshot_receiver`]), routing to the leader
//!   ([`leader_routing`]) and membership ([`members`]).
//!   Elections also succeed on slow disks ([`slow_votes`]), and the leadership avoids broken links ([`connectivity`]).
//! - Safeguards: lost records are detected by the node itself ([`watermark`]) or by its leader ([`reversion`]), and
//!   the disk has a reserve ([`space`]).

#[cfg(test)]
mod conformance;
mod connectivity;
mod disk;
mod errors;
mod frame;
mod host_disk;
mod index;
mod leader_routing;
mod members;
mod network;
mod precommit_feed;
mod reversion;
mod salvage;
mod secret;
mod segments;
mod seq_index;
mod slow_votes;
mod snapshot_receiver;
mod snapshots;
mod space;
mod start;
mod state_machine;
mod store;
mod types;
mod watermark;
mod wire;
mod writer;

pub use disk::{Disk, DiskFile, InlineExecutor, OpenMode};
pub use members::{MemberChange, RaftMembership};
pub use network::{MESSAGE_BYTES_MAX, RaftRpcHandler};
pub use reversion::REJOIN_MARKER;
pub use secret::store_secret;
pub use space::{DISK_RESERVE_BYTES, DISK_RESUME_BYTES, LogDiskSpace, check_disk_space};
pub use start::{LOG_FILE_NAMES, OfflineLog, create_from_snapshot, log_exists, read_offline, read_offline_on};

use super::committed::{self, CommitReceiver, QUEUED_APPENDS_MAX};
use super::forward::{LeaderRequest, LeaderResponse, MemberTransport, RequestOrigin};
use super::{AppendError, FormatCheck, Health, Log, LogError, Record, Snapshot, SnapshotGate, Watermark};
use async_trait::async_trait;
use bytes::Bytes;
use disk::DiskPath;
use futures::future::BoxFuture;
use host_disk::HostDisk;
use network::RaftClientFactory;
use openraft::entry::RaftEntry;
use openraft::metrics::WaitError;
use openraft::{Config, Instant, Raft, RaftMetrics, SnapshotPolicy};
use precommit_feed::PrecommitFeed;
use seq_index::EntrySpan;
use snapshots::{PackedSnapshot, SnapshotMetadata};
use start::create_private_dir;
use state_machine::{RaftSequencer, SequencerShared};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use store::RaftStore;
use types::{LogId, RaftTypes};
use watermark::WatermarkFile;

/// The remedy for a damaged log.
const DAMAGE_REMEDY: &str =
    "restore a backup of the data directory, or start once with --accept-loss to continue with the remaining records";
/// The minimum and maximum election timeout, in heartbeat intervals.
const ELECTION_TIMEOUT_HEARTBEATS: (u32, u32) = (3, 6);
/// The most entries in one disk write or replication RPC. Each entry holds up to a few hundred records.
const BATCH_ENTRIES_MAX: u64 = 64;
/// How often a node that is waiting at startup logs a warning.
const WAIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between requests to join Raft.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a leadership transfer may take before this node shuts down anyway.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The most log that is retained behind a snapshot for lagging nodes. It is read at every start.
const RETAINED_BYTES_MAX: u64 = 512 << 20;

/// This node's Raft identity and its connections to the other members.
#[derive(Clone)]
pub struct RaftMember {
    /// The Raft id. The first node of a cluster has id 1, and only that node initializes the log.
    pub raft_id: u64,
    /// The members to ask, if this node has yet to join.
    pub others: Vec<u64>,
    /// The transport to other members. None for a standalone node.
    pub transport: Option<Arc<dyn MemberTransport>>,
    /// Handles RPCs from other members.
    pub rpc_handler: RaftRpcHandler,
}

impl RaftMember {
    /// A standalone node.
    pub fn standalone(raft_id: u64) -> RaftMember {
        RaftMember { raft_id, others: Vec::new(), transport: None, rpc_handler: RaftRpcHandler::default() }
    }
}

#[derive(Debug, Clone)]
pub struct RaftOptions {
    /// Continue even if acknowledged records are lost. The old watermark and the damaged files are set aside.
    pub accept_loss: bool,
    /// No other node has a copy: lost records cannot be recovered, and startup does not wait for peers.
    pub standalone: bool,
    /// User writes are rejected while fewer bytes are free; see [`DISK_RESERVE_BYTES`].
    pub disk_reserve_bytes: u64,
    /// The leader's heartbeat interval, which also bounds the round trip between members. It must be the same on all
    /// members.
    pub heartbeat: Duration,
    /// How many Raft entries are retained behind a snapshot. A node that lags by no more than this catches up without a
    /// snapshot.
    pub raft_log_keep: u64,
    /// Refuses a log with an unsupported snapshot or record before Raft starts and writes to it.
    pub formats: Option<Arc<dyn FormatCheck>>,
    /// Must admit a snapshot from the leader before it is installed.
    pub snapshot_gate: Option<Arc<dyn SnapshotGate>>,
    /// The file system that holds the log's directory.
    pub disk: Arc<dyn Disk>,
}

/// A few minutes of writes on a busy cluster.
const RAFT_LOG_KEEP: u64 = 100_000;
/// Short enough that a failed leader is replaced in under a second.
const HEARTBEAT: Duration = Duration::from_millis(100);

impl Default for RaftOptions {
    fn default() -> Self {
        RaftOptions {
            accept_loss: false,
            standalone: true,
            disk_reserve_bytes: DISK_RESERVE_BYTES,
            heartbeat: HEARTBEAT,
            raft_log_keep: RAFT_LOG_KEEP,
            formats: None,
            snapshot_gate: None,
            disk: Arc::new(HostDisk),
        }
    }
}

/// One node's Raft log.
pub struct RaftLog {
    raft: Raft<RaftTypes, RaftSequencer>,
    own_id: u64,
    rpc_handler: RaftRpcHandler,
    store: RaftStore,
    shared: SequencerShared,
    network: RaftClientFactory,
    dir: DiskPath,
    watermark_file: WatermarkFile,
    options: RaftOptions,
    /// The number of linearizable reads started.
    reads_started: AtomicU64,
    /// The number and result of the latest read. The lock is held until the response arrives, and waiters share the
    /// result.
    last_read: tokio::sync::Mutex<(u64, Result<u64, AppendError>)>,
    /// See [`RaftLog::is_leader_stalled`].
    refused_at: parking_lot::Mutex<Option<leader_routing::Progress>>,
}

impl std::fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftLog").field("dir", &self.dir.path).finish_non_exhaustive()
    }
}

fn failed(path: &DiskPath) -> impl Fn(std::io::Error) -> LogError {
    move |error| LogError::Failed(format!("{}: {error}", path.display()))
}

fn damaged(path: &DiskPath, detail: impl Into<String>) -> LogError {
    LogError::Damaged { path: path.display().to_string(), detail: detail.into(), advice: DAMAGE_REMEDY.to_owned() }
}

impl RaftLog {
    /// Opens the log in `dir`, creating the directory if necessary.
    ///
    /// On a standalone node, all stored records are committed and readable when this returns. In a cluster, a leader is
    /// known.
    ///
    /// # Errors
    /// The stored log is damaged or inaccessible.
    // An async function is compiled in each crate that awaits it. The box keeps all of openraft in this one.
    pub fn open<'a>(
        dir: &'a Path,
        member: &'a RaftMember,
        options: RaftOptions,
    ) -> BoxFuture<'a, Result<(RaftLog, CommitReceiver), LogError>> {
        Box::pin(RaftLog::start(dir, member, options))
    }

    async fn start(
        dir: &Path,
        member: &RaftMember,
        options: RaftOptions,
    ) -> Result<(RaftLog, CommitReceiver), LogError> {
        let dir = create_private_dir(&DiskPath { disk: options.disk.clone(), path: dir.to_owned() })?;
        space::check_append(&dir, options.disk_reserve_bytes).map_err(LogError::Failed)?;
        // A cluster member must never continue with fewer entries than it has acknowledged. It rejoins under a new Raft
        // id instead.
        let accept_loss = options.accept_loss && options.standalone;
        let watermark_file = WatermarkFile::open(&dir, !dir.join(segments::DIR).exists(), accept_loss)?;
        let (publisher, committed) = committed::channel(QUEUED_APPENDS_MAX);
        let (store, newest) =
            start::open(&dir, &watermark_file, accept_loss, options.standalone, options.formats.as_deref()).await?;
        if options.standalone {
            let last = newest.as_ref().and_then(|metadata| metadata.last);
            store.raise_vote(last, member.raft_id).await.map_err(failed(&dir))?;
        }
        let (shared, snapshot_dir) = (SequencerShared::new(newest), Arc::new(dir.join(snapshots::DIR)));
        let store = store.precommit_feed(PrecommitFeed { shared: shared.clone(), sender: publisher.precommit() });
        let state_machine = RaftSequencer { shared: shared.clone(), snapshot_dir: snapshot_dir.clone(), publisher };
        let secret = secret::read(&dir)?;
        let network = RaftClientFactory {
            secret,
            snapshot_dir,
            rejoin_marker: Arc::new(dir.join(REJOIN_MARKER)),
            acknowledgements: Arc::default(),
            transport: member.transport.clone(),
            rpc_handler: member.rpc_handler.clone(),
        };
        let config = Arc::new(config(options.heartbeat));
        let raft = match Raft::new(member.raft_id, config, network.clone(), store.clone(), state_machine).await {
            Ok(raft) => raft,
            Err(error) => {
                store.close().await;
                return Err(damaged(&dir, error.to_string()));
            }
        };
        member.rpc_handler.open(&network, member.raft_id, raft.clone(), options.snapshot_gate.clone());
        let log = RaftLog {
            raft,
            own_id: member.raft_id,
            rpc_handler: member.rpc_handler.clone(),
            store,
            shared,
            network,
            dir,
            watermark_file,
            options,
            reads_started: AtomicU64::new(0),
            last_read: tokio::sync::Mutex::new((0, Ok(0))),
            refused_at: parking_lot::Mutex::default(),
        };
        if let Err(error) = log.bootstrap_or_join(&member.others).await {
            log.close().await;
            return Err(error);
        }
        Ok((log, committed))
    }

    async fn bootstrap_or_join(&self, others: &[u64]) -> Result<(), LogError> {
        let unusable = |error: &dyn std::fmt::Display| LogError::Failed(format!("cannot start Raft: {error}"));
        if self.options.standalone {
            if !self.raft.is_initialized().await.map_err(|error| unusable(&error))? {
                let initialized = self.raft.initialize(BTreeSet::from([self.own_id])).await;
                initialized.map_err(|error| unusable(&error))?;
            }
            return self.await_applied().await;
        }
        tokio::select! {
            outcome = self.await_leader() => outcome?,
            never = self.request_join(others) => match never {},
        }
        // If no other node ever joined, this node has the whole log and must apply it before continuing.
        if self.is_sole_replica() { self.await_applied().await } else { Ok(()) }
    }

    /// Waits, without a timeout, until all stored records are committed and readable.
    async fn await_applied(&self) -> Result<(), LogError> {
        loop {
            match self.raft.wait_for_recovery(Some(WAIT_WARNING_INTERVAL)).await {
                Ok(_applied) => return Ok(()),
                Err(WaitError::Timeout(..)) => blixard_util::warn!("still reading a long log"),
                Err(ended @ WaitError::ShuttingDown) => return Err(LogError::Failed(ended.to_string())),
            }
        }
    }

    /// Waits, without a timeout, until there is a live leader and this node is a member. The leader from before the
    /// restart may be gone.
    async fn await_leader(&self) -> Result<(), LogError> {
        let mut waited = Duration::ZERO;
        let is_member = |metrics: &RaftMetrics<RaftTypes>| members::has_joined(metrics, self.own_id);
        let follows = |metrics: &RaftMetrics<RaftTypes>| metrics.current_leader.is_some() && is_member(metrics);
        let leads =
            |metrics: &RaftMetrics<RaftTypes>| metrics.current_leader == Some(self.own_id) && is_member(metrics);
        loop {
            let wait = self.raft.wait(Some(WAIT_WARNING_INTERVAL));
            let follows = async {
                self.rpc_handler.await_leader().await;
                wait.metrics(follows, "a leader").await
            };
            let outcome = tokio::select! {
                outcome = wait.metrics(leads, "this node to become leader") => outcome,
                outcome = follows => outcome,
            };
            match outcome {
                Ok(_led) => return Ok(()),
                Err(ended @ WaitError::ShuttingDown) => return Err(LogError::Failed(ended.to_string())),
                Err(WaitError::Timeout(..)) => {}
            }
            waited += WAIT_WARNING_INTERVAL;
            blixard_util::warn!(
                waited_s = waited.as_secs(),
                "waiting for the other members: a majority of the voters is down, or they cannot reach this node at \
                 its advertised address (--advertise)"
            );
        }
    }

    /// Keeps asking the other members to add this node, until that is committed.
    async fn request_join(&self, others: &[u64]) -> std::convert::Infallible {
        let Some(transport) = &self.network.transport else { return std::future::pending().await };
        let is_outside = |metrics: &RaftMetrics<RaftTypes>| !members::has_joined(metrics, self.own_id);
        while self.raft.wait(None).metrics(is_outside, "this node to be outside the membership").await.is_ok() {
            for other in others {
                let request = LeaderRequest::Relayed(Box::new(LeaderRequest::Enter(self.own_id)));
                let response = transport.forward(*other, &request, RequestOrigin::Own).await;
                match response.and_then(LeaderResponse::into_result) {
                    Ok(_) => break,
                    Err(error) => blixard_util::debug!(other, %error, "request to join Raft failed"),
                }
            }
            tokio::time::sleep(JOIN_RETRY_DELAY).await;
        }
        // Raft has shut down, which `await_leader` reports.
        std::future::pending().await
    }

    /// The Raft membership as this node knows it. None while a change is in progress.
    pub fn membership(&self) -> Option<RaftMembership> {
        members::membership(&members::metrics(&self.raft))
    }

    /// Whether a leader stopped in the middle of a joint consensus change. If so, [`MemberChange::Finish`] is needed.
    pub fn is_in_joint_consensus(&self) -> bool {
        members::is_in_joint_consensus(&members::metrics(&self.raft))
    }

    /// Changes the membership. This node must be the leader.
    ///
    /// # Errors
    /// The change failed or its outcome is unknown; check [`RaftLog::membership`].
    pub async fn change_members(&self, change: MemberChange) -> Result<(), AppendError> {
        members::change(&self.raft, change).await
    }

    /// The secret that the members share, for a joining node.
    pub fn secret(&self) -> Result<String, LogError> {
        secret::read_hex(&self.dir)
    }

    /// How much disk space is left for the log.
    pub fn disk_space(&self) -> LogDiskSpace {
        LogDiskSpace::measure(&self.dir, self.options.disk_reserve_bytes)
    }

    /// Fails if there is too little disk space even for the log's own writes.
    fn check_space(&self) -> Result<(), AppendError> {
        space::check_append(&self.dir, self.options.disk_reserve_bytes).map_err(AppendError::Full)
    }

    fn damaged(&self, error: &std::io::Error) -> LogError {
        damaged(&self.dir, error.to_string())
    }

    /// Builds the Raft metadata for a snapshot.
    async fn snapshot_metadata(&self, snapshot: &Snapshot) -> Result<SnapshotMetadata, AppendError> {
        let not_done = |reason: String| AppendError::NotDone(reason);
        let position = {
            let mut numbers = self.shared.numbers();
            numbers.last_within(snapshot.seq).map(|position| (position, numbers.members_at(position.index)))
        };
        let nothing = || not_done("no records were applied since the last snapshot".to_owned());
        let (EntrySpan { index, end, .. }, members) = position.ok_or_else(nothing)?;
        let entries = self.store.entries(index, index + 1, 0).await.map_err(|error| not_done(error.to_string()))?;
        let last = entries.first().map(RaftEntry::log_id);
        let last = Some(last.ok_or_else(|| not_done("the log was compacted concurrently".to_owned()))?);
        Ok(SnapshotMetadata { last, records: end, members, seq: snapshot.seq, size: snapshot.bytes.len() as u64 })
    }

    /// If this node is the leader, transfers leadership to the most up-to-date voter, so that shutting down causes no
    /// election delay.
    pub async fn transfer_leadership(&self) {
        let metrics = members::metrics(&self.raft);
        if metrics.current_leader != Some(self.own_id) {
            return;
        }
        let voters: BTreeSet<u64> =
            metrics.membership_config.voter_ids().filter(|voter| *voter != self.own_id).collect();
        // Prefer a reachable voter, then the one with the longest log.
        let last_ack =
            |id: &u64| metrics.heartbeat.as_ref().and_then(|last_ack| last_ack.get(id)?.map(|at| at.elapsed()));
        let is_reachable =
            |id: &u64| last_ack(id).is_some_and(|ago| ago < self.options.heartbeat * ELECTION_TIMEOUT_HEARTBEATS.0);
        let matched = metrics.replication.iter().flatten().filter(|(id, _)| voters.contains(id));
        let best = matched.max_by_key(|(id, matched)| (is_reachable(id), matched.as_ref().map(LogId::index)));
        let Some((next, _)) = best else { return };
        if self.raft.trigger().transfer_leader(*next).await.is_ok() {
            let other = |metrics: &RaftMetrics<RaftTypes>| metrics.current_leader.is_some_and(|id| id != self.own_id);
            let transferred = self.raft.wait(Some(TRANSFER_TIMEOUT)).metrics(other, "another leader").await;
            blixard_util::info!(next, in_time = transferred.is_ok(), "transferred leadership");
        }
    }
}

fn config(heartbeat: Duration) -> Config {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "blixard".to_owned(),
        heartbeat_interval: ms(heartbeat),
        election_timeout_min: ms(heartbeat * ELECTION_TIMEOUT_HEARTBEATS.0),
        election_timeout_max: ms(heartbeat * ELECTION_TIMEOUT_HEARTBEATS.1),
        max_payload_entries: BATCH_ENTRIES_MAX,
        max_append_entries: Some(BATCH_ENTRIES_MAX),
        // Send a snapshot only if the entries that a node needs have been purged.
        replication_lag_threshold: u64::MAX,
        // The engine decides when to take a snapshot and purge the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // After a restart, this node learns the commit point again from the current leader.
        enable_leader_restore: Some(false),
        backoff: Some("100ms 200ms ..1s".to_owned()),
        ..Config::default()
    }
}

#[async_trait]
impl Log for RaftLog {
    fn path(&self) -> String {
        self.dir.display().to_string()
    }

    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError> {
        self.check_space()?;
        self.send_to_leader(LeaderRequest::Append(records), RequestOrigin::Own).await.map(drop)
    }

    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        let gone = |up_to| {
            LogError::Failed(format!("cannot read after record {after}: records up to {up_to} have been compacted"))
        };
        let mut records: Vec<Record> = Vec::new();
        while records.len() < max {
            let reached = records.last().map_or(after, |last| last.seq);
            // Read both under one lock: entries after the applied one may never be committed.
            let (position, applied) = {
                let numbers = self.shared.numbers();
                (numbers.with_record_after(reached), numbers.applied.map_or(0, |applied| applied.index()))
            };
            let Some(EntrySpan { index, mut before, .. }) = position.map_err(gone)? else { break };
            let entries = match self.store.entries(index, applied + 1, store::SEND_BYTES_MAX).await {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Err(gone(before)),
                entries => entries.map_err(|error| self.damaged(&error))?,
            };
            if entries.first().is_none_or(|first| RaftEntry::log_id(first).index() != index) {
                // The entry was purged concurrently.
                return Err(gone(before));
            }
            for entry in entries {
                let openraft::EntryPayload::Normal(numbered) = entry.payload else { continue };
                let numbered = numbered.split(before).unwrap_or_default();
                before = numbered.last().map_or(before, |last| last.seq);
                records.extend(numbered.into_iter().filter(|record| record.seq > reached));
            }
        }
        records.truncate(max);
        Ok(records)
    }

    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError> {
        let dir = self.dir.join(snapshots::DIR);
        let reading = |dir: &DiskPath| snapshots::newest(dir)?.map(|packed| packed.unpack()).transpose();
        let read = dir.blocking(reading).await.map_err(|error| LogError::Failed(error.to_string()))?;
        read.map_err(|error| self.damaged(&error))
    }

    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError> {
        let metadata = self.snapshot_metadata(&snapshot).await?;
        let newest = metadata.clone();
        let dir = self.dir.join(snapshots::DIR);
        let saving = move |dir: &DiskPath| {
            let packed = PackedSnapshot::new(metadata, &snapshot.bytes)?;
            // A snapshot may use the disk reserve, because it allows the log to be compacted.
            space::check_for(dir, packed.size()).map_err(std::io::Error::other)?;
            snapshots::save(dir, &packed)
        };
        let saved = dir.blocking(saving).await.map_err(|error| AppendError::NotDone(error.to_string()))?;
        saved.map_err(|error| AppendError::NotDone(error.to_string()))?;
        self.shared.record_snapshot(newest);
        self.raft.trigger().snapshot().await.map_err(|error| AppendError::Fatal(error.to_string()))
    }

    async fn compact(&self, up_to: u64) -> Result<(), AppendError> {
        let Some(index) = self.shared.numbers().covered_by(up_to) else { return Ok(()) };
        let applied = self.shared.numbers().applied.map_or(0, |applied| applied.index());
        // Retain more than this node needs, for lagging nodes.
        let retained_after = applied.saturating_sub(self.options.raft_log_keep);
        let oldest = self.store.last_entry_before_tail(RETAINED_BYTES_MAX).map_or(0, |last| last.index());
        let up_to = index.min(retained_after.max(oldest));
        let purged = self.raft.trigger().purge_log(up_to).await;
        purged.map_err(|error| AppendError::Fatal(error.to_string()))?;
        let gone = self.store.last_and_purged().1.map_or(0, |purged| purged.index());
        self.shared.numbers().drop_up_to(gone);
        Ok(())
    }

    /// A majority can commit a record before this node's disk has it. In that case skip this watermark; a later one
    /// replaces it.
    fn store_watermark(&self, watermark: Watermark) -> Result<(), LogError> {
        let position = self.shared.numbers().with_record_after(watermark.seq.saturating_sub(1)).ok().flatten();
        if position.is_some_and(|position| !self.store.is_on_disk(position.index)) {
            return Ok(());
        }
        self.watermark_file.set(watermark)
    }

    fn watermark_at_open(&self) -> Option<Watermark> {
        self.watermark_file.at_open()
    }

    async fn newest(&self) -> Result<u64, AppendError> {
        self.newest_batched().await
    }

    async fn leader_clock(&self) -> Result<Option<u64>, AppendError> {
        self.remote_leader_clock().await
    }

    fn disk_full_message(&self) -> Option<String> {
        self.disk_space().shortage_message()
    }

    fn is_receiving_snapshot(&self) -> bool {
        self.rpc_handler.is_receiving_snapshot()
    }

    fn health(&self) -> Health {
        let health = members::health(&members::metrics(&self.raft), self.options.heartbeat, &self.rpc_handler);
        Health { quorum: health.quorum && !self.is_leader_stalled(), ..health }
    }

    fn is_sole_replica(&self) -> bool {
        members::has_single_member(&members::metrics(&self.raft))
    }

    async fn close(&self) {
        if self.raft.shutdown().await.is_err() {
            blixard_util::warn!("Raft did not shut down cleanly");
        }
        self.store.close().await;
    }
}
