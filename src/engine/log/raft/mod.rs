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

pub use members::{MemberChange, Voters};
pub use network::{Ear, MESSAGE_BYTES_MAX};
pub use secret::keep as keep_secret;
pub use space::{DISK_RESERVE_BYTES, Room, check as check_room};
pub use start::{PARTS, Stored, begin_with, is_begun, stored};

use super::committed::{self, Committed, WAITING_MAX};
use super::forward::{Answered, Forward, Forwarded, Whose};
use super::{AppendError, FormatCheck, Health, Log, LogError, Record, Snapshot, Watermark};
use async_trait::async_trait;
use bytes::Bytes;
use network::Network;
use openraft::entry::RaftEntry;
use openraft::metrics::WaitError;
use openraft::{Config, Instant, Raft, RaftMetrics, SnapshotPolicy};
use precommit_feed::Telling;
use seq_index::Numbered;
use snapshots::{About, Packed};
use start::make_folder;
use state_machine::{Machine, Shared};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use store::Store;
use types::{LogId, Types};
use watermark::MarkFile;

/// What to do when the log can't be believed.
const ADVICE: &str =
    "put back a backup of the data folder, or start once with --accept-loss to go on with what is left";
/// Heartbeats without one from the leader after which another one is elected: at least, and at the most.
const ELECTION_AFTER: (u32, u32) = (3, 6);
/// Entries on their way to the disk, or to another node, at a time: each has up to a few hundred records.
const ENTRIES_AT_ONCE: u64 = 64;
/// How often a member that waits for the others says so.
const STILL_WAITING: Duration = Duration::from_secs(10);
/// The pause before the others are asked again to let this node in.
const ENTER_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// How long it may take to hand over to another leader before this one ends.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(1);
/// So many bytes of the log are kept behind a snapshot at the most, for nodes that are away: they are read at each start.
const KEPT_BYTES_MAX: u64 = 512 << 20;

/// Who this node is in Raft, and whom it may ask to be let in.
#[derive(Clone)]
pub struct Member {
    /// Its identity in Raft. The first node of a cluster is 1, and a log is begun by that one alone.
    pub raft: u64,
    /// Others, for a node that is yet to be let in.
    pub others: Vec<u64>,
    /// The way to them; None: this node is alone.
    pub forward: Option<Arc<dyn Forward>>,
    /// What hears them.
    pub ear: Ear,
}

impl Member {
    /// The only one.
    pub fn alone(raft: u64) -> Member {
        Member { raft, others: Vec::new(), forward: None, ear: Ear::default() }
    }
}

/// How the log is opened.
#[derive(Debug, Clone)]
pub struct OpenOptions {
    /// Go on even if the log has lost what was acknowledged; the old mark, and what is damaged, are put aside.
    pub accept_loss: bool,
    /// Nobody else has a copy: what is lost here is lost, and nobody is waited for.
    pub alone: bool,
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

impl Default for OpenOptions {
    fn default() -> Self {
        OpenOptions {
            accept_loss: false,
            alone: true,
            disk_reserve_bytes: DISK_RESERVE_BYTES,
            heartbeat: HEARTBEAT,
            raft_log_keep: RAFT_LOG_KEEP,
            formats: None,
        }
    }
}

/// The log of one node.
pub struct RaftLog {
    raft: Raft<Types, Machine>,
    own: u64,
    ear: Ear,
    store: Store,
    shared: Shared,
    forward: Option<Arc<dyn Forward>>,
    folder: PathBuf,
    mark: MarkFile,
    options: OpenOptions,
    /// Linearizable reads that were begun.
    reads_begun: AtomicU64,
    /// The last of them, and what came of it. Whoever reads holds it until the answer is there, and those who wait share that.
    last_read: tokio::sync::Mutex<(u64, Result<u64, AppendError>)>,
}

impl std::fmt::Debug for RaftLog {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftLog").field("folder", &self.folder).finish_non_exhaustive()
    }
}

fn failed(path: &Path) -> impl Fn(std::io::Error) -> LogError {
    move |error| LogError::Failed(format!("{}: {error}", path.display()))
}

fn damaged(path: &Path, what: impl Into<String>) -> LogError {
    LogError::Damaged { path: path.display().to_string(), what: what.into(), advice: ADVICE.to_owned() }
}

