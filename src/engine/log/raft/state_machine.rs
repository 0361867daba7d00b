//! The state machine that openraft sees. It only assigns sequence numbers to committed records and publishes them; the
//! engine owns the real state.

use super::disk::DiskPath;
use super::seq_index::SeqIndex;
use super::snapshots::{self, SnapshotMetadata, SnapshotSource};
use super::space;
use super::types::{Entry, LogId, RaftTypes, StoredMembership};
use crate::Publisher;
use futures::{Stream, TryStreamExt};
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot, SnapshotMeta};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;

/// The state shared between the state machine and the log's readers.
#[derive(Debug, Clone, Default)]
pub(super) struct SequencerShared {
    numbers: Arc<Mutex<SeqIndex>>,
    /// The metadata of the newest snapshot on disk.
    newest_snapshot: Arc<Mutex<Option<SnapshotMetadata>>>,
}

impl SequencerShared {
    /// Starts with nothing applied. `newest` describes the newest snapshot on disk.
    pub(super) fn new(newest: Option<SnapshotMetadata>) -> SequencerShared {
        SequencerShared { numbers: Arc::default(), newest_snapshot: Arc::new(Mutex::new(newest)) }
    }

    pub(super) fn numbers(&self) -> MutexGuard<'_, SeqIndex> {
        self.numbers.lock()
    }

    /// Records that a snapshot was saved. The one with the highest sequence number wins, regardless of write order.
    pub(super) fn record_snapshot(&self, metadata: SnapshotMetadata) {
        let mut newest = self.newest_snapshot.lock();
        if newest.as_ref().is_none_or(|newest| newest.seq <= metadata.seq) {
            *newest = Some(metadata);
        }
    }

    fn newest_snapshot(&self) -> Option<SnapshotOf<RaftTypes, SnapshotSource>> {
        let newest = self.newest_snapshot.lock().clone();
        newest.map(|metadata| to_openraft_snapshot(SnapshotSource::Local(metadata)))
    }
}

#[derive(Debug, Clone)]
pub(super) struct RaftSequencer {
    pub(super) shared: SequencerShared,
    /// The snapshot directory.
    pub(super) snapshot_dir: Arc<DiskPath>,
    pub(super) publisher: Publisher,
}

impl RaftSequencer {
    fn apply_entry(&self, entry: Entry) -> io::Result<u64> {
        let id = entry.log_id();
        let mut numbers = self.shared.numbers();
        let invalid =
            |problem: &str| io::Error::new(io::ErrorKind::InvalidData, format!("Raft entry {} {problem}", id.index()));
        if numbers.applied.is_some_and(|last| id.index() != last.index() + 1) {
            return Err(invalid("does not follow the last applied entry"));
        }
        let records = match entry.payload {
            EntryPayload::Blank => Vec::new(),
            EntryPayload::Normal(records) => {
                records.split(numbers.newest()).ok_or_else(|| invalid("has malformed records"))?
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

/// Wraps a snapshot in openraft's type.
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

    /// Called at startup, and when a lagging node receives a snapshot from the leader. Publishing continues after the
    /// snapshot, and the applier notices the gap.
    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetaOf<RaftTypes>,
        snapshot: SnapshotSource,
    ) -> io::Result<()> {
        let metadata = match snapshot {
            SnapshotSource::Local(metadata) => metadata,
            SnapshotSource::Received(packed) => {
                let metadata = packed.metadata.clone();
                let saving = self.snapshot_dir.blocking(move |dir| {
                    space::check_for(dir, packed.size()).map_err(io::Error::other)?;
                    snapshots::save(dir, &packed)
                });
                saving.await??;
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

    /// Only returns the newest snapshot. The engine decides when to build one.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<RaftTypes, SnapshotSource>> {
        self.shared.newest_snapshot().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "there is no snapshot yet"))
    }
}
