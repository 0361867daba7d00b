//! Decodes text: UTF-8, or UTF-16 after a byte order mark, as Windows PowerShell writes it.

use super::Refusal;
use std::borrow::Cow;

/// [`decode`] removes it from the start. Parsers still meet it in `cat a b` and in `key="$(cat file)"`.
pub const BYTE_ORDER_MARK: char = '\u{feff}';

/// Where bytes stop being text, counted from 1. It does not quote them, because they may be secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: invalid text: it is not {encoding}")]
pub struct NotText {
    pub line: usize,
    pub column: usize,
    pub encoding: &'static str,
}

/// The text without its byte order mark. Line ends stay as they are.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if !is_malformed {
        return Ok(text);
    }
    let before = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
    Err(NotText { line, column, encoding: encoding.name() })
}

/// Like [`decode`], for the start of a stream. It leaves out a last character that further bytes may complete.
pub fn decode_prefix(bytes: &[u8]) -> Result<Cow<'_, str>, NotText> {
    let mut decoder = encoding_rs::UTF_8.new_decoder();
    let mut text = String::with_capacity(decoder.max_utf8_buffer_length(bytes.len()).unwrap_or_default());
    let (_, _, is_malformed) = decoder.decode_to_string(bytes, &mut text, false);
    if is_malformed { decode(bytes) } else { Ok(text.into()) }
}

impl From<NotText> for Refusal {
    fn from(error: NotText) -> Refusal {
        Refusal::invalid(error.to_string())
    }
}

impl From<NotText> for std::io::Error {
    fn from(error: NotText) -> std::io::Error {
        std::io::Error::new(std::io::ErrorKind::InvalidData, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_character_of_a_prefix_may_be_unfinished() {
        assert_eq!(decode_prefix(b"caf\xc3").unwrap(), "caf");
        assert_eq!(decode_prefix(b"\xff\xfea\0b").unwrap(), "a");
        assert_eq!(decode_prefix(b"caf\xe9\n"), Err(NotText { line: 1, column: 4, encoding: "UTF-8" }));
    }

    #[test]
    fn malformed_text_is_refused_with_its_place_and_encoding() {
        for (bytes, line, column, encoding) in [
            (&b"a\n\xc3\xa9caf\xe9"[..], 2, 5, "UTF-8"),
            (b"\xef\xbb\xbf\xe9", 1, 1, "UTF-8"),
            (b"\xff\xfea\0\n\0b", 2, 1, "UTF-16LE"),
            (b"\xfe\xff\0a\xd8\0\0b", 1, 2, "UTF-16BE"),
        ] {
            assert_eq!(decode(bytes), Err(NotText { line, column, encoding }));
        }
    }
}
