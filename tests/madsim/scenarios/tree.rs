//! The tree that every node serves, and a ledger of the requests that reached it.
//!
//! Each read and write carries a unique id as its offset. A read of `echo` returns its id, and a read of `blocked`
//! never returns.

use crate::{random, trace};
use blixard_fs_tree::{
    Caller, Completion, CreateKind, Credential, DirEntry, FileKind, Handle, OpenMode, OpenedFile, QidPath, Stat, Tree,
    gone,
};
use blixard_text::Refusal;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard};

const ECHO: QidPath = QidPath(2);
const BLOCKED: QidPath = QidPath(3);

/// What the client was told about a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Acknowledged,
    Refused,
    Unknown,
}

#[derive(Default)]
pub struct Ledger {
    last_id: u64,
    applied_writes: BTreeSet<u64>,
    pub outcomes: Vec<(u64, Outcome)>,
    pub served_reads: BTreeSet<u64>,
    pub open_files: usize,
}

pub fn ledger() -> MutexGuard<'static, Ledger> {
    static LEDGER: LazyLock<Mutex<Ledger>> = LazyLock::new(Mutex::default);
    LEDGER.lock().unwrap()
}

impl Ledger {
    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub fn check_writes(&self) {
        for &(id, outcome) in &self.outcomes {
            let applied = self.applied_writes.contains(&id);
            let summary = format!("write {id}: {outcome:?}, applied: {applied}");
            assert!(outcome == Outcome::Unknown || applied == (outcome == Outcome::Acknowledged), "{summary}");
            trace(summary);
        }
    }
}

/// Completes at once, or when another task has run, as a commit does.
fn now_or_later<T>(result: impl FnOnce() -> T + Send + 'static) -> Completion<T> {
    if random::one_in(4) {
        return Completion::Now(Ok(result()));
    }
    let event = tokio::task::spawn(random::pauses_below(6));
    Completion::Later(Box::pin(async {
        event.await.unwrap();
        Ok(result())
    }))
}

struct File(QidPath);

impl Handle for File {
    fn read(&self, id: u64, _count: usize) -> Completion<Bytes> {
        if self.0 == BLOCKED {
            return Completion::Later(Box::pin(std::future::pending()));
        }
        now_or_later(move || {
            assert!(ledger().served_reads.insert(id), "read {id} was sent twice");
            Bytes::copy_from_slice(&id.to_le_bytes())
        })
    }

    fn write(&self, id: u64, data: Bytes) -> Completion<usize> {
        assert_eq!(*data, id.to_le_bytes());
        assert!(ledger().applied_writes.insert(id), "write {id} was sent twice");
        now_or_later(move || data.len())
    }
}

impl Drop for File {
    fn drop(&mut self) {
        ledger().open_files -= 1;
    }
}

pub struct TestTree;

impl Tree for TestTree {
    fn caller(&self, _: &Credential, _: &'static str, _: &'static str) -> Caller {
        Caller::default()
    }

    fn walk(&self, _: &Caller, _: QidPath, name: &str) -> Result<QidPath, Refusal> {
        match name {
            "echo" => Ok(ECHO),
            "blocked" => Ok(BLOCKED),
            _ => Err(gone()),
        }
    }

    fn stat(&self, _: &Caller, qid_path: QidPath) -> Result<Stat, Refusal> {
        Ok(Stat {
            qid_path,
            kind: if qid_path == QidPath::ROOT { FileKind::Directory } else { FileKind::Stream },
            mode: 0o777,
            size: 0,
            version: 0,
            mtime_ms: 0,
            owner: String::new(),
            owner_uid: 0,
            group_gid: 0,
            nlink: 1,
            cacheable: false,
        })
    }

    fn open(&self, _: &Caller, qid_path: QidPath, _: OpenMode) -> Result<OpenedFile, Refusal> {
        ledger().open_files += 1;
        Ok(OpenedFile { handle: Arc::new(File(qid_path)), stream: true, takes_lines: false })
    }

    fn record_error(&self, _: &Caller, _: &Refusal) {}

    fn name(&self, _: &Caller, _: QidPath) -> Result<String, Refusal> {
        Err(gone())
    }

    fn readdir(&self, _: &Caller, _: QidPath, _: u64, _: &mut dyn FnMut(DirEntry) -> bool) -> Result<(), Refusal> {
        Err(gone())
    }

    fn readlink(&self, _: &Caller, _: QidPath) -> Result<String, Refusal> {
        Err(gone())
    }

    fn remove(&self, _: &Caller, _: QidPath, _: &str, _: bool) -> Completion<()> {
        Completion::Now(Err(gone()))
    }

    fn truncate(&self, _: &Caller, _: QidPath, _: u64) -> Result<(), Refusal> {
        Err(gone())
    }

    fn refuse_create(&self, _: &Caller, _: QidPath, _: &str, _: CreateKind) -> Refusal {
        gone()
    }
}
