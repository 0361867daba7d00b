//! The requests of `vms/ID/snapshots/NAME/chunks`, through which a client reads a disk by content.

use super::Refusal;
use super::attrs::shown;
use std::fmt;
use std::str::FromStr;

/// The unit of hashing and transfer. Stored backups depend on it.
pub const CHUNK_BYTES: u64 = 1 << 20;
/// The range of one listing: what one L2 table of a qcow2 file maps. Stored backups depend on it.
pub const SEGMENT_BYTES: u64 = 512 << 20;

/// What a read gives before the first request.
pub const USAGE: &str = "\
# Write one request, then read its reply from the same open file, up to an empty read.
size         # the size of the disk in bytes
list OFFSET  # 'OFFSET SHA256' for each 1M chunk of these 512M; a chunk that is left out is all zeros
read OFFSET  # this chunk as a zstd frame; the last one is padded with zeros
changed OFFSET  # the offset of each chunk of these 512M that may differ from the base, or 'all'
";

/// One request. Offsets are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkRequest {
    Size,
    List(u64),
    Read(u64),
    Changed(u64),
}

impl FromStr for ChunkRequest {
    type Err = Refusal;

    fn from_str(line: &str) -> Result<ChunkRequest, Refusal> {
        let aligned = |text: &str, unit: u64| text.parse::<u64>().ok().filter(|offset| offset.is_multiple_of(unit));
        let request = match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["size"] => Some(ChunkRequest::Size),
            ["list", offset] => aligned(offset, SEGMENT_BYTES).map(ChunkRequest::List),
            ["changed", offset] => aligned(offset, SEGMENT_BYTES).map(ChunkRequest::Changed),
            ["read", offset] => aligned(offset, CHUNK_BYTES).map(ChunkRequest::Read),
            _ => None,
        };
        request.ok_or_else(|| {
            Refusal::invalid(format!(
                "invalid request '{}': expected 'size', 'list' and a multiple of {SEGMENT_BYTES}, or 'read' and a \
                 multiple of {CHUNK_BYTES}",
                shown(line.trim())
            ))
        })
    }
}

impl fmt::Display for ChunkRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ChunkRequest::Size => write!(f, "size"),
            ChunkRequest::List(offset) => write!(f, "list {offset}"),
            ChunkRequest::Changed(offset) => write!(f, "changed {offset}"),
            ChunkRequest::Read(offset) => write!(f, "read {offset}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_round_trip_and_offsets_are_aligned() {
        for request in [ChunkRequest::Size, ChunkRequest::List(SEGMENT_BYTES), ChunkRequest::Read(CHUNK_BYTES)] {
            assert_eq!(format!("{request}\n").parse::<ChunkRequest>().unwrap(), request);
        }
        for invalid in ["", "size 1", "list 1048576", "read 1", "read -1", "read 0\nread 0"] {
            assert!(invalid.parse::<ChunkRequest>().is_err(), "{invalid}");
        }
    }
}
