//! Protocol rules that hold in every dialect, tested with raw messages.

use super::fixture::{Message, RawClient, TestServer, encoded_in};
use super::toy_tree::{README, big};
use crate::support::wait::wait_for;
use blixard::ninep::linux::open;
use blixard::ninep::{Data, Dialect, NOFID, NONUNAME, NOTAG, NumericId, Qid, Reply, Request};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::atomic::Ordering;

const EPERM: i32 = 1;
const ENOENT: i32 = 2;
const EINTR: i32 = 4;
const EBADF: i32 = 9;
const EBUSY: i32 = 16;
const ENOTDIR: i32 = 20;
const EISDIR: i32 = 21;
const EINVAL: i32 = 22;
const ENAMETOOLONG: i32 = 36;
const EOPNOTSUPP: i32 = 95;

fn version<S: Read + Write>(raw: &mut RawClient<S>, msize: u32, version: &str) -> Message {
    raw.rpc(NOTAG, &Request::Version { msize, version })
}

fn qids(walked: &Message) -> Vec<Qid> {
    let Reply::Walk { qids } = walked.reply() else { panic!("{walked:?}") };
    qids.iter().collect()
}

#[test]
fn msize_is_clamped() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        for (requested, agreed) in [(8192, 8192), (65_560, 65_560), (1 << 20, 1 << 20), (u32::MAX, 1 << 20)] {
            let response = version(raw, requested, dialect.name());
            assert_eq!(response.reply(), Reply::Version { msize: agreed, version: dialect.name() });
        }
        assert!(version(raw, 8191, dialect.name()).is_error(EINVAL));
        // Negotiation failed, so any other request closes the connection.
        raw.send(1, &Request::Clunk { fid: 0 });
        assert!(raw.is_closed());
    }
}

#[test]
fn version_negotiation() {
    let server = TestServer::start();
    let raw = &mut server.connect();
    for (requested, agreed) in [
        ("9P2000", "9P2000"),
        ("9P2000.u", "9P2000.u"),
        ("9P2000.L", "9P2000.L"),
        ("9P2000.e", "9P2000"),
        ("9P2001.L", "9P2000"),
        ("9P1999", "unknown"),
        ("8P2000", "unknown"),
        ("9p2000.L", "unknown"),
        ("", "unknown"),
    ] {
        assert_eq!(version(raw, 65_536, requested).reply(), Reply::Version { msize: 65_536, version: agreed });
    }
    raw.send(1, &Request::Clunk { fid: 0 });
    assert!(raw.is_closed(), "the last negotiation failed");
}

/// Each Tversion starts a session in the dialect that it names, regardless of the previous one.
#[test]
fn tversion_switches_the_dialect() {
    let server = TestServer::start();
    let raw = &mut server.connect();
    for dialect in [Dialect::L, Dialect::Plain, Dialect::U, Dialect::Plain, Dialect::L] {
        raw.dialect = dialect;
        raw.handshake(8192);
        raw.open(1, &["README"], open::READ_ONLY);
        raw.assert_fails(&Request::Clunk { fid: 7 }, EBADF);
        let (l_request, legacy_request) = (Request::Statfs { fid: 0 }, Request::Stat { fid: 0 });
        let (known, unknown) =
            if dialect == Dialect::L { (l_request, legacy_request) } else { (legacy_request, l_request) };
        raw.assert_ok(&known);
        let other = if dialect == Dialect::L { Dialect::U } else { Dialect::L };
        raw.send_bytes(&encoded_in(other, 2, &unknown));
        assert!(raw.receive().is_error(EOPNOTSUPP));
    }
}

#[test]
fn tversion_resets_the_session() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        raw.open(1, &["block"], open::READ_ONLY);
        raw.send(7, &Request::Read { fid: 1, offset: 0, count: 10 });
        wait_for("the read to block", || server.toy.waiting.load(Ordering::SeqCst) == 1);
        assert!(matches!(version(raw, 8192, dialect.name()).reply(), Reply::Version { msize: 8192, .. }));
        assert_eq!(server.toy.waiting.load(Ordering::SeqCst), 0, "its requests are cancelled");
        assert_eq!(server.toy.open.load(Ordering::SeqCst), 0, "its fids are gone");
        raw.assert_fails(&Request::Clunk { fid: 0 }, EBADF);
        raw.attach(0, "");
    }
}

