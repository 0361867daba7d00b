//! A node with a log in memory and an archive on disk, and a peer that supplies copies.

use crate::support::wait::{TEST_TIMEOUT, wait_for_async};
use async_trait::async_trait;
use blixard::engine::log::{AppendError, Health, Log, LogError, MemoryLog, Record, Snapshot, Watermark};
use blixard::engine::state::tofu::{TofuVerb, WorkspaceChanges};
use blixard::engine::state::{Command, ENTRY_FORMAT, NodeId, Principal, Reply};
use blixard::engine::storage::archive::{
    Archive, ArchiveCondition, ArchiveFile, ArchiveOptions, ArchiveSource, ArchiveStore, OnLoss, SqliteStore,
};
use blixard::engine::{Engine, EngineArchive, EngineOptions};
use blixard::text::Refusal;
use blixard::util::clock::HybridClock;
use bytes::Bytes;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tempfile::TempDir;
use tokio::sync::watch;

/// The blob of a cluster's first upload.
pub const BLOB: u64 = 1;

pub struct Node {
    pub dir: TempDir,
    pub log: MemoryLog,
    pub store: Arc<SqliteStore>,
    boots: AtomicU64,
}

impl Node {
    pub fn new() -> Node {
        let dir = tempfile::tempdir().unwrap();
        let store = Arc::new(SqliteStore::new(dir.path()));
        Node { dir, log: MemoryLog::open().0, store, boots: AtomicU64::new(0) }
    }

    /// A node that has stored three small parts, and was then stopped with a snapshot.
    pub async fn stopped() -> Node {
        let node = Node::new();
        let engine = node.start(OnLoss::Refuse).await.unwrap();
        bootstrap(&engine).await;
        append(&engine, 0..3, SMALL).await;
        engine.close().await;
        node
    }

    /// Starts it as the only node.
    pub async fn start(&self, on_loss: OnLoss) -> Result<Engine, LogError> {
        self.start_with(Archive::start(ArchiveOptions { store: self.store.clone(), source: None, on_loss }), true).await
    }

    pub async fn start_as_member(&self, peer: &Arc<Peer>, on_loss: OnLoss) -> Engine {
        let options = ArchiveOptions { store: self.store.clone(), source: Some(peer.clone()), on_loss };
        self.start_with(Archive::start(options), false).await.unwrap()
    }

    pub async fn start_with(&self, archive: Archive, is_sole: bool) -> Result<Engine, LogError> {
        let (log, committed) = self.log.reopen();
        let log: Arc<dyn Log> = if is_sole { Arc::new(log) } else { Arc::new(MemberLog(log)) };
        let boot = self.boots.fetch_add(1, Ordering::Relaxed) + 1;
        let options = EngineOptions { snapshot_at_close: true, ..options(archive) };
        Engine::open_with(log, committed, Arc::new(HybridClock::system()), NodeId(1), boot, options).await
    }

    /// Stops the engine without a flush or a snapshot.
    pub async fn crash(&self, engine: Engine) {
        drop(engine);
        self.store.close().await;
    }

    pub fn history(&self) -> PathBuf {
        self.dir.path().join("history")
    }

    pub async fn snapshot_seq(&self) -> Option<u64> {
        self.log.snapshot().await.unwrap().map(|snapshot| snapshot.seq)
    }

    /// The result of a query for one number.
    pub fn count(&self, sql: &str) -> i64 {
        rusqlite::Connection::open(self.store.database_path()).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    /// Flips a bit in the stored bytes of a small part. The node must be stopped.
    pub fn flip_bit_of_part(&self, index: u32) {
        let (mut file, part) = (std::fs::read(self.store.database_path()).unwrap(), part(index, SMALL));
        let at = file.windows(part.len()).position(|window| window == part).unwrap();
        file[at + 5] ^= 1;
        std::fs::write(self.store.database_path(), file).unwrap();
    }
}

fn options(archive: Archive) -> EngineOptions {
    EngineOptions { archive: EngineArchive::Given(archive), submit_timeout: TEST_TIMEOUT, ..EngineOptions::default() }
}

pub fn init(rules: u8) -> Command {
    Command::Init {
        cluster: "test".into(),
        node: "alpha".into(),
        admin: "root".into(),
        admin_uid: 0,
        rules: Some(rules),
    }
}

/// Creates the cluster, with a workspace.
pub async fn bootstrap(engine: &Engine) {
    engine.submit(Principal::Agent, vec![init(ENTRY_FORMAT)]).await.unwrap();
    submit(engine, tofu(TofuVerb::Create(WorkspaceChanges::default()))).await.unwrap();
}

pub async fn submit(engine: &Engine, command: Command) -> Result<Vec<Reply>, Refusal> {
    engine.submit(Principal::User("root".to_owned()), vec![command]).await
}

pub fn tofu(verb: TofuVerb) -> Command {
    Command::Tofu { name: "prod".to_owned(), verb }
}

/// Sizes of a part.
pub const SMALL: usize = 64;
pub const LARGE: usize = 192 << 10;

pub fn part(index: u32, bytes: usize) -> Bytes {
    format!("<{index:06}>").repeat(bytes / 8).into()
}

/// Adds parts to [`BLOB`], one per entry.
pub async fn append(engine: &Engine, indexes: Range<u32>, bytes: usize) {
    for index in indexes {
        submit(engine, tofu(TofuVerb::Append { upload: 7, index, part: part(index, bytes) })).await.unwrap();
    }
}

pub async fn assert_parts(engine: &Engine, indexes: Range<u32>, bytes: usize) {
    for index in indexes {
        let stored = archive(engine).part(BLOB, index).await.unwrap();
        assert!(stored == Some(part(index, bytes)), "part {index} is missing or wrong");
    }
}

pub fn archive(engine: &Engine) -> &Archive {
    engine.archive().unwrap()
}

pub async fn wait_until_ok(engine: &Engine) {
    wait_for_async("a usable archive", || archive(engine).status().condition == ArchiveCondition::Ok).await;
}

pub fn copy_dir(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-a").arg(from).arg(to).status().unwrap().success());
}

/// How a [`Peer`] answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    Unreachable,
    /// It makes its copy, and delivers it once the answer changes.
    Slow,
    Corrupt,
    Prompt,
}

