//! Line buffering: reassembles the lines of a text that arrives in pieces, in any encoding that [`decode`] takes.
//!
//! [`decode`]: super::decode

use super::attrs::TEXT_BYTES_MAX;
use encoding_rs::{Encoding, UTF_16BE, UTF_16LE};

/// Holds the unfinished last line of a text.
#[derive(Debug, Clone, Default)]
pub struct LineBuffer {
    /// The byte order mark of a text in UTF-16, and then the unfinished line.
    bytes: Vec<u8>,
}

/// Whole lines that can be decoded by themselves. Only a single line can exceed [`TEXT_BYTES_MAX`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    pub text: Vec<u8>,
    pub line_count: usize,
}

impl LineBuffer {
    /// Adds a piece, and returns the lines that it has completed.
    pub fn push(&mut self, piece: &[u8]) -> Vec<Batch> {
        self.bytes.extend_from_slice(piece);
        let (mark, newline) = mark_and_newline(&self.bytes);
        let mut batches: Vec<Batch> = Vec::new();
        let mut start = mark.len();
        for end in line_ends(&self.bytes, newline) {
            let line = self.bytes.get(start..end).unwrap_or_default();
            match batches.last_mut() {
                Some(batch) if batch.text.len() + line.len() <= TEXT_BYTES_MAX => {
                    batch.text.extend_from_slice(line);
                    batch.line_count += 1;
                }
                _ => batches.push(Batch { text: [mark, line].concat(), line_count: 1 }),
            }
            start = end;
        }
        self.bytes = [mark, self.bytes.get(start..).unwrap_or_default()].concat();
        batches
    }

    /// The unfinished line, with a newline added.
    pub fn unfinished(&self) -> Option<Vec<u8>> {
        (!is_terminated(&self.bytes)).then(|| terminated(self.bytes.clone()))
    }
}

/// Whether a text is empty, or ends with a newline.
pub fn is_terminated(text: &[u8]) -> bool {
    let (mark, newline) = mark_and_newline(text);
    text.len() == mark.len() || (text.len().is_multiple_of(newline.len()) && text.ends_with(newline))
}

/// Ends the last line of a text. A client adds this to a whole text, so that all its lines are one transaction.
pub fn terminated(mut text: Vec<u8>) -> Vec<u8> {
    if !is_terminated(&text) {
        text.extend_from_slice(mark_and_newline(&text).1);
    }
    text
}

/// A mark of UTF-8 counts as a part of the first line, because later lines need none.
fn mark_and_newline(text: &[u8]) -> (&'static [u8], &'static [u8]) {
    match Encoding::for_bom(text) {
        Some((encoding, _)) if encoding == UTF_16LE => (b"\xff\xfe", b"\n\0"),
        Some((encoding, _)) if encoding == UTF_16BE => (b"\xfe\xff", b"\0\n"),
        _ => (b"", b"\n"),
    }
}

/// The offset after each newline.
fn line_ends(text: &[u8], newline: &[u8]) -> impl Iterator<Item = usize> {
    let code_units = text.chunks_exact(newline.len()).enumerate();
    code_units.filter(move |(_, unit)| *unit == newline).map(|(index, unit)| (index + 1) * unit.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::decode;
    use proptest::prelude::*;

    fn encodings(text: &str) -> [Vec<u8>; 3] {
        let units = || "\u{feff}".encode_utf16().chain(text.encode_utf16());
        [text.into(), units().flat_map(u16::to_le_bytes).collect(), units().flat_map(u16::to_be_bytes).collect()]
    }

    proptest! {
        /// U+010A and U+0A01 have the byte of a newline in UTF-16.
        #[test]
        fn pieces_of_any_size_give_the_same_lines(text in "[aä\u{10a}\u{a01}\u{100}\n]{0,30}z", size in 1..9_usize) {
            for bytes in encodings(&text) {
                let mut buffer = LineBuffer::default();
                let mut joined = String::new();
                for batch in bytes.chunks(size).flat_map(|piece| buffer.push(piece)) {
                    let lines = decode(&batch.text).unwrap();
                    prop_assert!(lines.ends_with('\n'));
                    prop_assert_eq!(lines.lines().count(), batch.line_count);
                    joined += &lines;
                }
                joined += &decode(&buffer.unfinished().unwrap()).unwrap();
                prop_assert_eq!(joined, format!("{text}\n"));
            }
        }
    }

    #[test]
    fn a_long_piece_is_divided_between_lines() {
        let sizes = |text: String| -> Vec<usize> {
            LineBuffer::default().push(text.as_bytes()).iter().map(|batch| batch.text.len()).collect()
        };
        assert_eq!(sizes("abc\n".repeat(TEXT_BYTES_MAX / 4)), [TEXT_BYTES_MAX]);
        assert_eq!(sizes("abc\n".repeat(TEXT_BYTES_MAX / 4 + 1)), [TEXT_BYTES_MAX, 4]);
        assert_eq!(sizes(format!("a\n{}\nb\n", "x".repeat(TEXT_BYTES_MAX))), [2, TEXT_BYTES_MAX + 1, 2]);
    }
}
