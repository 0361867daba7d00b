//! Copies of the archive, which travel to peers and into backups.

use async_trait::async_trait;
use blixard_text::Refusal;
use bytes::Bytes;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

const READ_BYTES: usize = 256 * 1024;

/// A complete copy of a store. Its file is deleted when it is dropped.
#[derive(Debug)]
pub struct ArchiveFile {
    /// The last entry that it has.
    pub seq: u64,
    pub bytes: u64,
    pub sha256: [u8; 32],
    contents: Contents,
}

#[derive(Debug)]
enum Contents {
    File(PathBuf),
    Memory(Bytes),
}

impl ArchiveFile {
    /// Takes ownership of a file. Its size and hash are checked when it is installed.
    pub fn new(path: PathBuf, seq: u64, bytes: u64, sha256: [u8; 32]) -> ArchiveFile {
        ArchiveFile { seq, bytes, sha256, contents: Contents::File(path) }
    }

    pub(super) fn in_memory(seq: u64, data: Bytes) -> ArchiveFile {
        let (bytes, sha256) = (data.len() as u64, Sha256::digest(&data).into());
        ArchiveFile { seq, bytes, sha256, contents: Contents::Memory(data) }
    }

    /// None for the copy of a store that is in memory.
    pub fn path(&self) -> Option<&Path> {
        match &self.contents {
            Contents::File(path) => Some(path),
            Contents::Memory(_) => None,
        }
    }

    /// A blocking reader, which remains valid after the copy is dropped.
    pub fn reader(&self) -> io::Result<Box<dyn Read + Send>> {
        Ok(match &self.contents {
            Contents::File(path) => Box::new(File::open(path)?),
            Contents::Memory(data) => Box::new(Cursor::new(data.clone())),
        })
    }

    /// Whether the contents have the stated size and hash. Blocking.
    pub(super) fn matches_hash(&self) -> io::Result<bool> {
        Ok(size_and_hash(self.reader()?)? == (self.bytes, self.sha256))
    }
}

/// Reads to the end. Blocking.
pub(super) fn size_and_hash(mut reader: impl Read) -> io::Result<(u64, [u8; 32])> {
    let (mut buffer, mut hash, mut bytes) = (vec![0; READ_BYTES], Sha256::new(), 0);
    loop {
        let count = reader.read(&mut buffer)?;
        if count == 0 {
            return Ok((bytes, hash.finalize().into()));
        }
        hash.update(buffer.get(..count).unwrap_or_default());
        bytes += count as u64;
    }
}

impl Drop for ArchiveFile {
    fn drop(&mut self) {
        if let Some(path) = self.path() {
            // It may have been installed. Otherwise the next start removes what is left.
            let _best_effort = std::fs::remove_file(path);
        }
    }
}

/// Fetches copies of the archive from other members.
#[async_trait]
pub trait ArchiveSource: Send + Sync + 'static {
    /// Fetches a copy that has at least the entry `at_least` into the new file `into`. It must fail if the transfer
    /// stalls, because the applier may be waiting for it.
    async fn fetch(&self, at_least: u64, into: &Path) -> Result<ArchiveFile, Refusal>;
}
