//! Test fixture: a tree on an in-memory log, and clients for it.

use crate::support::table::{Client, Refused};
use crate::support::wait::TEST_TIMEOUT;
use blixard::engine::adapters::{AdapterError, JobOutput, OutputStream};
use blixard::engine::hypervisor::{Console, ConsoleLog};
use blixard::engine::local::JobFiles;
use blixard::engine::local::usage::{HostUsageRow, VmUsageRow};
use blixard::engine::log::MemoryLog;
use blixard::engine::state::{Command, JobId, NodeId, Principal, Reply, Role, VmId};
use blixard::engine::{ChunkReader, Engine, EngineOptions, GuestAccess, LocalJobs, LocalNode, LocalVms};
use blixard::fs::Server;
use blixard::fs::tree::{
    Caller, Completion, CreateKind, Credential, DirEntry, FileKind, Handle, OpenMode, OpenedFile, QidPath, Stat, Tree,
};
use blixard::guest::client::GuestClient;
use blixard::text::lines::terminated;
use blixard::text::{Code, Refusal, log_filter};
use blixard::util::clock::HybridClock;
use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::{Arc, Mutex};
use tokio::sync::{broadcast, mpsc};

/// A fake host. All VMs share one console, whose other end the test holds.
pub struct FakeHost {
    pub output: broadcast::Sender<Bytes>,
    input: mpsc::Sender<Bytes>,
    pub console_input: Mutex<mpsc::Receiver<Bytes>>,
    pub log: Mutex<Bytes>,
    pub trace_levels: Mutex<Vec<String>>,
    pub guest: Mutex<Option<Arc<GuestClient>>>,
}

impl FakeHost {
    fn new() -> FakeHost {
        let (input, typed) = mpsc::channel(16);
        let log = Mutex::new(Bytes::from_static(b"tiny: booting\ntiny: ready\n"));
        FakeHost {
            output: broadcast::Sender::new(16),
            input,
            console_input: typed.into(),
            log,
            trace_levels: Mutex::default(),
            guest: Mutex::default(),
        }
    }
}

/// A job output that is already complete.
struct FinishedOutput(Bytes);

#[async_trait::async_trait]
impl JobOutput for FinishedOutput {
    async fn read(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        let start = usize::try_from(offset).unwrap().min(self.0.len());
        Ok(self.0.slice(start..(start + count).min(self.0.len())))
    }

    async fn read_now(&mut self, offset: u64, count: usize) -> Result<Bytes, AdapterError> {
        self.read(offset, count).await
    }
}

impl GuestAccess for FakeHost {
    fn prepare_exec(&self, _vm: VmId) -> BoxFuture<'_, Result<Vec<(String, String)>, Refusal>> {
        Box::pin(std::future::ready(Ok(Vec::new())))
    }

    fn guest(&self, _vm: VmId) -> BoxFuture<'static, Result<Arc<GuestClient>, Refusal>> {
        let guest = self.guest.lock().unwrap().clone();
        Box::pin(std::future::ready(guest.ok_or_else(|| Refusal::busy("busy: this host has no guests"))))
    }
}

impl LocalVms for FakeHost {
    fn console_log(&self, _vm: VmId) -> Result<ConsoleLog, Refusal> {
        Ok(ConsoleLog::new(&self.log.lock().unwrap(), 0))
    }

    fn console(&self, _vm: VmId) -> BoxFuture<'static, Result<Console, Refusal>> {
        let console = Console { output: self.output.subscribe(), input: self.input.clone() };
        Box::pin(async move { Ok(console) })
    }

    fn vm_usage(&self, _vm: VmId) -> Vec<VmUsageRow> {
        vec![VmUsageRow::new(10_000, Some(1_505), [Some(4_096), Some(0), Some(512), None, None, Some(64)])]
    }

    fn newest_vm_usage(&self) -> Vec<(VmId, VmUsageRow)> {
        vec![(VmId(1), self.vm_usage(VmId(1))[0])]
    }

    fn vm_stats(&self, vm: VmId) -> BoxFuture<'static, Result<Vec<(&'static str, String)>, Refusal>> {
        Box::pin(std::future::ready(Ok(vec![("running", "yes".to_owned()), ("pid", vm.to_string())])))
    }
}

