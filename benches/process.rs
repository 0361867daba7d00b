//! Benchmark of a sandboxed job against plain fork and exec and, if it is installed, bubblewrap, in the same run.
//!
//! `cargo bench --bench process [-- --count N]`, as root.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use blixard::engine::adapters::{Adapter, AttemptOutcome, AttemptSpec, OutputStream, ProcessAdapter};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A bubblewrap command line that gives about the same root file system.
const BWRAP: &str = "setpriv --reuid 2000000001 --regid 2000000001 --clear-groups bwrap --unshare-all \
     --die-with-parent --ro-bind /usr /usr --symlink usr/bin /bin --symlink usr/lib /lib --symlink usr/lib64 /lib64 \
     --proc /proc --dev /dev --tmpfs /tmp --tmpfs /work true";

fn print(label: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |q: f64| times[((times.len() - 1) as f64 * q) as usize].as_secs_f64() * 1e3;
    println!("{label:<40} {:>9.2} {:>9.2} {:>9.2}", at(0.5), at(0.9), at(0.99));
}

fn attempt_spec(dir: &Path, job: u64, command: &[&str]) -> AttemptSpec {
    let run_dir = dir.join(format!("{job}/1"));
    std::fs::create_dir_all(&run_dir).unwrap();
    AttemptSpec {
        job,
        attempt: 1,
        index: None,
        scheduled_ms: None,
        argv: command.iter().map(|word| (*word).to_owned()).collect(),
        env: Vec::new(),
        secrets: Vec::new(),
        cpus: 1,
        memory_bytes: 256 << 20,
        disk_bytes: 256 << 20,
        network: false,
        timeout_ms: Some(60_000),
        grace_ms: 1_000,
        output_bytes_max: 1 << 20,
        input: false,
        boot: None,
        container: None,
        has_tree: false,
        egress: None,
        shared_vm_dir: None,
        run_dir,
    }
}

fn time_command(words: &str) -> Duration {
    let (program, arguments) = words.split_once(' ').unwrap_or((words, ""));
    let started_at = Instant::now();
    let status = Command::new(program).args(arguments.split_whitespace()).stdout(Stdio::null()).status().unwrap();
    assert!(status.success(), "{words}");
    started_at.elapsed()
}

async fn time_job(adapter: &ProcessAdapter, spec: AttemptSpec) -> [Duration; 3] {
    let started_at = Instant::now();
    let attempt = adapter.start(&spec).await.unwrap();
    let started = started_at.elapsed();
    assert_eq!(attempt.ended().await.unwrap().outcome, AttemptOutcome::Code(0));
    let ended = started_at.elapsed();
    adapter.remove(&spec.run_dir).await.unwrap();
    [started, ended, started_at.elapsed()]
}

async fn first_output(adapter: &ProcessAdapter, spec: AttemptSpec) -> Duration {
    let started_at = Instant::now();
    let attempt = adapter.start(&spec).await.unwrap();
    let mut output = adapter.output(&spec.run_dir, OutputStream::Out).await.unwrap();
    assert_eq!(output.read(0, 100).await.unwrap(), "1\n");
    let first = started_at.elapsed();
    attempt.ended().await.unwrap();
    adapter.remove(&spec.run_dir).await.unwrap();
    first
}

/// Runs `count` jobs, `at_once` at a time, and returns jobs per second.
async fn throughput(adapter: &Arc<ProcessAdapter>, dir: &Path, first: u64, count: u64, at_once: u64) -> f64 {
    let started_at = Instant::now();
    let lanes = (0..at_once).map(|lane| {
        let (adapter, dir) = (adapter.clone(), dir.to_owned());
        tokio::spawn(async move {
            for number in (lane..count).step_by(at_once as usize) {
                time_job(&adapter, attempt_spec(&dir, first + number, &["true"])).await;
            }
        })
    });
    for lane in lanes.collect::<Vec<_>>() {
        lane.await.unwrap();
    }
    count as f64 / started_at.elapsed().as_secs_f64()
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let count = arguments.iter().position(|a| a == "--count").map_or(300, |at| arguments[at + 1].parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_blixard"));
    let adapter = Arc::new(ProcessAdapter::detect(program, dir.path(), "bench").unwrap());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let has_bwrap = Command::new("bwrap").arg("--version").stdout(Stdio::null()).status().is_ok();
    let mut times: [Vec<Duration>; 7] = Default::default();
    for number in 0..count {
        // Interleaved, so that a change of the host's load affects all alike.
        times[0].push(time_command("true"));
        times[1].push(time_command("sh -c true"));
        let done = runtime.block_on(time_job(&adapter, attempt_spec(dir.path(), 1 + number, &["true"])));
        (2..5).zip(done).for_each(|(at, time)| times[at].push(time));
        let echo = attempt_spec(dir.path(), 1_000_000 + number, &["echo", "1"]);
        times[5].push(runtime.block_on(first_output(&adapter, echo)));
        if has_bwrap {
            times[6].push(time_command(BWRAP));
        }
    }
    println!("{:<40} {:>9} {:>9} {:>9}", "ms", "p50", "p90", "p99");
    let names = [
        "fork + exec true",
        "fork + exec sh -c true",
        "job: until it runs",
        "job: until it has ended",
        "job: until it is removed",
    ];
    let names = names.into_iter().chain(["job: until its first output is read", "setpriv + bwrap, true"]);
    for (name, times) in names.zip(times).filter(|(_, times)| !times.is_empty()) {
        print(name, times);
    }
    for at_once in [1, 2, 4, 8] {
        let rate = runtime.block_on(throughput(&adapter, dir.path(), 2_000_000 * at_once, 500, at_once));
        println!("{:<40} {rate:>9.0}", format!("jobs per second, {at_once} at once"));
    }
}
