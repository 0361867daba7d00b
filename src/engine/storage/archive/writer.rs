//! The archive's task: opens the store, writes the feed's batches, makes copies, and repairs the store.
//!
//! It does one thing at a time. So a copy starts at a known position, and the feed keeps its records during a repair.
//! Writes continue while a copy is being made, because a full feed would stop the applier, and with it lease renewals.

use super::feed::{Batch, Feed, Phase, StoreState};
use super::file::{ArchiveFile, ArchiveSource};
use super::store::{ArchiveStore, PendingCopy, StoreError};
use crate::failure::EngineFailure;
use blixard_engine_state::State;
use blixard_text::Refusal;
use blixard_util::backoff::Backoff;
use futures::future::{BoxFuture, Fuse, FusedFuture, FutureExt};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// After this long without an attempt, the backoff starts again. A success does not reset it, since a fault that
/// returns at once would then cause one transfer after another.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(60);

/// What to do if the store lacks records and no peer supplies a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnLoss {
    /// A member keeps asking its peers, and a sole replica stops.
    Refuse,
    /// `--accept-loss`: while the node starts, continue with what is left.
    AcceptAtStart,
    /// Always continue with what is left. For a store that is not meant to last.
    Accept,
}

/// A copy of the store, with the state at its position if that is the newest applied entry.
pub(super) type Export = (Option<Arc<State>>, ArchiveFile);

pub(super) struct ExportRequest {
    pub(super) at_least: u64,
    pub(super) reply: oneshot::Sender<Result<Export, StoreError>>,
}

impl ExportRequest {
    /// Replies once the copy is complete.
    async fn finish(self, started: Result<(Option<Arc<State>>, PendingCopy), StoreError>) {
        let export = match started {
            Ok((state, pending)) => pending.await.map(|copy| (state, copy)),
            Err(error) => Err(error),
        };
        let _cancelled = self.reply.send(export);
    }
}

pub(super) struct Writer {
    pub(super) feed: watch::Sender<Feed>,
    pub(super) store: Arc<dyn ArchiveStore>,
    pub(super) source: Option<Arc<dyn ArchiveSource>>,
    pub(super) on_loss: OnLoss,
}

#[derive(Debug, Clone, Copy)]
enum Work {
    Open,
    Write,
    Repair {
        at_least: u64,
    },
    /// Makes room in the feed of an unusable store.
    Discard,
    Close,
}

/// Spaces out the attempts to open or repair the store.
struct Retries {
    backoff: Backoff,
    not_before: Instant,
}

impl Retries {
    fn new() -> Retries {
        Retries { backoff: RETRY_BACKOFF, not_before: Instant::now() }
    }

    fn count(&mut self) {
        if self.not_before.elapsed() > BACKOFF_RESET_AFTER {
            self.backoff.reset();
        }
        self.not_before = Instant::now() + self.backoff.next_delay();
    }
}

impl Writer {
    /// Runs until the archive is closed, or its loss cannot be repaired.
    pub(super) async fn run(self, mut exports: mpsc::Receiver<ExportRequest>) -> Result<(), EngineFailure> {
        let (mut changes, mut retries) = (self.feed.subscribe(), Retries::new());
        let mut copying = Fuse::<BoxFuture<'static, ()>>::terminated();
        loop {
            let next = self.plan(&changes.borrow_and_update(), retries.not_before);
            let due = async {
                match next {
                    Some((at, work)) if at <= Instant::now() => work,
                    Some((at, work)) => {
                        tokio::time::sleep_until(at).await;
                        work
                    }
                    None => std::future::pending().await,
                }
            };
            let work = tokio::select! {
                biased;
                () = &mut copying => continue,
                // One at a time, so that the check for disk space accounts for the earlier copies.
                Some(request) = exports.recv(), if copying.is_terminated() => {
                    if !request.reply.is_closed() {
                        let started = self.start_export(request.at_least).await;
                        copying = request.finish(started).boxed().fuse();
                    }
                    continue;
                }
                work = due => work,
                _changed = changes.changed() => continue,
            };
            let done = match work {
                Work::Open => self.open().await,
                Work::Write => self.write().await,
                Work::Repair { at_least } => self.repair(at_least).await?,
                Work::Discard => {
                    self.feed.send_modify(|feed| feed.discard_up_to(feed.applied.seq));
                    Ok(())
                }
                Work::Close => return self.close().await,
            };
            if done.is_err() || matches!(work, Work::Repair { .. }) {
                retries.count();
            }
            if let Err(error) = done {
                self.record_error(error)?;
            }
        }
    }