#[test]
fn attach_takes_a_subtree_and_no_authentication() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        let attach = |fid, afid, aname| Request::Attach { fid, afid, uname: "", aname, n_uname: NONUNAME };
        raw.assert_fails(&attach(0, NOFID, ""), EINVAL);
        raw.assert_fails(&attach(1, 7, ""), EINVAL);
        raw.assert_fails(&attach(NOFID, NOFID, ""), EINVAL);
        raw.assert_fails(&attach(1, NOFID, "/nowhere"), ENOENT);
        raw.assert_fails(&attach(1, NOFID, "README"), ENOTDIR);
        raw.assert_fails(&Request::Auth { afid: 1, uname: "", aname: "", n_uname: NumericId(0) }, ENOENT);
        raw.attach(1, "/dir/sub/");
        assert_eq!(qids(&raw.walk(1, 2, &["leaf"])).len(), 1);
        // `..` stops at the attach root.
        let up = qids(&raw.walk(1, 3, &["..", "..", "leaf"]));
        assert_eq!((up.len(), up[0].path), (3, 11));
        // The root is its own parent.
        assert_eq!(qids(&raw.walk(0, 4, &["..", ".."]))[1].path, 1);
    }
}

#[test]
fn walk() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        assert_eq!(raw.walk(0, 1, &[]).reply(), raw.walk(0, 2, &[]).reply(), "a clone has no qids");
        let found = qids(&raw.walk(1, 3, &["dir", "sub", "..", "sub", "leaf"]));
        assert_eq!(found.iter().map(|q| q.path).collect::<Vec<_>>(), [10, 11, 10, 11, 12]);
        assert_eq!(found.iter().map(|q| q.kind).collect::<Vec<_>>(), [0x80, 0x80, 0x80, 0x80, 0]);
        // A partial walk returns the qids so far and does not create newfid.
        assert_eq!(qids(&raw.walk(0, 4, &["dir", "nowhere", "sub"])).len(), 1);
        raw.assert_fails(&Request::Clunk { fid: 4 }, EBADF);
        // A failure at the first name is an error.
        assert!(raw.walk(0, 4, &["nowhere"]).is_error(ENOENT));
        assert!(raw.walk(9, 4, &[]).is_error(EBADF));
        assert!(raw.walk(0, 1, &["dir"]).is_error(EINVAL), "newfid in use");
        assert!(raw.walk(0, NOFID, &["dir"]).is_error(EINVAL));
        assert!(raw.walk(3, 4, &["x"]).is_error(ENOTDIR));
        if dialect != Dialect::Plain {
            assert_eq!(qids(&raw.walk(0, 5, &["link"]))[0].kind, Qid::LINK);
            assert!(raw.walk(5, 4, &["sub"]).is_error(ENOTDIR), "the server does not follow links");
        }
        // With newfid equal to fid, the fid moves unless the walk is partial.
        assert_eq!(qids(&raw.walk(1, 1, &["dir", "nowhere"])).len(), 1);
        assert_eq!(qids(&raw.walk(1, 1, &["dir"])).len(), 1);
        assert_eq!(qids(&raw.walk(1, 1, &["sub"])).len(), 1);
        assert_eq!(qids(&raw.walk(0, 6, &[".."; 16])).len(), 16);
        // Only 9P2000.L lists it.
        match dialect {
            Dialect::L => assert_eq!(qids(&raw.walk(0, 8, &["dir", "."])), qids(&raw.walk(0, 9, &["dir"])).repeat(2)),
            _ => assert!(raw.walk(0, 8, &["."]).is_error(EINVAL)),
        }
        for (name, errno) in [("", EINVAL), ("a/b", EINVAL), ("a\0b", EINVAL), (&"x".repeat(256), ENAMETOOLONG)] {
            assert!(raw.walk(0, 7, &[name]).is_error(errno), "{name:?}");
        }
    }
}

#[test]
fn walk_from_an_open_fid() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        raw.open(1, &["dir"], open::DIRECTORY);
        assert!(raw.walk(1, 1, &["sub"]).is_error(EBUSY));
        assert_eq!(qids(&raw.walk(1, 2, &["sub"])).len(), 1);
        raw.open(3, &["README"], open::READ_ONLY);
        assert!(raw.walk(3, 4, &["x"]).is_error(ENOTDIR));
        assert_eq!(qids(&raw.walk(3, 4, &[])).len(), 0);
        raw.assert_fails(&Request::Read { fid: 4, offset: 0, count: 1 }, EBADF);
    }
}

#[test]
fn reads_are_limited_by_count_msize_and_eof() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_options(dialect, 8192);
        raw.open(1, &["big"], open::READ_ONLY);
        let text = big();
        let mut read = |offset: u64, count: u32| raw.rpc(3, &Request::Read { fid: 1, offset, count }).data().to_vec();
        for (offset, count, got) in
            [(0, 10, 10), (0, 8168, 8168), (0, 8169, 8168), (0, u32::MAX, 8168), (99_995, 100, 5)]
        {
            assert_eq!(read(offset, count), text[offset as usize..][..got], "{offset} {count}");
        }
        assert_eq!(read(100_000, 10), b"");
        assert_eq!(read(u64::MAX, 10), b"");
        assert_eq!(read(0, 0), b"");
    }
}