/// Another member. It has what a stopped node had, and catches up with that node's log for each copy.
pub struct Peer {
    dir: TempDir,
    log: MemoryLog,
    pub answer: watch::Sender<Answer>,
    /// The requests that it has refused or made a copy for.
    pub requests: AtomicU64,
}

impl Peer {
    pub fn of(node: &Node, answer: Answer) -> Arc<Peer> {
        let dir = tempfile::tempdir().unwrap();
        copy_dir(&node.history(), dir.path());
        Arc::new(Peer { dir, log: node.log.clone(), answer: watch::Sender::new(answer), requests: AtomicU64::new(0) })
    }

    pub async fn wait_for_requests(&self, more: u64) {
        let expected = self.requests.load(Ordering::Relaxed) + more;
        wait_for_async("a request for a copy", || self.requests.load(Ordering::Relaxed) >= expected).await;
    }
}

#[async_trait]
impl ArchiveSource for Peer {
    async fn fetch(&self, at_least: u64, into: &Path) -> Result<ArchiveFile, Refusal> {
        if *self.answer.borrow() == Answer::Unreachable {
            self.requests.fetch_add(1, Ordering::Relaxed);
            return Err(Refusal::again("the peer is unreachable"));
        }
        let store = Arc::new(SqliteStore::new(self.dir.path()));
        let archive = Archive::start(ArchiveOptions { store, source: None, on_loss: OnLoss::Refuse });
        let ((log, committed), clock) = (self.log.reopen(), Arc::new(HybridClock::system()));
        let engine = Engine::open_with(Arc::new(log), committed, clock, NodeId(2), 1, options(archive.clone()));
        let engine = engine.await.unwrap();
        let copy = archive.copy(at_least).await.unwrap();
        engine.close().await;
        let mut bytes = std::fs::read(copy.path().unwrap()).unwrap();
        *bytes.last_mut().unwrap() ^= u8::from(*self.answer.borrow() == Answer::Corrupt);
        std::fs::write(into, bytes).unwrap();
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.answer.subscribe().wait_for(|answer| *answer != Answer::Slow).await.unwrap();
        Ok(ArchiveFile::new(into.to_owned(), copy.seq, copy.bytes, copy.sha256))
    }
}

/// A log that claims to have other replicas.
struct MemberLog(MemoryLog);

#[async_trait]
impl Log for MemberLog {
    fn path(&self) -> String {
        self.0.path()
    }
    async fn append(&self, records: Vec<Bytes>) -> Result<(), AppendError> {
        self.0.append(records).await
    }
    async fn read(&self, after: u64, max: usize) -> Result<Vec<Record>, LogError> {
        self.0.read(after, max).await
    }
    async fn snapshot(&self) -> Result<Option<Snapshot>, LogError> {
        self.0.snapshot().await
    }
    async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), AppendError> {
        self.0.save_snapshot(snapshot).await
    }
    async fn compact(&self, upto: u64) -> Result<(), AppendError> {
        self.0.compact(upto).await
    }
    fn store_watermark(&self, watermark: Watermark) -> Result<(), LogError> {
        self.0.store_watermark(watermark)
    }
    fn watermark_at_open(&self) -> Option<Watermark> {
        self.0.watermark_at_open()
    }
    async fn newest(&self) -> Result<u64, AppendError> {
        self.0.newest().await
    }
    fn health(&self) -> Health {
        self.0.health()
    }
    fn is_sole_replica(&self) -> bool {
        false
    }
    async fn close(&self) {}
}
