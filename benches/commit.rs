//! Benchmark of a durable commit: `Engine::submit` against a bare file append, in the same run.
//!
//! `cargo bench --bench commit [-- --seconds N] [-- --dir DIR]`. The bare append is a write(2) and fdatasync(2) of the
//! same size.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)]

use blixard::engine::log::{RaftLog, RaftMember, RaftOptions};
use blixard::engine::state::{Command, NodeId, Principal, Role};
use blixard::engine::{DataDir, Engine, EngineOptions};
use blixard::util::clock::HybridClock;
use std::fs::File;
use std::future::Future;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The approximate size of the entries that this benchmark submits.
const ENTRY_BYTES: usize = 32;
const WRITERS: [usize; 3] = [1, 64, 256];

/// Opens the engine of a single-node cluster that is not bootstrapped yet.
async fn open_single_node(dir: &Path) -> Engine {
    let data = DataDir::open(dir).unwrap();
    let dir = data.path().join("log");
    let (log, committed) = RaftLog::open(&dir, &RaftMember::standalone(1), RaftOptions::default()).await.unwrap();
    let options = EngineOptions { audit_dir: Some(data.path().join("audit")), ..EngineOptions::default() };
    let clock = Arc::new(HybridClock::system());
    Engine::open_with(Arc::new(log), committed, clock, NodeId(1), data.boot(), options).await.unwrap()
}

struct Stats {
    latencies: Vec<Duration>,
    elapsed: Duration,
}

impl Stats {
    fn quantile(&self, q: f64) -> f64 {
        let index = ((self.latencies.len() - 1) as f64 * q) as usize;
        self.latencies[index].as_secs_f64() * 1e3
    }

    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    fn print(&self, label: &str, writers: usize) {
        let (p50, p99, rate) = (self.quantile(0.5), self.quantile(0.99), self.rate());
        println!("{label:<24} {writers:>7} {p50:>9.3} {p99:>9.3} {rate:>10.0}");
    }
}

/// Measures `writers` closed-loop writers for `seconds`.
async fn measure<F, W>(writers: usize, seconds: f64, write: F) -> Stats
where
    F: Fn(usize) -> W + Clone + Send + 'static,
    W: Future<Output = ()> + Send + 'static,
{
    // Warm up, to exclude one-time costs.
    for _ in 0..50 {
        write(0).await;
    }
    let start = Instant::now();
    let end = start + Duration::from_secs_f64(seconds);
    let tasks: Vec<_> = (0..writers)
        .map(|writer| {
            let write = write.clone();
            tokio::spawn(async move {
                let mut latencies = Vec::new();
                while Instant::now() < end {
                    let started = Instant::now();
                    write(writer).await;
                    latencies.push(started.elapsed());
                }
                latencies
            })
        })
        .collect();
    let mut latencies = Vec::new();
    for task in tasks {
        latencies.extend(task.await.unwrap());
    }
    let elapsed = start.elapsed();
    latencies.sort_unstable();
    Stats { latencies, elapsed }
}

/// The file for the bare appends, each of which is synced separately.
fn bare(dir: &Path) -> Arc<File> {
    Arc::new(File::options().create_new(true).append(true).open(dir.join("bare")).unwrap())
}

async fn engine(dir: &Path) -> Engine {
    let engine = open_single_node(dir).await;
    let init = Command::Init {
        cluster: "bench".into(),
        node: "alpha".into(),
        admin: "root".into(),
        admin_uid: 0,
        rules: Some(blixard::engine::state::ENTRY_FORMAT),
    };
    engine.submit(Principal::Agent, vec![init]).await.unwrap();
    engine
}

/// A command that changes the state each time.
fn command(writer: usize, role: Role) -> Vec<Command> {
    vec![Command::UserSet { name: format!("writer{writer}"), role, uid: None }]
}

fn argument(name: &str) -> Option<String> {
    let mut arguments = std::env::args().skip_while(|argument| argument != name);
    arguments.nth(1)
}

#[tokio::main]
async fn main() {
    let seconds: f64 = argument("--seconds").map_or(3.0, |text| text.parse().unwrap());
    let parent = match argument("--dir") {
        Some(dir) => tempfile::tempdir_in(dir),
        None => tempfile::tempdir_in("."),
    };
    let parent = parent.unwrap();
    let file = bare(parent.path());
    let engine = engine(&parent.path().join("engine")).await;
    println!("{:<24} {:>7} {:>9} {:>9} {:>10}", "durable commit", "writers", "p50 ms", "p99 ms", "commits/s");
    for writers in WRITERS {
        let append = file.clone();
        let bare = measure(writers, seconds, move |_writer| {
            let file = append.clone();
            async move {
                let appending = move || (&*file).write_all(&[0x5a; ENTRY_BYTES]).and_then(|()| file.sync_data());
                tokio::task::spawn_blocking(appending).await.unwrap().unwrap();
            }
        })
        .await;
        bare.print("bare append", writers);
        let submitter = engine.clone();
        let ours = measure(writers, seconds, move |writer| {
            let engine = submitter.clone();
            async move {
                let role = if engine.state().seq() % 2 == 0 { Role::Viewer } else { Role::Operator };
                engine.submit(Principal::User("root".into()), command(writer, role)).await.unwrap();
            }
        })
        .await;
        ours.print("engine submit", writers);
        let (times, rates) = (ours.quantile(0.5) / bare.quantile(0.5), ours.rate() / bare.rate());
        println!("{:<24} {writers:>7} {times:>8.2}x {:>9} {rates:>9.2}x", "  engine / bare", "");
    }
    engine.close().await;
}
