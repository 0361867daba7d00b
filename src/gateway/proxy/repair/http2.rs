//! HTTP/2: escapes the `:path` of each request.
//!
//! A path that the client adds to HPACK's dynamic table stays, because a longer one would put the two tables out of
//! step. nghttp2, and so curl, never adds one.

use super::{Framing, Piece, escape_target, huffman};
use std::borrow::Cow;

// From RFC 9113.
const PREFACE_BYTES: u64 = 24;
const FRAME_HEAD_BYTES: usize = 9;
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

// From RFC 7541.
const PATH_INDEXES: [usize; 2] = [4, 5];
const HUFFMAN: u8 = 0x80;

#[derive(Default)]
pub(in crate::proxy) struct Http2 {
    has_seen_preface: bool,
}

impl Framing for Http2 {
    fn next_piece(&mut self, input: &[u8]) -> Piece {
        if !std::mem::replace(&mut self.has_seen_preface, true) {
            return Piece::Unchanged(PREFACE_BYTES);
        }
        let Some((head, rest)) = input.split_first_chunk::<FRAME_HEAD_BYTES>() else { return Piece::Incomplete };
        let [high, middle, low, kind, flags, stream @ ..] = *head;
        let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        let length = FRAME_HEAD_BYTES + payload_bytes;
        if kind != HEADERS || payload_bytes > PAYLOAD_BYTES_MAX {
            return Piece::Unchanged(length as u64);
        }
        let Some(payload) = rest.get(..payload_bytes) else { return Piece::Incomplete };
        let Some(escaped) = with_escaped_path(payload, flags) else { return Piece::Unchanged(length as u64) };
        let [.., high, middle, low] = escaped.len().to_be_bytes();
        Piece::Replaced { length, with: [&[high, middle, low, kind, flags][..], &stream, &escaped].concat() }
    }
}

/// None if the payload needs no change, or cannot have it.
fn with_escaped_path(payload: &[u8], flags: u8) -> Option<Vec<u8>> {
    let mut block = Block(payload);
    let padding_bytes = if flags & PADDED == 0 { 0 } else { usize::from(block.byte()?) };
    if flags & PRIORITY != 0 {
        block.bytes(PRIORITY_BYTES)?;
    }
    block.skip_to_path()?;
    let before = payload.get(..payload.len() - block.0.len())?;
    let (is_huffman, text) = block.string()?;
    let Block(after) = block;
    if after.len() < padding_bytes {
        return None;
    }
    let path = if is_huffman { Cow::Owned(huffman::decode(text)?) } else { Cow::Borrowed(text) };
    let path = escape_target(&path)?;
    let escaped = [before, &string_length(path.len()), &path, after].concat();
    (escaped.len() <= PAYLOAD_BYTES_MAX).then_some(escaped)
}

/// The unread part of a block of HPACK.
struct Block<'b>(&'b [u8]);

impl<'b> Block<'b> {
    /// Stops before the value.
    fn skip_to_path(&mut self) -> Option<()> {
        loop {
            let (index_bits, has_value) = match self.0.first()? {
                // A whole field from a table.
                0x80.. => (7, false),
                // A field that is added to the table.
                0x40.. => (6, true),
                // A new size of the table.
                0x20.. => (5, false),
                // A field that leaves the table alone.
                _ => (4, true),
            };
            let index = self.integer(index_bits)?;
            if index_bits == 4 && PATH_INDEXES.contains(&index) {
                return Some(());
            }
            if has_value && index == 0 {
                let _name = self.string()?;
            }
            if has_value {
                let _value = self.string()?;
            }
        }
    }

    /// Also tells whether it is in the Huffman code.
    fn string(&mut self) -> Option<(bool, &'b [u8])> {
        let is_huffman = self.0.first()? & HUFFMAN != 0;
        let length = self.integer(7)?;
        Some((is_huffman, self.bytes(length)?))
    }

    fn integer(&mut self, prefix_bits: u8) -> Option<usize> {
        let prefix_max = (1 << prefix_bits) - 1;
        let mut value = usize::from(self.byte()?) & prefix_max;
        if value < prefix_max {
            return Some(value);
        }
        // A frame has no use for a larger one.
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn byte(&mut self) -> Option<u8> {
        self.bytes(1)?.first().copied()
    }

    fn bytes(&mut self, count: usize) -> Option<&'b [u8]> {
        let (bytes, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(bytes)
    }
}

/// An integer with a prefix of 7 bits.
fn string_length(length: usize) -> Vec<u8> {
    let Some(mut rest) = length.checked_sub(0x7f) else { return vec![length as u8] };
    let mut bytes = vec![0x7f];
    while rest >= 0x80 {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

#[cfg(test)]
mod tests {
    use super::super::tests::repaired;
    use super::*;
    use proptest::prelude::*;

    fn connection(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let [.., high, middle, low] = payload.len().to_be_bytes();
        let frame = [&[high, middle, low, kind, flags, 0, 0, 0, 1], payload].concat();
        [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", &frame[..], &frame].concat()
    }

    #[test]
    fn only_a_path_outside_the_table_is_escaped() {
        let payload = |first_byte: u8, path: &str| {
            let before = b"\x02prior\x3f\xe1\x1f\x82\x41\x02<>\x00\x01n\x01<";
            [&before[..], &[first_byte], &string_length(path.len()), path.as_bytes(), b"\x87\0\0"].concat()
        };
        let flags = PADDED | PRIORITY;
        for count in [1, 42, 100] {
            let (odd, mended) = (format!("/?{}", "\"".repeat(count)), format!("/?{}", "%22".repeat(count)));
            let input = connection(HEADERS, flags, &payload(0x04, &odd));
            assert_eq!(repaired::<Http2>(&input), connection(HEADERS, flags, &payload(0x04, &mended)));
            for input in [connection(HEADERS, flags, &payload(0x44, &odd)), connection(0, flags, &payload(0x04, &odd))]
            {
                assert_eq!(repaired::<Http2>(&input), input);
            }
        }
    }

    proptest! {
        #[test]
        fn fuzzed_frames_keep_their_bounds(flags: u8, payload in prop::collection::vec(0..70_u8, 0..80)) {
            let output = repaired::<Http2>(&connection(HEADERS, flags, &payload));
            let frames = &output[PREFACE_BYTES as usize..];
            prop_assert_eq!(connection(HEADERS, flags, &frames[FRAME_HEAD_BYTES..frames.len() / 2]), output);
        }

        #[test]
        fn a_length_reads_back(length in 0..PAYLOAD_BYTES_MAX * 3) {
            prop_assert_eq!(Block(&string_length(length)).integer(7), Some(length));
        }
    }
}
