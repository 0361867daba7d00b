//! Benchmark of jobs against comparable tools, in one run.
//!
//! `./bench jobs` installs the other tools and runs this. Directly: `cargo bench --bench jobs [-- --seconds N] [--
//! --only WORD]`, where WORD is queue, backlog, processes, memory or lists.
//!
//! Use the ratios, not the absolute numbers. The queue alone is compared with beanstalkd with fsync on every write, and
//! 1,000 × `true` with task-spooler and nq. Start latency is compared with plain fork and exec and with plain QEMU.
//! Bare sandboxes give the lower bound.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing, clippy::panic)]

mod backlog;
mod daemon;
mod lists;
#[path = "../../tests/support/port.rs"]
mod port;
mod queue;
mod starts;

use blixard::engine::state::{
    Command as StateCommand, Entry, EntryId, ExitKind, JobExit, JobId, JobReport, JobSpec, NodeId, Principal, Role,
    State,
};
use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use blixard::util::clock::HybridTime;
use daemon::{ChildGuard, Daemon};
use std::process::{Command, Stdio};
use std::time::Instant;

/// The same allocator as in the shipped binary, because its size classes affect memory use.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The result is the median of this many rounds, alternating with the other tool.
const ROUNDS: usize = 5;
/// The number of no-op jobs in a batch.
const NOOP_JOBS: usize = 1_000;

fn argument(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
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

/// The seconds from submitting the batch to the end of its last job.
async fn run_noop_jobs(client: &Client) -> f64 {
    let file = client.open("jobs/new", open::READ_WRITE).await.unwrap();
    let start = Instant::now();
    let lines = "argv=true in=none memory=16M disk=1M keep=1h\n".repeat(NOOP_JOBS);
    let numbers = file.write_and_read(lines.as_bytes()).await.unwrap();
    let ids: Vec<&str> = str::from_utf8(&numbers).unwrap().lines().collect();
    assert_eq!(ids.len(), NOOP_JOBS);
    // As with task-spooler: wait for the last job, then check that the others have ended.
    let wait = async |id: &str| client.read_first(&format!("jobs/{id}/wait")).await.unwrap();
    wait(ids[NOOP_JOBS - 1]).await;
    let ends = futures::future::join_all(ids.into_iter().map(wait)).await;
    let seconds = start.elapsed().as_secs_f64();
    assert!(ends.iter().all(|end| end == "succeeded\n"));
    seconds
}

async fn processes() {
    let daemon = Daemon::start("qemu");
    let client = daemon.client().await;
    let cpus = std::thread::available_parallelism().unwrap().get();
    let dir = tempfile::tempdir().unwrap();
    let spooler = format!(
        "tsp -S {cpus}; for i in $(seq {NOOP_JOBS}); do tsp -n true; done; tsp -w; while tsp | grep -q \
         'queued\\|running'; do tsp -w; done; tsp -K"
    );
    let nq = format!("for i in $(seq {NOOP_JOBS}); do nq -q true; done; fq -q; nq -w");
    let sandbox = "bwrap --unshare-all --ro-bind / / --dev /dev --proc /proc --tmpfs /tmp true";
    let peer = |line: &str| {
        seconds_of(Command::new("/bin/sh").args(["-c", line]).env("TMPDIR", dir.path()).env("NQDIR", dir.path()))
    };
    // Run this before there are pooled VMs, which use CPU time.
    let (mut ours, mut spoolers) = (Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        ours.push(run_noop_jobs(&client).await);
        spoolers.push(peer(&spooler));
    }
    let (ours, spooler) = (median(ours), spoolers.into_iter().collect::<Option<_>>().map(median));
    let format_time = |seconds: Option<f64>| {
        seconds.map_or("-".to_owned(), |seconds| format!("{seconds:.2} s ({:.2})", ours / seconds))
    };
    println!(
        "{NOOP_JOBS} x true, in one write: {ours:.2} s; with one client process per job, task-spooler: {}; nq: {} \
         (target: no slower than task-spooler)",
        format_time(spooler),
        format_time(peer(&nq))
    );
    let sandboxes = peer(&format!("seq {NOOP_JOBS} | xargs -P {cpus} -I{{}} {sandbox}"));
    println!("{NOOP_JOBS} x true in bubblewrap sandboxes, without a queue: {}", format_time(sandboxes));
    starts::starts(&daemon).await;
}

fn resident_bytes() -> f64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap();
    statm.split(' ').nth(1).unwrap().parse::<f64>().unwrap() * rustix::param::page_size() as f64
}

