//! Access to the backups in the plans' directories, which may be on other nodes.

use async_trait::async_trait;
use blixard_engine_state::VmIdentity;
use blixard_engine_state::recovery::SavedBackup;
use bytes::Bytes;
use futures::stream::BoxStream;

/// The daemon's wiring supplies it. Each call has a deadline, and so has each chunk of a stream.
#[async_trait]
pub trait BackupSource: Send + Sync {
    async fn list(&self, plan: &str, vm: VmIdentity) -> Result<Listing, SourceError>;

    /// A disk is a self-contained qcow2 file, and a firmware file that the backup lacks is empty. The data is verified
    /// on the way: a stream that is incomplete ends with an error.
    fn read(&self, backup: &SavedBackup, part: Part) -> BoxStream<'static, Result<Bytes, SourceError>>;
}

#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The VM's backups that have a disk, in any order.
    pub backups: Vec<SavedBackup>,
    /// One line for each unreadable backup that may be the VM's.
    pub problems: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Part {
    Disk,
    /// The volume with this identity.
    Volume(String),
    UefiVars,
    Tpm,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The plan's node does not answer, or is busy. That may pass.
    #[error("{0}")]
    Unreachable(String),
    /// The directory or the backup is damaged, unmounted or gone.
    #[error("{0}")]
    Unusable(String),
}
