//! Snapshots on the disk: each node keeps those of its own, and the newest is what a node gets that was away for too long.
//!
//! A file is a checksum (XXH3), then what the snapshot is of, then the state, compressed. Two are kept: if the newest is damaged one day, the
//! one before and the log after it still give the state.

use super::types::{LogId, StoredMembership};
use crate::engine::log::{SNAPSHOT_HEAD_BYTES, STATE_BYTES_MAX, Snapshot};
use crate::util::atomic_file;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use xxhash_rust::xxh3::xxh3_128;

/// The folder, in that of the log.
pub(super) const DIR: &str = "snapshots";
const RETAINED_SNAPSHOTS: usize = 2;
/// What the names of damaged ones end with.
const DAMAGED_EXTENSION: &str = "damaged";
/// zstd's own default: more gains little on this data.
const COMPRESSION_LEVEL: i32 = 3;
const HASH_BYTES: usize = size_of::<u128>();

/// What a snapshot is of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotMetadata {
    /// The last entry of Raft that is in it, whole.
    pub(super) last: Option<LogId>,
    /// How many records there are up to that.
    pub(super) records: u64,
    pub(super) members: StoredMembership,
    /// The last record that is in the state; it may be in the midst of the next entry.
    pub(super) seq: u64,
    /// The state's size, in bytes.
    pub(super) size: u64,
}

/// What openraft is given for a snapshot, and gives back.
#[derive(Debug, Clone)]
pub(super) enum SnapshotSource {
    /// The newest on this node's disk.
    Local(SnapshotMetadata),
    /// One that has come from another node.
    Received(PackedSnapshot),
}

impl SnapshotSource {
    pub(super) fn metadata(&self) -> &SnapshotMetadata {
        match self {
            SnapshotSource::Local(metadata) | SnapshotSource::Received(PackedSnapshot { metadata, .. }) => metadata,
        }
    }
}

/// A snapshot as it is on the disk and on its way to another node.
#[derive(Debug, Clone)]
pub(super) struct PackedSnapshot {
    pub(super) metadata: SnapshotMetadata,
    pub(super) bytes: Bytes,
}

fn checksum(bytes: &[u8]) -> [u8; HASH_BYTES] {
    xxh3_128(bytes).to_be_bytes()
}

fn invalid_snapshot(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("a snapshot is of no use: {problem}"))
}

impl PackedSnapshot {
    /// Packs a state. Takes its time.
    pub(super) fn new(metadata: SnapshotMetadata, state: &[u8]) -> io::Result<PackedSnapshot> {
        if metadata.size > STATE_BYTES_MAX {
            // Nobody would unpack it, and the log must not be cut behind it.
            return Err(invalid_snapshot(&format!(
                "the state has {} bytes, and {STATE_BYTES_MAX} are the most",
                metadata.size
            )));
        }
        let bytes = postcard::to_extend(&metadata, vec![0; HASH_BYTES]).map_err(io::Error::other)?;
        let mut encoder = zstd::Encoder::new(bytes, COMPRESSION_LEVEL)?;
        io::copy(&mut &*state, &mut encoder)?;
        let mut bytes = encoder.finish()?;
        if let Some((hash, rest)) = bytes.split_first_chunk_mut::<HASH_BYTES>() {
            *hash = checksum(rest);
        }
        Ok(PackedSnapshot { metadata, bytes: bytes.into() })
    }

    /// What was on a disk, or has come from another node.
    pub(super) fn parse(bytes: Bytes) -> io::Result<PackedSnapshot> {
        let (hash, rest) =
            bytes.split_first_chunk::<HASH_BYTES>().ok_or_else(|| invalid_snapshot("it is too short"))?;
        if checksum(rest) != *hash {
            return Err(invalid_snapshot("its checksum is wrong"));
        }
        let metadata = postcard::from_bytes(rest).map_err(|error| invalid_snapshot(&error.to_string()))?;
        Ok(PackedSnapshot { metadata, bytes })
    }

    /// How long its file is, in bytes.
    pub(super) fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn compressed(&self) -> io::Result<&[u8]> {
        let rest = self.bytes.get(HASH_BYTES..).unwrap_or_default();
        let (_metadata, state) = postcard::take_from_bytes::<SnapshotMetadata>(rest)
            .map_err(|error| invalid_snapshot(&error.to_string()))?;
        Ok(state)
    }

    /// The first bytes of the state.
    pub(super) fn unpack_head(&self) -> io::Result<Snapshot> {
        let mut head = Vec::new();
        zstd::Decoder::new(self.compressed()?)?.take(SNAPSHOT_HEAD_BYTES).read_to_end(&mut head)?;
        Ok(Snapshot { seq: self.metadata.seq, bytes: head.into() })
    }

    /// The state.
    pub(super) fn unpack(&self) -> io::Result<Snapshot> {
        let state = self.compressed()?;
        let size = usize::try_from(self.metadata.size.min(STATE_BYTES_MAX)).map_err(io::Error::other)?;
        let bytes = zstd::bulk::decompress(state, size)?;
        if bytes.len() as u64 != self.metadata.size {
            return Err(invalid_snapshot("its size is wrong"));
        }
        Ok(Snapshot { seq: self.metadata.seq, bytes: bytes.into() })
    }
}

fn path(dir: &Path, seq: u64) -> PathBuf {
    dir.join(format!("{seq:016}"))
}

/// Those that are there, the newest first, by their last records.
fn list(dir: &Path) -> io::Result<Vec<u64>> {
    let mut seqs = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        seqs.extend(entry?.file_name().to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    seqs.sort_unstable_by(|one, other| other.cmp(one));
    Ok(seqs)
}

/// The newest that is whole. One that is damaged is none of those that are kept, and stays for whoever wants to look. Takes its time.
pub(super) fn newest(dir: &Path) -> io::Result<Option<PackedSnapshot>> {
    for seq in list(dir)? {
        let path = path(dir, seq);
        match std::fs::read(&path).and_then(|bytes| PackedSnapshot::parse(bytes.into())) {
            Ok(packed) => return Ok(Some(packed)),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "a snapshot is passed over");
                if error.kind() == io::ErrorKind::InvalidData {
                    std::fs::rename(&path, path.with_extension(DAMAGED_EXTENSION))?;
                }
            }
        }
    }
    Ok(None)
}

/// Brings one to the disk, and removes those that are too many. Takes its time.
pub(super) fn save(dir: &Path, packed: &PackedSnapshot) -> io::Result<()> {
    atomic_file::replace(&path(dir, packed.metadata.seq), 0o600, &packed.bytes)?;
    for old in list(dir)?.into_iter().skip(RETAINED_SNAPSHOTS) {
        match std::fs::remove_file(path(dir, old)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Removes what was begun and never finished.
pub(super) fn remove_partial_files(dir: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension != DAMAGED_EXTENSION) {
            std::fs::remove_file(path)?;
        }
    }
    Ok(())
}
