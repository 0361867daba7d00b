//! A member's archive: the real feed and writer, on the simulated disk and network.

use crate::real_log::cluster::{Cluster, WantedRole};
use crate::real_log::disk::SimDisk;
use crate::real_log::transport::SimTransport;
use async_trait::async_trait;
use blixard::engine::log::raft::InlineExecutor;
use blixard::engine::log::{Snapshot, SnapshotGate};
use blixard::engine::state::{Job, JobId};
use blixard::engine::storage::archive::{
    Archive, ArchiveFile, ArchiveOptions, ArchiveSource, ArchiveStore, MemoryStore, OnLoss, Position, Records,
    StoreError,
};
use blixard::text::Refusal;
use bytes::Bytes;
use parking_lot::Mutex;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The durable contents of a host's archive.
#[derive(Debug, Default)]
pub struct ArchiveDisk {
    store: Mutex<MemoryStore>,
    /// A fault has erased it, and no copy has arrived since.
    is_lost: Arc<AtomicBool>,
}

impl ArchiveDisk {
    pub fn store(&self) -> MemoryStore {
        self.store.lock().clone()
    }

    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Erases the archive of a host that is down.
    pub fn erase(&self) {
        *self.store.lock() = MemoryStore::default();
        self.is_lost.store(true, Ordering::Relaxed);
    }
}

pub fn start_archive(durable: &ArchiveDisk, transport: &Arc<SimTransport>) -> Archive {
    let disk = transport.cluster.disks[transport.host].clone();
    let store = SimStore { disk, contents: durable.store(), is_lost: durable.is_lost.clone() };
    Archive::start(ArchiveOptions { store: Arc::new(store), source: Some(transport.clone()), on_loss: OnLoss::Refuse })
}

/// Each change takes as long as a sync, and is atomic. The host can crash before or after it.
#[derive(Debug)]
struct SimStore {
    disk: SimDisk,
    contents: MemoryStore,
    is_lost: Arc<AtomicBool>,
}

impl SimStore {
    async fn wait_for_disk(&self) {
        tokio::time::sleep(self.disk.latency()).await;
    }
}

#[async_trait]
impl ArchiveStore for SimStore {
    fn location(&self) -> String {
        format!("{:?}", self.disk)
    }

    async fn open(&self) -> Result<Position, StoreError> {
        self.wait_for_disk().await;
        self.contents.open().await
    }

    async fn write(&self, records: Vec<Records>, position: Position) -> Result<(), StoreError> {
        self.wait_for_disk().await;
        self.disk.count_write(format_args!("write the archive up to {}", position.seq))?;
        self.contents.write(records, position).await
    }

    async fn export(&self, seq: u64) -> Result<ArchiveFile, StoreError> {
        self.wait_for_disk().await;
        self.contents.export(seq).await
    }

    async fn verify(&self, copy: &ArchiveFile) -> Result<(), StoreError> {
        self.contents.verify(copy).await
    }

    async fn staging_path(&self) -> Result<PathBuf, StoreError> {
        self.contents.staging_path().await
    }

    async fn replace(&self, copy: Option<ArchiveFile>, keep_old: bool) -> Result<Position, StoreError> {
        self.wait_for_disk().await;
        let seq = copy.as_ref().map(|copy| copy.seq);
        self.disk.count_write(format_args!("replace the archive by a copy at {seq:?}"))?;
        self.is_lost.fetch_and(copy.is_none(), Ordering::Relaxed);
        self.contents.replace(copy, keep_old).await
    }

    async fn close(&self) {}

    async fn jobs(&self, ids: Vec<JobId>) -> Result<Vec<Job>, StoreError> {
        self.contents.jobs(ids).await
    }

    /// The contents may change between the parts of one state.
    async fn part(&self, blob: u64, index: u32) -> Result<Option<Bytes>, StoreError> {
        tokio::time::sleep(self.disk.latency() / 4).await;
        self.contents.part(blob, index).await
    }

    async fn public_bytes(&self) -> Result<u64, StoreError> {
        self.contents.public_bytes().await
    }

    fn bytes(&self) -> u64 {
        self.contents.bytes()
    }
}

#[async_trait]
impl ArchiveSource for SimTransport {
    async fn fetch(&self, at_least: u64, _into: &Path) -> Result<ArchiveFile, Refusal> {
        for peer in shuffled_peers(&self.cluster, self.host) {
            if let Some(copy) = self.fetch_archive(peer, at_least).await {
                self.cluster.oracle().counts.archive_copies += 1;
                return Ok(copy);
            }
        }
        Err(Refusal::again("no member supplied a copy"))
    }
}

/// A host whose removal is wanted may still be a member.
fn shuffled_peers(cluster: &Cluster, host: usize) -> Vec<usize> {
    let mut peers = cluster.hosts_with(&[WantedRole::Voter, WantedRole::Learner, WantedRole::Removed]);
    peers.retain(|peer| *peer != host);
    cluster.world.random().shuffle(&mut peers);
    peers
}

/// The daemon's gate, for a cluster that has always had an archive.
#[derive(Debug)]
pub struct SimGate(pub Archive);

#[async_trait]
impl SnapshotGate for SimGate {
    async fn admit(&self, snapshot: Snapshot) -> Result<(), String> {
        self.0.ensure(snapshot.seq).await.map_err(|refusal| refusal.message)
    }
}
