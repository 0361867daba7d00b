//! A small tree with one file for each case that a frontend must handle.
//!
//!     /README /big            regular files of 15 bytes and 100 kB
//!     /echo                   a stream that returns the last write
//!     /block                  a stream whose reads block until `ToyTree::release`
//!     /slow                   a stream whose writes block until `ToyTree::release`
//!     /ctl                    accepts lines that start with "ok" and rejects all others
//!     /secret                 denies all access
//!     /fresh                  an endless stream that allocates a buffer for each read
//!     /panic                  panics when read
//!     /dir/sub/leaf           a nested file
//!     /link -> dir            a symbolic link
//!     /err /errors            the refusals as text and as records; `errors` is not listed
//!     /many/0 .. /many/4999   a large directory

use blixard::fs::tree::{
    Caller, Completion, CreateKind, Credential, DirEntry, FileKind, Handle, OpenMode, OpenedFile, QidPath, Stat, Tree,
    gone,
};
use blixard::text::{Code, Refusal};
use bytes::Bytes;
use futures::FutureExt;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

pub const README: &[u8] = b"read me please\n";
pub const MANY_COUNT: u64 = 5000;
const MANY_FIRST_ID: u64 = 1000;

struct Node {
    id: u64,
    parent: u64,
    name: &'static str,
    kind: FileKind,
    mode: u32,
}

const fn node(id: u64, parent: u64, name: &'static str, kind: FileKind, mode: u32) -> Node {
    Node { id, parent, name, kind, mode }
}

const NODES: &[Node] = &[
    node(1, 1, "/", FileKind::Directory, 0o755),
    node(2, 1, "README", FileKind::File, 0o444),
    node(3, 1, "big", FileKind::File, 0o444),
    node(4, 1, "echo", FileKind::Stream, 0o666),
    node(5, 1, "block", FileKind::Stream, 0o444),
    node(6, 1, "slow", FileKind::Stream, 0o222),
    node(7, 1, "ctl", FileKind::Stream, 0o222),
    node(8, 1, "secret", FileKind::File, 0),
    node(9, 1, "panic", FileKind::File, 0o444),
    node(10, 1, "dir", FileKind::Directory, 0o755),
    node(11, 10, "sub", FileKind::Directory, 0o755),
    node(12, 11, "leaf", FileKind::File, 0o444),
    node(13, 1, "link", FileKind::Link, 0o777),
    node(14, 1, "many", FileKind::Directory, 0o755),
    node(15, 1, "err", FileKind::File, 0o444),
    node(17, 1, "fresh", FileKind::Stream, 0o444),
    node(16, 10, "up", FileKind::Link, 0o777),
];

const ERRORS_ID: u64 = 18;

/// The refusals recorded for `/err`, each with its caller's uid.
pub type ErrorLog = Arc<Mutex<Vec<(Option<u32>, Refusal)>>>;

/// The tree, with counters for tests to inspect.
#[derive(Default)]
pub struct ToyTree {
    /// The number of open handles.
    pub open: Arc<AtomicUsize>,
    /// The number of blocked reads and writes.
    pub waiting: Arc<AtomicUsize>,
    pub errors: ErrorLog,
    /// The entries removed from `/many`.
    hidden: Mutex<BTreeSet<u64>>,
    released: Arc<watch::Sender<u64>>,
}

impl ToyTree {
    /// Removes an entry from `/many`.
    pub fn hide(&self, number: u64) {
        self.hidden.lock().unwrap().insert(number);
    }

    pub fn hidden(&self) -> BTreeSet<u64> {
        self.hidden.lock().unwrap().clone()
    }

    /// Completes all blocked reads and writes.
    pub fn release(&self) {
        self.released.send_modify(|n| *n += 1);
    }

    fn find(place: QidPath) -> Option<(FileKind, u32, u64)> {
        if (MANY_FIRST_ID..MANY_FIRST_ID + MANY_COUNT).contains(&place.0) {
            return Some((FileKind::File, 0o444, 14));
        }
        if place.0 == ERRORS_ID {
            return Some((FileKind::File, 0o444, 1));
        }
        NODES.iter().find(|n| n.id == place.0).map(|n| (n.kind, n.mode, n.parent))
    }

    fn text(&self, place: QidPath) -> Vec<u8> {
        match place.0 {
            2 => README.to_vec(),
            3 => big(),
            12 => b"leaf\n".to_vec(),
            15 => self.errors.lock().unwrap().iter().map(|(_, s)| format!("{s}\n")).collect::<String>().into_bytes(),
            ERRORS_ID => {
                let errors = self.errors.lock().unwrap();
                errors.iter().enumerate().flat_map(|(time, (_, refusal))| record(time, refusal)).collect()
            }
            p if p >= MANY_FIRST_ID => format!("{}\n", p - MANY_FIRST_ID).into_bytes(),
            _ => Vec::new(),
        }
    }
}

