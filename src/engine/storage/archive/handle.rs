//! The archive's handle, through which the engine feeds it and the tree reads it.

use super::feed::{Feed, Phase, Step, StoreState};
use super::file::{ArchiveFile, ArchiveSource};
use super::memory::MemoryStore;
use super::query::{Query, Rows};
use super::status::{ArchiveCondition, ArchiveStatus};
use super::store::{ArchiveStore, OldestRows, StoreError};
use super::writer::{Export, ExportRequest, OnLoss, Writer};
use crate::failure::EngineFailure;
use crate::storage::replica::Replica;
use blixard_engine_log::Log;
use blixard_engine_state::{Job, JobId, State};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};
use blixard_util::task::{Task, TaskKind};
use bytes::Bytes;
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};

static WRITER: TaskKind = TaskKind::new("archive");

/// How long a read waits for the store to catch up. Installing a large copy delays writes by some seconds.
const READ_TIMEOUT: Duration = Duration::from_secs(20);

pub struct ArchiveOptions {
    pub store: Arc<dyn ArchiveStore>,
    pub source: Option<Arc<dyn ArchiveSource>>,
    pub on_loss: OnLoss,
}

impl Default for ArchiveOptions {
    /// A new store in memory.
    fn default() -> ArchiveOptions {
        ArchiveOptions { store: Arc::new(MemoryStore::default()), source: None, on_loss: OnLoss::Accept }
    }
}

/// A handle to the archive. It serves one engine, and its task stops when the last clone is dropped.
///
/// A read sees every entry that the node had applied when the read began, and perhaps later ones. It fails with EAGAIN
/// while the store is unavailable and with EIO if it is damaged; it never reports data as absent for those reasons.
#[derive(Clone)]
pub struct Archive {
    shared: Arc<Shared>,
}

struct Shared {
    feed: watch::Sender<Feed>,
    store: Arc<dyn ArchiveStore>,
    on_loss: OnLoss,
    exports: mpsc::Sender<ExportRequest>,
    _writer: Task<()>,
}

impl std::fmt::Debug for Archive {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Archive").field(&self.shared.store.location()).finish()
    }
}

impl Archive {
    /// Starts the task that opens and writes the store. Copies can be made and fetched before the engine is open.
    pub fn start(ArchiveOptions { store, source, on_loss }: ArchiveOptions) -> Archive {
        let feed = watch::Sender::new(Feed::default());
        let (exports, requests) = mpsc::channel(1);
        let writer = Writer { feed: feed.clone(), store: store.clone(), source, on_loss };
        let ended = feed.clone();
        let _writer = WRITER.spawn(AssertUnwindSafe(writer.run(requests)).catch_unwind().map(move |result| {
            let panicked = |_| Err(EngineFailure::Other("its writer panicked; see the daemon's log".to_owned()));
            let phase = result.unwrap_or_else(panicked).map_or_else(Phase::Failed, |()| Phase::Closed);
            ended.send_modify(|feed| feed.phase = phase);
        }));
        Archive { shared: Arc::new(Shared { feed, store, on_loss, exports, _writer }) }
    }

    /// A job that has been evicted from the state.
    pub async fn job(&self, id: JobId) -> Result<Option<Job>, Refusal> {
        Ok(self.jobs(vec![id]).await?.pop())
    }

    /// Those of the evicted jobs that the store has, in the order given.
    pub async fn jobs(&self, ids: Vec<JobId>) -> Result<Vec<Job>, Refusal> {
        self.read(self.shared.store.jobs(ids)).await
    }

    /// An encrypted part of an OpenTofu state.
    pub async fn part(&self, blob: u64, index: u32) -> Result<Option<Bytes>, Refusal> {
        self.read(self.shared.store.part(blob, index)).await
    }

    /// Runs a user's query. Dropping the future interrupts it.
    pub async fn query(&self, query: Query) -> Result<Rows, Refusal> {
        self.read(self.shared.store.query(query)).await
    }

    /// The times of the oldest `count` rows of the public tables. None if no row has ended.
    pub async fn oldest_rows(&self, count: u64) -> Result<Option<OldestRows>, Refusal> {
        self.read(self.shared.store.oldest_rows(count)).await
    }

    /// The space that the public tables use. It scans the others, so check [`ArchiveStatus::bytes`] first.
    pub async fn public_bytes(&self) -> Result<u64, Refusal> {
        self.read(self.shared.store.public_bytes()).await
    }

