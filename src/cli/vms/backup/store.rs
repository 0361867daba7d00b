//! A backup directory: `chunks/XX/SHA256`, each a zstd frame, and `manifests/VM@TIME`.

use super::manifest::{ChunkId, Index, Manifest, parse_index};
use crate::failure::Failure;
use blixard_text::chunk_request::CHUNK_BYTES;
use blixard_util::atomic_file;
use std::fs::{DirBuilder, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const CHUNKS: &str = "chunks";
const MANIFESTS: &str = "manifests";
/// Above the size of any chunk's file, and of the manifest of the largest disk.
pub(super) const FILE_BYTES_MAX: usize = 4 << 20;

pub(super) struct Store {
    dir: PathBuf,
    /// Held while writing, because two writers of a chunk would share its temporary file.
    _lock: Option<File>,
}

impl Store {
    pub(super) fn open(dir: &Path) -> Store {
        Store { dir: dir.to_owned(), _lock: None }
    }

    /// Opens the directory for writing, and creates it if needed.
    pub(super) fn create(dir: &Path) -> Result<Store, Failure> {
        create_dir(&dir.join(CHUNKS)).and_then(|()| create_dir(&dir.join(MANIFESTS)))?;
        let lock_path = dir.join("lock");
        let lock = File::options().write(true).create(true).truncate(false).mode(0o600).open(&lock_path);
        let lock = lock.map_err(file_error(&lock_path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Store { dir: dir.to_owned(), _lock: Some(lock) }),
            Err(TryLockError::WouldBlock) => {
                Err(Failure::Vm(format!("{} is busy: another backup is writing to it", dir.display())))
            }
            Err(TryLockError::Error(error)) => Err(file_error(&lock_path)(error)),
        }
    }

    fn chunk_path(&self, id: &ChunkId) -> PathBuf {
        self.dir.join(CHUNKS).join(id.as_str().get(..2).unwrap_or_default()).join(id.as_str())
    }

    /// Whether the chunk has a file, which may be damaged.
    pub(super) fn has_file(&self, id: &ChunkId) -> bool {
        self.chunk_path(id).exists()
    }

    /// Reads a chunk and verifies it.
    pub(super) fn chunk(&self, id: &ChunkId) -> Result<Vec<u8>, Failure> {
        let problem = match read_file(&self.chunk_path(id)).map(|frame| decompress(id, &frame)) {
            Ok(Some(bytes)) => return Ok(bytes),
            Ok(None) => "is damaged".to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".to_owned(),
            Err(error) => format!("cannot be read: {error}"),
        };
        Err(self.bad_chunk(id, &problem))
    }

    /// Reads a chunk of a disk, which has the full size.
    pub(super) fn disk_chunk(&self, id: &ChunkId) -> Result<Vec<u8>, Failure> {
        let chunk = self.chunk(id)?;
        if chunk.len() as u64 == CHUNK_BYTES { Ok(chunk) } else { Err(self.bad_chunk(id, "is not a part of a disk")) }
    }

    /// Reads the index of the segment at this offset.
    pub(super) fn index(&self, segment: u64, id: &ChunkId) -> Result<Index, Failure> {
        parse_index(&self.chunk(id)?, segment).ok_or_else(|| self.bad_chunk(id, "is not an index"))
    }

    fn bad_chunk(&self, id: &ChunkId, problem: &str) -> Failure {
        Failure::Vm(format!("the chunk {} {problem}", self.chunk_path(id).display()))
    }

    /// Stores these bytes, unless an intact copy is there.
    pub(super) fn add(&self, bytes: &[u8]) -> Result<ChunkId, Failure> {
        let id = ChunkId::of(bytes);
        if self.chunk(&id).is_err() {
            let frame = zstd::bulk::compress(bytes, zstd::DEFAULT_COMPRESSION_LEVEL).map_err(file_error(&self.dir))?;
            self.add_frame(&id, &frame)?;
        }
        Ok(id)
    }

    /// Verifies a compressed chunk and stores it. It replaces a damaged file.
    pub(super) fn add_frame(&self, id: &ChunkId, frame: &[u8]) -> Result<(), Failure> {
        decompress(id, frame).ok_or_else(|| self.bad_chunk(id, "was not stored: its data does not match its hash"))?;
        let path = self.chunk_path(id);
        create_dir(path.parent().unwrap_or(&self.dir))?;
        atomic_file::replace(&path, 0o600, frame).map_err(file_error(&path))
    }

    /// The names of the backups, by VM and then by time. There is at least one.
    pub(super) fn backups(&self) -> Result<Vec<String>, Failure> {
        let dir = self.dir.join(MANIFESTS);
        let listed = std::fs::read_dir(&dir).and_then(|entries| entries.collect::<io::Result<Vec<_>>>());
        let entries = match listed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            listed => listed.map_err(file_error(&dir))?,
        };
        let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
        // A temporary file has another ending.
        let mut names: Vec<String> = names.filter(|name| name.contains('@') && name.ends_with('Z')).collect();
        names.sort();
        if names.is_empty() {
            let dir = self.dir.display();
            return Err(Failure::Vm(format!("{dir} has no backup of a VM: no file was found in {dir}/{MANIFESTS}")));
        }
        Ok(names)
    }

    pub(super) fn manifest(&self, backup: &str) -> Result<Manifest, Failure> {
        let path = self.dir.join(MANIFESTS).join(backup);
        let decoded = Manifest::decode(&read_file(&path).map_err(file_error(&path))?);
        decoded.map_err(|problem| Failure::Vm(format!("the manifest {} {problem}", path.display())))
    }

    /// Completes a backup. Its chunks are durable before it becomes visible.
    pub(super) fn add_manifest(&self, backup: &str, manifest: &Manifest) -> Result<(), Failure> {
        for dir in [self.dir.join(CHUNKS), self.dir.clone()] {
            File::open(&dir).and_then(|dir| dir.sync_all()).map_err(file_error(&dir))?;
        }
        let path = self.dir.join(MANIFESTS).join(backup);
        let text = manifest.encode().map_err(io::Error::other);
        text.and_then(|text| atomic_file::replace(&path, 0o600, text.as_bytes())).map_err(file_error(&path))
    }
}

/// `None` unless the frame holds this chunk.
fn decompress(id: &ChunkId, frame: &[u8]) -> Option<Vec<u8>> {
    zstd::bulk::decompress(frame, CHUNK_BYTES as usize).ok().filter(|bytes| ChunkId::of(bytes) == *id)
}

fn read_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn create_dir(path: &Path) -> Result<(), Failure> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(file_error(path))
}

fn file_error(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::LocalFile { path: path.to_owned(), error }
}