impl LocalJobs for FakeHost {
    fn job_output(
        &self,
        job: JobId,
        attempt: u64,
        which: OutputStream,
    ) -> BoxFuture<'static, Result<Option<Box<dyn JobOutput>>, Refusal>> {
        let text = format!("{} of attempt {attempt} of job {job}\n", which.name());
        let output: Box<dyn JobOutput> = Box::new(FinishedOutput(text.into()));
        Box::pin(std::future::ready(Ok(Some(output))))
    }

    fn job_files(&self, _job: JobId, _attempt: u64, _which: JobFiles) -> Result<Option<ChunkReader>, Refusal> {
        let permit = Arc::new(tokio::sync::Semaphore::new(1)).try_acquire_owned().unwrap();
        Ok(Some(ChunkReader::spawn(permit, |_out| Ok(()))))
    }
}

impl LocalNode for FakeHost {
    fn node_stats(&self) -> Result<Vec<(&'static str, String)>, Refusal> {
        Ok(vec![("load", "0.10 0.20 0.30".to_owned())])
    }

    fn node_usage(&self) -> Vec<HostUsageRow> {
        vec![HostUsageRow::new(10_000, Some(7), [1, 2, 3, 4].map(Some))]
    }

    fn status(&self) -> Vec<(String, String)> {
        vec![("hypervisor".to_owned(), "simulated".to_owned())]
    }

    fn leaks(&self) -> BoxFuture<'static, Result<String, Refusal>> {
        Box::pin(std::future::ready(Ok(String::new())))
    }

    fn invite(&self) -> Result<(String, [u8; 32]), Refusal> {
        Ok(("token".to_owned(), [7; 32]))
    }

    fn set_log_filter(&self, directive: &str) -> Result<(), Refusal> {
        log_filter::check(directive)?;
        self.trace_levels.lock().unwrap().push(directive.to_owned());
        Ok(())
    }
}

/// A cluster of one node with root (uid 0, admin), ann (uid 1001, operator), vic (uid 1002, viewer), an image, and its
/// tree.
#[derive(Clone)]
pub struct Cluster {
    pub engine: Engine,
    pub server: Server,
    pub host: Arc<FakeHost>,
}

impl Cluster {
    pub async fn new() -> Cluster {
        Cluster::with_rules(blixard::engine::state::ENTRY_FORMAT).await
    }

    pub async fn with_rules(rules: u8) -> Cluster {
        Cluster::with_options(rules, EngineOptions::default()).await
    }

    pub async fn with_options(rules: u8, options: EngineOptions) -> Cluster {
        let (log, committed) = MemoryLog::open();
        let clock = Arc::new(HybridClock::system());
        let engine = Engine::open_with(Arc::new(log), committed, clock, NodeId(1), 1, options).await.unwrap();
        Cluster::on(engine, rules).await
    }

    /// The same, on an engine with an empty log.
    pub async fn on(engine: Engine, rules: u8) -> Cluster {
        let init = Command::Init {
            cluster: "test".into(),
            node: "alpha".into(),
            admin: "root".into(),
            admin_uid: 0,
            rules: Some(rules),
        };
        engine.submit(Principal::Agent, vec![init]).await.unwrap();
        let up = Command::NodeUp {
            host_boot: "a-boot".into(),
            hypervisor: "simulated".into(),
            memory_bytes: 64 << 30,
            cpus: 8,
            vcpus_max: None,
            arch: "x86_64".to_owned(),
            disk_bytes: 0,
        };
        let image = Command::ImageRegister { name: "tiny".into(), size_bytes: 8 << 20, sha256: "0".repeat(64) };
        let adapters = Command::NodeAdapters { adapters: vec!["process".to_owned()], broken: Vec::new() };
        engine.submit(Principal::Agent, vec![up, image, adapters]).await.unwrap();
        let user = |name: &str, role, uid| Command::UserSet { name: name.into(), role, uid: Some(uid) };
        let users = vec![user("ann", Role::Operator, 1001), user("vic", Role::Viewer, 1002)];
        engine.submit(Principal::User("root".into()), users).await.unwrap();
        let host = Arc::new(FakeHost::new());
        let server = Server::new(engine.clone(), host.clone(), NodeId(1), "/nowhere".into());
        Cluster { engine, server, host }
    }

    pub fn caller(&self, uid: u32) -> Caller {
        self.server.caller(&Credential::Uid(uid), "test", "direct")
    }

    pub fn root(&self) -> Caller {
        self.caller(0)
    }

    /// Submits a command as root, bypassing the tree.
    pub async fn submit(&self, command: Command) -> Vec<Reply> {
        self.engine.submit(Principal::User("root".into()), vec![command]).await.unwrap()
    }

