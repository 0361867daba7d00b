//! One thing after the other in the files of Raft's log, and how it is told what a power cut has left unfinished from what was altered since.
//!
//! A frame is the length of what is in it, the checksum (CRC-32) of that, the checksum of these eight bytes, each in four bytes, the lowest
//! first, and then what is in it. What was never finished ends too soon, or has a hole where a sector of the disk was not written; it was
//! not acknowledged, since only what is on the disk is. Anything else that does not fit was whole once.

use super::types::{Entry, LogId, Vote};
use serde::{Deserialize, Serialize};
use std::io;

const HEADER_BYTES: usize = 12;
/// What a disk writes at once, in bytes, at the least.
const SECTOR_BYTES: usize = 512;

/// What is in the files. Numbers of variants are on disks: new ones come last.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum SegmentFrame {
    /// The first of each file: the vote by then, and the last entry before.
    Head { vote: Option<Vote>, last: Option<LogId> },
    /// For whom this node has voted.
    Vote(Vote),
    /// An entry.
    Entry(Entry),
    /// Entries after this one were never committed, and are none any more.
    Truncated(Option<LogId>),
    /// Entries up to this one are in a snapshot.
    Purged(LogId),
}

/// Adds a frame; gives its size.
pub(super) fn encode(into: &mut Vec<u8>, frame: &SegmentFrame) -> io::Result<u32> {
    let offset = into.len();
    into.extend([0; HEADER_BYTES]);
    *into = postcard::to_extend(frame, std::mem::take(into)).map_err(io::Error::other)?;
    let too_long = || io::Error::other("too much for one frame");
    let (header, body) =
        into.get_mut(offset..).and_then(<[u8]>::split_first_chunk_mut::<HEADER_BYTES>).ok_or_else(too_long)?;
    let size = u32::try_from(HEADER_BYTES + body.len()).map_err(|_| too_long())?;
    *header = header_for(size - HEADER_BYTES as u32, crc32fast::hash(body));
    Ok(size)
}

fn header_for(length: u32, checksum: u32) -> [u8; HEADER_BYTES] {
    let [a, b, c, d] = length.to_le_bytes();
    let [e, f, g, h] = checksum.to_le_bytes();
    let [i, j, k, l] = crc32fast::hash(&[a, b, c, d, e, f, g, h]).to_le_bytes();
    [a, b, c, d, e, f, g, h, i, j, k, l]
}

/// Why there is no frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SegmentFrameError {
    /// Its writing was cut short.
    Torn,
    /// It was whole once.
    Damaged,
}

/// The frame with which `bytes` begin, which are at this place of a file; and its size.
pub(super) fn decode(bytes: &[u8], offset: usize) -> Result<(SegmentFrame, u32), SegmentFrameError> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(SegmentFrameError::Torn)?;
    let [a, b, c, d, e, f, g, h, ..] = *header;
    let (length, checksum) = (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]));
    if *header != header_for(length, checksum) {
        return Err(if has_hole(header, offset) { SegmentFrameError::Torn } else { SegmentFrameError::Damaged });
    }
    let body = rest.get(..length as usize).ok_or(SegmentFrameError::Torn)?;
    if crc32fast::hash(body) != checksum {
        return Err(if has_hole(body, offset + HEADER_BYTES) {
            SegmentFrameError::Torn
        } else {
            SegmentFrameError::Damaged
        });
    }
    let frame = postcard::from_bytes(body).map_err(|_| SegmentFrameError::Damaged)?;
    Ok((frame, length + HEADER_BYTES as u32))
}

/// Is there nothing but zeros in a sector's share of it?
fn has_hole(bytes: &[u8], offset: usize) -> bool {
    let (first, rest) = bytes.split_at_checked(SECTOR_BYTES - offset % SECTOR_BYTES).unwrap_or((bytes, &[]));
    std::iter::once(first).chain(rest.chunks(SECTOR_BYTES)).any(|part| part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use super::super::types::RecordBatch;
    use super::*;
    use openraft::entry::{RaftEntry, RaftPayload};
    use openraft::vote::RaftLeaderId;

    fn frames() -> Vec<u8> {
        let leader =
            openraft::type_config::alias::LeaderIdOf::<super::super::types::RaftTypes>::new(3, 1).to_committed();
        let records = RecordBatch::join(&[vec![7; 700].into(), vec![8; 900].into()]).unwrap();
        let entry = Entry::new(LogId::new(leader, 9), openraft::EntryPayload::normal(records));
        let mut bytes = Vec::new();
        encode(&mut bytes, &SegmentFrame::Head { vote: None, last: None }).unwrap();
        encode(&mut bytes, &SegmentFrame::Entry(entry)).unwrap();
        encode(&mut bytes, &SegmentFrame::Truncated(None)).unwrap();
        bytes
    }

    /// How many frames there are, and why no more.
    fn count(bytes: &[u8]) -> (usize, Option<SegmentFrameError>) {
        let (mut offset, mut frames) = (0, 0);
        while offset < bytes.len() {
            match decode(&bytes[offset..], offset) {
                Ok((_, size)) => offset += size as usize,
                Err(error) => return (frames, Some(error)),
            }
            frames += 1;
        }
        (frames, None)
    }

    #[test]
    fn an_interrupted_write_is_torn() {
        let whole = frames();
        assert_eq!(count(&whole), (3, None));
        for length in 0..whole.len() {
            let (frames, error) = count(&whole[..length]);
            assert!(frames < 3 && error != Some(SegmentFrameError::Damaged), "after {length} bytes");
        }
        // The file is as long as it should be, and a sector has not come to the disk.
        let mut holed = whole.clone();
        holed[512..1024].fill(0);
        assert_eq!(count(&holed), (1, Some(SegmentFrameError::Torn)));
    }

    #[test]
    fn a_flipped_bit_is_damage() {
        let whole = frames();
        for offset in 0..whole.len() {
            for bit in [0, 6] {
                let mut flipped = whole.clone();
                flipped[offset] ^= 1 << bit;
                let (frames, error) = count(&flipped);
                assert!(
                    frames < 3 && error == Some(SegmentFrameError::Damaged),
                    "bit {bit} of byte {offset}: {frames} {error:?}"
                );
            }
        }
    }
}
