//! Misbehaving clients get the right error or a closed connection, and do not affect other clients.

use super::fixture::{RawClient, TestServer, encoded};
use super::toy_tree::README;
use crate::support::wait::wait_for;
use blixard::fs::ninep::limits::{FIDS_MAX, PENDING_REQUESTS_MAX, PENDING_WRITE_BYTES_MAX, UNSENT_BYTES_MAX};
use blixard::ninep::linux::open;
use blixard::ninep::{Data, Dialect, List, NOTAG, Reply, Request};
use bytes::{BufMut, BytesMut};
use proptest::test_runner::{Config, TestRunner};
use std::io::{Read, Write};
use std::sync::atomic::Ordering;

const EAGAIN: i32 = 11;
const EINVAL: i32 = 22;
const ENOENT: i32 = 2;
const ENOSPC: i32 = 28;
const EOPNOTSUPP: i32 = 95;

/// A message with any type and body, and a correct size field.
fn message(kind: u8, tag: u16, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    bytes.put_u32_le(7 + body.len() as u32);
    bytes.put_u8(kind);
    bytes.put_u16_le(tag);
    bytes.put_slice(body);
    bytes
}

fn assert_still_serves(server: &TestServer) {
    let raw = &mut server.session();
    raw.open(1, &["README"], open::READ_ONLY);
    assert_eq!(raw.rpc(3, &Request::Read { fid: 1, offset: 0, count: 100 }).data(), README);
}

#[test]
fn invalid_size_closes_the_connection() {
    let server = TestServer::start();
    for size in [0, 1, 6, 8193, 65_536, 1 << 20, u32::MAX] {
        let raw = &mut server.session_with_msize(8192);
        raw.send_bytes(&u32::to_le_bytes(size));
        assert!(raw.is_closed(), "{size}");
        // Also before version negotiation.
        let raw = &mut server.connect();
        raw.send_bytes(&u32::to_le_bytes(size));
        assert!(raw.is_closed(), "{size}");
    }
    assert_still_serves(&server);
}

#[test]
fn invalid_counts_are_rejected() {
    let server = TestServer::start();
    let raw = &mut server.session();
    raw.open(1, &["echo"], open::READ_WRITE);
    let mut errno = |kind, body: &[u8]| {
        raw.send_bytes(&message(kind, 9, body));
        let response = raw.receive();
        assert_eq!(response.tag, 9);
        response.errno().unwrap_or(0)
    };
    let write =
        |count: u32, data: &[u8]| [&1u32.to_le_bytes()[..], &0u64.to_le_bytes(), &count.to_le_bytes(), data].concat();
    assert_eq!(errno(118, &write(3, b"abc")), 0);
    for count in [0, 2, 4, 65_536, u32::MAX] {
        assert_eq!(errno(118, &write(count, b"abc")), EINVAL, "a write of {count}");
    }
    let walk = |count: u16, names: &[u8]| [&[0; 4][..], &[5, 0, 0, 0], &count.to_le_bytes(), names].concat();
    for (count, names) in [(1, &b""[..]), (1, b"\xff\xffab"), (2, b"\x03\x00dir"), (17, &[0; 34]), (u16::MAX, b"")] {
        assert_eq!(errno(110, &walk(count, names)), EINVAL, "{count} names in {names:?}");
    }
    assert_eq!(errno(110, &walk(1, b"\x02\x00\xff\xfe")), ENOENT, "a name that is not UTF-8 matches no file");
    assert_eq!(errno(120, b""), EINVAL, "no body");
    assert_eq!(errno(120, &[0; 5]), EINVAL, "trailing bytes");
    for kind in [0, 6, 7, 98, 99, 106, 107, 112, 124, 126, 255] {
        assert_eq!(errno(kind, &[0; 20]), EOPNOTSUPP, "type {kind}");
    }
}

#[test]
fn request_before_tversion_closes_the_connection() {
    let server = TestServer::start();
    for request in [Request::Clunk { fid: 0 }, Request::Flush { oldtag: 3 }, Request::Statfs { fid: 0 }] {
        let raw = &mut server.connect();
        raw.send(1, &request);
        assert!(raw.is_closed());
    }
}