impl RaftLog {
    /// Opens the log in `folder`, which is made if need be.
    ///
    /// When it returns for a node alone, everything that the log has is committed and can be read; of a cluster, a leader is known.
    ///
    /// # Errors
    /// What is stored is damaged, or can't be had.
    pub async fn open(folder: &Path, member: &Member, options: OpenOptions) -> Result<(RaftLog, Committed), LogError> {
        let folder = make_folder(folder)?;
        space::check(&folder, options.disk_reserve_bytes).map_err(LogError::Failed)?;
        // A member of a cluster never goes on with less than it has said that it has: it begins anew, as another one.
        let accept_loss = options.accept_loss && options.alone;
        let mark = MarkFile::open(&folder, !is_begun(&folder), accept_loss)?;
        let (publisher, committed) = committed::channel(WAITING_MAX);
        let (store, newest) =
            start::open(&folder, &mark, accept_loss, options.alone, options.formats.as_deref()).await?;
        if options.alone {
            let last = newest.as_ref().and_then(|about| about.last);
            store.raise_vote(last, member.raft).await.map_err(failed(&folder))?;
        }
        let (shared, snapshots) = (Shared::new(newest), Arc::new(folder.join(snapshots::FOLDER)));
        let store = store.telling(Telling { shared: shared.clone(), writes: publisher.writes() });
        let machine = Machine { shared: shared.clone(), folder: snapshots.clone(), publisher };
        let secret = secret::read(&folder)?;
        let network = Network { secret, snapshots, forward: member.forward.clone() };
        let raft =
            match Raft::new(member.raft, Arc::new(config(options.heartbeat)), network, store.clone(), machine).await {
                Ok(raft) => raft,
                Err(error) => {
                    store.close().await;
                    return Err(damaged(&folder, error.to_string()));
                }
            };
        member.ear.open(secret, member.raft, raft.clone());
        let log = RaftLog {
            raft,
            own: member.raft,
            ear: member.ear.clone(),
            store,
            shared,
            forward: member.forward.clone(),
            folder,
            mark,
            options,
            reads_begun: AtomicU64::new(0),
            last_read: tokio::sync::Mutex::new((0, Ok(0))),
        };
        if let Err(error) = log.begin(&member.others).await {
            log.close().await;
            return Err(error);
        }
        Ok((log, committed))
    }

    async fn begin(&self, others: &[u64]) -> Result<(), LogError> {
        let unusable = |error: &dyn std::fmt::Display| LogError::Failed(format!("Raft can't start: {error}"));
        if self.options.alone {
            if !self.raft.is_initialized().await.map_err(|error| unusable(&error))? {
                let begun = self.raft.initialize(BTreeSet::from([self.own])).await;
                begun.map_err(|error| unusable(&error))?;
            }
            return self.await_applied().await;
        }
        tokio::select! {
            led = self.await_leader() => led?,
            never = self.enter(others) => match never {},
        }
        // The others may never have come in: then all that there is is here, too, and nobody is left from whom more could come.
        if self.alone() { self.await_applied().await } else { Ok(()) }
    }

    /// Until everything that the log has is committed and can be read, however much that is.
    async fn await_applied(&self) -> Result<(), LogError> {
        loop {
            match self.raft.wait_for_recovery(Some(STILL_WAITING)).await {
                Ok(_applied) => return Ok(()),
                Err(WaitError::Timeout(..)) => tracing::warn!("the log is long, and still being read"),
                Err(ended @ WaitError::ShuttingDown) => return Err(LogError::Failed(ended.to_string())),
            }
        }
    }

    /// Until there is a leader that counts this node, however long that takes. The one that it followed before it ended may be gone.
    async fn await_leader(&self) -> Result<(), LogError> {
        let mut waited = Duration::ZERO;
        let counted = |metrics: &RaftMetrics<Types>| members::counts(metrics, self.own);
        let follows = |metrics: &RaftMetrics<Types>| metrics.current_leader.is_some() && counted(metrics);
        let leads = |metrics: &RaftMetrics<Types>| metrics.current_leader == Some(self.own) && counted(metrics);
        loop {
            let wait = self.raft.wait(Some(STILL_WAITING));
            let follows = async {
                self.ear.await_leader().await;
                wait.metrics(follows, "a leader").await
            };
            let led = tokio::select! {
                led = wait.metrics(leads, "to lead") => led,
                led = follows => led,
            };
            match led {
                Ok(_led) => return Ok(()),
                Err(ended @ WaitError::ShuttingDown) => return Err(LogError::Failed(ended.to_string())),
                Err(WaitError::Timeout(..)) => {}
            }
            waited += STILL_WAITING;
            tracing::warn!(
                waited_s = waited.as_secs(),
                "waiting for the others: no majority of the voters is there, or they can't reach this node where it says that it is (--advertise)"
            );
        }
    }

