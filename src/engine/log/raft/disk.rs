//! The disk under the Raft log. All of the log's file operations go through [`Disk`], so that the simulator can run the
//! log on a disk that loses unsynced writes.

use blixard_util::disk_reserve;
use futures::future::BoxFuture;
use std::ffi::OsString;
use std::fmt::Debug;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// A new segment is started when the current one reaches this size.
const SEGMENT_BYTES: u32 = 16 << 20;

/// How a file is opened. All modes but the first are for writing, and a new file is private to its owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenMode {
    Read,
    /// The file must exist.
    Write,
    /// Creates the file if it is missing.
    Create,
    /// Creates the file, and fails if it exists.
    CreateNew,
    /// Creates the file, or empties it.
    Truncate,
}

/// A file system. A change to a directory is durable only after [`Disk::sync_dir`]. The operations block.
pub trait Disk: Debug + Send + Sync {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>>;
    fn exists(&self, path: &Path) -> bool;
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;
    fn remove(&self, path: &Path) -> io::Result<()>;
    /// Creates a private directory and its parents, if they are missing. Returns its canonical path.
    fn create_dir(&self, dir: &Path) -> io::Result<PathBuf>;
    /// The names in a directory, in any order.
    fn list(&self, dir: &Path) -> io::Result<Vec<OsString>>;
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
    /// Checks that at least `bytes` are available. The error is a message for the user.
    fn check_space(&self, dir: &Path, bytes: u64) -> Result<(), String>;
    /// The size of a full segment. A log can be read with any value.
    fn segment_bytes(&self) -> u32 {
        SEGMENT_BYTES
    }
    /// None if the operations run on threads.
    fn inline_executor(&self) -> Option<&dyn InlineExecutor> {
        None
    }
}

/// An open file. A change is durable only after a sync.
pub trait DiskFile: Debug + Send + Sync {
    /// Reads a newly opened file. After an error, `into` has the bytes before it.
    fn read_all(&self, into: &mut Vec<u8>) -> io::Result<()>;
    fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()>;
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;
    fn size(&self) -> io::Result<u64>;
    fn set_size(&self, bytes: u64) -> io::Result<()>;
    fn sync_all(&self) -> io::Result<()>;
    fn sync_data(&self) -> io::Result<()>;
    /// Starts writeback of a range without waiting for it. This is only a hint.
    fn start_writeback(&self, offset: u64, bytes: u64);
    /// Drops the file from the page cache.
    fn evict(&self) -> io::Result<()>;
}

/// Runs disk operations on the caller's runtime in place of threads, whose timing a simulation cannot control.
pub trait InlineExecutor: Send + Sync {
    fn start(&self, task: BoxFuture<'static, ()>);
    /// How long the next group of operations takes.
    fn latency(&self) -> Duration;
}

/// A path on a [`Disk`].
#[derive(Debug, Clone)]
pub(super) struct DiskPath {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) path: PathBuf,
}

impl DiskPath {
    fn with_path(&self, path: PathBuf) -> DiskPath {
        DiskPath { disk: self.disk.clone(), path }
    }

    pub(super) fn join(&self, name: impl AsRef<Path>) -> DiskPath {
        self.with_path(self.path.join(name))
    }

    pub(super) fn with_extension(&self, extension: &str) -> DiskPath {
        self.with_path(self.path.with_extension(extension))
    }

    pub(super) fn display(&self) -> std::path::Display<'_> {
        self.path.display()
    }

    pub(super) fn open(&self, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        self.disk.open(&self.path, mode)
    }

    pub(super) fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.open(OpenMode::Read)?.read_all(&mut bytes)?;
        Ok(bytes)
    }

    pub(super) fn exists(&self) -> bool {
        self.disk.exists(&self.path)
    }

    pub(super) fn rename(&self, to: &DiskPath) -> io::Result<()> {
        self.disk.rename(&self.path, &to.path)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        self.disk.remove(&self.path)
    }

    /// Durably creates a private directory, if it is missing, and returns its canonical path.
    pub(super) fn create_dir(&self) -> io::Result<DiskPath> {
        let created = self.with_path(self.disk.create_dir(&self.path)?);
        // Also if it existed: the process that created it may have died before the sync.
        match created.sync_parent() {
            // A parent that cannot be read is an administrator's, who has also created the directory.
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => Err(error),
            _ => Ok(created),
        }
    }

    pub(super) fn list(&self) -> io::Result<Vec<OsString>> {
        self.disk.list(&self.path)
    }

    pub(super) fn sync_dir(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.path)
    }

    /// Makes this file's directory entry durable.
    pub(super) fn sync_parent(&self) -> io::Result<()> {
        self.path.parent().map_or(Ok(()), |dir| self.disk.sync_dir(dir))
    }

    pub(super) fn check_space(&self, bytes: u64) -> Result<(), String> {
        self.disk.check_space(&self.path, bytes)
    }

    /// Like [`blixard_util::atomic_file::replace`], for a file whose name has no extension.
    pub(super) fn replace(&self, bytes: &[u8]) -> io::Result<()> {
        let temp = self.with_extension("new");
        let file = disk_reserve::retry(0, || temp.open(OpenMode::Truncate))?;
        let written = disk_reserve::retry(bytes.len(), || file.write_all_at(bytes, 0))
            .and_then(|()| file.sync_all())
            .and_then(|()| disk_reserve::retry(0, || temp.rename(self)));
        if written.is_err() {
            // The temporary file may have filled the disk.
            let _best_effort = temp.remove();
        }
        written.and_then(|()| self.sync_parent())
    }

    /// Runs blocking work on this path off the runtime's threads. Fails if it panics or the runtime is shutting down.
    pub(super) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&DiskPath) -> T + Send + 'static,
    ) -> io::Result<T> {
        if let Some(latency) = self.disk.inline_executor().map(InlineExecutor::latency) {
            tokio::time::sleep(latency).await;
            return Ok(work(self));
        }
        let path = self.clone();
        tokio::task::spawn_blocking(move || work(&path)).await.map_err(io::Error::other)
    }
}
