//! The real tree over 9P2000 and 9P2000.u matches the FUSE mount.

use super::fixture::Node;
use super::frontends::{all_entries, is_measured_stream, is_volatile, populated_node};
use crate::support::ninepfuse;
use blixard::ninep::field::{Cursor, Field};
use blixard::ninep::message::HEADER_BYTES;
use blixard::ninep::stat::{mode, open};
use blixard::ninep::{Data, Dialect, Extended, Header, List, NOFID, NONUNAME, NOTAG, NumericId, Reply, Request, Stat};
use bytes::BytesMut;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

const MSIZE: u32 = 8192;
const ROOT: u32 = 0;
const FID: u32 = 1;

/// A synchronous 9P client.
struct Client {
    stream: UnixStream,
    dialect: Dialect,
}

/// An owned copy of a `Stat`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct OwnedStat {
    name: String,
    path: u64,
    mode: u32,
    length: u64,
    owner: String,
    target: String,
}

impl OwnedStat {
    fn from_stat(stat: &Stat<'_>) -> OwnedStat {
        OwnedStat {
            name: stat.name.into(),
            path: stat.qid.path,
            mode: stat.mode,
            length: stat.length,
            owner: stat.uid.into(),
            target: stat.extension.0.into(),
        }
    }
}

impl Client {
    fn connect(node: &Node, dialect: Dialect) -> Client {
        Client::connect_as(node, dialect, NONUNAME)
    }

    fn connect_as(node: &Node, dialect: Dialect, n_uname: NumericId) -> Client {
        let mut client = Client { stream: UnixStream::connect(node.data().join("sock")).unwrap(), dialect };
        client.rpc(&Request::Version { msize: MSIZE, version: dialect.name() }).unwrap();
        client.rpc(&Request::Attach { fid: ROOT, afid: NOFID, uname: "me", aname: "", n_uname }).unwrap();
        client
    }

    /// Returns the reply's body, or the message of an Rerror.
    fn rpc(&mut self, request: &Request<'_>) -> Result<Vec<u8>, String> {
        let tag = if matches!(request, Request::Version { .. }) { NOTAG } else { 1 };
        let mut bytes = BytesMut::new();
        request.encode(self.dialect, tag, &mut bytes).unwrap();
        self.stream.write_all(&bytes).unwrap();
        let mut header = [0; HEADER_BYTES];
        self.stream.read_exact(&mut header).unwrap();
        let header = Header::decode(&header).unwrap();
        let mut body = vec![0; header.size as usize - HEADER_BYTES];
        self.stream.read_exact(&mut body).unwrap();
        match Reply::decode(self.dialect, header.kind, &body).unwrap() {
            Reply::Error { ename, .. } => Err(ename.to_owned()),
            _ => {
                assert_eq!(header.kind, request.kind() + 1);
                Ok(body)
            }
        }
    }

    /// Walks from the root to `path`, runs `act`, and clunks.
    fn with_fid<T>(&mut self, path: &Path, act: impl FnOnce(&mut Client) -> T) -> Result<T, String> {
        let names: Vec<&str> = path.iter().map(|name| name.to_str().unwrap()).collect();
        let mut scratch = BytesMut::new();
        let walk = Request::Walk { fid: ROOT, newfid: FID, names: List::of(&names, &mut scratch).unwrap() };
        let body = self.rpc(&walk)?;
        let Ok(Reply::Walk { qids }) = Reply::decode(self.dialect, 111, &body) else { panic!("{body:?}") };
        if qids.len() < names.len() {
            return Err("not found on the way".into());
        }
        let done = act(self);
        self.rpc(&Request::Clunk { fid: FID }).unwrap();
        Ok(done)
    }

    fn stat(&mut self, path: &Path) -> OwnedStat {
        let body = self.with_fid(path, |client| client.rpc(&Request::Stat { fid: FID }).unwrap()).unwrap();
        let Ok(Reply::Stat { stat }) = Reply::decode(self.dialect, 125, &body) else { panic!("{body:?}") };
        OwnedStat::from_stat(&stat.0)
    }

    /// Reads a whole file, at most `count` bytes at a time.
    fn read(&mut self, path: &Path, count: u32) -> Vec<u8> {
        let dialect = self.dialect;
        let all = |client: &mut Client| {
            client.rpc(&Request::Open { fid: FID, mode: open::READ }).unwrap();
            let mut all = Vec::new();
            loop {
                let body = client.rpc(&Request::Read { fid: FID, offset: all.len() as u64, count }).unwrap();
                let Ok(Reply::Read { data }) = Reply::decode(dialect, 117, &body) else { panic!("{body:?}") };
                if data.0.is_empty() {
                    return all;
                }
                all.extend_from_slice(data.0);
            }
        };
        self.with_fid(path, all).unwrap()
    }

