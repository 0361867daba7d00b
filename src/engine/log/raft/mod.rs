//! The log in Raft: openraft decides, files of our own keep what it has decided.
//!
//! The only room that knows openraft, and the one where its errors end ([`errors`]). Raft's entries are in files that are only appended to ([`frame`],
//! [`files`], [`index`], [`writer`], [`store`]); the records in them are numbered as they are committed ([`numbers`], [`machine`]), and
//! told of before ([`writes`]); snapshots are each node's own ([`snapshots`]); what is there at a start is found in [`start`]. Beside that: what members say to each other ([`network`]), the one that leads ([`lead`]), who they are ([`members`]), the
//! mark by which a loss is noticed ([`mark`]), and room on the disk ([`space`]).

mod leader_routing;
mod precommit_feed;
mod seq_index;
mod state_machine;
mod watermark;

#[cfg(test)]
mod conformance;
mod errors;
mod files;
mod frame;
mod index;
mod members;
mod network;
mod secret;
mod snapshots;
mod space;
mod start;
mod store;
mod types;
mod writer;

pub use members::{MemberChange, RaftMembership};
pub use network::{MESSAGE_BYTES_MAX, RaftRpcHandler};
pub use secret::store as store_secret;
pub use space::{DISK_RESERVE_BYTES, LogDiskSpace, check as check_disk_space};
pub use start::{LOG_FILE_NAMES, OfflineLog, create_from_snapshot, log_exists, read_offline};

use super::committed::{self, CommitReceiver, QUEUED_APPENDS_MAX};
use super::forward::{LeaderRequest, LeaderResponse, MemberTransport, RequestOrigin};
use super::{AppendError, FormatCheck, Health, Log, LogError, Record, Snapshot, Watermark};
use async_trait::async_trait;
use bytes::Bytes;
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
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use store::RaftStore;
use types::{LogId, RaftTypes};
use watermark::WatermarkFile;

/// What to do when the log can't be believed.
const DAMAGE_REMEDY: &str =
    "put back a backup of the data folder, or start once with --accept-loss to go on with what is left";
/// Heartbeats without one from the leader after which another one is elected: at least, and at the most.
const ELECTION_TIMEOUT_HEARTBEATS: (u32, u32) = (3, 6);
/// Entries on their way to the disk, or to another node, at a time: each has up to a few hundred records.
const BATCH_ENTRIES_MAX: u64 = 64;
/// How often a member that waits for the others says so.
const WAIT_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The pause before the others are asked again to let this node in.
const JOIN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long it may take to hand over to another leader before this one ends.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// So many bytes of the log are kept behind a snapshot at the most, for nodes that are away: they are read at each start.
const RETAINED_BYTES_MAX: u64 = 512 << 20;

/// Who this node is in Raft, and whom it may ask to be let in.
#[derive(Clone)]
pub struct RaftMember {
    /// Its identity in Raft. The first node of a cluster is 1, and a log is begun by that one alone.
    pub raft_id: u64,
    /// Others, for a node that is yet to be let in.
    pub others: Vec<u64>,
    /// The way to them; None: this node is alone.
    pub transport: Option<Arc<dyn MemberTransport>>,
    /// What hears them.
    pub rpc_handler: RaftRpcHandler,
}

impl RaftMember {
    /// The only one.
    pub fn standalone(raft_id: u64) -> RaftMember {
        RaftMember { raft_id, others: Vec::new(), transport: None, rpc_handler: RaftRpcHandler::default() }
    }
}

/// How the log is opened.
#[derive(Debug, Clone)]
pub struct RaftOptions {
    /// Go on even if the log has lost what was acknowledged; the old mark, and what is damaged, are put aside.
    pub accept_loss: bool,
    /// Nobody else has a copy: what is lost here is lost, and nobody is waited for.
    pub standalone: bool,
    /// What users write is refused while fewer bytes are free; see [`DISK_RESERVE_BYTES`].
    pub disk_reserve_bytes: u64,
    /// How often the leader is heard, which is also how long the way to another member and back may take. It is the same on all of them.
    pub heartbeat: Duration,
    /// Entries of Raft that are kept behind a snapshot: a node that was away and is no further behind than this needs no snapshot.
    pub raft_log_keep: u64,
    /// Refuses a log with an unsupported snapshot or record before Raft starts and writes to it.
    pub formats: Option<Arc<dyn FormatCheck>>,
}

