//! Behaviour specific to 9P2000 and 9P2000.u: Topen, Tcreate, Tstat, Twstat, and directory reads through Tread.

use super::fixture::{Message, TestServer};
use super::toy_tree::{MANY_COUNT, README};
use blixard::ninep::field::{Cursor, Field};
use blixard::ninep::stat::{CountedStat, mode, open};
use blixard::ninep::{Data, Dialect, Extended, NumericId, Qid, Reply, Request, Stat};
use std::os::unix::net::UnixStream;

type Raw = super::fixture::RawClient<UnixStream>;

const EPERM: i32 = 1;
const EBADF: i32 = 9;
const EACCES: i32 = 13;
const EBUSY: i32 = 16;
const ENOTDIR: i32 = 20;
const EISDIR: i32 = 21;
const EINVAL: i32 = 22;

const LEGACY_DIALECTS: [Dialect; 2] = [Dialect::Plain, Dialect::U];

fn for_each_dialect(check: impl Fn(&TestServer, &mut Raw)) {
    for dialect in LEGACY_DIALECTS {
        let server = TestServer::start();
        let raw = &mut server.session_with_dialect(dialect);
        check(&server, raw);
    }
}

#[test]
fn open_modes() {
    for_each_dialect(|_, raw| {
        raw.walk(0, 9, &["README"]);
        let mut try_open = |names: &[&str], mode| {
            raw.walk(0, 1, names);
            let response = raw.rpc(2, &Request::Open { fid: 1, mode });
            raw.assert_ok(&Request::Clunk { fid: 1 });
            response
        };
        let opened = try_open(&["README"], open::READ);
        let qid = Qid { kind: Qid::FILE, version: 7, path: 2 };
        assert_eq!(opened.reply(), Reply::Open { qid, iounit: 65_536 - 24 });
        for (name, mode) in [
            ("README", open::READ | open::CLOSE_ON_EXEC),
            ("ctl", open::WRITE),
            ("ctl", open::WRITE | open::TRUNCATE),
            ("echo", open::READ_WRITE),
            ("echo", open::READ | open::TRUNCATE),
            ("dir", open::READ),
        ] {
            assert!(matches!(try_open(&[name], mode).reply(), Reply::Open { .. }), "{name} {mode:#x}");
        }
        for (name, mode, errno) in [
            ("README", open::WRITE, EACCES),
            ("README", open::READ | open::TRUNCATE, EACCES),
            ("README", open::EXECUTE, EACCES),
            ("README", open::REMOVE_ON_CLOSE, EPERM),
            ("README", 0x04, EINVAL),
            ("README", 0xff, EINVAL),
            ("secret", open::READ, EACCES),
            ("dir", open::WRITE, EISDIR),
            ("dir", open::READ | open::TRUNCATE, EISDIR),
            ("dir", open::EXECUTE, EACCES),
        ] {
            assert!(try_open(&[name], mode).is_error(errno), "{name} {mode:#x}");
        }
        raw.assert_ok(&Request::Open { fid: 9, mode: open::READ });
        raw.assert_fails(&Request::Open { fid: 9, mode: open::READ }, EBUSY);
        raw.assert_fails(&Request::Open { fid: 77, mode: open::READ }, EBADF);
    });
}

/// Linux uses this mode for `>>`, in 9P2000.u only.
#[test]
fn append_mode_exists_only_in_9p2000_u() {
    for_each_dialect(|_, raw| {
        raw.walk(0, 1, &["ctl"]);
        let request = Request::Open { fid: 1, mode: open::WRITE | open::APPEND };
        if raw.dialect == Dialect::U { drop(raw.assert_ok(&request)) } else { raw.assert_fails(&request, EINVAL) }
    });
}

fn stat_of(raw: &mut Raw, fid: u32) -> Message {
    raw.assert_ok(&Request::Stat { fid })
}

