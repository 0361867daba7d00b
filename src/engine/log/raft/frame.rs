//! The frame format of the Raft log's segments, and how a torn write is distinguished from corruption.
//!
//! A frame starts with three little-endian u32s: the body's length, the body's CRC-32, and the CRC-32 of those eight
//! bytes. The body follows.
//!
//! A torn frame is either truncated or has a run of zeros where a sector was not written. It was never acknowledged,
//! because only durable frames are. Any other mismatch is corruption of a complete frame.

use super::types::{Entry, LogId, Vote};
use serde::{Deserialize, Serialize};
use std::io;

const HEADER_BYTES: usize = 12;
/// The smallest unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// The body of a frame. Variant indices are stored on disk, so add new variants at the end.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum SegmentFrame {
    /// The first frame of each segment: the current vote and the last entry before the segment.
    Head {
        vote: Option<Vote>,
        last: Option<LogId>,
    },
    /// This node's vote.
    Vote(Vote),
    Entry(Entry),
    /// The entries after this one were never committed and are discarded.
    Truncated(Option<LogId>),
    /// Entries up to this one are in a snapshot.
    Purged(LogId),
}

/// Appends an encoded frame to `into` and returns its size.
pub(super) fn encode(into: &mut Vec<u8>, frame: &SegmentFrame) -> io::Result<u32> {
    let offset = into.len();
    into.extend([0; HEADER_BYTES]);
    *into = postcard::to_extend(frame, std::mem::take(into)).map_err(io::Error::other)?;
    let too_long = || io::Error::other("the frame is too large");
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

/// Why a frame cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SegmentFrameError {
    /// The write was interrupted.
    Torn,
    /// The frame was complete, and was corrupted later.
    Damaged,
}

/// Decodes the frame at the start of `bytes`, which are at `offset` in their file. Also returns the frame's size.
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

/// The size of the frame at the start of `bytes`, even if its body or one byte of its header is damaged.
pub(super) fn size_despite_damage(bytes: &[u8]) -> Option<usize> {
    let header = *bytes.first_chunk::<HEADER_BYTES>()?;
    let mut corrections = (0..HEADER_BYTES).flat_map(|position| (0..=u8::MAX).map(move |byte| (position, byte)));
    corrections.find_map(|(position, byte)| {
        let mut corrected = header;
        *corrected.get_mut(position)? = byte;
        size_in(&corrected)
    })
}

/// The size of the frame at the start of `bytes`, if its header is intact.
pub(super) fn size_in(bytes: &[u8]) -> Option<usize> {
    let header = *bytes.first_chunk::<HEADER_BYTES>()?;
    let [a, b, c, d, e, f, g, h, ..] = header;
    let (length, checksum) = (u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]));
    (length > 0 && header == header_for(length, checksum)).then_some(HEADER_BYTES + length as usize)
}

/// Whether the part of `bytes` in any one sector is all zeros.
fn has_hole(bytes: &[u8], offset: usize) -> bool {
    let (first, rest) = bytes.split_at_checked(SECTOR_BYTES - offset % SECTOR_BYTES).unwrap_or((bytes, &[]));
    std::iter::once(first).chain(rest.chunks(SECTOR_BYTES)).any(|part| part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use super::super::snapshots::SnapshotMetadata;
    use super::super::types::{RaftTypes, RecordBatch, StoredMembership};
    use super::*;
    use openraft::entry::{RaftEntry, RaftPayload};
    use openraft::type_config::alias::LeaderIdOf;
    use openraft::vote::RaftLeaderId;
    use openraft::{EntryPayload, Membership};
    use serde::de::DeserializeOwned;
    use std::fmt::Debug;

    fn frames() -> Vec<u8> {
        let leader = LeaderIdOf::<RaftTypes>::new(3, 1).to_committed();
        let records = RecordBatch::join(&[vec![7; 700].into(), vec![8; 900].into()]).unwrap();
        let entry = Entry::new(LogId::new(leader, 9), EntryPayload::normal(records));
        let mut bytes = Vec::new();
        encode(&mut bytes, &SegmentFrame::Head { vote: None, last: None }).unwrap();
        encode(&mut bytes, &SegmentFrame::Entry(entry)).unwrap();
        encode(&mut bytes, &SegmentFrame::Truncated(None)).unwrap();
        bytes
    }

    /// The number of valid frames, and the error that follows them.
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

    /// Frames and the metadata of snapshots contain openraft's types, so a new version of it could change them.
    #[test]
    fn stored_types_have_the_released_bytes() {
        fn assert_pinned<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T, expected: &str) {
            let bytes = postcard::to_stdvec(&value).unwrap();
            assert_eq!(blixard_text::hex(&bytes), expected.replace(' ', ""));
            assert_eq!(postcard::from_bytes::<T>(&bytes).unwrap(), value);
        }
        let id = |index| LogId::new(LeaderIdOf::<RaftTypes>::new(4, 3).to_committed(), index);
        let entry = |payload| SegmentFrame::Entry(Entry::new(id(8), payload));
        let records = RecordBatch::join(&[b"ab".to_vec().into()]).unwrap();
        let joint = Membership::new_with_defaults(vec![[1, 2].into(), [2, 3].into()], [9]);
        let head = SegmentFrame::Head { vote: Some(Vote::new_committed(300, 2)), last: Some(id(7)) };
        assert_pinned(head, "00 01ac020201 01040307");
        assert_pinned(SegmentFrame::Vote(Vote::new(5, 1)), "01 050100");
        assert_pinned(entry(EntryPayload::Blank), "02 040308 00");
        assert_pinned(entry(EntryPayload::Normal(records)), "02 040308 01 06020000006162");
        assert_pinned(entry(EntryPayload::Membership(joint.clone())), "02 040308 02 02020102020203 0401020309");
        assert_pinned(SegmentFrame::Truncated(Some(id(7))), "03 01040307");
        assert_pinned(SegmentFrame::Purged(id(7)), "04 040307");

        let members = StoredMembership::new(Some(id(6)), joint);
        let metadata = SnapshotMetadata { last: Some(id(7)), records: 10, members, seq: 11, size: 12 };
        assert_pinned(metadata.clone(), "01040307 0a 01040306 02020102020203 0401020309 0b 0c");
        assert_pinned(
            SnapshotMetadata { members: StoredMembership::default(), ..metadata },
            "01040307 0a 000000 0b 0c",
        );
    }

    #[test]
    fn an_interrupted_write_is_torn() {
        let whole = frames();
        assert_eq!(count(&whole), (3, None));
        for length in 0..whole.len() {
            let (frames, error) = count(&whole[..length]);
            assert!(frames < 3 && error != Some(SegmentFrameError::Damaged), "after {length} bytes");
        }
        // The file has its full length, but one sector did not reach the disk.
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