    /// The next thing to do, and when.
    fn plan(&self, feed: &Feed, retry_at: Instant) -> Option<(Instant, Work)> {
        let now = Instant::now();
        if feed.phase == Phase::Closing {
            return Some((now, Work::Close));
        }
        if matches!(feed.store, StoreState::Opening | StoreState::Stalled(_)) {
            return feed.is_wanted.then_some((retry_at, Work::Open));
        }
        // Until recovery has begun, it is unknown what the log can supply.
        let is_known = feed.log.is_some() || feed.copy_to > 0;
        let can_improve = || !feed.is_usable() || self.source_for(feed).is_some();
        let repair = feed.copy_needed().filter(|_| is_known && can_improve());
        let repair = repair.map(|at_least| (retry_at, Work::Repair { at_least }));
        let write = feed.write_due().map(|at| (at, Work::Write));
        let discard = (feed.is_full() && !feed.is_usable()).then_some((now, Work::Discard));
        [repair, write, discard].into_iter().flatten().min_by_key(|(at, _)| *at)
    }

    fn source_for(&self, feed: &Feed) -> Option<Arc<dyn ArchiveSource>> {
        self.source.clone().filter(|_| feed.is_sole_replica() != Some(true))
    }

    async fn open(&self) -> Result<(), StoreError> {
        let position = self.store.open().await?;
        self.feed.send_modify(|feed| feed.set_stored(position));
        Ok(())
    }

    async fn write(&self) -> Result<(), StoreError> {
        let batch = self.feed.borrow().batch();
        self.write_batch(batch).await
    }

    async fn write_batch(&self, batch: Option<Batch>) -> Result<(), StoreError> {
        let Some(Batch { records, position, .. }) = batch else { return Ok(()) };
        self.store.write(records, position).await?;
        self.feed.send_modify(|feed| feed.set_stored(position));
        Ok(())
    }

    /// Records the failure of an operation that leaves the store's state in doubt.
    fn record_error(&self, error: StoreError) -> Result<(), EngineFailure> {
        let location = self.store.location();
        let state = match error {
            StoreError::Version(detail) => {
                return Err(EngineFailure::Archive(format!(
                    "the history database in {location} was written by another version: {detail}; start the blixard \
                     version that last ran here, or a newer one"
                )));
            }
            StoreError::Damaged(reason) => StoreState::Damaged(reason),
            StoreError::Unavailable(_) | StoreError::Refused(_) => StoreState::Stalled(error.to_string()),
        };
        if self.feed.borrow().store != state {
            blixard_util::error!(%location, ?state, "cannot use the history database");
        }
        self.feed.send_modify(|feed| feed.store = state);
        Ok(())
    }

    async fn start_export(&self, at_least: u64) -> Result<(Option<Arc<State>>, PendingCopy), StoreError> {
        let (batch, is_writable) = {
            let feed = self.feed.borrow();
            (feed.batch(), feed.is_writable())
        };
        let state = batch.as_ref().map(|batch| batch.state.clone());
        if is_writable {
            // If this fails, the regular write fails too, and records the error.
            self.write_batch(batch).await?;
        }
        let (seq, is_empty) = {
            let feed = self.feed.borrow();
            if feed.store != StoreState::Open || feed.stored.seq < at_least {
                return Err(StoreError::Refused(feed.condition().refusal()));
            }
            (feed.stored.seq, feed.stored.seq == 0 && !feed.has_records())
        };
        let state = state.filter(|state| is_empty || state.seq() == seq);
        Ok((state, self.store.start_export(seq).await?))
    }