/// Some minutes of a busy cluster.
const RAFT_LOG_KEEP: u64 = 100_000;
/// A dead leader is replaced in less than a second.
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
        }
    }
}

/// The log of one node.
pub struct RaftLog {
    raft: Raft<RaftTypes, RaftSequencer>,
    own_id: u64,
    rpc_handler: RaftRpcHandler,
    store: RaftStore,
    shared: SequencerShared,
    transport: Option<Arc<dyn MemberTransport>>,
    dir: PathBuf,
    mark: WatermarkFile,
    options: RaftOptions,
    /// Linearizable reads that were begun.
    reads_started: AtomicU64,
    /// The last of them, and what came of it. Whoever reads holds it until the answer is there, and those who wait share that.
    last_read: tokio::sync::Mutex<(u64, Result<u64, AppendError>)>,
}

impl std::fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftLog").field("folder", &self.dir).finish_non_exhaustive()
    }
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> LogError {
    move |error| LogError::Failed(format!("{}: {error}", path.display()))
}

fn damaged(path: &Path, detail: impl Into<String>) -> LogError {
    LogError::Damaged { path: path.display().to_string(), detail: detail.into(), advice: DAMAGE_REMEDY.to_owned() }
}

impl RaftLog {
    /// Opens the log in `dir`, which is made if need be.
    ///
    /// When it returns for a node alone, everything that the log has is committed and can be read; of a cluster, a leader is known.
    ///
    /// # Errors
    /// What is stored is damaged, or can't be had.
    pub async fn open(
        dir: &Path,
        member: &RaftMember,
        options: RaftOptions,
    ) -> Result<(RaftLog, CommitReceiver), LogError> {
        let dir = create_private_dir(dir)?;
        space::check(&dir, options.disk_reserve_bytes).map_err(LogError::Failed)?;
        // A member of a cluster never goes on with less than it has said that it has: it begins anew, as another one.
        let accept_loss = options.accept_loss && options.standalone;
        let watermark_file = WatermarkFile::open(&dir, !log_exists(&dir), accept_loss)?;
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
        let network = RaftClientFactory { secret, snapshot_dir, transport: member.transport.clone() };
        let raft =
            match Raft::new(member.raft_id, Arc::new(config(options.heartbeat)), network, store.clone(), state_machine)
                .await
            {
                Ok(raft) => raft,
                Err(error) => {
                    store.close().await;
                    return Err(damaged(&dir, error.to_string()));
                }
            };
        member.rpc_handler.open(secret, member.raft_id, raft.clone());
        let log = RaftLog {
            raft,
            own_id: member.raft_id,
            rpc_handler: member.rpc_handler.clone(),
            store,
            shared,
            transport: member.transport.clone(),
            dir,
            mark: watermark_file,
            options,
            reads_started: AtomicU64::new(0),
            last_read: tokio::sync::Mutex::new((0, Ok(0))),
        };
        if let Err(error) = log.bootstrap_or_join(&member.others).await {
            log.close().await;
            return Err(error);
        }
        Ok((log, committed))
    }

    async fn bootstrap_or_join(&self, others: &[u64]) -> Result<(), LogError> {
        let unusable = |error: &dyn std::fmt::Display| LogError::Failed(format!("Raft can't start: {error}"));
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
        // The others may never have come in: then all that there is is here, too, and nobody is left from whom more could come.
        if self.is_sole_replica() { self.await_applied().await } else { Ok(()) }
    }

    /// Until everything that the log has is committed and can be read, however much that is.
    async fn await_applied(&self) -> Result<(), LogError> {
        loop {
            match self.raft.wait_for_recovery(Some(WAIT_WARNING_INTERVAL)).await {
                Ok(_applied) => return Ok(()),
                Err(WaitError::Timeout(..)) => tracing::warn!("the log is long, and still being read"),
                Err(ended @ WaitError::ShuttingDown) => return Err(LogError::Failed(ended.to_string())),
            }
        }
    }