#[test]
fn fids_are_limited() {
    let server = TestServer::start();
    let raw = &mut server.session();
    let mut scratch = BytesMut::new();
    let names = List::of(&[], &mut scratch).unwrap();
    let clone = |newfid| Request::Walk { fid: 0, newfid, names };
    // Send in batches, so that the unread replies fit in the socket buffer.
    let all: Vec<u32> = (1..FIDS_MAX as u32).collect();
    for slice in all.chunks(512) {
        let bytes: Vec<u8> = slice.iter().flat_map(|fid| encoded(1, &clone(*fid))).collect();
        raw.send_bytes(&bytes);
        for _ in slice {
            assert!(matches!(raw.receive().reply(), Reply::Walk { .. }));
        }
    }
    assert_eq!(raw.errno(&clone(FIDS_MAX as u32)), ENOSPC);
    assert_eq!(raw.errno(&Request::Clunk { fid: 1 }), 0);
    assert_eq!(raw.errno(&clone(FIDS_MAX as u32)), 0);
    assert_still_serves(&server);
}

#[test]
fn waiting_requests_are_limited() {
    let server = TestServer::start();
    let raw = &mut server.session();
    raw.open(1, &["block"], open::READ_ONLY);
    for tag in 0..PENDING_REQUESTS_MAX as u16 {
        raw.send(tag, &Request::Read { fid: 1, offset: 0, count: 1 });
    }
    let one_more = raw.rpc(60_000, &Request::Read { fid: 1, offset: 0, count: 1 });
    assert_eq!(one_more.errno(), Some(EAGAIN));
    assert_eq!(raw.rpc(60_000, &Request::Flush { oldtag: 17 }).reply(), Reply::Flush {});
    raw.send(17, &Request::Read { fid: 1, offset: 0, count: 1 });
    wait_for("all reads to block", || server.toy.waiting.load(Ordering::SeqCst) == PENDING_REQUESTS_MAX);
    assert_eq!(raw.rpc(60_000, &Request::Clunk { fid: 0 }).reply(), Reply::Clunk {});
}

#[test]
fn waiting_writes_are_limited() {
    let server = TestServer::start();
    let raw = &mut server.session_with_msize(1 << 20);
    raw.open(1, &["slow"], open::WRITE_ONLY);
    let data = vec![b'x'; (1 << 20) - 24];
    let fit = PENDING_WRITE_BYTES_MAX / data.len();
    for tag in 0..fit as u16 {
        raw.send(tag, &Request::Write { fid: 1, offset: 0, data: Data(&data) });
    }
    let one_more = raw.rpc(600, &Request::Write { fid: 1, offset: 0, data: Data(&data) });
    assert_eq!(one_more.errno(), Some(EAGAIN));
    server.toy.release();
    for _ in 0..fit {
        assert!(matches!(raw.receive().reply(), Reply::Write { .. }));
    }
    raw.send(600, &Request::Write { fid: 1, offset: 0, data: Data(&data) });
    wait_for("the write to block", || server.toy.waiting.load(Ordering::SeqCst) == 1);
}

/// Resident memory of this process, in bytes.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