    /// Asks the others to be let in, as long as Raft does not count this node.
    async fn enter(&self, others: &[u64]) -> std::convert::Infallible {
        loop {
            let is_in = members::counts(&members::metrics(&self.raft), self.own);
            for other in others.iter().filter(|_| !is_in) {
                let Some(forward) = &self.forward else { break };
                let question = Forwarded::Relayed(Box::new(Forwarded::Enter(self.own)));
                let answer = forward.forward(*other, &question, Whose::Own).await;
                match answer.and_then(Answered::into_result) {
                    Ok(_) => break,
                    Err(error) => tracing::debug!(other, %error, "not let in"),
                }
            }
            tokio::time::sleep(ENTER_AGAIN_AFTER).await;
        }
    }

    /// The members of Raft, as this node knows them; None: a change of them is not yet committed.
    pub fn voters(&self) -> Option<Voters> {
        members::voters(&members::metrics(&self.raft))
    }

    /// Has a leader ended half-way through a change of the members? Then [`MemberChange::Finish`] is due.
    pub fn is_halfway(&self) -> bool {
        members::is_halfway(&members::metrics(&self.raft))
    }

    /// Makes a change of the membership; this node must be the leader.
    ///
    /// # Errors
    /// It was not made, or it is not known; look at [`RaftLog::voters`].
    pub async fn change_members(&self, change: MemberChange) -> Result<(), AppendError> {
        members::change(&self.raft, change).await
    }

    /// The secret of the cluster's members, for a node that joins.
    ///
    /// # Errors
    /// The file can't be read.
    pub fn secret(&self) -> Result<String, LogError> {
        secret::text(&self.folder)
    }

    /// How much room there is for it.
    pub fn room(&self) -> Room {
        Room::of(&self.folder, self.options.disk_reserve_bytes)
    }

    /// So much that the log itself goes on.
    fn check_space(&self) -> Result<(), AppendError> {
        match self.room() {
            Room::None(why) => Err(AppendError::Full(why)),
            Room::Enough | Room::Little(_) => Ok(()),
        }
    }

    fn damaged(&self, error: &std::io::Error) -> LogError {
        damaged(&self.folder, error.to_string())
    }

    /// What a snapshot of the state after this record is of.
    async fn about(&self, snapshot: &Snapshot) -> Result<About, AppendError> {
        let not_done = |why: String| AppendError::NotDone(why);
        let within = {
            let mut numbers = self.shared.numbers();
            numbers.last_within(snapshot.seq).map(|within| (within, numbers.members_by(within.index)))
        };
        let nothing = || not_done("nothing was applied since the last".to_owned());
        let (Numbered { index, end, .. }, members) = within.ok_or_else(nothing)?;
        let entries = self.store.entries(index, index + 1, 0).await.map_err(|error| not_done(error.to_string()))?;
        let last = entries.first().map(RaftEntry::log_id);
        let last = Some(last.ok_or_else(|| not_done("the log was cut in this moment".to_owned()))?);
        Ok(About { last, records: end, members, seq: snapshot.seq, size: snapshot.bytes.len() as u64 })
    }

    /// If this node leads, hands over to the member that has most: nobody has to wait for an election when it ends.
    pub async fn hand_over(&self) {
        let metrics = members::metrics(&self.raft);
        if metrics.current_leader != Some(self.own) {
            return;
        }
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().filter(|voter| *voter != self.own).collect();
        // One that is there, and of those the one with most.
        let heard = |id: &u64| metrics.heartbeat.as_ref().and_then(|heard| heard.get(id)?.map(|at| at.elapsed()));
        let is_there = |id: &u64| heard(id).is_some_and(|ago| ago < self.options.heartbeat * ELECTION_AFTER.0);
        let matched = metrics.replication.iter().flatten().filter(|(id, _)| voters.contains(id));
        let most = matched.max_by_key(|(id, matched)| (is_there(id), matched.as_ref().map(LogId::index)));
        let Some((next, _)) = most else { return };
        if self.raft.trigger().transfer_leader(*next).await.is_ok() {
            let other = |metrics: &RaftMetrics<Types>| metrics.current_leader.is_some_and(|id| id != self.own);
            let handed = self.raft.wait(Some(HANDED_OVER_WITHIN)).metrics(other, "another leader").await;
            tracing::info!(next, in_time = handed.is_ok(), "handed over to another leader");
        }
    }
}