/// A line of `/errors`.
fn record(time: usize, refusal: &Refusal) -> Vec<u8> {
    let (errno, message) = (refusal.code.errno_name(), &refusal.message);
    let record = serde_json::json!({ "time": time.to_string(), "errno": errno, "message": message, "own": true });
    format!("{record}\n").into_bytes()
}

/// The contents of `/big`.
pub fn big() -> Vec<u8> {
    (0..100_000u32).flat_map(|i| [(i % 251) as u8]).collect()
}

fn target(place: QidPath) -> &'static str {
    if place.0 == 13 { "dir" } else { "../README" }
}

impl Tree for ToyTree {
    fn caller(&self, credential: &Credential, authenticated_by: &'static str, dialect: &'static str) -> Caller {
        let (uid, user) = match credential {
            Credential::Uid(uid) => (Some(*uid), format!("u{uid}")),
            Credential::Certificate { name, .. } => (None, name.clone()),
            Credential::Node { user, .. } => (None, user.clone()),
            Credential::Token { .. } | Credential::Browser { .. } | Credential::Guest { .. } | Credential::Unknown => {
                (None, "none".to_owned())
            }
        };
        Caller { uid, user, authenticated_by, dialect, ..Caller::default() }
    }

    fn walk(&self, _: &Caller, dir: QidPath, name: &str) -> Result<QidPath, Refusal> {
        let (_, _, parent) = ToyTree::find(dir).ok_or_else(gone)?;
        if name == ".." {
            return Ok(QidPath(parent));
        }
        if dir.0 == 14 {
            let number = name.parse().ok().filter(|n: &u64| *n < MANY_COUNT && n.to_string() == name);
            return number.map(|n| QidPath(MANY_FIRST_ID + n)).ok_or_else(gone);
        }
        if dir.0 == 1 && name == "errors" {
            return Ok(QidPath(ERRORS_ID));
        }
        let found = NODES.iter().find(|n| n.parent == dir.0 && n.name == name);
        found.map(|n| QidPath(n.id)).ok_or_else(gone)
    }

    fn name(&self, _: &Caller, place: QidPath) -> Result<String, Refusal> {
        if place.0 >= MANY_FIRST_ID {
            return Ok((place.0 - MANY_FIRST_ID).to_string());
        }
        NODES.iter().find(|n| n.id == place.0).map(|n| n.name.to_owned()).ok_or_else(gone)
    }

    fn stat(&self, _: &Caller, qid_path: QidPath) -> Result<Stat, Refusal> {
        let (kind, mode, _) = ToyTree::find(qid_path).ok_or_else(gone)?;
        let size = match kind {
            FileKind::File => self.text(qid_path).len() as u64,
            FileKind::Link => target(qid_path).len() as u64,
            _ => 0,
        };
        let (mtime_ms, owner, nlink) = (1_700_000_000_123, "toy".to_owned(), 1);
        let (version, owner_uid, group_gid, cacheable) = (7, 42, 43, true);
        Ok(Stat { qid_path, kind, mode, size, version, mtime_ms, owner, owner_uid, group_gid, nlink, cacheable })
    }

    fn readdir(
        &self,
        _: &Caller,
        dir: QidPath,
        after: u64,
        visit: &mut dyn FnMut(DirEntry) -> bool,
    ) -> Result<(), Refusal> {
        let entry = |name: String, place, kind| DirEntry { name, qid_path: QidPath(place), kind, cookie: place };
        let entries: Box<dyn Iterator<Item = DirEntry>> = if dir.0 == 14 {
            let (places, hidden) = (MANY_FIRST_ID.max(after + 1)..MANY_FIRST_ID + MANY_COUNT, self.hidden());
            let visible = places.filter(move |place| !hidden.contains(&(place - MANY_FIRST_ID)));
            Box::new(visible.map(|place| entry((place - MANY_FIRST_ID).to_string(), place, FileKind::File)))
        } else {
            let children = NODES.iter().filter(|n| n.parent == dir.0 && n.id > after.max(1));
            Box::new(children.map(|n| entry(n.name.into(), n.id, n.kind)))
        };
        for entry in entries {
            if !visit(entry) {
                break;
            }
        }
        Ok(())
    }

    fn readlink(&self, _: &Caller, place: QidPath) -> Result<String, Refusal> {
        Ok(target(place).into())
    }