#[test]
fn client_that_does_not_read_causes_no_memory_growth() {
    let server = TestServer::start();
    let mut raw = server.session();
    raw.open(1, &["fresh"], open::READ_ONLY);
    raw.stream.set_nonblocking(true).unwrap();
    let before = resident_bytes();
    // Request far more data than the buffers hold, until the server stops reading.
    let request = encoded(3, &Request::Read { fid: 1, offset: 0, count: 60_000 });
    let (mut sent, mut refused) = (0, 0);
    while refused < 50 {
        match raw.stream.write(&request) {
            Ok(count) => (sent, refused) = (sent + count, 0),
            Err(_) => {
                refused += 1;
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        }
    }
    let requested = sent / request.len() * 60_000;
    assert!(requested > 32 * UNSENT_BYTES_MAX, "only {requested} bytes were requested");
    let grown = resident_bytes().saturating_sub(before);
    assert!(grown < 4 << 20, "memory grew by {grown} bytes with {requested} requested");
    assert_still_serves(&server);
    // Once the client reads, all replies arrive.
    raw.stream.set_nonblocking(false).unwrap();
    let rest = &request[sent % request.len()..];
    let mut writer = raw.stream.try_clone().unwrap();
    let rest = if sent % request.len() == 0 { Vec::new() } else { rest.to_vec() };
    let writing = std::thread::spawn(move || writer.write_all(&rest).unwrap());
    for _ in 0..sent.div_ceil(request.len()) {
        assert_eq!(raw.receive().data().len(), 60_000);
    }
    writing.join().unwrap();
}

#[test]
fn panic_closes_only_its_connection() {
    let server = TestServer::start();
    let mut others = server.session();
    let raw = &mut server.session();
    raw.open(1, &["panic"], open::READ_ONLY);
    raw.send(3, &Request::Read { fid: 1, offset: 0, count: 1 });
    assert!(raw.is_closed());
    assert_eq!(others.errno(&Request::Statfs { fid: 0 }), 0);
    assert_still_serves(&server);
    wait_for("the files to close", || server.toy.open.load(Ordering::SeqCst) == 0);
}

/// Sends bytes, shuts down the write side, and reads to EOF.
fn send_and_expect_close<S: Read + Write>(raw: &mut RawClient<S>, bytes: &[u8], close: impl Fn(&S)) {
    // The server may have closed the connection already.
    let _ = raw.stream.write_all(bytes);
    close(&raw.stream);
    assert!(raw.is_closed());
}

#[test]
fn server_survives_garbage_and_corrupt_messages() {
    use proptest::prelude::*;
    let server = TestServer::start();
    let samples: Vec<Vec<u8>> = super::codec::samples(Dialect::L).iter().map(|r| encoded(5, r).to_vec()).collect();
    let broken = (0..samples.len(), any::<prop::sample::Index>(), any::<u8>(), any::<bool>());
    let strategy = (prop::collection::vec(any::<u8>(), 0..300), prop::collection::vec(broken, 1..20));
    let mut runner = TestRunner::new(Config { cases: 200, failure_persistence: None, ..Config::default() });
    let close = |stream: &std::os::unix::net::UnixStream| {
        // The server may have closed the connection already.
        let _ = stream.shutdown(std::net::Shutdown::Write);
    };
    runner
        .run(&strategy, |(garbage, broken)| {
            send_and_expect_close(&mut server.connect(), &garbage, close);
            send_and_expect_close(&mut server.session(), &garbage, close);
            let mut bytes = Vec::new();
            for (which, at, value, keeps_size) in broken {
                let mut one = samples[which].clone();
                let at = if keeps_size { 4 + at.index(one.len() - 4) } else { at.index(one.len()) };
                one[at] = value;
                bytes.extend(one);
            }
            send_and_expect_close(&mut server.session(), &bytes, close);
            Ok(())
        })
        .unwrap();
    assert_still_serves(&server);
    wait_for("all files to close", || server.toy.open.load(Ordering::SeqCst) == 0);
}

#[test]
fn messages_may_arrive_byte_by_byte() {
    let server = TestServer::start();
    let raw = &mut server.connect();
    let mut bytes = encoded(NOTAG, &Request::Version { msize: 8192, version: "9P2000.L" });
    let (afid, n_uname) = (blixard::ninep::NOFID, blixard::ninep::NONUNAME);
    bytes.extend(encoded(1, &Request::Attach { fid: 0, afid, uname: "", aname: "", n_uname }));
    for byte in &bytes {
        raw.send_bytes(&[*byte]);
    }
    assert!(matches!(raw.receive().reply(), Reply::Version { .. }));
    assert!(matches!(raw.receive().reply(), Reply::Attach { .. }));
}

#[test]
fn many_pipelined_requests_are_answered_in_order() {
    let server = TestServer::start();
    let mut raw = server.session();
    raw.open(1, &["big"], open::READ_ONLY);
    let requests = |n: u64| Request::Read { fid: 1, offset: n, count: (n % 5000) as u32 + 1 };
    let mut writer = raw.stream.try_clone().unwrap();
    let writing = std::thread::spawn(move || {
        for n in 0..20_000 {
            writer.write_all(&encoded(n as u16, &requests(n))).unwrap();
        }
    });
    let text = super::toy_tree::big();
    for n in 0..20_000u64 {
        let response = raw.receive();
        assert_eq!(u64::from(response.tag), n);
        assert_eq!(response.data(), &text[n as usize..][..(n % 5000) as usize + 1]);
    }
    writing.join().unwrap();
}

#[test]
fn five_hundred_connections_are_served() {
    let server = TestServer::start();
    let mut all: Vec<_> = (0..500).map(|_| server.session_with_msize(8192)).collect();
    for raw in &mut all {
        raw.open(1, &["README"], open::READ_ONLY);
    }
    for raw in &mut all {
        assert_eq!(raw.rpc(3, &Request::Read { fid: 1, offset: 0, count: 100 }).data(), README);
    }
    drop(all);
    wait_for("all files to close", || server.toy.open.load(Ordering::SeqCst) == 0);
}