    pub fn status(&self) -> ArchiveStatus {
        let bytes = self.shared.store.bytes();
        let feed = self.shared.feed.borrow();
        ArchiveStatus {
            position: feed.stored.seq,
            bytes,
            pending_bytes: feed.pending_bytes,
            copies_installed: feed.copies_installed,
            condition: feed.condition(),
        }
    }

    /// Reports wrong or missing data, so that the store is replaced by a peer's copy.
    pub fn report_damage(&self, reason: impl Into<String>) {
        let reason = reason.into();
        self.shared.feed.send_if_modified(|feed| {
            let is_new = feed.reported_damage.is_none();
            if is_new {
                blixard_util::error!(location = %self.shared.store.location(), %reason, "the history database is damaged");
                feed.reported_damage = Some(reason);
            }
            is_new
        });
    }

    /// The newest state and a verified copy of the store at exactly that state, for a backup.
    pub async fn export(&self) -> Result<(Arc<State>, ArchiveFile), Refusal> {
        self.catch_up().await?;
        let (state, copy) = self.request_export(0).await?;
        Ok((state.ok_or_else(|| self.status().condition.refusal())?, copy))
    }

    /// A verified copy that has at least this entry, for a peer. It needs no engine.
    pub async fn copy(&self, at_least: u64) -> Result<ArchiveFile, Refusal> {
        Ok(self.request_export(at_least).await?.1)
    }

    /// Waits until the store has this entry, fetching a copy unless the node has applied it. Fails if an attempt to
    /// fetch does. Dropping the future does not stop the attempts.
    pub async fn ensure(&self, seq: u64) -> Result<(), Refusal> {
        self.open().await;
        let failures = self.shared.feed.borrow().failed_repairs;
        self.shared.feed.send_modify(|feed| feed.copy_to = feed.copy_to.max(seq));
        self.wait(|feed| match &feed.repair_error {
            _ if feed.store == StoreState::Open && feed.stored.seq >= seq => Some(Ok(())),
            _ if injected(Mutant::ArchiveUnfetched) => Some(Ok(())),
            Some(error) if feed.failed_repairs > failures => {
                Some(Err(Refusal::again(format!("busy: cannot fetch the history database: {error}"))))
            }
            _ if feed.has_ended() || matches!(feed.store, StoreState::Stalled(_)) => Some(Err(refusal_of(feed))),
            _ => None,
        })
        .await
    }

    /// Waits until the first attempt to open the store has ended.
    async fn open(&self) {
        self.shared.feed.send_if_modified(|feed| !std::mem::replace(&mut feed.is_wanted, true));
        self.wait(|feed| (feed.store != StoreState::Opening || feed.has_ended()).then_some(())).await;
    }

    async fn read<T>(&self, read: impl Future<Output = Result<T, StoreError>>) -> Result<T, Refusal> {
        self.catch_up().await?;
        read.await.map_err(|error| self.refuse(error))
    }

    /// Waits until the store has the records of every entry that has been applied.
    async fn catch_up(&self) -> Result<(), Refusal> {
        let mut seq = 0;
        self.shared.feed.send_if_modified(|feed| {
            seq = if injected(Mutant::ArchiveReadEarly) { 0 } else { feed.applied.seq };
            let must_wait = !feed.is_readable(seq);
            if must_wait {
                feed.flush_to = seq;
            }
            must_wait
        });
        let caught_up = self.wait(|feed| match feed.outage() {
            Some(_) => Some(Err(refusal_of(feed))),
            None => feed.is_readable(seq).then_some(Ok(())),
        });
        let caught_up = tokio::time::timeout(READ_TIMEOUT, caught_up).await;
        caught_up.unwrap_or_else(|_elapsed| Err(ArchiveCondition::Ok.refusal()))
    }

    async fn request_export(&self, at_least: u64) -> Result<Export, Refusal> {
        self.open().await;
        // Two members that need a copy must not wait for each other.
        let fetching = self.wait(|feed| feed.is_fetching.then(|| refusal_of(feed)));
        let exported = async {
            let (reply, response) = oneshot::channel();
            self.shared.exports.send(ExportRequest { at_least, reply }).await.ok()?;
            response.await.ok()
        };
        let exported = tokio::select! {
            biased;
            exported = exported => exported.ok_or_else(|| self.status().condition.refusal())?,
            refusal = fetching => return Err(refusal),
        };
        let (state, copy) = exported.map_err(|error| self.refuse(error))?;
        self.shared.store.verify(&copy).await.map_err(|error| self.refuse(error))?;
        Ok((state, copy))
    }

