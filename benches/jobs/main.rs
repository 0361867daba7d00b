//! What jobs cost, beside their peers, in one run.
//!
//! `./bench jobs` installs the peers and runs this. `cargo bench --bench jobs [-- --seconds N] [-- --only WORD]`, where WORD is queue, processes, memory or lists.
//! Figures are for ratios. Peers: beanstalkd with fsync on every write (the queue alone), task-spooler and nq (1,000 × `true`), plain fork and
//! exec, and QEMU alone (what a job costs beside these). Two figures say what can be had at all: how often one thread can wait for the disk, and what
//! sandboxes alone take.
#![allow(missing_docs, clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

#[path = "../alone/mod.rs"]
mod alone;
mod lists;
mod starts;

use blixard::clock::HybridTime;
use blixard::engine::Engine;
use blixard::engine::state::{
    By, Command as Asked, Entry, EntryId, ExitHow, JobExit, JobId, JobReport, JobSpec, NodeId, Reply, Role, State,
};
use blixard::ninep::client::{Client, File};
use blixard::ninep::linux::open;
use blixard::text::Dial;
use std::future::Future;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

/// As in what is shipped: it rounds sizes up in its own way.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const CLIENTS: [usize; 2] = [1, 64];
/// Jobs that do nothing, one after the other.
const TRUES: usize = 1_000;

fn argument(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

/// A process that ends with this.
struct Ends(Child);

impl Drop for Ends {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg(self.0.id().to_string()).status();
        let _ = self.0.wait();
    }
}

/// A node of its own.
struct Daemon {
    process: Ends,
    folder: tempfile::TempDir,
}

impl Daemon {
    fn start(hypervisor: &str) -> Daemon {
        Daemon::start_with(hypervisor, None)
    }

    /// `attempts`: where the folders of attempts lie, if not beside the log.
    fn start_with(hypervisor: &str, attempts: Option<&Path>) -> Daemon {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).display().to_string();
        std::fs::create_dir(folder.path().join("n")).unwrap();
        let images = std::env::var("BLIXARD_IMAGES").unwrap_or_else(|_| path("images"));
        std::fs::create_dir_all(&images).unwrap();
        let program = env!("CARGO_BIN_EXE_blixard");
        let init = Command::new(program).args(["cluster", "init", "bench", "--data", &path("data")]).output().unwrap();
        assert!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
        if let Some(attempts) = attempts {
            std::os::unix::fs::symlink(attempts, path("data/jobs")).unwrap();
        }
        let flags = ["--data", &path("data"), "--mount", &path("n"), "--images", &images].map(str::to_owned);
        let mut child = Command::new(program)
            .arg("serve")
            .args(flags)
            .args(["--hypervisor", hypervisor])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let mut ready = String::new();
        std::io::BufRead::read_line(&mut std::io::BufReader::new(child.stdout.take().unwrap()), &mut ready).unwrap();
        assert!(ready.starts_with("ready "), "{ready}");
        Daemon { process: Ends(child), folder }
    }

    /// As many jobs at a time as there are clients: what is measured is the queue, not how many CPUs there are.
    async fn has_room(&self) {
        let client = self.client().await;
        let nodes = client.read_all("nodes/list").await.unwrap();
        let nodes = String::from_utf8(nodes).unwrap();
        let name = nodes.lines().nth(1).and_then(|line| line.split_whitespace().next()).unwrap().to_owned();
        let ctl = client.open(&format!("nodes/{name}/ctl"), open::WRITE_ONLY).await.unwrap();
        ctl.write(0, b"set cpu-ratio=10000% memory-ratio=1000%\n").await.unwrap();
    }

    async fn client(&self) -> Client {
        let dial: Dial = format!("unix!{}", self.folder.path().join("data/sock").display()).parse().unwrap();
        Client::connect(&dial).await.unwrap()
    }
}

