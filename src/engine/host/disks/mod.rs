//! Writable disks: qcow2 files in the VM's directory. They persist across starts and are deleted with the VM.

pub mod chain;
pub mod chunked;
pub mod format;
pub mod qcow2;

use super::HostError;
use super::command::{PROGRAM_TIMEOUT, run};
use super::files::remove_if_exists;
use super::sandbox::Sandbox;
use super::sparse::{self, SparseWriter};
use async_trait::async_trait;
use blixard_text::size;
use blixard_util::blocking;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use qcow2::Header;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

/// A disk's contents as an ordered stream of chunks.
pub type DiskChunks = BoxStream<'static, Result<Bytes, HostError>>;

/// The image that an overlay's header names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backing {
    /// Its path, relative to the overlay.
    pub name: String,
    /// `qcow2` or `raw`.
    pub format: String,
}

/// Creates, transfers and removes disks.
#[async_trait]
pub trait Disks: Send + Sync + 'static {
    /// Creates a disk of this size, or grows an existing smaller one. `owner` is the uid and gid that will use it.
    async fn create(&self, path: &Path, bytes: u64, owner: Option<(u32, u32)>) -> Result<(), HostError>;
    /// Like [`Disks::create`], but a new disk is a copy-on-write overlay of an image.
    async fn create_overlay(
        &self,
        path: &Path,
        bytes: u64,
        _backing: &Backing,
        owner: Option<(u32, u32)>,
    ) -> Result<(), HostError> {
        self.create(path, bytes, owner).await
    }
    /// True if the disks are real qcow2 files. Otherwise a snapshot is only a record.
    fn holds_data(&self) -> bool {
        false
    }
    /// True if the disk needs a backing image.
    fn is_overlay(&self, _path: &Path) -> Result<bool, HostError> {
        Ok(false)
    }
    /// Stores a disk streamed from another node. It has a temporary name until it is complete and synced. Returns false
    /// if the stream was empty, which means that there was no disk.
    async fn receive(&self, path: &Path, chunks: DiskChunks, owner: Option<(u32, u32)>) -> Result<bool, HostError>;
    /// Opens a disk for reading, or returns `None` if it does not exist.
    fn open(&self, path: &Path) -> Result<Option<Box<dyn Read + Send>>, HostError>;
    fn exists(&self, path: &Path) -> Result<bool, HostError>;
    async fn remove(&self, path: &Path) -> Result<(), HostError>;
}

/// For simulated VMs, whose disks hold no data.
#[derive(Debug, Clone, Copy)]
pub struct NoDisks;

#[async_trait]
impl Disks for NoDisks {
    fn exists(&self, _path: &Path) -> Result<bool, HostError> {
        Ok(true)
    }

    async fn create(&self, _path: &Path, _bytes: u64, _owner: Option<(u32, u32)>) -> Result<(), HostError> {
        Ok(())
    }

    async fn receive(&self, _path: &Path, chunks: DiskChunks, _owner: Option<(u32, u32)>) -> Result<bool, HostError> {
        chunks.try_fold(false, |_, _chunk| std::future::ready(Ok(true))).await
    }

    fn open(&self, _path: &Path) -> Result<Option<Box<dyn Read + Send>>, HostError> {
        Ok(None)
    }

    async fn remove(&self, _path: &Path) -> Result<(), HostError> {
        Ok(())
    }
}

/// The free space that incoming disks must leave on the file system. A node cannot write its log to a full disk.
const RESERVED_FREE_BYTES: u64 = 1 << 30;
/// An incoming file is synced at this interval, so that the last sync does not outlast the sender's deadline.
const SYNC_INTERVAL_BYTES: u64 = 256 << 20;
/// How much a resize may add to a file, in bytes: twice the largest L1 table that QEMU allows.
const RESIZE_METADATA_BYTES_MAX: u64 = 64 << 20;

/// How much a copy of a disk may take on the file system of this file.
pub fn usable_bytes(path: &Path) -> io::Result<u64> {
    sparse::usable_bytes(&File::open(path)?, RESERVED_FREE_BYTES)
}

/// Checks that a disk that takes `bytes` fits into this directory.
pub fn check_space(dir: &Path, bytes: u64) -> Result<(), HostError> {
    let usable = usable_bytes(dir).map_err(|error| HostError::io(dir.display(), error))?;
    if bytes <= usable {
        return Ok(());
    }
    let (needed, usable, reserved) = (bytes.div_ceil(1 << 20), usable >> 20, size::print(RESERVED_FREE_BYTES));
    Err(HostError(format!(
        "no space left for the disk: it needs {needed} MiB, and {} has {usable} MiB beyond the reserved {reserved}",
        dir.display()
    )))
}

/// The space that a file takes.
pub fn stored_bytes(file: &Path) -> u64 {
    file.metadata().map_or(0, |metadata| metadata.blocks().saturating_mul(512))
}

