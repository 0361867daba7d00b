//! Fuzzes a live server with random and mutated messages in each dialect. Every reply must be well formed, nothing may
//! panic, and nothing may leak.

use super::fixture::{Message, RawClient, TestServer, encoded_in};
use super::toy_tree::README;
use crate::support::random::Random;
use crate::support::wait::wait_for;
use blixard::ninep::linux::open;
use blixard::ninep::message::HEADER_BYTES;
use blixard::ninep::{Dialect, Header, Reply, Request};
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Messages per connection.
const BATCH: u16 = 25;
/// The allowed growth of resident memory, which the allocator may retain.
const MEMORY_SLACK_BYTES: usize = 4 << 20;

static PANICS: AtomicUsize = AtomicUsize::new(0);

/// Counts server panics, which would otherwise only close one connection.
fn count_panics() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if !info.to_string().contains("a panic on purpose") {
            PANICS.fetch_add(1, Ordering::SeqCst);
        }
        before(info);
    }));
}

/// A message with a correct size, a random body, and a random type biased towards valid ones.
fn random_message(random: &mut Random, tag: u16) -> Vec<u8> {
    let kind = if random.below(4) == 0 { random.u64() as u8 } else { (100 + random.below(28)) as u8 };
    let kind = if random.below(3) == 0 { (8 + random.below(70)) as u8 } else { kind };
    let mut body = random.bytes(120);
    // Small integers are more likely to be valid fids and counts, and reach deeper code.
    for _ in 0..random.below(4) {
        if let Some(at) = body.len().checked_sub(4).map(|max| random.index(max + 1)) {
            let number = random.below(12) as u32;
            body[at..at + 4].copy_from_slice(&number.to_le_bytes());
        }
    }
    message(kind, tag, &body)
}

fn message(kind: u8, tag: u16, body: &[u8]) -> Vec<u8> {
    let size = (HEADER_BYTES + body.len()) as u32;
    [&size.to_le_bytes()[..], &[kind], &tag.to_le_bytes(), body].concat()
}

/// A valid message with random mutations.
fn mutated_message(random: &mut Random, samples: &[Request<'static>], dialect: Dialect, tag: u16) -> Vec<u8> {
    let request = &samples[random.index(samples.len())];
    let mut bytes = encoded_in(dialect, tag, request).to_vec();
    for _ in 0..=random.below(3) {
        let at = 4 + random.index(bytes.len() - 4);
        match random.below(7) {
            0 => bytes[at] = random.u64() as u8,
            1 => bytes[at] ^= 1 << random.below(8),
            2 => bytes[at] = [0, 1, 0x7f, 0x80, 0xff][random.index(5)],
            3 => bytes.insert(at, random.u64() as u8),
            4 if bytes.len() > HEADER_BYTES + 1 => drop(bytes.remove(at)),
            5 => bytes.truncate(at.max(HEADER_BYTES)),
            _ => bytes.extend(random.bytes(20)),
        }
    }
    if random.below(40) > 0 {
        let size = bytes.len() as u32;
        bytes[..4].copy_from_slice(&size.to_le_bytes());
    }
    bytes
}

/// A session with one fid of each kind.
fn prepared_session(server: &TestServer, dialect: Dialect) -> RawClient<UnixStream> {
    let mut raw = server.session_with_options(dialect, 16 * 1024);
    for (fid, name, flags) in [(1, "README", 0), (2, "echo", 2), (3, "block", 0), (4, "ctl", 1), (5, "slow", 1)] {
        raw.open(fid, &[name], flags);
    }
    raw.open(6, &["many"], open::READ_ONLY);
    raw.walk(0, 7, &["dir"]);
    raw.walk(0, 8, &["link"]);
    raw
}

/// Sends all bytes and returns the number of replies. Each must be valid in the most recently negotiated dialect.
fn send_and_count_replies(raw: &mut RawClient<UnixStream>, bytes: &[u8]) -> usize {
    // The server may have closed the connection already.
    let _ = raw.stream.write_all(bytes);
    let _ = raw.stream.shutdown(Shutdown::Write);
    let mut replies = Vec::new();
    if let Err(error) = raw.stream.read_to_end(&mut replies) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "{error}");
    }
    let mut count = 0;
    let (mut rest, mut dialect) = (&replies[..], raw.dialect);
    while !rest.is_empty() {
        let Ok(Header { size, kind, tag }) = Header::decode(rest) else { break };
        assert!((HEADER_BYTES as u32..=1 << 20).contains(&size));
        // The last reply may be truncated if the server closed the connection.
        let Some((body, after)) = rest[HEADER_BYTES..].split_at_checked(size as usize - HEADER_BYTES) else { break };
        if let Ok(Reply::Version { version, .. }) = Reply::decode(Dialect::Plain, kind, body) {
            dialect = Dialect::negotiate(version).unwrap_or(dialect);
        } else if let Err(malformed) = Reply::decode(dialect, kind, body) {
            // A rejected Tversion is answered in the dialect that it requested.
            let is_valid = Dialect::ALL.iter().any(|other| Reply::decode(*other, kind, body).is_ok());
            assert!(is_valid, "{malformed}: {:?}", Message { dialect, kind, tag, body: body.to_vec() });
        }
        (rest, count) = (after, count + 1);
    }
    count
}

