//! The content-addressed blob store of a node.
//!
//! ```text
//! DATA/blobs/SHA256           a blob: complete, synced, immutable, readable by every uid
//! DATA/blobs/partial/SHA256   a prefix of a blob that is being fetched; it survives restarts
//! DATA/blobs/tmp/N            a file that is being written; removed at start
//! ```
//!
//! A [`BlobWriter`] hashes what it writes and becomes a [`StagedBlob`], which can be inspected and then committed or
//! dropped. The store does not know who uses a blob: [`Blobs::collect`] is given the hashes to keep.

use blixard_engine_host::files::{ignore_missing, remove_if_exists};
use blixard_engine_host::sparse::{self, SparseWriter};
use blixard_engine_log::DISK_RESERVE_BYTES;
use blixard_text::hex;
use blixard_util::blocking;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// Blobs leave this much of the file system free, so that the log can still be written.
pub const RESERVE_BYTES: u64 = 4 * DISK_RESERVE_BYTES;
/// A partial blob is hashed in parts of this size.
const HASH_PART_BYTES: u64 = 1 << 20;

const BLOBS: &str = "blobs";
const PARTIAL: &str = "partial";
const TMP: &str = "tmp";

/// The file of a blob in a data directory.
pub fn path(data: &Path, sha256: &str) -> PathBuf {
    data.join(BLOBS).join(sha256)
}

#[derive(Debug)]
pub struct Blobs {
    directory: PathBuf,
    next_temp: AtomicU64,
    pins: Mutex<Vec<Weak<str>>>,
}

/// Protects a new blob from garbage collection until its user has recorded it.
#[derive(Debug)]
pub struct BlobPin {
    _sha256: Arc<str>,
}

impl Blobs {
    /// Opens the store of a data directory and removes the temporary files of earlier runs.
    pub fn open(data: &Path) -> io::Result<Blobs> {
        let directory = data.join(BLOBS);
        ignore_missing(fs::remove_dir_all(directory.join(TMP)))?;
        fs::create_dir_all(directory.join(TMP))?;
        fs::create_dir_all(directory.join(PARTIAL))?;
        Ok(Blobs { directory, next_temp: AtomicU64::new(0), pins: Mutex::default() })
    }

    /// The file of a blob, which may not exist.
    pub fn path(&self, sha256: &str) -> PathBuf {
        self.directory.join(sha256)
    }

    /// The number of bytes that may still be written.
    pub fn available_bytes(&self) -> io::Result<u64> {
        sparse::usable_bytes(&File::open(&self.directory)?, RESERVE_BYTES)
    }

    /// Creates an empty file that is removed when it is dropped.
    pub fn temp_file(&self) -> io::Result<TempFile> {
        let path = self.temp_path();
        let file = File::options().read(true).write(true).create_new(true).open(&path)?;
        Ok(TempFile { path, file: Arc::new(file), keep: false })
    }

    /// Starts a new blob.
    pub fn writer(&self) -> io::Result<BlobWriter> {
        Ok(BlobWriter::new(self.temp_file()?))
    }

    /// Continues a blob whose hash is known, after the bytes that are already here. The appended data is kept if the
    /// writer is dropped. A committed blob is continued at its end, which verifies it again.
    pub async fn resume(&self, sha256: &str) -> io::Result<BlobWriter> {
        let committed = Some(self.path(sha256)).filter(|path| path.exists());
        let path = committed.unwrap_or_else(|| self.directory.join(PARTIAL).join(sha256));
        ignore_missing(fs::set_permissions(&path, Permissions::from_mode(0o644)))?;
        let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
        let mut writer = BlobWriter::new(TempFile { path, file: Arc::new(file), keep: true });
        loop {
            let before = writer.size_bytes();
            writer = writer.blocking(BlobWriter::hash_existing).await?;
            if writer.size_bytes() == before {
                return Ok(writer);
            }
        }
    }

