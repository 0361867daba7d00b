//! HTTP/1: escapes the target of each request, and unfolds its headers (RFC 9112, 5.2).

use super::{Framing, Piece, REST, escape_target};

/// What the input has next.
#[derive(Clone, Copy, Default)]
pub(in crate::proxy) enum Http1 {
    #[default]
    RequestLine,
    /// With what the headers so far have announced.
    Header(Sequel),
    Chunk,
    Trailer,
}

/// What follows the head of a request.
#[derive(Clone, Copy)]
pub(in crate::proxy) enum Sequel {
    Bytes(u64),
    Chunks,
    /// Perhaps another protocol.
    Unknown,
}

impl Framing for Http1 {
    fn next_piece(&mut self, input: &[u8]) -> Piece {
        let Some(line) = first_line(input) else {
            // hyper refuses another protocol at once, where this would wait for the end of a line.
            let is_text = input.iter().take(16).all(|byte| !byte.is_ascii_control() || byte.is_ascii_whitespace());
            return if is_text { Piece::Incomplete } else { REST };
        };
        let is_blank = matches!(line, b"\r\n" | b"\n");
        match *self {
            Http1::RequestLine if is_blank => unchanged(line, 0),
            Http1::RequestLine => {
                *self = Http1::Header(Sequel::Bytes(0));
                request_line(line)
            }
            Http1::Header(Sequel::Bytes(body_bytes)) if is_blank => {
                *self = Http1::RequestLine;
                unchanged(line, body_bytes)
            }
            Http1::Header(Sequel::Chunks) if is_blank => {
                *self = Http1::Chunk;
                unchanged(line, 0)
            }
            Http1::Header(Sequel::Unknown) if is_blank => REST,
            Http1::Header(sequel) => self.header(input, line.len(), sequel),
            Http1::Chunk => self.chunk(line),
            Http1::Trailer => {
                if is_blank {
                    *self = Http1::RequestLine;
                }
                unchanged(line, 0)
            }
        }
    }
}

impl Http1 {
    fn header(&mut self, input: &[u8], first_line_bytes: usize, sequel: Sequel) -> Piece {
        let mut length = first_line_bytes;
        let field = loop {
            let (field, rest) = input.split_at(length);
            match rest.first() {
                None => return Piece::Incomplete,
                Some(b' ' | b'\t') => {}
                Some(_) => break field,
            }
            let Some(continuation) = first_line(rest) else { return Piece::Incomplete };
            length += continuation.len();
        };
        let mut parts = field.splitn(2, |byte| *byte == b':');
        let (Some(name), Some(value)) = (parts.next(), parts.next()) else { return REST };
        let is_length = name.eq_ignore_ascii_case(b"content-length");
        let is_encoding = name.eq_ignore_ascii_case(b"transfer-encoding");
        *self = Http1::Header(match sequel {
            _ if name.eq_ignore_ascii_case(b"upgrade") => Sequel::Unknown,
            // hyper refuses an encoding that does not end in chunks.
            Sequel::Bytes(_) if is_encoding => Sequel::Chunks,
            Sequel::Bytes(_) if is_length => number(value.trim_ascii(), 10).map_or(Sequel::Unknown, Sequel::Bytes),
            _ => sequel,
        });
        // A proxy in front of the gateway might read a folded length in another way, so hyper must refuse that.
        if length == first_line_bytes || is_length || is_encoding {
            return unchanged(field, 0);
        }
        Piece::Replaced { length, with: unfold(field) }
    }

    fn chunk(&mut self, line: &[u8]) -> Piece {
        let digits = line.split(|byte| !byte.is_ascii_hexdigit()).next().unwrap_or_default();
        match number(digits, 16) {
            None => REST,
            Some(0) => {
                *self = Http1::Trailer;
                unchanged(line, 0)
            }
            Some(data_bytes) => unchanged(line, data_bytes.saturating_add("\r\n".len() as u64)),
        }
    }
}

fn request_line(line: &[u8]) -> Piece {
    let mut words = line.splitn(3, |byte| *byte == b' ');
    let (Some(method), Some(target), Some(version)) = (words.next(), words.next(), words.next()) else { return REST };
    match escape_target(target) {
        Some(escaped) => Piece::Replaced { length: line.len(), with: [method, &escaped, version].join(&b' ') },
        None => unchanged(line, 0),
    }
}

fn unfold(field: &[u8]) -> Vec<u8> {
    let mut lines = field.split_inclusive(|byte| *byte == b'\n');
    // A space before the first header is an error, which must stay.
    let mut unfolded = lines.next().unwrap_or_default().trim_ascii_end().to_vec();
    for line in lines {
        unfolded.push(b' ');
        unfolded.extend(line.trim_ascii());
    }
    unfolded.extend(b"\r\n");
    unfolded
}

/// With its end.
fn first_line(input: &[u8]) -> Option<&[u8]> {
    input.get(..=input.iter().position(|byte| *byte == b'\n')?)
}

fn unchanged(text: &[u8], following_bytes: u64) -> Piece {
    Piece::Unchanged(following_bytes.saturating_add(text.len() as u64))
}

fn number(digits: &[u8], radix: u32) -> Option<u64> {
    u64::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}

#[cfg(test)]
mod tests {
    use super::super::tests::repaired;
    use super::*;
    use proptest::prelude::*;

    const ODD: &str = "GET /a\"`?q={\"a\":`<1>`} HTTP/1.1\r\nA: 1 \r\n\t 2\n 3\r\nB: 4\r\n\r\n";
    const MENDED: &str = "GET /a\"%60?q={%22a%22:`%3C1%3E`} HTTP/1.1\r\nA: 1 2 3\r\nB: 4\r\n\r\n";

    fn repaired_text(input: &str) -> String {
        String::from_utf8(repaired::<Http1>(input.as_bytes())).unwrap()
    }

    #[test]
    fn every_head_is_repaired_and_no_body() {
        let length = ODD.len();
        let chunks = format!("{length:x};a=b\r\n{ODD}\r\n0\r\nA: 1\r\n\r\n");
        for first in [
            "\r\n".to_owned(),
            format!("PUT / HTTP/1.1\r\ncontent-LENGTH: {length}\r\n\r\n{ODD}"),
            format!("PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n{chunks}"),
            format!("PUT / HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}"),
        ] {
            assert_eq!(repaired_text(&format!("{ODD}{first}{ODD}")), format!("{MENDED}{first}{MENDED}"));
        }
    }

    #[test]
    fn another_protocol_and_a_folded_length_stay() {
        for input in [
            format!("GET / HTTP/1.1\r\nUpgrade: tcp\r\nContent-Length: 0\r\n\r\n{ODD}"),
            "PUT / HTTP/1.1\r\nTransfer-Encoding:\r\n chunked\r\n\r\n0\r\n\r\n".to_owned(),
            "PUT / HTTP/1.1\r\nContent-Length:\r\n 0\r\n\r\n".to_owned(),
        ] {
            assert_eq!(repaired_text(&input), input);
        }
    }

    proptest! {
        #[test]
        fn fuzzed_input_loses_only_white_space(
            input in r"(GET / H\r\n|A:|Content-Length: |Transfer-Encoding:|[03f]|\r\n|\n| ){0,30}",
        ) {
            let visible = |text: &str| String::from_iter(text.split_ascii_whitespace());
            prop_assert_eq!(visible(&repaired_text(&input)), visible(&input));
        }
    }
}