/// Resident memory of this process, in bytes.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

fn descriptors() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

/// Sends random messages, then mutated ones, until `messages` of each have been answered. Messages that close the
/// connection do not count.
fn fuzz(server: &TestServer, dialect: Dialect, messages: usize, source: &mut Random) {
    let samples = super::codec::samples(dialect);
    for valid in [false, true] {
        let mut answered = 0;
        while answered < messages {
            let mut one = |n| {
                // Occasionally reuse a tag.
                let tag = if source.below(50) == 0 { source.below(4) as u16 } else { n };
                if valid { mutated_message(source, &samples, dialect, tag) } else { random_message(source, tag) }
            };
            let bytes: Vec<u8> = (0..BATCH).flat_map(&mut one).collect();
            answered += send_and_count_replies(&mut prepared_session(server, dialect), &bytes);
            *server.toy.errors.lock().unwrap() = Vec::new();
        }
    }
}

fn assert_no_leaks(server: &TestServer, descriptors_before: usize) {
    for dialect in Dialect::ALL {
        let mut raw = server.session_with_dialect(dialect);
        raw.open(1, &["README"], open::READ_ONLY);
        assert_eq!(raw.assert_ok(&Request::Read { fid: 1, offset: 0, count: 100 }).data(), README);
    }
    wait_for("all files to close", || server.toy.open.load(Ordering::SeqCst) == 0);
    wait_for("all requests to finish", || server.toy.waiting.load(Ordering::SeqCst) == 0);
    wait_for("all descriptors to close", || descriptors() == descriptors_before);
    assert_eq!(PANICS.load(Ordering::SeqCst), 0, "the server panicked");
}

#[test]
fn short_fuzz_run_leaks_nothing() {
    count_panics();
    let server = TestServer::start();
    let (mut random, before) = (Random::seeded(), descriptors());
    for dialect in Dialect::ALL {
        fuzz(&server, dialect, 1_000, &mut random);
    }
    assert_no_leaks(&server, before);
}

mod slow {
    use super::*;

    #[test]
    fn long_fuzz_run_leaks_nothing() {
        count_panics();
        let server = TestServer::start();
        let (mut random, before) = (Random::seeded(), descriptors());
        for dialect in Dialect::ALL {
            fuzz(&server, dialect, 2_000, &mut random);
        }
        assert_no_leaks(&server, before);
        let memory = resident_bytes();
        for dialect in Dialect::ALL {
            fuzz(&server, dialect, 20_000, &mut random);
            assert_no_leaks(&server, before);
            let grown = resident_bytes().saturating_sub(memory);
            assert!(grown < MEMORY_SLACK_BYTES, "{grown} bytes more after {dialect}");
        }
    }
}