    fn open(&self, caller: &Caller, place: QidPath, how: OpenMode) -> Result<OpenedFile, Refusal> {
        let (kind, mode, _) = ToyTree::find(place).ok_or_else(gone)?;
        let needed = if how.read { 0o444 } else { 0 } | if how.write { 0o222 } else { 0 };
        if mode & needed != needed {
            let refusal = Refusal::denied("permission denied: the toy tree says so");
            self.record_error(caller, &refusal);
            return Err(refusal);
        }
        self.open.fetch_add(1, Ordering::SeqCst);
        let handle = Arc::new(ToyHandle {
            place,
            nonblock: how.nonblock,
            text: Mutex::new(self.text(place).into()),
            caller: caller.clone(),
            errors: self.errors.clone(),
            open: self.open.clone(),
            waiting: self.waiting.clone(),
            released: self.released.subscribe(),
        });
        Ok(OpenedFile { handle, stream: kind == FileKind::Stream, takes_lines: false })
    }

    fn remove(&self, caller: &Caller, dir: QidPath, name: &str, directory: bool) -> Completion<()> {
        let refuse = |refusal| {
            self.record_error(caller, &refusal);
            Completion::Now(Err(refusal))
        };
        match (dir.0, name, directory) {
            (10, "sub", true) => Completion::Later(futures::future::ready(Ok(())).boxed()),
            (_, _, true) => Completion::Now(Err(Refusal::busy("busy: only sub can go"))),
            _ => refuse(Refusal::not_permitted("no permission: rmdir the object's directory")),
        }
    }

    fn truncate(&self, _: &Caller, place: QidPath, _: u64) -> Result<(), Refusal> {
        match ToyTree::find(place) {
            Some((FileKind::Stream, mode, _)) if mode & 0o222 != 0 => Ok(()),
            _ => Err(Refusal::denied("permission denied: it cannot be written")),
        }
    }

    fn refuse_create(&self, caller: &Caller, _: QidPath, name: &str, what: CreateKind) -> Refusal {
        let refusal = Refusal::not_permitted(format!("not permitted: {what:?} {name}"));
        self.record_error(caller, &refusal);
        refusal
    }

    fn record_error(&self, caller: &Caller, refusal: &Refusal) {
        self.errors.lock().unwrap().push((caller.uid, refusal.clone()));
    }
}

struct ToyHandle {
    place: QidPath,
    nonblock: bool,
    text: Mutex<Bytes>,
    caller: Caller,
    errors: ErrorLog,
    open: Arc<AtomicUsize>,
    waiting: Arc<AtomicUsize>,
    released: watch::Receiver<u64>,
}

impl Drop for ToyHandle {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Increments a counter until dropped.
struct CountGuard(Arc<AtomicUsize>);

impl CountGuard {
    fn new(count: &Arc<AtomicUsize>) -> CountGuard {
        count.fetch_add(1, Ordering::SeqCst);
        CountGuard(count.clone())
    }
}

impl Drop for CountGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ToyHandle {
    fn wait<T: Send + 'static>(&self, value: T) -> Completion<T> {
        let mut released = self.released.clone();
        released.mark_unchanged();
        // Count only after marking: a test may call `release` as soon as it sees the count.
        let counted = CountGuard::new(&self.waiting);
        let wait = async move {
            let _counted = counted;
            released.changed().await.map_err(|_| gone())?;
            Ok(value)
        };
        Completion::Later(wait.boxed())
    }
}

impl Handle for ToyHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let text = self.text.lock().unwrap().clone();
        match self.place.0 {
            4 => {
                let mut text = self.text.lock().unwrap();
                let count = count.min(text.len());
                Completion::Now(Ok(text.split_to(count)))
            }
            5 if self.nonblock => Completion::Now(Ok(Bytes::new())),
            5 => self.wait(Bytes::from_static(b"released\n")),
            17 => Completion::Now(Ok(vec![b'x'; count].into())),
            9 => panic!("a panic on purpose"),
            _ => {
                let start = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
                let end = start.saturating_add(count).min(text.len());
                Completion::Now(Ok(text.slice(start..end)))
            }
        }
    }

    fn write(&self, _: u64, data: Bytes) -> Completion<usize> {
        match self.place.0 {
            4 => {
                let count = data.len();
                *self.text.lock().unwrap() = data;
                Completion::Now(Ok(count))
            }
            6 => self.wait(data.len()),
            7 if data.starts_with(b"ok") => Completion::Now(Ok(data.len())),
            _ => {
                let text = String::from_utf8_lossy(&data).trim_end().to_owned();
                let refusal = Refusal::new(Code::Invalid, format!("invalid command '{text}': only ok is known"));
                self.errors.lock().unwrap().push((self.caller.uid, refusal.clone()));
                Completion::Now(Err(refusal))
            }
        }
    }
}