    fn refuse(&self, error: StoreError) -> Refusal {
        match error {
            StoreError::Refused(refusal) => refusal,
            StoreError::Damaged(reason) => {
                self.report_damage(reason.as_str());
                ArchiveCondition::Damaged(reason).refusal()
            }
            StoreError::Unavailable(reason) | StoreError::Version(reason) => {
                ArchiveCondition::Stalled(reason).refusal()
            }
        }
    }

    /// Waits until `decide` has a result.
    async fn wait<T>(&self, mut decide: impl FnMut(&Feed) -> Option<T>) -> T {
        let mut changes = self.shared.feed.subscribe();
        loop {
            let decided = decide(&changes.borrow_and_update());
            if let Some(result) = decided {
                return result;
            }
            // This handle has a sender, so the channel stays open.
            let _open = changes.changed().await;
        }
    }
}

fn refusal_of(feed: &Feed) -> Refusal {
    match feed.is_fetching {
        true => Refusal::again("busy: this node is fetching the history database; try again, or use another node"),
        false => feed.condition().refusal(),
    }
}

/// The engine's side.
impl Archive {
    /// Starts recovery from this replica, once the store's position is known.
    pub(crate) async fn attach(&self, log: &Arc<dyn Log>, replica: &Replica) {
        self.open().await;
        self.shared.feed.send_modify(|feed| {
            feed.log = Some(Arc::downgrade(log));
            feed.resume(replica);
        });
    }

    /// Continues from a snapshot that came from another node.
    pub(crate) fn resume(&self, replica: &Replica) {
        self.shared.feed.send_modify(|feed| feed.resume(replica));
    }

    /// Queues the records of the entries that led to this state. Call it before the state is visible.
    pub(crate) fn push(&self, steps: Vec<Step>, state: &Arc<State>, is_verified: bool) {
        self.shared.feed.send_if_modified(|feed| feed.push(steps, state, is_verified));
    }

    /// Waits while the feed is full.
    pub(crate) async fn wait_for_room(&self) {
        self.wait(|feed| (!feed.is_full() || feed.has_ended()).then_some(())).await;
    }

    /// Ends recovery, after the node has applied the whole log. Fails if the store is lost and cannot be repaired.
    pub(crate) async fn settle(&self) -> Result<(), EngineFailure> {
        let (mut seq, mut can_repair_later) = (0, false);
        self.shared.feed.send_modify(|feed| {
            seq = feed.applied.seq;
            can_repair_later = feed.is_sole_replica() == Some(false) && self.shared.on_loss == OnLoss::Refuse;
            if feed.store == StoreState::Open && feed.stored.seq > seq && feed.copies_installed == 0 {
                feed.store = StoreState::Ahead;
            }
            if feed.pending_bytes > 0 {
                feed.flush_to = seq;
            }
            feed.enter(Phase::Settling);
        });
        let settled = self.wait(|feed| match (&feed.phase, &feed.store) {
            (Phase::Failed(failure), _) => Some(Err(failure.clone())),
            (Phase::Closed, _) | (_, StoreState::Stalled(_)) => Some(Ok(())),
            _ => (can_repair_later || feed.is_readable(seq)).then_some(Ok(())),
        });
        settled.await?;
        self.shared.feed.send_modify(|feed| feed.enter(Phase::Running));
        Ok(())
    }

    /// Waits until the store is durable up to this replica, so that the log before it can be deleted.
    pub(crate) async fn sync(&self, replica: &Replica) -> Result<(), Refusal> {
        let seq = replica.seq;
        if !replica.state.rules().has_archive() || injected(Mutant::ArchiveUnsynced) {
            return Ok(());
        }
        self.shared.feed.send_modify(|feed| feed.flush_to = feed.flush_to.max(seq));
        self.wait(|feed| match feed.outage() {
            Some(outage) => Some(Err(outage.refusal())),
            None => (feed.stored.seq >= seq).then_some(Ok(())),
        })
        .await
    }

    /// Waits for the task to end, which is a failure unless the archive was closed.
    pub(crate) async fn ended(self) -> Result<(), EngineFailure> {
        self.wait(|feed| match &feed.phase {
            Phase::Failed(failure) => Some(Err(failure.clone())),
            Phase::Closed => Some(Ok(())),
            _ => None,
        })
        .await
    }

    /// Writes what is pending, and closes the store.
    pub(crate) async fn close(&self) {
        self.shared.feed.send_modify(|feed| feed.enter(Phase::Closing));
        self.wait(|feed| feed.has_ended().then_some(())).await;
    }
}