#[test]
fn writes_are_not_split() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        raw.open(1, &["echo"], open::READ_WRITE);
        let text = big();
        let data = Data(&text[..65_536 - 24]);
        let response = raw.rpc(3, &Request::Write { fid: 1, offset: 5, data });
        assert_eq!(response.reply(), Reply::Write { count: 65_512 });
        let back = raw.rpc(3, &Request::Read { fid: 1, offset: 9, count: 65_512 });
        assert_eq!(back.data(), data.0);
        raw.assert_ok(&Request::Write { fid: 1, offset: 0, data: Data(b"") });
        raw.open(2, &["README"], open::READ_ONLY);
        raw.assert_fails(&Request::Write { fid: 2, offset: 0, data: Data(b"x") }, EBADF);
        raw.open(3, &["ctl"], open::WRITE_ONLY);
        raw.assert_fails(&Request::Read { fid: 3, offset: 0, count: 1 }, EBADF);
        raw.assert_fails(&Request::Write { fid: 3, offset: 0, data: Data(b"bad") }, EINVAL);
        raw.assert_ok(&Request::Write { fid: 3, offset: 0, data: Data(b"ok") });
        raw.fsync(3);
        raw.open(4, &["dir"], open::READ_ONLY);
        raw.assert_fails(&Request::Write { fid: 4, offset: 0, data: Data(b"x") }, EISDIR);
        if dialect == Dialect::L {
            raw.assert_fails(&Request::Read { fid: 4, offset: 0, count: 1 }, EISDIR);
        }
    }
}

#[test]
fn remove_always_clunks_the_fid() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        raw.walk(0, 2, &["dir", "sub"]);
        assert_eq!(raw.rpc(3, &Request::Remove { fid: 2 }).reply(), Reply::Remove {});
        raw.assert_fails(&Request::Clunk { fid: 2 }, EBADF);
        raw.walk(0, 2, &["README"]);
        raw.assert_fails(&Request::Remove { fid: 2 }, EPERM);
        raw.assert_fails(&Request::Clunk { fid: 2 }, EBADF);
        raw.assert_fails(&Request::Remove { fid: 0 }, EBUSY);
        raw.assert_fails(&Request::Clunk { fid: 0 }, EBADF);
    }
}

#[test]
fn clunk_and_disconnect_close_open_files() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let open = || server.toy.open.load(Ordering::SeqCst);
        let mut raw = server.session_with_dialect(dialect);
        raw.open(1, &["README"], open::READ_ONLY);
        raw.open(2, &["block"], open::READ_ONLY);
        assert_eq!(open(), 2);
        assert_eq!(raw.rpc(3, &Request::Clunk { fid: 1 }).reply(), Reply::Clunk {});
        assert_eq!(open(), 1);
        raw.assert_fails(&Request::Clunk { fid: 1 }, EBADF);
        // A blocked read on a clunked fid fails after the Rclunk.
        raw.send(5, &Request::Read { fid: 2, offset: 0, count: 10 });
        assert_eq!(raw.rpc(6, &Request::Clunk { fid: 2 }).reply(), Reply::Clunk {});
        let read = raw.receive();
        assert!(read.tag == 5 && read.is_error(EINTR));
        assert_eq!(open(), 0);
        raw.open(3, &["block"], open::READ_ONLY);
        raw.send(5, &Request::Read { fid: 3, offset: 0, count: 10 });
        wait_for("the read to block", || server.toy.waiting.load(Ordering::SeqCst) == 1);
        drop(raw);
        wait_for("all files to close", || open() == 0 && server.toy.waiting.load(Ordering::SeqCst) == 0);
    }
}

#[test]
fn blocked_read_does_not_delay_other_requests() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        raw.open(1, &["block"], open::READ_ONLY);
        raw.open(2, &["README"], open::READ_ONLY);
        for tag in 100..200 {
            raw.send(tag, &Request::Read { fid: 1, offset: 0, count: 100 });
        }
        for _ in 0..10 {
            assert_eq!(raw.rpc(3, &Request::Read { fid: 2, offset: 0, count: 100 }).data(), README);
        }
        server.toy.release();
        let mut tags = BTreeSet::new();
        for _ in 100..200 {
            let response = raw.receive();
            assert_eq!(response.data(), b"released\n");
            tags.insert(response.tag);
        }
        assert_eq!(tags, (100..200).collect());
    }
}

#[test]
fn delayed_reply_is_truncated_to_the_requested_count() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        raw.open(1, &["block"], open::READ_ONLY);
        raw.send(5, &Request::Read { fid: 1, offset: 0, count: 4 });
        wait_for("the read to block", || server.toy.waiting.load(Ordering::SeqCst) == 1);
        server.toy.release();
        assert_eq!(raw.receive().data(), b"rele");
    }
}