    /// Submits a command as the agent.
    pub async fn report(&self, command: Command) {
        self.engine.submit(Principal::Agent, vec![command]).await.unwrap();
    }

    /// Resolves a path, following links.
    pub fn find(&self, path: &str) -> Result<QidPath, Refusal> {
        let caller = self.root();
        path.split('/').filter(|name| !name.is_empty()).try_fold(QidPath::ROOT, |dir, name| {
            let place = self.server.walk(&caller, dir, name)?;
            match self.server.stat(&caller, place)?.kind {
                FileKind::Link => self.server.walk(&caller, dir, &self.server.readlink(&caller, place)?),
                _ => Ok(place),
            }
        })
    }

    pub fn stat(&self, path: &str) -> Stat {
        self.server.stat(&self.root(), self.find(path).unwrap()).unwrap()
    }

    /// A write to a file of lines gets a newline if it has none at its end.
    pub fn open(&self, caller: &Caller, path: &str, mode: OpenMode) -> Result<OpenedFile, Refusal> {
        self.server.open(caller, self.find(path)?, mode).map(with_newlines)
    }

    /// Opens a file as root for reading and writing.
    pub fn open_rw(&self, path: &str) -> Arc<dyn Handle> {
        self.open(&self.root(), path, OpenMode { read: true, write: true, ..OpenMode::default() }).unwrap().handle
    }

    pub async fn read(&self, path: &str) -> String {
        let mode = OpenMode { read: true, nonblock: true, ..OpenMode::default() };
        let opened = self.open(&self.root(), path, mode).unwrap();
        String::from_utf8(read_all(&*opened.handle).await.unwrap()).unwrap()
    }

    /// Writes the text as root, in one write.
    pub async fn write(&self, path: &str, text: &str) -> Result<(), Refusal> {
        self.write_as(&self.root(), path, text).await
    }

    pub async fn write_as(&self, caller: &Caller, path: &str, text: &str) -> Result<(), Refusal> {
        let opened = self.open(caller, path, OpenMode { write: true, ..OpenMode::default() })?;
        write(&*opened.handle, text).await.map(|length| assert_eq!(length, text.len()))
    }

    /// Creates a VM and returns its id.
    pub async fn create_vm(&self, spec: &str) -> u64 {
        let handle = self.open_rw("vms/new");
        write(&*handle, spec).await.unwrap();
        String::from_utf8(read_all(&*handle).await.unwrap()).unwrap().trim().parse().unwrap()
    }

    pub fn list(&self, place: QidPath) -> Vec<DirEntry> {
        let mut entries = Vec::new();
        let mut keep = |entry| {
            entries.push(entry);
            true
        };
        self.server.readdir(&self.root(), place, 0, &mut keep).unwrap();
        entries
    }

    /// Every entry of the tree except the root, with its path and directory.
    pub fn all_entries(&self) -> Vec<(String, QidPath, DirEntry)> {
        let mut found: Vec<(String, QidPath, DirEntry)> = Vec::new();
        let mut dirs = vec![(String::new(), QidPath::ROOT)];
        while let Some((path, dir)) = dirs.pop() {
            for entry in self.list(dir) {
                let path = format!("{path}/{}", entry.name);
                if entry.kind == FileKind::Directory {
                    dirs.push((path.clone(), entry.qid_path));
                }
                found.push((path, dir, entry));
            }
        }
        found
    }
}

/// Makes each write to a file of lines end its last line, as `echo` does.
pub fn with_newlines(opened: OpenedFile) -> OpenedFile {
    if opened.takes_lines { OpenedFile { handle: Arc::new(Echo(opened.handle)), ..opened } } else { opened }
}

struct Echo(Arc<dyn Handle>);

impl Handle for Echo {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.0.read(offset, count)
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        let length = data.len();
        self.0.write(offset, terminated(data.into()).into()).map(move |_| length)
    }

    fn is_confidential(&self) -> bool {
        self.0.is_confidential()
    }

    fn abort_upload(&self) {
        self.0.abort_upload();
    }
}

/// Waits for the result, with a timeout.
pub async fn resolve<T>(answer: Completion<T>) -> Result<T, Refusal> {
    match answer {
        Completion::Now(result) => result,
        Completion::Later(waiting) => {
            tokio::time::timeout(TEST_TIMEOUT, waiting).await.expect("no response within the timeout")
        }
    }
}

/// Whether the result is still pending after one poll.
pub fn blocks<T>(answer: Completion<T>) -> bool {
    match answer {
        Completion::Now(_) => false,
        Completion::Later(waiting) => futures::FutureExt::now_or_never(waiting).is_none(),
    }
}

