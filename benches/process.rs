//! What it costs that a command is a contained job: beside plain fork and exec, and bubblewrap if it is there, in the same run.
//!
//! `cargo bench --bench process [-- --count N]`, as root.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use blixard::engine::adapters::{Adapter, How, Order, Process, Which};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// What bubblewrap is told to give about the same root.
const BWRAP: &str = "setpriv --reuid 2000000001 --regid 2000000001 --clear-groups bwrap --unshare-all --die-with-parent --ro-bind /usr /usr \
                     --symlink usr/bin /bin --symlink usr/lib /lib --symlink usr/lib64 /lib64 --proc /proc --dev /dev --tmpfs /tmp --tmpfs /work true";

fn print(what: &str, mut times: Vec<Duration>) {
    times.sort_unstable();
    let at = |q: f64| times[((times.len() - 1) as f64 * q) as usize].as_secs_f64() * 1e3;
    println!("{what:<40} {:>9.2} {:>9.2} {:>9.2}", at(0.5), at(0.9), at(0.99));
}

fn order(folder: &Path, job: u64, command: &[&str]) -> Order {
    let run_dir = folder.join(format!("{job}/1"));
    std::fs::create_dir_all(&run_dir).unwrap();
    Order {
        job,
        attempt: 1,
        index: None,
        run_for_ms: None,
        argv: command.iter().map(|word| (*word).to_owned()).collect(),
        env: Vec::new(),
        cpus: 1,
        memory_bytes: 256 << 20,
        disk_bytes: 256 << 20,
        network: false,
        timeout_ms: Some(60_000),
        grace_ms: 1_000,
        output_bytes_max: 1 << 20,
        input: false,
        boot: None,
        visits: None,
        run_dir,
    }
}

fn plain(words: &str) -> Duration {
    let (program, arguments) = words.split_once(' ').unwrap_or((words, ""));
    let begun = Instant::now();
    let status = Command::new(program).args(arguments.split_whitespace()).stdout(Stdio::null()).status().unwrap();
    assert!(status.success(), "{words}");
    begun.elapsed()
}

async fn whole(adapter: &Process, order: Order) -> [Duration; 3] {
    let begun = Instant::now();
    let attempt = adapter.start(&order).await.unwrap();
    let started = begun.elapsed();
    assert_eq!(attempt.ended().await.unwrap().how, How::Code(0));
    let ended = begun.elapsed();
    adapter.remove(&order.run_dir).await.unwrap();
    [started, ended, begun.elapsed()]
}

async fn first_output(adapter: &Process, order: Order) -> Duration {
    let begun = Instant::now();
    let attempt = adapter.start(&order).await.unwrap();
    let mut output = adapter.output(&order.run_dir, Which::Out).await.unwrap();
    assert_eq!(output.read(0, 100).await.unwrap(), "1\n");
    let first = begun.elapsed();
    attempt.ended().await.unwrap();
    adapter.remove(&order.run_dir).await.unwrap();
    first
}

/// So many at once, all of them: jobs a second.
async fn many(adapter: &Arc<Process>, folder: &Path, first: u64, count: u64, at_once: u64) -> f64 {
    let begun = Instant::now();
    let lanes = (0..at_once).map(|lane| {
        let (adapter, folder) = (adapter.clone(), folder.to_owned());
        tokio::spawn(async move {
            for number in (lane..count).step_by(at_once as usize) {
                whole(&adapter, order(&folder, first + number, &["true"])).await;
            }
        })
    });
    for lane in lanes.collect::<Vec<_>>() {
        lane.await.unwrap();
    }
    count as f64 / begun.elapsed().as_secs_f64()
}

fn main() {
    let arguments: Vec<String> = std::env::args().collect();
    let count = arguments.iter().position(|a| a == "--count").map_or(300, |at| arguments[at + 1].parse().unwrap());
    let folder = tempfile::tempdir().unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_blixard"));
    let adapter = Arc::new(Process::detect(program, folder.path(), "bench").unwrap());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let has_bwrap = Command::new("bwrap").arg("--version").stdout(Stdio::null()).status().is_ok();
    let mut times: [Vec<Duration>; 7] = Default::default();
    for number in 0..count {
        // In turns, so that what else the machine does hits all alike.
        times[0].push(plain("true"));
        times[1].push(plain("sh -c true"));
        let done = runtime.block_on(whole(&adapter, order(folder.path(), 1 + number, &["true"])));
        (2..5).zip(done).for_each(|(at, time)| times[at].push(time));
        let echo = order(folder.path(), 1_000_000 + number, &["echo", "1"]);
        times[5].push(runtime.block_on(first_output(&adapter, echo)));
        if has_bwrap {
            times[6].push(plain(BWRAP));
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
        let rate = runtime.block_on(many(&adapter, folder.path(), 2_000_000 * at_once, 500, at_once));
        println!("{:<40} {rate:>9.0}", format!("jobs a second, {at_once} at once"));
    }
}