#[test]
fn stat_fields() {
    for_each_dialect(|_, raw| {
        let unix = raw.dialect == Dialect::U;
        let id = |id| if unix { NumericId(id) } else { NumericId::NONE };
        raw.walk(0, 1, &["big"]);
        let qid = Qid { kind: Qid::FILE, version: 7, path: 3 };
        let big = Stat {
            kind: 0,
            dev: 0,
            qid,
            mode: 0o444,
            atime: 1_700_000_000,
            mtime: 1_700_000_000,
            length: 100_000,
            name: "big",
            uid: "toy",
            gid: "toy",
            muid: "",
            extension: Extended(""),
            n_uid: id(42),
            n_gid: id(43),
            n_muid: NumericId::NONE,
        };
        assert_eq!(stat_of(raw, 1).reply(), Reply::Stat { stat: CountedStat(big) });
        raw.walk(0, 2, &["dir", "sub"]);
        let (qid, mode) = (Qid { kind: Qid::DIRECTORY, version: 7, path: 11 }, mode::DIRECTORY | 0o755);
        let sub = Stat { qid, mode, length: 0, name: "sub", ..big };
        assert_eq!(stat_of(raw, 2).reply(), Reply::Stat { stat: CountedStat(sub) });
        // A file has its own name, whichever path led to it.
        raw.walk(2, 3, &[".."]);
        let dir = Stat { qid: Qid { path: 10, ..qid }, name: "dir", ..sub };
        assert_eq!(stat_of(raw, 3).reply(), Reply::Stat { stat: CountedStat(dir) });
        let root = Stat { qid: Qid { path: 1, ..qid }, name: "/", ..sub };
        assert_eq!(stat_of(raw, 0).reply(), Reply::Stat { stat: CountedStat(root) });
        raw.attach(4, "dir");
        assert_eq!(stat_of(raw, 4).reply(), Reply::Stat { stat: CountedStat(Stat { name: "/", ..dir }) });
        raw.assert_fails(&Request::Stat { fid: 77 }, EBADF);
    });
}

#[test]
fn symlinks_are_shown_in_u_and_followed_in_9p2000() {
    for_each_dialect(|_, raw| {
        let unix = raw.dialect == Dialect::U;
        let walked = raw.walk(0, 1, &["link"]);
        let Reply::Walk { qids } = walked.reply() else { panic!("{walked:?}") };
        let qid = qids.iter().next().unwrap();
        let response = stat_of(raw, 1);
        let Reply::Stat { stat: CountedStat(stat) } = response.reply() else { panic!("{response:?}") };
        assert_eq!(stat.qid, qid);
        if unix {
            assert_eq!((qid.kind, qid.path), (Qid::LINK, 13));
            let shown = (stat.name, stat.mode, stat.length, stat.extension);
            assert_eq!(shown, ("link", mode::LINK | 0o777, 3, Extended("dir")));
            raw.assert_fails(&Request::Open { fid: 1, mode: open::READ }, EINVAL);
            return;
        }
        // 9P2000 has no symlinks: the server follows the link and reports the target's name.
        assert_eq!((qid.kind, qid.path, stat.name, stat.mode), (Qid::DIRECTORY, 10, "dir", mode::DIRECTORY | 0o755));
        for names in [&["link", "sub", "leaf"][..], &["dir", "..", "link", "sub", "..", "sub", "leaf"]] {
            let walked = raw.walk(0, 2, names);
            let Reply::Walk { qids } = walked.reply() else { panic!("{walked:?}") };
            assert_eq!((qids.len(), qids.iter().last().unwrap().path), (names.len(), 12));
            raw.assert_ok(&Request::Clunk { fid: 2 });
        }
        raw.open(3, &["dir", "up"], 0);
        assert_eq!(raw.assert_ok(&Request::Read { fid: 3, offset: 0, count: 100 }).data(), README, "up -> ../README");
        // A link cannot escape the attach root, so `up` does not exist there.
        raw.attach(4, "dir");
        assert!(raw.walk(4, 5, &["up"]).is_error(2));
    });
}

/// The name and qid type of each record of a directory read. No record may be split.
fn records(message: &Message) -> Vec<(String, u8)> {
    let mut cursor = Cursor::new(message.data());
    let mut records = Vec::new();
    while !cursor.is_empty() {
        let stat = Stat::get(message.dialect, &mut cursor).expect("records are never split");
        records.push((stat.name.to_owned(), stat.qid.kind));
    }
    records
}