    /// Makes one attempt to get a usable store. The outer error is final.
    async fn repair(&self, at_least: u64) -> Result<Result<(), StoreError>, EngineFailure> {
        let (source, is_rebuildable) = {
            let feed = self.feed.borrow();
            (self.source_for(&feed), feed.is_complete() && !feed.is_usable())
        };
        if is_rebuildable {
            blixard_util::warn!(
                "setting the history database aside, and rebuilding it from the log, which is complete"
            );
            return Ok(self
                .store
                .replace(None, true)
                .await
                .map(|empty| self.feed.send_modify(|f| f.set_stored(empty))));
        }
        let error = match source {
            Some(source) => match self.fetch(&*source, at_least).await {
                Ok(()) => return Ok(Ok(())),
                Err(error) => error,
            },
            None => "no other node has a copy".to_owned(),
        };
        let (is_lost, is_accepted, is_sole, fault) = {
            let feed = self.feed.borrow();
            let is_lost = !feed.is_usable() && feed.log.is_some();
            (is_lost, self.accepts_loss(&feed), feed.is_sole_replica() == Some(true), feed.condition().fault())
        };
        let fault = fault.unwrap_or_else(|| "the history database is behind the leader's snapshot".to_owned());
        if is_lost && is_accepted {
            blixard_util::warn!(%fault, %error, "accepting the loss, and continuing with what is left");
            return Ok(self.accept_loss().await);
        }
        if is_lost && is_sole {
            return Err(EngineFailure::Archive(format!(
                "{fault}; {error}: restore a backup, or start once with --accept-loss to continue without the history, \
                 ended jobs and OpenTofu states that are lost from {}",
                self.store.location()
            )));
        }
        blixard_util::warn!(%fault, %error, "cannot fetch a copy of the history database; retrying");
        self.feed.send_modify(|feed| (feed.failed_repairs, feed.repair_error) = (feed.failed_repairs + 1, Some(error)));
        Ok(Ok(()))
    }

    fn accepts_loss(&self, feed: &Feed) -> bool {
        match (self.on_loss, &feed.phase) {
            (OnLoss::Accept, _) | (OnLoss::AcceptAtStart, Phase::Settling) => true,
            // A member's peers may not be up before it has caught up with them.
            (OnLoss::AcceptAtStart, Phase::Recovering) => feed.is_sole_replica() == Some(true),
            _ => false,
        }
    }

    /// Keeps an intact store, although it has too few or too many entries, and replaces a damaged one by an empty one.
    async fn accept_loss(&self) -> Result<(), StoreError> {
        let is_damaged = matches!(self.feed.borrow().store, StoreState::Damaged(_));
        if is_damaged {
            self.store.replace(None, true).await?;
        }
        self.write().await
    }

    /// Fetches and installs a copy, unless the archive is closed first.
    async fn fetch(&self, source: &dyn ArchiveSource, at_least: u64) -> Result<(), String> {
        let into = self.store.staging_path().await.map_err(|error| error.to_string())?;
        let mut changes = self.feed.subscribe();
        let closing = async { changes.wait_for(|feed| feed.phase == Phase::Closing).await.is_ok() };
        self.feed.send_modify(|feed| feed.is_fetching = true);
        let fetched = tokio::select! {
            biased;
            _closing = closing => Err(Refusal::again("the node is going down")),
            fetched = source.fetch(at_least, &into) => fetched,
        };
        let installed = match fetched {
            Ok(copy) if copy.seq < at_least => Err(format!("the copy ends at entry {}, before {at_least}", copy.seq)),
            Ok(copy) => self.install(copy).await.map_err(|error| format!("cannot install the copy: {error}")),
            Err(refusal) => Err(refusal.message),
        };
        self.feed.send_modify(|feed| feed.is_fetching = false);
        installed
    }

    async fn install(&self, copy: ArchiveFile) -> Result<(), StoreError> {
        let (bytes, keep_old) = (copy.bytes, self.feed.borrow().is_damaged());
        let position = self.store.replace(Some(copy), keep_old).await?;
        blixard_util::info!(seq = position.seq, bytes, "installed a copy of the history database");
        self.feed.send_modify(|feed| {
            feed.set_stored(position);
            feed.copies_installed += 1;
            (feed.reported_damage, feed.repair_error) = (None, None);
        });
        Ok(())
    }

    async fn close(&self) -> Result<(), EngineFailure> {
        let has_pending = {
            let feed = self.feed.borrow();
            feed.is_writable() && feed.pending_bytes > 0
        };
        if has_pending && let Err(error) = self.write().await {
            blixard_util::warn!(%error, "cannot write the history database; the next start replays the log");
        }
        self.store.close().await;
        Ok(())
    }
}