fn config(heartbeat: Duration) -> Config {
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Config {
        cluster_name: "blixard".to_owned(),
        heartbeat_interval: ms(heartbeat),
        election_timeout_min: ms(heartbeat * ELECTION_AFTER.0),
        election_timeout_max: ms(heartbeat * ELECTION_AFTER.1),
        max_payload_entries: ENTRIES_AT_ONCE,
        max_append_entries: Some(ENTRIES_AT_ONCE),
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
        self.folder.display().to_string()
    }

    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError> {
        self.check_space()?;
        self.ask_leader(Forwarded::Append(records), Whose::Own).await.map(drop)
    }

    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        let gone = |upto| LogError::Failed(format!("records up to {upto} have been cut; {after} is before that"));
        let mut records: Vec<Record> = Vec::new();
        while records.len() < max {
            let reached = records.last().map_or(after, |last| last.seq);
            // At once: what comes after what is applied may never be committed.
            let (place, applied) = {
                let numbers = self.shared.numbers();
                (numbers.with_record_after(reached), numbers.applied.map_or(0, |applied| applied.index()))
            };
            let Some(Numbered { index, mut before, .. }) = place.map_err(gone)? else { break };
            let entries = match self.store.entries(index, applied + 1, store::SENT_BYTES_MAX).await {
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
        let folder = self.folder.join(snapshots::FOLDER);
        let reading = move || snapshots::newest(&folder)?.map(|packed| packed.unpack()).transpose();
        let read = tokio::task::spawn_blocking(reading).await.map_err(|error| LogError::Failed(error.to_string()))?;
        read.map_err(|error| self.damaged(&error))
    }

    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError> {
        let about = self.about(&snapshot).await?;
        let newest = about.clone();
        let folder = self.folder.join(snapshots::FOLDER);
        let saving = move || {
            let packed = Packed::new(about, &snapshot.bytes)?;
            // For this the reserve is there: the log can be cut afterwards.
            space::check_for(&folder, packed.size()).map_err(std::io::Error::other)?;
            snapshots::save(&folder, &packed)
        };
        let saved =
            tokio::task::spawn_blocking(saving).await.map_err(|error| AppendError::NotDone(error.to_string()))?;
        saved.map_err(|error| AppendError::NotDone(error.to_string()))?;
        self.shared.keep(newest);
        self.raft.trigger().snapshot().await.map_err(|error| AppendError::Fatal(error.to_string()))
    }

    async fn cut(&self, upto: u64) -> Result<(), AppendError> {
        let Some(index) = self.shared.numbers().covered_by(upto) else { return Ok(()) };
        let applied = self.shared.numbers().applied.map_or(0, |applied| applied.index());
        // For those who are away more is kept than this node needs.
        let kept = applied.saturating_sub(self.options.raft_log_keep);
        let oldest = self.store.before_newest(KEPT_BYTES_MAX).map_or(0, |last| last.index());
        let upto = index.min(kept.max(oldest));
        let purged = self.raft.trigger().purge_log(upto).await;
        purged.map_err(|error| AppendError::Fatal(error.to_string()))?;
        let gone = self.store.ends().1.map_or(0, |purged| purged.index());
        self.shared.numbers().forget(gone);
        Ok(())
    }

    /// What a majority has is committed, and this disk may not have it yet: then a later mark is the next one.
    fn mark(&self, watermark: Watermark) -> Result<(), LogError> {
        let within = self.shared.numbers().with_record_after(watermark.seq.saturating_sub(1)).ok().flatten();
        if within.is_some_and(|within| !self.store.is_on_disk(within.index)) {
            return Ok(());
        }
        self.mark.set(watermark)
    }

    fn last_mark(&self) -> Option<Watermark> {
        self.mark.at_open()
    }

    async fn newest(&self) -> Result<u64, AppendError> {
        self.newest_shared().await
    }

    async fn leader_clock(&self) -> Result<Option<u64>, AppendError> {
        self.other_clock().await
    }

    fn full(&self) -> Option<String> {
        self.room().want()
    }

    fn receives(&self) -> bool {
        self.ear.receives()
    }

    fn health(&self) -> Health {
        members::health(&members::metrics(&self.raft), self.options.heartbeat, &self.ear)
    }

    fn alone(&self) -> bool {
        members::is_one(&members::metrics(&self.raft))
    }

    async fn close(&self) {
        if self.raft.shutdown().await.is_err() {
            tracing::warn!("Raft did not end cleanly");
        }
        self.store.close().await;
    }
}