    /// Makes a staged blob durable under its hash.
    pub async fn commit(&self, mut staged: StagedBlob) -> io::Result<BlobPin> {
        sync(staged.temp.file.clone()).await?;
        let sha256: Arc<str> = staged.sha256.as_str().into();
        self.pins().push(Arc::downgrade(&sha256));
        fs::rename(&staged.temp.path, self.path(&sha256))?;
        staged.temp.keep = true;
        sync(Arc::new(File::open(&self.directory)?)).await?;
        Ok(BlobPin { _sha256: sha256 })
    }

    /// Stores a blob that is in memory. Returns its hash.
    pub async fn put(&self, data: Bytes) -> io::Result<(String, BlobPin)> {
        let staged = self.writer()?.append(data).await?.finish()?;
        let sha256 = staged.sha256.clone();
        Ok((sha256, self.commit(staged).await?))
    }

    /// Removes the blobs and partial blobs that are neither pinned nor in `live`. Blocks. `live` is called after the
    /// pins are read, so a blob that is recorded before its pin is dropped is always in one of the two.
    pub fn collect(&self, live: impl FnOnce() -> BTreeSet<String>) -> io::Result<()> {
        let mut garbage = Vec::new();
        let mut pins = self.pins();
        pins.retain(|pin| pin.strong_count() > 0);
        let mut keep: BTreeSet<String> = pins.iter().filter_map(Weak::upgrade).map(|pin| pin.to_string()).collect();
        keep.extend(live());
        for entry in fs::read_dir(&self.directory)?.chain(fs::read_dir(self.directory.join(PARTIAL))?) {
            let entry = entry?;
            if entry.file_type()?.is_file() && !keep.contains(&*entry.file_name().to_string_lossy()) {
                // Freeing a large file is slow, so only the rename happens under the lock.
                let moved = self.temp_path();
                ignore_missing(fs::rename(entry.path(), &moved))?;
                garbage.push(moved);
            }
        }
        drop(pins);
        garbage.into_iter().try_for_each(|path| remove_if_exists(&path))
    }

    fn temp_path(&self) -> PathBuf {
        self.directory.join(TMP).join(self.next_temp.fetch_add(1, Ordering::Relaxed).to_string())
    }

    fn pins(&self) -> MutexGuard<'_, Vec<Weak<str>>> {
        self.pins.lock()
    }
}

/// A file of the store that is not a blob yet.
#[derive(Debug)]
pub struct TempFile {
    path: PathBuf,
    file: Arc<File>,
    keep: bool,
}

impl TempFile {
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        if self.keep {
            return;
        }
        if let Err(error) = remove_if_exists(&self.path) {
            blixard_util::warn!(path = %self.path.display(), %error, "cannot remove a temporary file");
        }
        // The last close frees the blocks, which can take seconds.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let file = self.file.clone();
            runtime.spawn_blocking(move || drop(file));
        }
    }
}

/// Writes a sparse file and hashes it.
#[derive(Debug)]
pub struct BlobWriter {
    /// Dropped before `temp`, which closes the file off the runtime's threads.
    output: SparseWriter,
    temp: TempFile,
    hasher: Sha256,
}

impl BlobWriter {
    fn new(temp: TempFile) -> BlobWriter {
        BlobWriter { output: SparseWriter::new(temp.file.clone(), RESERVE_BYTES), temp, hasher: Sha256::new() }
    }

    /// The file so far. It lacks a hole at its end.
    pub fn path(&self) -> &Path {
        self.temp.path()
    }

    /// The size of the blob so far.
    pub fn size_bytes(&self) -> u64 {
        self.output.size_bytes()
    }

    /// Appends data.
    ///
    /// # Errors
    /// The write fails. [`io::ErrorKind::StorageFull`] if it would use the reserve.
    pub async fn append(self, data: Bytes) -> io::Result<BlobWriter> {
        self.blocking(move |writer| {
            writer.hasher.update(&data);
            writer.output.append(&data)
        })
        .await
    }