pub async fn write(handle: &dyn Handle, text: impl AsRef<[u8]>) -> Result<usize, Refusal> {
    resolve(handle.write(0, Bytes::copy_from_slice(text.as_ref()))).await
}

/// One read of a stream, as text.
pub async fn read_next(handle: &dyn Handle) -> String {
    String::from_utf8(resolve(handle.read(0, 1 << 16)).await.unwrap().to_vec()).unwrap()
}

/// Reads to the end, in chunks.
pub async fn read_all(handle: &dyn Handle) -> Result<Vec<u8>, Refusal> {
    let mut all = Vec::new();
    loop {
        let chunk = resolve(handle.read(all.len() as u64, 1000)).await?;
        if chunk.is_empty() {
            return Ok(all);
        }
        all.extend_from_slice(&chunk);
    }
}

/// A `Client` that calls the tree directly, as root.
pub struct DirectClient {
    runtime: tokio::runtime::Runtime,
    cluster: Cluster,
}

impl DirectClient {
    pub fn new() -> DirectClient {
        let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
        let cluster = runtime.block_on(Cluster::new());
        DirectClient { runtime, cluster }
    }

    fn open(&self, path: &[u8], mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
        self.cluster.open(&self.cluster.root(), text(path)?, mode).map(|opened| opened.handle)
    }

    /// The parent directory of a path, and its last component.
    fn parent<'p>(&self, path: &'p [u8]) -> Result<(QidPath, &'p str), Refusal> {
        let path = text(path)?;
        let (dir, name) = path.rsplit_once('/').unwrap_or(("", path));
        Ok((self.cluster.find(dir)?, name))
    }

    fn try_create(&self, path: &[u8], creation: CreateKind) -> Result<(), Refusal> {
        let (dir, name) = self.parent(path)?;
        Err(self.cluster.server.refuse_create(&self.cluster.root(), dir, name, creation))
    }
}

/// The frontends handle names that are not UTF-8. No such file exists.
fn text(path: &[u8]) -> Result<&str, Refusal> {
    std::str::from_utf8(path).map_err(|_| Refusal::new(Code::NotFound, "not found: this name is not UTF-8"))
}

fn to_errno(refusal: Refusal) -> Refused {
    (refusal.code.errno(), Some(refusal.message))
}

impl Client for DirectClient {
    fn write(&mut self, path: &[u8], data: &[u8]) -> Result<(), Refused> {
        let handle =
            self.open(path, OpenMode { write: true, append: true, ..OpenMode::default() }).map_err(to_errno)?;
        self.runtime.block_on(write(&*handle, data)).map(drop).map_err(to_errno)
    }

    fn ask(&mut self, path: &[u8], data: &[u8]) -> Result<Vec<u8>, Refused> {
        let handle = self.open(path, OpenMode { read: true, write: true, ..OpenMode::default() }).map_err(to_errno)?;
        self.runtime.block_on(async {
            write(&*handle, data).await.map_err(to_errno)?;
            read_all(&*handle).await.map_err(to_errno)
        })
    }

    fn read(&mut self, path: &[u8]) -> Result<Vec<u8>, Refused> {
        let handle =
            self.open(path, OpenMode { read: true, nonblock: true, ..OpenMode::default() }).map_err(to_errno)?;
        self.runtime.block_on(read_all(&*handle)).map_err(to_errno)
    }

    fn remove(&mut self, path: &[u8], directory: bool) -> Result<(), Refused> {
        let (dir, name) = self.parent(path).map_err(to_errno)?;
        let removing = self.cluster.server.remove(&self.cluster.root(), dir, name, directory);
        self.runtime.block_on(resolve(removing)).map_err(to_errno)
    }

    fn make_directory(&mut self, path: &[u8]) -> Result<(), Refused> {
        self.try_create(path, CreateKind::Directory).map_err(to_errno)
    }

    fn create(&mut self, path: &[u8]) -> Result<(), Refused> {
        self.try_create(path, CreateKind::File).map_err(to_errno)
    }

    fn write_after_rmdir(&mut self, path: &[u8], directory: &[u8], data: &[u8]) -> Result<(), Refused> {
        let handle = self.open(path, OpenMode { write: true, ..OpenMode::default() }).map_err(to_errno)?;
        self.remove(directory, true)?;
        self.runtime.block_on(write(&*handle, data)).map(drop).map_err(to_errno)
    }
}
