//! A store in memory, for the simulator and for tests. It has the private data only, and no tables to query.

use super::file::ArchiveFile;
use super::store::{ArchiveStore, Position, Records, StoreError};
use async_trait::async_trait;
use blixard_engine_state::{ArchiveRecord, Job, JobId};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

/// Clones share their contents, which stand for a disk: they outlive an engine, without the records still in its feed.
#[derive(Debug, Clone, Default)]
pub struct MemoryStore {
    contents: Arc<Mutex<Contents>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Contents {
    position: Position,
    jobs: BTreeMap<JobId, ByteBuf>,
    blobs: BTreeMap<u64, BTreeMap<u32, ByteBuf>>,
}

impl MemoryStore {
    pub fn position(&self) -> Position {
        self.lock().position
    }

    /// The ids of the blobs that have parts.
    pub fn blob_ids(&self) -> Vec<u64> {
        self.lock().blobs.keys().copied().collect()
    }

    fn lock(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock()
    }
}

impl Contents {
    fn write(&mut self, record: &ArchiveRecord) {
        match record {
            ArchiveRecord::PutJob(job) => drop(self.jobs.insert(job.id, ByteBuf::from(job.encode()))),
            ArchiveRecord::DropJob(id) => drop(self.jobs.remove(id)),
            ArchiveRecord::PutPart { blob, index, bytes } => {
                self.blobs.entry(*blob).or_default().insert(*index, ByteBuf::from(bytes.to_vec()));
            }
            ArchiveRecord::DropBlob(blob) => drop(self.blobs.remove(blob)),
            _public => {}
        }
    }

    fn decode(copy: &ArchiveFile) -> Result<Contents, StoreError> {
        rmp_serde::from_read(copy.reader()?).map_err(|error| StoreError::Damaged(error.to_string()))
    }
}

#[async_trait]
impl ArchiveStore for MemoryStore {
    fn location(&self) -> String {
        "memory".to_owned()
    }

    async fn open(&self) -> Result<Position, StoreError> {
        Ok(self.position())
    }

    async fn write(&self, records: Vec<Records>, position: Position) -> Result<(), StoreError> {
        let mut contents = self.lock();
        records.iter().flat_map(|records| records.iter()).for_each(|record| contents.write(record));
        contents.position = position;
        Ok(())
    }

    async fn export(&self, seq: u64) -> Result<ArchiveFile, StoreError> {
        let data = rmp_serde::to_vec(&*self.lock()).map_err(|error| StoreError::Damaged(error.to_string()))?;
        Ok(ArchiveFile::in_memory(seq, data.into()))
    }

    async fn verify(&self, copy: &ArchiveFile) -> Result<(), StoreError> {
        Contents::decode(copy).map(drop)
    }

    async fn staging_path(&self) -> Result<PathBuf, StoreError> {
        Ok(PathBuf::new())
    }

    async fn replace(&self, copy: Option<ArchiveFile>, _keep_old: bool) -> Result<Position, StoreError> {
        let contents = copy.as_ref().map(Contents::decode).transpose()?;
        *self.lock() = contents.unwrap_or_default();
        Ok(self.position())
    }

    async fn close(&self) {}

    async fn jobs(&self, ids: Vec<JobId>) -> Result<Vec<Job>, StoreError> {
        let contents = self.lock();
        let found = ids.iter().filter_map(|id| contents.jobs.get(id));
        found.map(|job| Job::decode(job).map_err(|error| StoreError::Damaged(error.to_string()))).collect()
    }

    async fn part(&self, blob: u64, index: u32) -> Result<Option<Bytes>, StoreError> {
        let contents = self.lock();
        Ok(contents.blobs.get(&blob).and_then(|parts| parts.get(&index)).map(|part| Bytes::copy_from_slice(part)))
    }

    async fn public_bytes(&self) -> Result<u64, StoreError> {
        Ok(0)
    }

    fn bytes(&self) -> u64 {
        0
    }
}
