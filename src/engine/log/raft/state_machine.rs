//! What openraft takes for the state machine: it numbers the records that are committed and passes them on. The state is the engine's.

use super::seq_index::SeqIndex;
use super::snapshots::{self, SnapshotMetadata, SnapshotSource};
use super::space;
use super::types::{Entry, LogId, RaftTypes, StoredMembership};
use crate::engine::log::Publisher;
use futures::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot, SnapshotMeta};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Shared with those who read the log.
#[derive(Debug, Clone, Default)]
pub(super) struct SequencerShared {
    numbers: Arc<Mutex<SeqIndex>>,
    /// What the newest snapshot on the disk is of.
    newest_snapshot: Arc<Mutex<Option<SnapshotMetadata>>>,
}

impl SequencerShared {
    /// Nothing is applied yet; this is what the newest snapshot on the disk is of.
    pub(super) fn new(newest: Option<SnapshotMetadata>) -> SequencerShared {
        SequencerShared { numbers: Arc::default(), newest_snapshot: Arc::new(Mutex::new(newest)) }
    }

    /// Nothing between lock and unlock can panic half-way through a change.
    pub(super) fn numbers(&self) -> MutexGuard<'_, SeqIndex> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// There is another snapshot on the disk: the newest counts, whichever was written last.
    pub(super) fn record_snapshot(&self, metadata: SnapshotMetadata) {
        let mut newest = self.newest_snapshot.lock().unwrap_or_else(PoisonError::into_inner);
        if newest.as_ref().is_none_or(|newest| newest.seq <= metadata.seq) {
            *newest = Some(metadata);
        }
    }

    fn newest_snapshot(&self) -> Option<SnapshotOf<RaftTypes, SnapshotSource>> {
        let newest = self.newest_snapshot.lock().unwrap_or_else(PoisonError::into_inner).clone();
        newest.map(|metadata| to_openraft_snapshot(SnapshotSource::Local(metadata)))
    }
}

/// See the module.
#[derive(Debug, Clone)]
pub(super) struct RaftSequencer {
    pub(super) shared: SequencerShared,
    /// Where the snapshots are.
    pub(super) snapshot_dir: Arc<PathBuf>,
    pub(super) publisher: Publisher,
}

impl RaftSequencer {
    fn apply_entry(&self, entry: Entry) -> io::Result<u64> {
        let id = entry.log_id();
        let mut numbers = self.shared.numbers();
        let invalid = |problem: &str| {
            io::Error::new(io::ErrorKind::InvalidData, format!("entry {} of Raft {problem}", id.index()))
        };
        if numbers.applied.is_some_and(|last| id.index() != last.index() + 1) {
            return Err(invalid("does not follow the last one"));
        }
        let records = match entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Normal(records) => {
                records.split(numbers.newest()).ok_or_else(|| invalid("has records that can't be read"))?
            }
            EntryPayload::Membership(members) => {
                numbers.change_members(StoredMembership::new(Some(id), members));
                Vec::new()
            }
        };
        numbers.add(id, records.len() as u64);
        let newest = numbers.newest();
        drop(numbers);
        self.publisher.publish(records);
        Ok(newest)
    }
}

/// A snapshot as openraft has it.
pub(super) fn to_openraft_snapshot(snapshot: SnapshotSource) -> SnapshotOf<RaftTypes, SnapshotSource> {
    let SnapshotMetadata { last, members, .. } = snapshot.metadata();
    let (last_log_id, last_membership) = (*last, members.clone());
    Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot }
}

impl RaftStateMachine<RaftTypes> for RaftSequencer {
    type SnapshotData = SnapshotSource;
    type SnapshotBuilder = RaftSequencer;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let numbers = self.shared.numbers();
        Ok((numbers.applied, numbers.members()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<RaftTypes>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let newest = self.apply_entry(entry)?;
            if let Some(responder) = responder {
                responder.send(newest);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> RaftSequencer {
        self.clone()
    }

    /// At a start, and from another node when this one was away for too long: what follows is told of again, and whoever applies it sees that
    /// something is missing.
    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetaOf<RaftTypes>,
        snapshot: SnapshotSource,
    ) -> io::Result<()> {
        let metadata = match snapshot {
            SnapshotSource::Local(metadata) => metadata,
            SnapshotSource::Received(packed) => {
                let (dir, metadata) = (self.snapshot_dir.clone(), packed.metadata.clone());
                let saving = tokio::task::spawn_blocking(move || {
                    space::check_for(&dir, packed.size()).map_err(io::Error::other)?;
                    snapshots::save(&dir, &packed)
                });
                saving.await.map_err(io::Error::other)??;
                self.shared.record_snapshot(metadata.clone());
                metadata
            }
        };
        self.shared.numbers().reset_to_snapshot(metadata.last, metadata.records, metadata.members);
        self.publisher.announce(metadata.seq);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<RaftTypes, SnapshotSource>>> {
        Ok(self.shared.newest_snapshot())
    }
}

impl RaftSnapshotBuilder<RaftTypes> for RaftSequencer {
    type SnapshotData = SnapshotSource;

    /// The engine makes them, when it finds that one is due: here the newest is looked up.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<RaftTypes, SnapshotSource>> {
        self.shared.newest_snapshot().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "there is no snapshot yet"))
    }
}