    fn list(&mut self, path: &Path, count: u32) -> BTreeMap<String, OwnedStat> {
        let records = self.read(path, count);
        let mut cursor = Cursor::new(&records);
        let mut listed = BTreeMap::new();
        while !cursor.is_empty() {
            let actual = OwnedStat::from_stat(&Stat::get(self.dialect, &mut cursor).unwrap());
            assert!(listed.insert(actual.name.clone(), actual).is_none(), "duplicate name");
        }
        listed
    }

    fn write(&mut self, path: &str, text: &str) -> Result<(), String> {
        self.with_fid(Path::new(path), |client| {
            client.rpc(&Request::Open { fid: FID, mode: open::WRITE | open::TRUNCATE })?;
            client.rpc(&Request::Write { fid: FID, offset: 0, data: Data(text.as_bytes()) }).map(drop)
        })?
    }
}

#[test]
fn legacy_dialects_show_the_same_tree_as_the_mount() {
    let node = populated_node();
    let found = all_entries(&node);
    for dialect in [Dialect::Plain, Dialect::U] {
        let client = &mut Client::connect(&node, dialect);
        let is_shown = |stat: &std::fs::Metadata| dialect == Dialect::U || !stat.is_symlink();
        for (path, stat) in found.iter().filter(|(_, stat)| is_shown(stat)) {
            let actual = client.stat(path);
            assert_eq!(actual.name, path.file_name().unwrap().to_str().unwrap(), "{dialect}");
            assert_eq!((actual.path, actual.mode & 0o777), (stat.ino(), stat.mode() & 0o777), "{path:?} {dialect}");
            assert_eq!(actual.mode & mode::DIRECTORY != 0, stat.is_dir(), "{path:?} {dialect}");
            assert_eq!(actual.mode & mode::LINK != 0, stat.is_symlink(), "{path:?} {dialect}");
            if !stat.is_dir() && !is_volatile(path) && !is_measured_stream(path) {
                assert_eq!(actual.length, stat.size(), "{path:?} {dialect}");
            }
            if !stat.is_dir() {
                continue;
            }
            let children: Vec<_> =
                found.iter().filter(|(p, s)| p.parent() == Some(path) && is_shown(s)).map(|(p, _)| p).collect();
            for count in [MSIZE, 120] {
                let listed = client.list(path, count);
                let names: Vec<_> = children.iter().map(|p| p.file_name().unwrap().to_str().unwrap()).collect();
                assert_eq!(listed.len(), names.len(), "{path:?} {dialect} {listed:#?}");
                assert!(names.iter().all(|name| listed.contains_key(*name)), "{path:?} {dialect} {listed:#?}");
            }
            for path in children.iter().filter(|path| !is_volatile(path)) {
                let name = path.file_name().unwrap().to_str().unwrap();
                let (listed, stat) = (client.list(path.parent().unwrap(), MSIZE)[name].clone(), client.stat(path));
                assert_eq!(OwnedStat { length: stat.length, ..listed }, stat, "the listing matches stat");
            }
        }
    }
}

#[test]
fn names_resolve_to_objects() {
    let node = populated_node();
    let plain = &mut Client::connect(&node, Dialect::Plain);
    let web = plain.stat(Path::new("vms/web"));
    assert_eq!(web, plain.stat(Path::new("vms/1")));
    assert_eq!((web.name.as_str(), web.mode & mode::DIRECTORY), ("1", mode::DIRECTORY));
    assert_eq!(plain.read(Path::new("vms/web/../web/state"), 100), b"running\n");
    let unix = &mut Client::connect(&node, Dialect::U);
    let web = unix.stat(Path::new("vms/web"));
    assert_eq!((web.name.as_str(), web.target.as_str()), ("web", "1"));
    assert_eq!(web.mode, mode::LINK | 0o777);
    assert_eq!(web, unix.list(Path::new("vms"), MSIZE)["web"]);
}

/// Linux sends all users' requests over the mounting user's connection, with each uid in Tattach.
#[test]
fn each_user_of_a_root_mount_keeps_their_own_identity() {
    let node = populated_node();
    node.write("users/new", "name=bob role=viewer uid=12345\n").unwrap();
    let whoami = |uid| {
        let mut client = Client::connect_as(&node, Dialect::U, NumericId(uid));
        let outcome = client.write("vms/1/ctl", "start\n");
        (String::from_utf8(client.read(Path::new("me"), 4096)).unwrap(), outcome.is_ok())
    };
    let (root, bob, nobody) = (whoami(0), whoami(12345), whoami(23456));
    assert!(root.0.contains("role admin") && root.1, "{root:?}");
    assert!(bob.0.contains("user bob") && !bob.1, "{bob:?}");
    assert!(nobody.0.contains("user none") && !nobody.1, "{nobody:?}");
}