/// Writes the stream to a new sparse file and syncs it. Returns its size.
pub async fn write_sparse<E: From<HostError>>(
    path: &Path,
    mut chunks: BoxStream<'_, Result<Bytes, E>>,
) -> Result<u64, E> {
    let failed = |error| write_error(path, error);
    let created = path.to_owned();
    let file = Arc::new(blocking::run(move || File::create(created)).await.map_err(HostError)?.map_err(failed)?);
    let mut writer = SparseWriter::new(file.clone(), RESERVED_FREE_BYTES);
    while let Some(chunk) = chunks.try_next().await? {
        let is_sync_due = writer.size_bytes() % SYNC_INTERVAL_BYTES + chunk.len() as u64 >= SYNC_INTERVAL_BYTES;
        let to_sync = is_sync_due.then(|| file.clone());
        let appended = blocking::run(move || {
            writer.append(&chunk)?;
            to_sync.map_or(Ok(()), |file| file.sync_data()).map(|()| writer)
        });
        writer = appended.await.map_err(HostError)?.map_err(failed)?;
    }
    let synced = blocking::run(move || writer.finish().and_then(|size| file.sync_all().map(|()| size)));
    Ok(synced.await.map_err(HostError)?.map_err(failed)?)
}

fn write_error(path: &Path, error: io::Error) -> HostError {
    if error.kind() != io::ErrorKind::StorageFull {
        return HostError::io(path.display(), error);
    }
    let reserved = size::print(RESERVED_FREE_BYTES);
    HostError(format!("no space left for {}, and {reserved} are reserved: free some space", path.display()))
}

/// Disks managed with qemu-img.
#[derive(Debug, Clone, Copy)]
pub struct QemuImg;

fn utf8(path: &Path) -> Result<&str, HostError> {
    path.to_str().ok_or_else(|| HostError(format!("{path:?} is not UTF-8")))
}

fn header(path: &Path) -> Result<Option<Header>, HostError> {
    Header::read(path).map_err(|error| HostError::io(path.display(), error))
}

/// Makes a disk private to the user that its VM runs as.
pub fn set_owner(path: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
    let (uid, gid) = owner.unzip();
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o600))?;
    std::os::unix::fs::chown(path, uid, gid)
}

async fn create_qcow2(
    path: &Path,
    bytes: u64,
    backing: Option<&Backing>,
    owner: Option<(u32, u32)>,
) -> Result<(), HostError> {
    // Use a temporary name, so that a partial file is never mistaken for a disk.
    let (partial, bytes) = (path.with_extension("partial"), bytes.to_string());
    let mut arguments = vec!["create", "-q", "-f", "qcow2"];
    if let Some(Backing { name, format }) = backing {
        // With -u qemu-img does not open the image.
        arguments.extend(["-u", "-b", name, "-F", format]);
    }
    arguments.extend([utf8(&partial)?, &bytes]);
    run("qemu-img", &arguments).await?;
    let renamed = set_owner(&partial, owner).and_then(|()| std::fs::rename(&partial, path));
    renamed.map_err(|error| HostError::io(path.display(), error))
}

/// Grows a disk that is smaller than `bytes`. The file is untrusted: no file that it names is opened, and root does
/// not parse it.
async fn grow(path: &Path, bytes: u64, owner: Option<(u32, u32)>) -> Result<(), HostError> {
    if header(path)?.is_none_or(|header| header.has_data_file || header.virtual_bytes >= bytes) {
        return Ok(());
    }
    let file = serde_json::json!({"driver": "file", "filename": if owner.is_some() { "/output" } else { utf8(path)? }});
    let disk = format!("json:{}", serde_json::json!({"driver": "qcow2", "file": file, "backing": null}));
    let arguments = ["resize", "-q", &disk, &bytes.to_string()];
    if owner.is_none() {
        return run("qemu-img", &arguments).await.map(drop);
    }
    let length = std::fs::metadata(path).map_err(|error| HostError::io(path.display(), error))?.len();
    let output = Some((path, length + RESIZE_METADATA_BYTES_MAX));
    let sandbox = Sandbox { run_as: owner, inputs: &[], output, timeout: PROGRAM_TIMEOUT };
    sandbox.run("qemu-img", &arguments).await.map(drop).map_err(|error| HostError(error.to_string()))
}

#[async_trait]
impl Disks for QemuImg {
    fn holds_data(&self) -> bool {
        true
    }

    fn exists(&self, path: &Path) -> Result<bool, HostError> {
        // A failed stat is an error, not absence: the disk may exist and hold data.
        path.try_exists().map_err(|e| HostError::io(path.display(), e))
    }

    async fn create(&self, path: &Path, bytes: u64, owner: Option<(u32, u32)>) -> Result<(), HostError> {
        if self.exists(path)? { grow(path, bytes, owner).await } else { create_qcow2(path, bytes, None, owner).await }
    }

    async fn create_overlay(
        &self,
        path: &Path,
        bytes: u64,
        backing: &Backing,
        owner: Option<(u32, u32)>,
    ) -> Result<(), HostError> {
        if self.exists(path)? {
            grow(path, bytes, owner).await
        } else {
            create_qcow2(path, bytes, Some(backing), owner).await
        }
    }

