//! What openraft takes for the state machine: it numbers the records that are committed and passes them on. The state is the engine's.

use super::seq_index::Numbers;
use super::snapshots::{self, About, Given};
use super::space;
use super::types::{Entry, LogId, StoredMembership, Types};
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
pub(super) struct Shared {
    numbers: Arc<Mutex<Numbers>>,
    /// What the newest snapshot on the disk is of.
    newest: Arc<Mutex<Option<About>>>,
}

impl Shared {
    /// Nothing is applied yet; this is what the newest snapshot on the disk is of.
    pub(super) fn new(newest: Option<About>) -> Shared {
        Shared { numbers: Arc::default(), newest: Arc::new(Mutex::new(newest)) }
    }

    /// Nothing between lock and unlock can panic half-way through a change.
    pub(super) fn numbers(&self) -> MutexGuard<'_, Numbers> {
        self.numbers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// There is another snapshot on the disk: the newest counts, whichever was written last.
    pub(super) fn keep(&self, about: About) {
        let mut newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        if newest.as_ref().is_none_or(|newest| newest.seq <= about.seq) {
            *newest = Some(about);
        }
    }

    fn newest(&self) -> Option<SnapshotOf<Types, Given>> {
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner).clone();
        newest.map(|about| described(Given::Newest(about)))
    }
}

/// See the module.
#[derive(Debug, Clone)]
pub(super) struct Machine {
    pub(super) shared: Shared,
    /// Where the snapshots are.
    pub(super) folder: Arc<PathBuf>,
    pub(super) publisher: Publisher,
}

impl Machine {
    fn take(&self, entry: Entry) -> io::Result<u64> {
        let id = entry.log_id();
        let mut numbers = self.shared.numbers();
        let invalid =
            |what: &str| io::Error::new(io::ErrorKind::InvalidData, format!("entry {} of Raft {what}", id.index()));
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
pub(super) fn described(snapshot: Given) -> SnapshotOf<Types, Given> {
    let About { last, members, .. } = snapshot.about();
    let (last_log_id, last_membership) = (*last, members.clone());
    Snapshot { meta: SnapshotMeta { last_log_id, last_membership }, snapshot }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Given;
    type SnapshotBuilder = Machine;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let numbers = self.shared.numbers();
        Ok((numbers.applied, numbers.members()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some((entry, waits)) = entries.try_next().await? {
            let newest = self.take(entry)?;
            if let Some(waits) = waits {
                waits.send(newest);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Machine {
        self.clone()
    }

    /// At a start, and from another node when this one was away for too long: what follows is told of again, and whoever applies it sees that
    /// something is missing.
    async fn install_snapshot(&mut self, _meta: &SnapshotMetaOf<Types>, snapshot: Given) -> io::Result<()> {
        let about = match snapshot {
            Given::Newest(about) => about,
            Given::Come(packed) => {
                let (folder, about) = (self.folder.clone(), packed.about.clone());
                let saving = tokio::task::spawn_blocking(move || {
                    space::check_for(&folder, packed.size()).map_err(io::Error::other)?;
                    snapshots::save(&folder, &packed)
                });
                saving.await.map_err(io::Error::other)??;
                self.shared.keep(about.clone());
                about
            }
        };
        self.shared.numbers().jump(about.last, about.records, about.members);
        self.publisher.announce(about.seq);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Given>>> {
        Ok(self.shared.newest())
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Given;

    /// The engine makes them, when it finds that one is due: here the newest is looked up.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Given>> {
        self.shared.newest().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "there is no snapshot yet"))
    }
}