#[test]
fn plain_9p2000_gives_9pfuse_the_right_errno_and_err_the_whole_message() {
    let node = populated_node();
    let client = &mut Client::connect(&node, Dialect::Plain);
    for (path, text, errno, message) in [
        ("vms/new", "memroy=1", Errno::INVAL, "did you mean 'memory'?"),
        ("vms/new", "image=tiny memory=2K", Errno::INVAL, "memory"),
        ("jobs/routes", "user=ann -> timeout=soon", Errno::INVAL, "timeout"),
        ("vms/1/ctl", "permitted", Errno::INVAL, "'permitted'"),
        ("vms/new", "image=access", Errno::NOENT, "'access'"),
        ("vms/new", "image=tiny memory=64M name=web", Errno::EXIST, "'web'"),
        ("vms/1/ctl", "stop version=999", Errno::STALE, "999"),
        ("vms/1/status", "x", Errno::ACCESS, "read-only"),
    ] {
        let ename = client.write(path, text).unwrap_err();
        assert_eq!(ninepfuse::errno_of(&ename), errno.raw_os_error(), "{text}: {ename}");
        let errors = String::from_utf8(client.read(Path::new("err"), 4096)).unwrap();
        assert!(errors.lines().last().unwrap().contains(message), "{text}: {errors}");
    }
}

#[test]
fn an_exceeded_quota_is_explained_in_both_dialects() {
    let node = populated_node();
    let me = node.value("me", "user").unwrap();
    node.write(&format!("users/{me}/ctl"), "set vms-max=2\n").unwrap();
    for dialect in [Dialect::Plain, Dialect::U] {
        let ename = Client::connect(&node, dialect).write("vms/new", "image=tiny memory=64M").unwrap_err();
        assert!(ename.contains("over quota") && ename.contains("2 of vms-max=2"), "{ename}");
    }
}

#[test]
fn commands_and_refusals() {
    let node = populated_node();
    for dialect in [Dialect::Plain, Dialect::U] {
        let client = &mut Client::connect(&node, dialect);
        client.write("vms/1/ctl", "start\n").unwrap();
        let outcome = client.write("vms/1/ctl", "strat\n").unwrap_err();
        assert!(outcome.contains("did you mean 'start'?"), "{outcome}");
        let outcome = client.write("vms/1/status", "x").unwrap_err();
        assert!(outcome.contains("permission"), "{outcome}");
        let outcome = client.write("vms/nobody/ctl", "start").unwrap_err();
        assert!(outcome.contains("not found"), "{outcome}");
        let (extension, name) = (Extended(""), "vms2");
        let created =
            client.rpc(&Request::Create { fid: ROOT, name, perm: mode::DIRECTORY | 0o777, mode: 0, extension });
        assert!(created.unwrap_err().contains("no permission for mkdir 'vms2'"));
        let me = String::from_utf8(client.read(Path::new("me"), MSIZE)).unwrap();
        assert!(me.lines().any(|line| line.starts_with("dialect") && line.ends_with(dialect.name())), "{me}");
        // The clone file returns the new id on the same fid.
        let number = client.with_fid(Path::new("vms/new"), |client| {
            client.rpc(&Request::Open { fid: FID, mode: open::READ_WRITE }).unwrap();
            client.rpc(&Request::Write { fid: FID, offset: 0, data: Data(b"image=tiny memory=64M\n") }).unwrap();
            let body = client.rpc(&Request::Read { fid: FID, offset: 22, count: 100 }).unwrap();
            String::from_utf8(body[4..].to_vec()).unwrap()
        });
        let object = format!("vms/{}", number.unwrap().trim());
        assert_eq!(client.stat(Path::new(&object)).name, Path::new(&object).file_name().unwrap().to_str().unwrap());
        // Removing one file fails, but removing the directory deletes the object.
        let remove = |client: &mut Client, path: &str| {
            let mut scratch = BytesMut::new();
            let names: Vec<&str> = path.split('/').collect();
            let names = List::of(&names, &mut scratch).unwrap();
            client.rpc(&Request::Walk { fid: ROOT, newfid: FID, names })?;
            client.rpc(&Request::Remove { fid: FID })
        };
        assert!(remove(client, &format!("{object}/spec")).unwrap_err().contains("no permission to rm 'spec'"));
        remove(client, &object).unwrap();
        assert!(client.with_fid(Path::new(&object), |_| ()).is_err());
    }
}