/// So many clients, each with one operation at a time, for so long: operations a second.
async fn rate<O, F>(clients: Vec<O>, seconds: f64, operate: impl Fn(O) -> F + Copy + Send + 'static) -> f64
where
    O: Send + 'static,
    F: Future<Output = O> + Send + 'static,
{
    let (start, done) = (Instant::now(), Arc::new(AtomicU64::new(0)));
    let end = start + Duration::from_secs_f64(seconds);
    let tasks: Vec<_> = clients
        .into_iter()
        .map(|mut client| {
            let done = done.clone();
            tokio::spawn(async move {
                while Instant::now() < end {
                    client = operate(client).await;
                    done.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    done.load(Ordering::Relaxed) as f64 / start.elapsed().as_secs_f64()
}

/// A connection to beanstalkd.
struct Bean(BufReader<OwnedReadHalf>, OwnedWriteHalf);

impl Bean {
    async fn connect(port: u16) -> Bean {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (read, write) = stream.into_split();
        Bean(BufReader::new(read), write)
    }

    async fn say(&mut self, text: &str) -> String {
        self.1.write_all(text.as_bytes()).await.unwrap();
        let mut line = String::new();
        self.0.read_line(&mut line).await.unwrap();
        line
    }

    async fn submit(mut self) -> Bean {
        assert!(self.say("put 0 0 60 4\r\ntrue\r\n").await.starts_with("INSERTED"));
        self
    }

    async fn cycle(self) -> Bean {
        let mut bean = self.submit().await;
        let reserved = bean.say("reserve\r\n").await;
        let id = reserved.split(' ').nth(1).unwrap().to_owned();
        let mut body = String::new();
        bean.0.read_line(&mut body).await.unwrap();
        assert_eq!(bean.say(&format!("delete {id}\r\n")).await, "DELETED\r\n");
        bean
    }
}

fn beanstalkd(folder: &Path) -> Option<(Ends, u16)> {
    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let arguments =
        ["-l", "127.0.0.1", "-p", &port.to_string(), "-f0", "-b", folder.to_str().unwrap()].map(str::to_owned);
    let child = Command::new("beanstalkd").args(arguments).stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?;
    let ends = Ends(child);
    while std::net::TcpStream::connect(("127.0.0.1", port)).is_err() {
        std::thread::sleep(Duration::from_millis(20));
    }
    Some((ends, port))
}

/// How often a second one thread can write and wait for the disk: nobody who waits for each write is faster.
fn waits_for_the_disk(folder: &Path, seconds: f64) -> f64 {
    const BYTES: u64 = 300;
    let file = std::fs::File::create(folder.join("file")).unwrap();
    // Over what is there: a file that grows costs the file system more.
    file.write_all_at(&vec![0; 64 << 20], 0).unwrap();
    file.sync_all().unwrap();
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed().as_secs_f64() < seconds {
        file.write_all_at(&[b'x'; BYTES as usize], count * BYTES).unwrap();
        file.sync_data().unwrap();
        count += 1;
    }
    count as f64 / start.elapsed().as_secs_f64()
}

/// `jobs/new`, open, and a job that will not begin.
async fn submit((client, file): (Client, Arc<File>)) -> (Client, Arc<File>) {
    file.write(0, b"cmd=true in=none at=1000d\n").await.unwrap();
    (client, file)
}

/// A job from its submission to its end.
async fn cycle((client, file): (Client, Arc<File>)) -> (Client, Arc<File>) {
    file.write(0, b"cmd=true in=none keep=10s\n").await.unwrap();
    // A line each, as of beanstalkd: nobody asks for the end of the file after it.
    let number = file.read(0).await.unwrap();
    let id = String::from_utf8_lossy(&number).trim().to_owned();
    let wait = client.open(&format!("jobs/{id}/wait"), open::READ_ONLY).await.unwrap();
    assert_eq!(wait.read(0).await.unwrap(), "succeeded\n");
    (client, file)
}

async fn clients(daemon: &Daemon, count: usize) -> Vec<(Client, Arc<File>)> {
    let mut all = Vec::new();
    for _ in 0..count {
        let client = daemon.client().await;
        let file = Arc::new(client.open("jobs/new", open::READ_WRITE).await.unwrap());
        all.push((client, file));
    }
    all
}

fn row(what: &str, clients: usize, ours: f64, peer: Option<f64>, target: &str) {
    let ratio = peer.map_or("-".to_owned(), |peer| format!("{:.2}", ours / peer));
    let peer = peer.map_or("-".to_owned(), |peer| format!("{peer:.0}"));
    println!("{what:<42} {clients:>7} {ours:>10.0} {peer:>10} {ratio:>7} {target:>8}");
}

/// Cycles a second of a node that has the folders for its jobs' output in memory: beanstalkd keeps no output.
async fn cycles_by_the_log(count: usize, seconds: f64) -> f64 {
    let attempts = tempfile::tempdir_in("/dev/shm").unwrap();
    let daemon = Daemon::start_with("simulated", Some(attempts.path()));
    daemon.has_room().await;
    rate(clients(&daemon, count).await, seconds, cycle).await
}

/// The queue alone: simulated processes, which cost nothing.
async fn queue(seconds: f64) {
    println!(
        "{:<42} {:>7} {:>10} {:>10} {:>7} {:>8}",
        "a second", "clients", "blixard", "beanstalkd", "ratio", "target"
    );
    let folder = tempfile::tempdir().unwrap();
    row("(writes that wait for the disk, by nobody)", 1, waits_for_the_disk(folder.path(), seconds), None, "-");
    let bean = beanstalkd(folder.path());
    let targets = [["1", "5"], ["3", "3"]];
    for (nth, count) in CLIENTS.into_iter().enumerate() {
        let daemon = Daemon::start("simulated");
        let ours = rate(clients(&daemon, count).await, seconds, submit).await;
        let mut peer = None;
        if let Some((_, port)) = &bean {
            let mut all = Vec::new();
            for _ in 0..count {
                all.push(Bean::connect(*port).await);
            }
            peer = Some(rate(all, seconds, Bean::submit).await);
        }
        row("submit", count, ours, peer, targets[0][nth]);
    }
    drop(bean);
    let folder = tempfile::tempdir().unwrap();
    let bean = beanstalkd(folder.path());
    for (nth, count) in CLIENTS.into_iter().enumerate() {
        let daemon = Daemon::start("simulated");
        daemon.has_room().await;
        let ours = rate(clients(&daemon, count).await, seconds, cycle).await;
        let mut peer = None;
        if let Some((_, port)) = &bean {
            let mut all = Vec::new();
            for _ in 0..count {
                all.push(Bean::connect(*port).await);
            }
            peer = Some(rate(all, seconds, Bean::cycle).await);
        }
        row("submit, claim, finish, by a whole node", count, ours, peer, targets[1][nth]);
        drop(daemon);
        row("(the same, with only the log on the disk)", count, cycles_by_the_log(count, seconds).await, peer, "-");
        let folder = tempfile::tempdir().unwrap();
        let engine = alone::engine(folder.path()).await;
        for (by, commands) in founding() {
            engine.submit(by, commands).await.unwrap();
        }
        let ours = rate(vec![engine.clone(); count], seconds, cycle_alone).await;
        row("(the same in one process, with no socket)", count, ours, peer, "-");
        engine.close().await;
    }
}

fn seconds_of(command: &mut Command) -> Option<f64> {
    let start = Instant::now();
    let done = command.stdout(Stdio::null()).stderr(Stdio::null()).status().ok()?;
    done.success().then(|| start.elapsed().as_secs_f64())
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

async fn processes() {
    let daemon = Daemon::start("qemu");
    let client = daemon.client().await;
    let file = client.open("jobs/new", open::READ_WRITE).await.unwrap();
    starts::starts(&daemon).await;
    let start = Instant::now();
    let lines = "cmd=true in=none memory=16M disk=1M keep=1h\n".repeat(TRUES);
    file.write(0, lines.as_bytes()).await.unwrap();
    let numbers = file.read_all().await.unwrap();
    for id in String::from_utf8_lossy(&numbers).lines() {
        assert_eq!(client.read_all(&format!("jobs/{id}/wait")).await.unwrap(), b"succeeded\n");
    }
    let ours = start.elapsed().as_secs_f64();
    let cpus = std::thread::available_parallelism().unwrap().get();
    let folder = tempfile::tempdir().unwrap();
    let spooler = format!(
        "tsp -S {cpus}; for i in $(seq {TRUES}); do tsp -n true; done; tsp -w; while tsp | grep -q 'queued\\|running'; do tsp -w; done; tsp -K"
    );
    let nq = format!("for i in $(seq {TRUES}); do nq -q true; done; fq -q; nq -w");
    let peer = |line: &str| {
        seconds_of(Command::new("/bin/sh").args(["-c", line]).env("TMPDIR", folder.path()).env("NQDIR", folder.path()))
    };
    let sandbox = "bwrap --unshare-all --ro-bind / / --dev /dev --proc /proc --tmpfs /tmp true";
    let sandboxes = peer(&format!("seq {TRUES} | xargs -P {cpus} -I{{}} {sandbox}"));
    let (spooler, nq) = (peer(&spooler), peer(&nq));
    let shown = |seconds: Option<f64>| {
        seconds.map_or("-".to_owned(), |seconds| format!("{seconds:.2} s ({:.2})", ours / seconds))
    };
    println!(
        "{TRUES} x true, in one write: {ours:.2} s; by a client's process each, task-spooler: {}; nq: {} (target: no slower than task-spooler)",
        shown(spooler),
        shown(nq)
    );
    println!("{TRUES} x true in a sandbox of bubblewrap's, which nobody queues: {}", shown(sandboxes));
}

fn resident_bytes() -> f64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<f64>().unwrap() * rustix::param::page_size() as f64
}

/// A cluster of one node with room for many jobs, and a user.
fn founding() -> [(By, Vec<Asked>); 4] {
    let text = str::to_owned;
    let up = Asked::NodeUp {
        host_boot: text("b"),
        hypervisor: text("simulated"),
        memory_bytes: 1 << 40,
        cpus: 64,
        vcpus_max: None,
        arch: text("x86_64"),
        disk_bytes: 0,
    };
    let ann = Asked::UserSet { name: text("ann"), role: Role::Operator, uid: None };
    [
        (By::Agent, vec![Asked::Init { cluster: text("c"), node: text("n"), admin: text("root"), admin_uid: 0 }]),
        (By::Agent, vec![up]),
        (By::Agent, vec![Asked::NodeAdapters { adapters: vec![text("simulated")], broken: Vec::new() }]),
        (By::User(text("root")), vec![ann]),
    ]
}

fn ended_well() -> JobReport {
    let exit = JobExit {
        how: ExitHow::Code(0),
        out_of_memory: false,
        cpu_ms: 1,
        memory_peak_bytes: 1,
        started_ms: 1,
        ended_ms: 2,
        out_bytes: 0,
        err_bytes: 0,
        files_lost: None,
    };
    JobReport::Ended { exit }
}

/// A job is submitted, which also gives it to the node, and its node says that it has ended.
async fn cycle_alone(engine: Engine) -> Engine {
    let spec = JobSpec { argv: JobSpec::shell("true"), keep_ms: 0, ..JobSpec::default() };
    let new = Asked::JobNew { ask: Box::new(spec.into()), key: None };
    let made = engine.submit(By::User("ann".to_owned()), vec![new]).await.unwrap();
    let Some(Reply::Created(job)) = made.first() else { panic!("{made:?}") };
    let ended = Asked::JobReport { job: JobId(*job), attempt: 1, report: ended_well() };
    assert_eq!(engine.submit(By::Agent, vec![ended]).await.unwrap(), [Reply::Done]);
    engine
}

/// A state with so many jobs, made by entries as the log has them.
fn jobs_in_memory(count: u64, finished: bool) -> State {
    let mut state = State::new();
    let mut n = 0;
    let mut apply = |state: &mut State, by: By, commands: Vec<Asked>| {
        n += 1;
        let id = EntryId { node: NodeId(1), boot: 1, n };
        let at = HybridTime::from_millis(1_767_225_600_000 + n);
        let (next, outcome, _) = state.apply(state.seq() + 1, &Entry { id, at, by, commands });
        outcome.unwrap();
        *state = next;
    };
    founding().into_iter().for_each(|(by, commands)| apply(&mut state, by, commands));
    // Those that are not finished wait for room, but for the first few.
    let spec = JobSpec { argv: JobSpec::shell("true"), ..JobSpec::default() };
    let before = resident_bytes();
    let start = Instant::now();
    for batch in 0..count / 50 {
        let new = (0..50).map(|_| Asked::JobNew { ask: Box::new(spec.clone().into()), key: None }).collect();
        apply(&mut state, By::User("ann".to_owned()), new);
        let ended = |job| Asked::JobReport { job: JobId(job), attempt: 1, report: ended_well() };
        if finished {
            apply(&mut state, By::Agent, (batch * 50 + 1..=batch * 50 + 50).map(ended).collect());
        }
    }
    let bytes = (resident_bytes() - before) / count as f64;
    let what = if finished { "finished" } else { "waiting" };
    println!(
        "{count} {what} jobs: {bytes:.0} bytes each; {:.1} us to make each; target 1024 for a waiting one",
        start.elapsed().as_secs_f64() * 1e6 / count as f64,
    );
    state
}

fn main() {
    let seconds = argument("--seconds").map_or(2.0, |text| text.parse().unwrap());
    let only = argument("--only");
    let wanted = |word: &str| only.as_deref().is_none_or(|only| only == word);
    // First, and one is kept while the other is made: memory that was given back would be used again unseen.
    if wanted("memory") {
        let _both = [jobs_in_memory(100_000, false), jobs_in_memory(1_000_000, true)];
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    if wanted("queue") {
        runtime.block_on(queue(seconds));
    }
    if wanted("processes") {
        runtime.block_on(processes());
    }
    if wanted("lists") {
        runtime.block_on(lists::lists());
    }
}