    fn is_overlay(&self, path: &Path) -> Result<bool, HostError> {
        Ok(header(path)?.is_some_and(|header| header.has_backing_file))
    }

    async fn receive(&self, path: &Path, chunks: DiskChunks, owner: Option<(u32, u32)>) -> Result<bool, HostError> {
        let partial = path.with_extension("partial");
        let io = |error: io::Error| HostError::io(partial.display(), error);
        let written = write_sparse(&partial, chunks).await;
        if written.is_err() {
            // The partial file may have filled the file system.
            let _best_effort = std::fs::remove_file(&partial);
        }
        let size = written?;
        if size == 0 {
            std::fs::remove_file(&partial).map_err(io)?;
            return Ok(false);
        }
        set_owner(&partial, owner).map_err(io)?;
        std::fs::rename(&partial, path).map_err(io)?;
        // The rename must be durable, because the source node deletes its copy once this is reported.
        let dir = path.parent().unwrap_or(path);
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(io)?;
        Ok(true)
    }

    fn open(&self, path: &Path) -> Result<Option<Box<dyn Read + Send>>, HostError> {
        match File::open(path) {
            Ok(disk) => Ok(Some(Box::new(disk))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(HostError::io(path.display(), error)),
        }
    }

    async fn remove(&self, path: &Path) -> Result<(), HostError> {
        let files = [path.with_extension("partial"), path.to_owned()];
        // Unlinking a large file is slow.
        let removing = tokio::task::spawn_blocking(move || {
            files
                .iter()
                .try_for_each(|file| remove_if_exists(file).map_err(|error| HostError::io(file.display(), error)))
        });
        removing.await.map_err(|error| HostError(error.to_string()))?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, stream};

    #[tokio::test]
    async fn a_disk_is_received_atomically() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk.qcow2");
        let bytes = [vec![7_u8; 70_000], vec![0; 900_000], vec![9; 3], vec![0; 200_000]].concat();
        let chunks = |count: usize| bytes.chunks(65_536).take(count).map(|chunk| Ok(Bytes::copy_from_slice(chunk)));
        let fails = || Err(HostError("the connection was lost".to_owned()));
        let half: Vec<Result<Bytes, HostError>> = chunks(5).chain([fails()]).collect();
        assert!(QemuImg.receive(&disk, stream::iter(half).boxed(), None).await.is_err());
        assert!(QemuImg.open(&disk).unwrap().is_none());
        let whole: Vec<Result<Bytes, HostError>> = chunks(usize::MAX).collect();
        assert!(QemuImg.receive(&disk, stream::iter(whole).boxed(), None).await.unwrap());
        let mut found = Vec::new();
        QemuImg.open(&disk).unwrap().unwrap().read_to_end(&mut found).unwrap();
        assert!(found == bytes);
        assert!(std::fs::metadata(&disk).unwrap().blocks() * 512 < 400_000, "zero chunks must become holes");
        let other = dir.path().join("other.qcow2");
        assert!(!QemuImg.receive(&other, stream::empty().boxed(), None).await.unwrap());
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_disk_that_does_not_fit_is_refused() {
        check_space(&std::env::temp_dir(), 0).unwrap();
        assert!(check_space(&std::env::temp_dir(), 1 << 60).unwrap_err().0.starts_with("no space left"));
    }

    #[tokio::test]
    async fn an_overlay_is_created_and_grown_without_opening_its_image() {
        let directory = tempfile::tempdir().unwrap();
        let disk = directory.path().join("disk.qcow2");
        let backing = Backing { name: "missing".to_owned(), format: "raw".to_owned() };
        for bytes in [8 << 20, 64 << 20] {
            QemuImg.create_overlay(&disk, bytes, &backing, None).await.unwrap();
            assert_eq!(qcow2::backing_name(&disk).as_deref(), Some("missing"));
            let header = header(&disk).unwrap().unwrap();
            assert_eq!((header.virtual_bytes, header.has_backing_file, header.has_data_file), (bytes, true, false));
        }
    }

    #[tokio::test]
    async fn a_disk_grows_and_never_shrinks() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk.qcow2");
        let mut sizes = Vec::new();
        for mib in [8_u64, 64, 16] {
            QemuImg.create(&disk, mib << 20, None).await.unwrap();
            sizes.push(header(&disk).unwrap().unwrap().virtual_bytes >> 20);
        }
        assert_eq!(sizes, [8, 64, 64]);
        // The host must not follow a reference that a VM has written into its disk's header.
        let other = dir.path().join("other");
        let options = format!("data_file={}", other.display());
        run("qemu-img", &["create", "-q", "-f", "qcow2", "-o", &options, disk.to_str().unwrap(), "8M"]).await.unwrap();
        QemuImg.create(&disk, 64 << 20, None).await.unwrap();
        assert_eq!(std::fs::metadata(&other).unwrap().len(), 8 << 20);
        std::fs::write(&disk, "of another kind").unwrap();
        QemuImg.create(&disk, 64 << 20, None).await.unwrap();
    }
}