/// The entries that bootstrap one large node and a user.
fn bootstrap_entries() -> [(Principal, Vec<StateCommand>); 4] {
    let text = str::to_owned;
    let up = StateCommand::NodeUp {
        host_boot: text("b"),
        hypervisor: text("simulated"),
        memory_bytes: 1 << 40,
        cpus: 64,
        vcpus_max: None,
        arch: text("x86_64"),
        disk_bytes: 0,
    };
    let ann = StateCommand::UserSet { name: text("ann"), role: Role::Operator, uid: None };
    [
        (
            Principal::Agent,
            vec![StateCommand::Init {
                cluster: text("c"),
                node: text("n"),
                admin: text("root"),
                admin_uid: 0,
                rules: Some(blixard::engine::state::ENTRY_FORMAT),
            }],
        ),
        (Principal::Agent, vec![up]),
        (Principal::Agent, vec![StateCommand::NodeAdapters { adapters: vec![text("simulated")], broken: Vec::new() }]),
        (Principal::User(text("root")), vec![ann]),
    ]
}

fn success_report() -> JobReport {
    let exit = JobExit {
        how: ExitKind::Code(0),
        out_of_memory: false,
        leftover_processes: 0,
        oom_kills: 0,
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

/// Builds a state with `count` jobs by applying log entries, and prints its memory use.
fn jobs_in_memory(count: u64, finished: bool) -> State {
    let mut state = State::new();
    let mut n = 0;
    let mut apply = |state: &mut State, by: Principal, commands: Vec<StateCommand>| {
        n += 1;
        let id = EntryId { node: NodeId(1), boot: 1, n };
        let at = HybridTime::from_millis(1_767_225_600_000 + n);
        let (next, outcome, _) = state.apply(state.seq() + 1, &Entry { id, at, by, commands });
        outcome.unwrap();
        *state = next;
    };
    bootstrap_entries().into_iter().for_each(|(by, commands)| apply(&mut state, by, commands));
    // Unfinished jobs wait for capacity, except for the first few.
    let spec = JobSpec { argv: JobSpec::shell("true"), ..JobSpec::default() };
    let before = resident_bytes();
    let start = Instant::now();
    for batch in 0..count / 50 {
        let new = (0..50).map(|_| StateCommand::JobNew { request: Box::new(spec.clone().into()), key: None }).collect();
        apply(&mut state, Principal::User("ann".to_owned()), new);
        let ended = |job| StateCommand::JobReport { job: JobId(job), attempt: 1, report: success_report() };
        if finished {
            apply(&mut state, Principal::Agent, (batch * 50 + 1..=batch * 50 + 50).map(ended).collect());
        }
    }
    let bytes = (resident_bytes() - before) / count as f64;
    let label = if finished { "finished" } else { "waiting" };
    println!(
        "{count} {label} jobs: {bytes:.0} bytes each; {:.1} us to create each; target 1024 bytes per waiting job",
        start.elapsed().as_secs_f64() * 1e6 / count as f64,
    );
    state
}

fn main() {
    let seconds = argument("--seconds").map_or(1.0, |text| text.parse().unwrap());
    let only = argument("--only");
    let is_selected = |word: &str| only.as_deref().is_none_or(|only| only == word);
    // Measure memory first, and keep one state while building the other: freed memory would be reused without showing
    // in the RSS.
    if is_selected("memory") {
        let _both = [jobs_in_memory(100_000, false), jobs_in_memory(1_000_000, true)];
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    if is_selected("queue") {
        queue::queue(seconds);
    }
    if is_selected("backlog") {
        runtime.block_on(backlog::backlog());
    }
    if is_selected("processes") {
        runtime.block_on(processes());
    }
    if is_selected("lists") {
        runtime.block_on(lists::lists());
    }
}