#[test]
fn long_directory_is_listed_with_any_count() {
    for_each_dialect(|_, raw| {
        raw.open(1, &["many"], 0);
        for count in [100, 101, 250, 1000, 8168, u32::MAX] {
            let (mut names, mut offset) = (Vec::new(), 0);
            loop {
                let response = raw.assert_ok(&Request::Read { fid: 1, offset, count });
                let part = records(&response);
                if part.is_empty() {
                    break;
                }
                offset += response.data().len() as u64;
                names.extend(part.into_iter().map(|(name, _)| name));
            }
            assert_eq!(names, (0..MANY_COUNT).map(|n| n.to_string()).collect::<Vec<_>>(), "in chunks of {count}");
        }
        raw.assert_fails(&Request::Read { fid: 1, offset: 0, count: 40 }, EINVAL);
        raw.assert_fails(&Request::Read { fid: 0, offset: 0, count: 100 }, EBADF);
        raw.open(3, &[], 0);
        let root = records(&raw.assert_ok(&Request::Read { fid: 3, offset: 0, count: 8000 }));
        assert!(root.contains(&("README".into(), Qid::FILE)) && root.contains(&("dir".into(), Qid::DIRECTORY)));
        assert_eq!(root.contains(&("link".into(), Qid::LINK)), raw.dialect == Dialect::U, "{root:?}");
        assert!(!root.iter().any(|(name, _)| [".", "..", "/"].contains(&name.as_str())));
    });
}

#[test]
fn directory_offset_must_be_zero_or_continue_the_last_read() {
    for_each_dialect(|_, raw| {
        raw.open(1, &["many"], 0);
        let read = |raw: &mut Raw, offset| raw.assert_ok(&Request::Read { fid: 1, offset, count: 300 });
        let first = read(raw, 0);
        let length = first.data().len() as u64;
        for offset in [1, length - 1, length + 1, 2 * length, u64::MAX] {
            raw.assert_fails(&Request::Read { fid: 1, offset, count: 300 }, EINVAL);
        }
        // Neither an error nor an empty read moves the position.
        assert!(raw.assert_ok(&Request::Read { fid: 1, offset: length, count: 0 }).data().is_empty());
        assert_eq!(read(raw, 0), first);
        raw.assert_fails(&Request::Read { fid: 1, offset: length, count: 10 }, EINVAL);
        let second = read(raw, length);
        assert_ne!(records(&second), records(&first));
        // Two fids of one directory have independent positions.
        raw.open(2, &["many"], 0);
        raw.assert_fails(&Request::Read { fid: 2, offset: length, count: 300 }, EINVAL);
        let third = read(raw, length + second.data().len() as u64);
        assert!(!third.data().is_empty());
        assert_eq!(read(raw, 0), first);
    });
}

#[test]
fn listing_resumes_while_entries_are_removed() {
    for_each_dialect(|server, raw| {
        raw.open(1, &["many"], 0);
        let (mut names, mut offset) = (Vec::new(), 0);
        for round in 0.. {
            let response = raw.assert_ok(&Request::Read { fid: 1, offset, count: 1000 });
            offset += response.data().len() as u64;
            let part = records(&response);
            if part.is_empty() {
                break;
            }
            names.extend(part.into_iter().map(|(name, _)| name.parse::<u64>().unwrap()));
            // Before resuming, remove the last listed entry and the next one.
            let last = *names.last().unwrap();
            server.toy.hide(last);
            server.toy.hide(last + 1);
            assert!(round < MANY_COUNT, "the listing never ends");
        }
        assert!(names.is_sorted_by(|a, b| a < b), "no entry is listed twice");
        let hidden = server.toy.hidden();
        let missed: Vec<u64> = (0..MANY_COUNT).filter(|n| !names.contains(n) && !hidden.contains(n)).collect();
        assert!(missed.is_empty(), "{missed:?} existed throughout but were not listed");
    });
}

