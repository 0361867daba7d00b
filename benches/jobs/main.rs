//! Benchmark of jobs against comparable tools, in one run.
//!
//! `./bench jobs` installs the other tools and runs this. Directly: `cargo bench --bench jobs [-- --seconds N] [--
//! --only WORD]`, where WORD is queue, backlog, processes or lists.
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
#[path = "../peers/summary.rs"]
mod summary;

use blixard::ninep::client::Client;
use blixard::ninep::linux::open;
use daemon::{ChildGuard, Daemon};
use std::process::{Command, Stdio};
use std::time::Instant;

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
    for (name, seconds) in [("task-spooler", spooler), ("bubblewrap without a queue", sandboxes)] {
        let seconds = seconds.unwrap_or_else(|| panic!("{name} failed; ./bench installs it"));
        summary::row("1,000 jobs that run `true`", ours, "s", name, seconds);
    }
    starts::starts(&daemon).await;
}

fn main() {
    let seconds =
        argument("--seconds").map_or(if summary::is_running() { 0.5 } else { 1.0 }, |text| text.parse().unwrap());
    let only = argument("--only");
    let is_selected = |word: &str| match only.as_deref() {
        Some(only) => only == word,
        None => !summary::is_running() || ["queue", "processes"].contains(&word),
    };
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