    /// Until there is a leader that counts this node, however long that takes. The one that it followed before it ended may be gone.
    async fn await_leader(&self) -> Result<(), LogError> {
        let mut waited = Duration::ZERO;
        let is_member = |metrics: &RaftMetrics<RaftTypes>| members::is_raft_member(metrics, self.own_id);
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
                outcome = wait.metrics(leads, "to lead") => outcome,
                outcome = follows => outcome,
            };
            match outcome {
                Ok(_led) => return Ok(()),
                Err(ended @ WaitError::ShuttingDown) => return Err(LogError::Failed(ended.to_string())),
                Err(WaitError::Timeout(..)) => {}
            }
            waited += WAIT_WARNING_INTERVAL;
            tracing::warn!(
                waited_s = waited.as_secs(),
                "waiting for the others: no majority of the voters is there, or they can't reach this node where it says that it is (--advertise)"
            );
        }
    }

    /// Asks the others to be let in, as long as Raft does not count this node.
    async fn request_join(&self, others: &[u64]) -> std::convert::Infallible {
        loop {
            let is_member = members::is_raft_member(&members::metrics(&self.raft), self.own_id);
            for other in others.iter().filter(|_| !is_member) {
                let Some(forward) = &self.transport else { break };
                let request = LeaderRequest::Relayed(Box::new(LeaderRequest::Enter(self.own_id)));
                let response = forward.forward(*other, &request, RequestOrigin::Own).await;
                match response.and_then(LeaderResponse::into_result) {
                    Ok(_) => break,
                    Err(error) => tracing::debug!(other, %error, "not let in"),
                }
            }
            tokio::time::sleep(JOIN_RETRY_DELAY).await;
        }
    }

    /// The members of Raft, as this node knows them; None: a change of them is not yet committed.
    pub fn membership(&self) -> Option<RaftMembership> {
        members::membership(&members::metrics(&self.raft))
    }

    /// Has a leader ended half-way through a change of the members? Then [`MemberChange::Finish`] is due.
    pub fn is_in_joint_consensus(&self) -> bool {
        members::is_in_joint_consensus(&members::metrics(&self.raft))
    }

    /// Makes a change of the membership; this node must be the leader.
    ///
    /// # Errors
    /// It was not made, or it is not known; look at [`RaftLog::membership`].
    pub async fn change_members(&self, change: MemberChange) -> Result<(), AppendError> {
        members::change(&self.raft, change).await
    }

    /// The secret of the cluster's members, for a node that joins.
    ///
    /// # Errors
    /// The file can't be read.
    pub fn secret(&self) -> Result<String, LogError> {
        secret::read_hex(&self.dir)
    }

    /// How much room there is for it.
    pub fn disk_space(&self) -> LogDiskSpace {
        LogDiskSpace::measure(&self.dir, self.options.disk_reserve_bytes)
    }

    /// So much that the log itself goes on.
    fn check_space(&self) -> Result<(), AppendError> {
        match self.disk_space() {
            LogDiskSpace::Critical(reason) => Err(AppendError::Full(reason)),
            LogDiskSpace::Enough | LogDiskSpace::Low(_) => Ok(()),
        }
    }

    fn damaged(&self, error: &std::io::Error) -> LogError {
        damaged(&self.dir, error.to_string())
    }

    /// What a snapshot of the state after this record is of.
    async fn snapshot_metadata(&self, snapshot: &Snapshot) -> Result<SnapshotMetadata, AppendError> {
        let not_done = |reason: String| AppendError::NotDone(reason);
        let position = {
            let mut numbers = self.shared.numbers();
            numbers.last_within(snapshot.seq).map(|position| (position, numbers.members_at(position.index)))
        };
        let nothing = || not_done("nothing was applied since the last".to_owned());
        let (EntrySpan { index, end, .. }, members) = position.ok_or_else(nothing)?;
        let entries = self.store.entries(index, index + 1, 0).await.map_err(|error| not_done(error.to_string()))?;
        let last = entries.first().map(RaftEntry::log_id);
        let last = Some(last.ok_or_else(|| not_done("the log was cut in this moment".to_owned()))?);
        Ok(SnapshotMetadata { last, records: end, members, seq: snapshot.seq, size: snapshot.bytes.len() as u64 })
    }

    /// If this node leads, hands over to the member that has most: nobody has to wait for an election when it ends.
    pub async fn transfer_leadership(&self) {
        let metrics = members::metrics(&self.raft);
        if metrics.current_leader != Some(self.own_id) {
            return;
        }
        let voters: BTreeSet<u64> =
            metrics.membership_config.voter_ids().filter(|voter| *voter != self.own_id).collect();
        // One that is there, and of those the one with most.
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
            tracing::info!(next, in_time = transferred.is_ok(), "handed over to another leader");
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
        // A snapshot goes to whom the log has not what he lacks, and to nobody else.
        replication_lag_threshold: u64::MAX,
        // The engine says when there is one, and what of the log may go then.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(true),
        // What this node had applied it knows again from whoever leads.
        enable_leader_restore: Some(false),
        backoff: "100ms 200ms ..1s".to_owned(),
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
        let gone = |up_to| LogError::Failed(format!("records up to {up_to} have been cut; {after} is before that"));
        let mut records: Vec<Record> = Vec::new();
        while records.len() < max {
            let reached = records.last().map_or(after, |last| last.seq);
            // At once: what comes after what is applied may never be committed.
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
                // It was purged in this moment.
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
        let reading = move || snapshots::newest(&dir)?.map(|packed| packed.unpack()).transpose();
        let read = tokio::task::spawn_blocking(reading).await.map_err(|error| LogError::Failed(error.to_string()))?;
        read.map_err(|error| self.damaged(&error))
    }

    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError> {
        let metadata = self.snapshot_metadata(&snapshot).await?;
        let newest = metadata.clone();
        let dir = self.dir.join(snapshots::DIR);
        let saving = move || {
            let packed = PackedSnapshot::new(metadata, &snapshot.bytes)?;
            // For this the reserve is there: the log can be cut afterwards.
            space::check_for(&dir, packed.size()).map_err(std::io::Error::other)?;
            snapshots::save(&dir, &packed)
        };
        let saved =
            tokio::task::spawn_blocking(saving).await.map_err(|error| AppendError::NotDone(error.to_string()))?;
        saved.map_err(|error| AppendError::NotDone(error.to_string()))?;
        self.shared.record_snapshot(newest);
        self.raft.trigger().snapshot().await.map_err(|error| AppendError::Fatal(error.to_string()))
    }

    async fn compact(&self, up_to: u64) -> Result<(), AppendError> {
        let Some(index) = self.shared.numbers().covered_by(up_to) else { return Ok(()) };
        let applied = self.shared.numbers().applied.map_or(0, |applied| applied.index());
        // For those who are away more is kept than this node needs.
        let retained_after = applied.saturating_sub(self.options.raft_log_keep);
        let oldest = self.store.last_entry_before_tail(RETAINED_BYTES_MAX).map_or(0, |last| last.index());
        let up_to = index.min(retained_after.max(oldest));
        let purged = self.raft.trigger().purge_log(up_to).await;
        purged.map_err(|error| AppendError::Fatal(error.to_string()))?;
        let gone = self.store.last_and_purged().1.map_or(0, |purged| purged.index());
        self.shared.numbers().drop_up_to(gone);
        Ok(())
    }

    /// What a majority has is committed, and this disk may not have it yet: then a later mark is the next one.
    fn store_watermark(&self, watermark: Watermark) -> Result<(), LogError> {
        let position = self.shared.numbers().with_record_after(watermark.seq.saturating_sub(1)).ok().flatten();
        if position.is_some_and(|position| !self.store.is_on_disk(position.index)) {
            return Ok(());
        }
        self.mark.set(watermark)
    }

    fn watermark_at_open(&self) -> Option<Watermark> {
        self.mark.at_open()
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
        members::health(&members::metrics(&self.raft), self.options.heartbeat, &self.rpc_handler)
    }

    fn is_sole_replica(&self) -> bool {
        members::has_single_member(&members::metrics(&self.raft))
    }

    async fn close(&self) {
        if self.raft.shutdown().await.is_err() {
            tracing::warn!("Raft did not end cleanly");
        }
        self.store.close().await;
    }
}