#[test]
fn flush() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        let flushed = |message: Message, tag| assert_eq!((message.tag, message.reply()), (tag, Reply::Flush {}));
        raw.open(1, &["block"], open::READ_ONLY);
        // A flushed read gets no reply, and its tag is reusable at once.
        raw.send(5, &Request::Read { fid: 1, offset: 0, count: 10 });
        flushed(raw.rpc(6, &Request::Flush { oldtag: 5 }), 6);
        assert_eq!(server.toy.waiting.load(Ordering::SeqCst), 0);
        assert!(raw.rpc(5, &Request::Clunk { fid: 77 }).is_error(EBADF));
        // Flush a finished request, an unknown tag, and the flush itself.
        flushed(raw.rpc(6, &Request::Flush { oldtag: 5 }), 6);
        flushed(raw.rpc(6, &Request::Flush { oldtag: 999 }), 6);
        flushed(raw.rpc(6, &Request::Flush { oldtag: 6 }), 6);
        flushed(raw.rpc(6, &Request::Flush { oldtag: NOTAG }), 6);
        // Two flushes of one request and a flush of a flush, pipelined, are answered in order.
        let mut bytes = encoded_in(dialect, 5, &Request::Read { fid: 1, offset: 0, count: 10 });
        bytes.extend(encoded_in(dialect, 7, &Request::Flush { oldtag: 5 }));
        bytes.extend(encoded_in(dialect, 8, &Request::Flush { oldtag: 5 }));
        bytes.extend(encoded_in(dialect, 9, &Request::Flush { oldtag: 7 }));
        raw.send_bytes(&bytes);
        for tag in [7, 8, 9] {
            flushed(raw.receive(), tag);
        }
        // A pending write is not cancelled: its reply comes before the Rflush.
        raw.open(2, &["slow"], open::WRITE_ONLY);
        raw.send(5, &Request::Write { fid: 2, offset: 0, data: Data(b"x") });
        raw.send(6, &Request::Flush { oldtag: 5 });
        wait_for("the write to block", || server.toy.waiting.load(Ordering::SeqCst) == 1);
        server.toy.release();
        assert_eq!(raw.receive().reply(), Reply::Write { count: 1 });
        flushed(raw.receive(), 6);
        // A request that was answered before the flush arrived.
        raw.send(5, &Request::Read { fid: 1, offset: 0, count: 100 });
        wait_for("the read to block", || server.toy.waiting.load(Ordering::SeqCst) == 1);
        server.toy.release();
        assert_eq!(raw.receive().data(), b"released\n");
        flushed(raw.rpc(6, &Request::Flush { oldtag: 5 }), 6);
    }
}

#[test]
fn duplicate_tag_closes_the_connection() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        raw.open(1, &["block"], open::READ_ONLY);
        raw.send(5, &Request::Read { fid: 1, offset: 0, count: 10 });
        raw.send(5, &Request::Clunk { fid: 0 });
        assert!(raw.is_closed());
        wait_for("all files to close", || server.toy.open.load(Ordering::SeqCst) == 0);
    }
}

#[test]
fn notag_is_only_for_tversion() {
    for dialect in Dialect::ALL {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        assert!(raw.rpc(NOTAG, &Request::Clunk { fid: 0 }).is_error(EINVAL));
        // The clunk had no effect.
        raw.assert_ok(&Request::Clunk { fid: 0 });
    }
}

#[test]
fn caller_uid_comes_from_the_kernel() {
    let me = rustix::process::getuid().as_raw();
    let last_uid = |server: &TestServer| server.toy.errors.lock().unwrap().last().unwrap().0;
    let lock = Request::Lock { fid: 0, kind: 1, flags: 0, start: 0, length: 0, proc_id: 1, client_id: "" };
    let server = TestServer::start();
    let raw = &mut server.session();
    raw.errno(&lock);
    assert_eq!(last_uid(&server), Some(me));
    let raw = &mut server.connect_tcp();
    raw.handshake(8192);
    raw.errno(&lock);
    assert_eq!(last_uid(&server), Some(me), "loopback TCP");
    // If guests' uids cannot be distinguished from users', TCP clients are unauthenticated.
    let server = TestServer::start_with_guest_uids(None);
    let raw = &mut server.connect_tcp();
    raw.handshake(8192);
    raw.errno(&lock);
    assert_eq!(last_uid(&server), None);
    let raw = &mut server.session();
    raw.errno(&lock);
    assert_eq!(last_uid(&server), Some(me));
    // A guest's uid is not trusted.
    let server = TestServer::start_with_guest_uids(Some(me..me + 1));
    let raw = &mut server.connect_tcp();
    raw.handshake(8192);
    raw.errno(&lock);
    assert_eq!(last_uid(&server), None);
}
