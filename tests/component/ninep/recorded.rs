//! Golden tests: the exact bytes of recorded sessions on the toy tree, in each dialect.
//!
//! `recorded/*.txt` also serve as documentation. Each message is a line in fcall(3) format, marked `->` for a request
//! or `<-` for a reply, followed by its bytes. Both the line and the bytes are checked.
//!
//! `BLIXARD_RECORD=1` regenerates the lines and the replies from the request bytes. Review the result.

use super::fixture::TestServer;
use blixard::ninep::message::HEADER_BYTES;
use blixard::ninep::{Dialect, Header, Reply, Request, print};
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;

/// One element of a recording.
enum Part {
    /// A comment or a blank line.
    Comment(String),
    /// The bytes of a request.
    Request(Vec<u8>),
    /// A reply is expected.
    Reply,
    /// The server closes the connection.
    Closed,
}

const CLOSED: &str = "<- connection closed";

fn parse(text: &str) -> Vec<Part> {
    let mut parts: Vec<Part> = Vec::new();
    for line in text.lines() {
        let line = line.trim_end();
        if line == CLOSED {
            parts.push(Part::Closed);
        } else if line.starts_with("-> ") {
            parts.push(Part::Request(Vec::new()));
        } else if line.starts_with("<- ") {
            parts.push(Part::Reply);
        } else if let Some(hex) = line.strip_prefix("   ") {
            if let Some(Part::Request(bytes)) = parts.last_mut() {
                let digits: Vec<u8> = hex.bytes().filter(|digit| *digit != b' ').collect();
                let byte = |two: &[u8]| u8::from_str_radix(std::str::from_utf8(two).unwrap(), 16).unwrap();
                bytes.extend(digits.chunks(2).map(byte));
            }
        } else {
            assert!(line.is_empty() || line.starts_with('#'), "{line}");
            parts.push(Part::Comment(line.into()));
        }
    }
    parts
}

/// Prints a message in hex, with the header fields separated and 32 bytes per line.
fn print_bytes(bytes: &[u8], into: &mut String) {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let (header, body) = bytes.split_at(HEADER_BYTES.min(bytes.len()));
    let header = [&header[..4], &header[4..5], &header[5..]].map(hex).join(" ");
    let mut lines = body.chunks(32);
    writeln!(into, "   {header} {}", lines.next().map(hex).unwrap_or_default()).unwrap();
    lines.for_each(|line| writeln!(into, "   {}", hex(line)).unwrap());
}

/// Formats a message as fcall(3) does, or describes why it cannot be decoded.
fn format_message(dialect: Dialect, bytes: &[u8]) -> String {
    let Header { kind, tag, .. } = Header::decode(bytes).unwrap();
    let body = &bytes[HEADER_BYTES..];
    let line = if kind % 2 == 0 {
        Request::decode(dialect, kind, body).map(|request| print::request(dialect, tag, &request).to_string())
    } else {
        Reply::decode(dialect, kind, body).map(|reply| print::reply(dialect, tag, &reply).to_string())
    };
    line.unwrap_or_else(|malformed| format!("type {kind} tag {tag}: {malformed}"))
}

/// Replays a recording against a new server and returns the regenerated text.
fn replay(dialect: Dialect, parts: &[Part]) -> String {
    let server = TestServer::start();
    let mut raw = server.connect();
    raw.dialect = dialect;
    let mut recorded = String::new();
    for part in parts {
        match part {
            Part::Comment(comment) => writeln!(recorded, "{comment}").unwrap(),
            Part::Request(bytes) => {
                raw.stream.write_all(bytes).unwrap();
                writeln!(recorded, "-> {}", format_message(dialect, bytes)).unwrap();
                print_bytes(bytes, &mut recorded);
            }
            Part::Reply => {
                let response = raw.receive();
                let size = (HEADER_BYTES + response.body.len()) as u32;
                let header = [&size.to_le_bytes()[..], &[response.kind], &response.tag.to_le_bytes()].concat();
                let bytes = [header, response.body].concat();
                writeln!(recorded, "<- {}", format_message(dialect, &bytes)).unwrap();
                print_bytes(&bytes, &mut recorded);
            }
            Part::Closed => {
                assert!(raw.is_closed());
                writeln!(recorded, "{CLOSED}").unwrap();
                raw = server.connect();
                raw.dialect = dialect;
            }
        }
    }
    recorded
}

fn check(dialect: Dialect, name: &str) {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/component/ninep/recorded").join(name);
    let text = std::fs::read_to_string(&path).unwrap();
    let parts = parse(&text);
    let replayed = replay(dialect, &parts);
    if std::env::var_os("BLIXARD_RECORD").is_some() {
        std::fs::write(&path, replayed).unwrap();
        return;
    }
    for (n, (expected, found)) in text.lines().zip(replayed.lines()).enumerate() {
        assert_eq!(found.trim_end(), expected.trim_end(), "{name}:{}", n + 1);
    }
    assert_eq!(replayed.lines().count(), text.lines().count());
    assert!(parts.iter().filter(|part| matches!(part, Part::Reply)).count() > 20, "the recording is too short");
}

#[test]
fn recording_matches_in_9p2000() {
    check(Dialect::Plain, "9p2000.txt");
}

#[test]
fn recording_matches_in_9p2000_u() {
    check(Dialect::U, "9p2000.u.txt");
}

#[test]
fn recording_matches_in_9p2000_l() {
    check(Dialect::L, "9p2000.L.txt");
}