#[test]
fn wstat_truncates_and_syncs_and_does_nothing_else() {
    for_each_dialect(|server, raw| {
        raw.walk(0, 1, &["ctl"]);
        raw.walk(0, 2, &["README"]);
        raw.walk(0, 3, &["dir"]);
        let none = Stat::UNTOUCHED;
        let wstat = |fid, stat| Request::Wstat { fid, stat: CountedStat(stat) };
        raw.assert_ok(&wstat(1, none));
        raw.assert_ok(&wstat(2, none));
        raw.assert_ok(&wstat(1, Stat { length: 0, ..none }));
        raw.assert_ok(&wstat(1, Stat { length: 0, mtime: 1, atime: 1, ..none }));
        raw.assert_ok(&wstat(1, Stat { length: 1 << 40, ..none }));
        raw.assert_ok(&wstat(1, Stat { name: "ctl", ..none }));
        raw.assert_fails(&wstat(2, Stat { length: 0, ..none }), EACCES);
        raw.assert_fails(&wstat(77, none), EBADF);
        let refused = [
            Stat { name: "other", ..none },
            Stat { name: "other", length: 0, ..none },
            Stat { mode: 0o777, ..none },
            Stat { mode: 0o777, length: 0, ..none },
            Stat { mtime: 1, ..none },
            Stat { atime: 1, ..none },
            Stat { uid: "glenda", ..none },
            Stat { gid: "glenda", ..none },
            Stat { muid: "glenda", ..none },
            Stat { kind: 1, ..none },
            Stat { dev: 1, ..none },
            Stat { qid: Qid { kind: 0, version: 7, path: 7 }, ..none },
        ];
        for stat in refused {
            let before = server.toy.errors.lock().unwrap().len();
            raw.assert_fails(&wstat(1, stat), EPERM);
            assert_eq!(server.toy.errors.lock().unwrap().len(), before + 1, "{stat:?}");
        }
        raw.assert_fails(&wstat(3, Stat { name: "a/b", ..none }), EINVAL);
        if raw.dialect == Dialect::U {
            raw.assert_fails(&wstat(1, Stat { n_uid: NumericId(0), ..none }), EPERM);
            raw.assert_fails(&wstat(1, Stat { n_gid: NumericId(0), ..none }), EPERM);
            raw.assert_fails(&wstat(1, Stat { extension: Extended("x"), ..none }), EPERM);
        }
    });
}

#[test]
fn tcreate_is_refused() {
    for_each_dialect(|server, raw| {
        raw.walk(0, 1, &["dir"]);
        raw.walk(0, 2, &["README"]);
        let create = |fid, name, perm| Request::Create { fid, name, perm, mode: open::WRITE, extension: Extended("") };
        for (perm, kind) in [
            (0o644, "File"),
            (mode::DIRECTORY | 0o755, "Directory"),
            (mode::LINK | 0o777, "Link"),
            (mode::HARD_LINK, "Link"),
            (0x0080_0000, "Special"),
            (0x0020_0000, "Special"),
        ] {
            raw.assert_fails(&create(1, "x", perm), EPERM);
            let message = server.toy.errors.lock().unwrap().last().unwrap().1.message.clone();
            assert_eq!(message, format!("not permitted: {kind} x"));
        }
        raw.assert_fails(&create(2, "x", 0o644), ENOTDIR);
        raw.assert_fails(&create(77, "x", 0o644), EBADF);
        for name in ["", ".", "a/b"] {
            raw.assert_fails(&create(1, name, 0o644), EINVAL);
        }
        // The fid still refers to the directory and is not open.
        raw.assert_ok(&Request::Open { fid: 1, mode: open::READ });
        raw.assert_fails(&create(1, "x", 0o644), EBUSY);
    });
}

#[test]
fn errors_are_strings() {
    for_each_dialect(|_, raw| {
        raw.open(1, &["ctl"], 1);
        let response = raw.rpc(3, &Request::Write { fid: 1, offset: 0, data: Data(b"jump") });
        let errno = if raw.dialect == Dialect::U { 22 } else { 0 };
        let ename = "invalid command 'jump': only ok is known";
        assert_eq!(response.reply(), Reply::Error { ename, errno: Extended(errno) });
        // A long message is truncated to a length that clients accept.
        let long = [b"x".repeat(1020), "ä".repeat(500).into_bytes()].concat();
        let response = raw.rpc(3, &Request::Write { fid: 1, offset: 0, data: Data(&long) });
        let Reply::Error { ename, .. } = response.reply() else { panic!("{response:?}") };
        assert!((1020..=1024).contains(&ename.len()), "{}", ename.len());
        // Linux matches this exact string to get ENOENT.
        let response = raw.walk(0, 5, &["nowhere"]);
        let Reply::Error { ename, .. } = response.reply() else { panic!("{response:?}") };
        assert!(raw.dialect == Dialect::U || ename == "file not found", "{ename}");
    });
}