    /// Appends a hole that ends at `len`, unless the blob is that long already.
    pub async fn extend_to(mut self, len: u64) -> io::Result<BlobWriter> {
        while self.size_bytes() < len {
            let zeros = sparse::zeros(len - self.size_bytes());
            self = self.append(zeros).await?;
        }
        Ok(self)
    }

    /// Ends the blob. The file is removed unless it is committed, or was resumed and has the expected hash.
    pub fn finish(self) -> io::Result<StagedBlob> {
        let BlobWriter { output, mut temp, hasher } = self;
        let sha256 = hex(hasher.finalize());
        temp.keep &= temp.path.ends_with(&sha256);
        let size_bytes = output.finish()?;
        temp.file.set_permissions(Permissions::from_mode(0o444))?;
        Ok(StagedBlob { temp, sha256, size_bytes })
    }

    async fn blocking(
        mut self,
        work: impl FnOnce(&mut BlobWriter) -> io::Result<()> + Send + 'static,
    ) -> io::Result<BlobWriter> {
        blocking::run(move || work(&mut self).map(|()| self)).await.map_err(io::Error::other)?
    }

    /// Hashes the next part of a partial file.
    fn hash_existing(&mut self) -> io::Result<()> {
        let mut part = Vec::new();
        (&*self.temp.file).take(HASH_PART_BYTES).read_to_end(&mut part)?;
        self.hasher.update(&part);
        self.output.skip(part.len() as u64);
        Ok(())
    }
}

/// A complete file with its hash, not yet in the store.
#[derive(Debug)]
pub struct StagedBlob {
    temp: TempFile,
    /// The SHA-256 of the file in hexadecimal.
    pub sha256: String,
    pub size_bytes: u64,
}

impl StagedBlob {
    /// The path of the file, which is read-only.
    pub fn path(&self) -> &Path {
        self.temp.path()
    }
}

async fn sync(file: Arc<File>) -> io::Result<()> {
    blocking::run(move || file.sync_all()).await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    fn content() -> Bytes {
        [vec![7_u8; 70_000], vec![0; 3 << 20], vec![9; 3], vec![0; 200_000]].concat().into()
    }

    fn sha256() -> String {
        hex(Sha256::digest(content()))
    }

    #[tokio::test]
    async fn a_blob_is_sparse_and_is_kept_while_it_is_pinned_or_live() {
        let data = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(data.path()).unwrap();
        let writer = blobs.writer().unwrap().append(content().slice(..70_000)).await.unwrap();
        let writer = writer.extend_to(1 << 20).await.unwrap().append(content().slice(1 << 20..)).await.unwrap();
        let pin = blobs.commit(writer.finish().unwrap()).await.unwrap();
        let file = path(data.path(), &sha256());
        assert!(fs::read(&file).unwrap() == content());
        assert!(fs::metadata(&file).unwrap().blocks() * 512 < 400_000);
        blobs.collect(BTreeSet::new).unwrap();
        drop(pin);
        blobs.collect(|| [sha256()].into()).unwrap();
        assert!(file.exists());
        blobs.collect(BTreeSet::new).unwrap();
        assert!(!file.exists());
    }

    #[tokio::test]
    async fn a_partial_blob_survives_a_restart_and_a_temporary_file_does_not() {
        let data = tempfile::tempdir().unwrap();
        let blobs = Blobs::open(data.path()).unwrap();
        drop(blobs.resume(&sha256()).await.unwrap().append(content().slice(..50_000)).await.unwrap());
        std::mem::forget(blobs.writer().unwrap());
        let blobs = Blobs::open(data.path()).unwrap();
        assert_eq!(fs::read_dir(data.path().join("blobs/tmp")).unwrap().count(), 0);
        let writer = blobs.resume(&sha256()).await.unwrap();
        assert_eq!(writer.size_bytes(), 50_000);
        let staged = writer.append(content().slice(50_000..)).await.unwrap().finish().unwrap();
        assert_eq!(staged.sha256, sha256());
        assert!(fs::read(staged.path()).unwrap() == content());
    }
}
