//! Snapshot files. Each node takes its own snapshots, and the leader sends its newest one to a node that lags too far
//! behind.
//!
//! A file holds an XXH3 checksum, the metadata and the compressed state. Two snapshots are kept: if the newest is
//! damaged, the state can be rebuilt from the previous one and the log after it.

use super::disk::DiskPath;
use super::types::{LogId, StoredMembership};
use crate::{SNAPSHOT_HEAD_BYTES, STATE_BYTES_MAX, Snapshot};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::io::{self, Read};
use xxhash_rust::xxh3::xxh3_128;

/// The snapshot directory, inside the log's directory.
pub(super) const DIR: &str = "snapshots";
const RETAINED_SNAPSHOTS: usize = 2;
/// The file extension of damaged snapshots.
const DAMAGED_EXTENSION: &str = "damaged";
/// zstd's default. Higher levels gain little on this data.
const COMPRESSION_LEVEL: i32 = 3;
const HASH_BYTES: usize = size_of::<u128>();

/// A snapshot's position in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotMetadata {
    /// The last Raft entry that the snapshot fully covers.
    pub(super) last: Option<LogId>,
    /// The number of records up to the end of that entry.
    pub(super) records: u64,
    pub(super) members: StoredMembership,
    /// The last record in the state. It may be in the middle of the next entry.
    pub(super) seq: u64,
    /// The uncompressed size of the state, in bytes.
    pub(super) size: u64,
}

/// The snapshot data type that is exchanged with openraft.
#[derive(Debug, Clone)]
pub(super) enum SnapshotSource {
    /// The newest snapshot on this node's disk.
    Local(SnapshotMetadata),
    /// A snapshot received from another node.
    Received(PackedSnapshot),
}

impl SnapshotSource {
    pub(super) fn metadata(&self) -> &SnapshotMetadata {
        match self {
            SnapshotSource::Local(metadata) | SnapshotSource::Received(PackedSnapshot { metadata, .. }) => metadata,
        }
    }
}

/// A snapshot in the form that is stored on disk and sent to other nodes.
#[derive(Debug, Clone)]
pub(super) struct PackedSnapshot {
    pub(super) metadata: SnapshotMetadata,
    pub(super) bytes: Bytes,
}

fn checksum(bytes: &[u8]) -> [u8; HASH_BYTES] {
    xxh3_128(bytes).to_be_bytes()
}

fn invalid_snapshot(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("unusable snapshot: {problem}"))
}

impl PackedSnapshot {
    /// Compresses a state. Slow: call it on a blocking thread.
    pub(super) fn new(metadata: SnapshotMetadata, state: &[u8]) -> io::Result<PackedSnapshot> {
        if metadata.size > STATE_BYTES_MAX {
            // It could not be unpacked again, so the log must not be compacted up to it.
            return Err(invalid_snapshot(&format!(
                "the state has {} bytes, which exceeds the limit of {STATE_BYTES_MAX}",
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

    /// Verifies and parses a snapshot read from disk or received from another node.
    pub(super) fn parse(bytes: Bytes) -> io::Result<PackedSnapshot> {
        let (hash, rest) =
            bytes.split_first_chunk::<HASH_BYTES>().ok_or_else(|| invalid_snapshot("it is too short"))?;
        if checksum(rest) != *hash {
            return Err(invalid_snapshot("its checksum is wrong"));
        }
        let metadata = postcard::from_bytes(rest).map_err(|error| invalid_snapshot(&error.to_string()))?;
        Ok(PackedSnapshot { metadata, bytes })
    }

    /// The file size, in bytes.
    pub(super) fn size(&self) -> u64 {
        self.bytes.len() as u64
    }

    fn compressed(&self) -> io::Result<&[u8]> {
        let rest = self.bytes.get(HASH_BYTES..).unwrap_or_default();
        let (_metadata, state) = postcard::take_from_bytes::<SnapshotMetadata>(rest)
            .map_err(|error| invalid_snapshot(&error.to_string()))?;
        Ok(state)
    }

    /// Decompresses only the first [`SNAPSHOT_HEAD_BYTES`] of the state.
    pub(super) fn unpack_head(&self) -> io::Result<Snapshot> {
        let mut head = Vec::new();
        zstd::Decoder::new(self.compressed()?)?.take(SNAPSHOT_HEAD_BYTES).read_to_end(&mut head)?;
        Ok(Snapshot { seq: self.metadata.seq, bytes: head.into() })
    }

    pub(super) fn unpack(&self) -> io::Result<Snapshot> {
        let state = self.compressed()?;
        let size = usize::try_from(self.metadata.size.min(STATE_BYTES_MAX)).map_err(io::Error::other)?;
        let mut bytes = Vec::new();
        bytes
            .try_reserve_exact(size)
            .map_err(|_| invalid_snapshot(&format!("its {size} bytes do not fit in memory")))?;
        zstd::bulk::Decompressor::new()?.decompress_to_buffer(state, &mut bytes)?;
        if bytes.len() as u64 != self.metadata.size {
            return Err(invalid_snapshot("its size is wrong"));
        }
        Ok(Snapshot { seq: self.metadata.seq, bytes: bytes.into() })
    }
}

fn path(dir: &DiskPath, seq: u64) -> DiskPath {
    dir.join(format!("{seq:016}"))
}

/// The sequence numbers of the stored snapshots, newest first.
fn list(dir: &DiskPath) -> io::Result<Vec<u64>> {
    let mut seqs = Vec::new();
    for name in dir.list()? {
        seqs.extend(name.to_str().and_then(|name| name.parse::<u64>().ok()));
    }
    seqs.sort_unstable_by(|one, other| other.cmp(one));
    Ok(seqs)
}

/// Loads the newest intact snapshot. Damaged ones are renamed for inspection and no longer count as retained. Blocking.
pub(super) fn newest(dir: &DiskPath) -> io::Result<Option<PackedSnapshot>> {
    for seq in list(dir)? {
        let path = path(dir, seq);
        match path.read().and_then(|bytes| PackedSnapshot::parse(bytes.into())) {
            Ok(packed) => return Ok(Some(packed)),
            Err(error) => {
                blixard_util::warn!(path = %path.display(), %error, "skipping an unreadable snapshot");
                if error.kind() == io::ErrorKind::InvalidData {
                    path.rename(&path.with_extension(DAMAGED_EXTENSION))?;
                }
            }
        }
    }
    Ok(None)
}

/// Stores a snapshot durably and deletes the oldest beyond [`RETAINED_SNAPSHOTS`]. Blocking.
pub(super) fn save(dir: &DiskPath, packed: &PackedSnapshot) -> io::Result<()> {
    path(dir, packed.metadata.seq).replace(&packed.bytes)?;
    for old in list(dir)?.into_iter().skip(RETAINED_SNAPSHOTS) {
        match path(dir, old).remove() {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

/// Deletes the temporary files of interrupted saves.
pub(super) fn remove_partial_files(dir: &DiskPath) -> io::Result<()> {
    for name in dir.list()? {
        let path = dir.join(name);
        if path.path.extension().is_some_and(|extension| extension != DAMAGED_EXTENSION) {
            path.remove()?;
        }
    }
    Ok(())
}
