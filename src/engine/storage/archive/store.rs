//! The interface to the archive's storage.

use super::file::ArchiveFile;
use super::query::{Query, Rows};
use async_trait::async_trait;
use blixard_engine_log::ChainHash;
use blixard_engine_state::{ArchiveRecord, Job, JobId};
use blixard_text::Refusal;
use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The records of one entry.
pub type Records = Arc<[ArchiveRecord]>;

/// A copy whose contents are fixed, but not yet written. Closing the store waits for it, so poll or drop it first.
pub type PendingCopy = BoxFuture<'static, Result<ArchiveFile, StoreError>>;

/// The last entry whose records a store has. The default is that of an empty store. It is stored positionally.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    pub seq: u64,
    /// The replica's digest after that entry, which exposes a store that was built from another log.
    pub digest: ChainHash,
}

/// The end times of the oldest public rows, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OldestRows {
    pub first_ms: u64,
    /// The earliest time up to which some table has the requested number of rows. None if all have fewer.
    pub last_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum StoreError {
    #[error("{0}")]
    Damaged(String),
    /// A newer release wrote the store.
    #[error("{0}")]
    Version(String),
    /// The operation may succeed later, as on a full disk.
    #[error("{0}")]
    Unavailable(String),
    /// The request is at fault, not the store.
    #[error("{0}")]
    Refused(Refusal),
}

impl From<io::Error> for StoreError {
    fn from(error: io::Error) -> StoreError {
        StoreError::Unavailable(error.to_string())
    }
}

/// Durable storage for archive records. One task opens, writes, exports and replaces it; reads come from any task.
#[async_trait]
pub trait ArchiveStore: std::fmt::Debug + Send + Sync + 'static {
    /// Its location, for messages.
    fn location(&self) -> String;
    /// Opens or reopens the store, or creates an empty one if there is none.
    async fn open(&self) -> Result<Position, StoreError>;
    /// Writes the records and the new position, atomically and durably.
    async fn write(&self, records: Vec<Records>, position: Position) -> Result<(), StoreError>;
    /// Copies the store, whose position is `seq`.
    async fn export(&self, seq: u64) -> Result<ArchiveFile, StoreError>;
    /// Like [`ArchiveStore::export`], but returns as soon as the store may be written again.
    async fn start_export(&self, seq: u64) -> Result<PendingCopy, StoreError> {
        Ok(Box::pin(std::future::ready(self.export(seq).await)))
    }
    /// Checks the structure and the checksums of an export.
    async fn verify(&self, copy: &ArchiveFile) -> Result<(), StoreError>;
    /// An unused path for a copy that is to be received.
    async fn staging_path(&self) -> Result<PathBuf, StoreError>;
    /// Replaces the contents with a copy, which is verified first, or with nothing. The store is then open.
    /// `keep_old` keeps the old contents aside for inspection.
    async fn replace(&self, copy: Option<ArchiveFile>, keep_old: bool) -> Result<Position, StoreError>;
    async fn close(&self);

    /// Those of the jobs that the store has, in the order given.
    async fn jobs(&self, ids: Vec<JobId>) -> Result<Vec<Job>, StoreError>;
    async fn part(&self, blob: u64, index: u32) -> Result<Option<Bytes>, StoreError>;
    async fn query(&self, _query: Query) -> Result<Rows, StoreError> {
        Err(StoreError::Refused(Refusal::not_permitted("permission denied: this node keeps no history tables")))
    }
    /// The times of the oldest `count` rows of the public tables. None if no row has ended.
    async fn oldest_rows(&self, _count: u64) -> Result<Option<OldestRows>, StoreError> {
        Ok(None)
    }
    /// The space that the public tables and their indexes use.
    async fn public_bytes(&self) -> Result<u64, StoreError>;
    /// The size on disk. Never waits.
    fn bytes(&self) -> u64;
}
