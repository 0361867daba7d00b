//! Benchmark of the 9P server against diod: the same client and file sizes, in alternating rounds of one run. It
//! also measures `blixard proxy`.
//!
//! `./bench ninep` runs it. Directly: `cargo bench --bench ninep [-- --seconds N] [-- --only WORD]`. Use the ratios,
//! not the absolute numbers: the host is shared and noisy, and also runs the client.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod client;
#[path = "../peers/mod.rs"]
mod peers;
mod proxy;
mod tasks;

use client::{Connection, Load};
use peers::{Diod, Node, summary};
use std::time::Duration;
use tasks::{READ_STATUS, TASKS, Task};

/// Rounds per server. The reported ratio is the median of the per-round ratios, which tolerates noise in single rounds.
const ROUNDS: usize = 9;
/// (connections, concurrent operations per connection).
const SHAPES: &[(usize, usize)] = &[(1, 1), (1, 32), (8, 16), (32, 1), (32, 32), (64, 1)];

#[derive(Clone)]
struct Server {
    pid: u32,
    port: u16,
    aname: String,
}

/// The measurements of one server.
#[derive(Default)]
struct Stats {
    latencies: Vec<Duration>,
    elapsed: Duration,
    cpu: Duration,
    /// Operations per second in each round.
    rates: Vec<f64>,
}

impl Stats {
    fn add(&mut self, server: &Server, load: &mut Load, time: Duration) {
        let before = cpu_time(server.pid);
        let (latencies, elapsed) = load.run(time);
        self.cpu += cpu_time(server.pid) - before;
        self.elapsed += elapsed;
        self.rates.push(latencies.len() as f64 / elapsed.as_secs_f64());
        self.latencies.extend(latencies);
    }

    fn rate(&self) -> f64 {
        self.latencies.len() as f64 / self.elapsed.as_secs_f64()
    }

    /// A latency quantile, in microseconds.
    fn quantile(&mut self, q: f64) -> f64 {
        let index = ((self.latencies.len() - 1) as f64 * q) as usize;
        self.latencies.select_nth_unstable(index).1.as_secs_f64() * 1e6
    }

    fn cpu_us(&self) -> f64 {
        self.cpu.as_secs_f64() * 1e6 / self.latencies.len() as f64
    }

    fn columns(&mut self) -> String {
        let (p50, p99) = (self.quantile(0.5), self.quantile(0.99));
        format!("{:>9.0} {p50:>8.0} {p99:>8.0} {:>7.1}", self.rate(), self.cpu_us())
    }
}

/// The CPU time of all threads of a process.
fn cpu_time(pid: u32) -> Duration {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let schedstat = |path: std::path::PathBuf| std::fs::read_to_string(path.join("schedstat")).ok();
    let nanoseconds = threads.flatten().filter_map(|t| schedstat(t.path())?.split(' ').next()?.parse::<u64>().ok());
    Duration::from_nanos(nanoseconds.sum())
}

fn load(server: &Server, task: &Task, (connections, depth): (usize, usize)) -> Load {
    let prepared = (0..connections).map(|_| {
        let mut connection = Connection::attach(server.port, &server.aname);
        let operations = (0..depth).map(|n| (task.operation)(&mut connection, n as u16)).collect();
        connection.load(operations);
        connection
    });
    Load::new(prepared.collect())
}

/// Measures both servers in alternating rounds.
fn compare(servers: [&Server; 2], task: &Task, shape: (usize, usize), seconds: f64) -> [Stats; 2] {
    let mut loads = servers.map(|server| load(server, task, shape));
    let mut stats = [Stats::default(), Stats::default()];
    let time = Duration::from_secs_f64(seconds);
    for round in 0..=ROUNDS {
        for n in 0..2 {
            // The first round is a warm-up.
            let mut warm_up = Stats::default();
            let into = if round == 0 { &mut warm_up } else { &mut stats[n] };
            into.add(servers[n], &mut loads[n], time);
        }
    }
    stats
}

fn print_header() {
    let columns = format!("{:>9} {:>8} {:>8} {:>7}", "ops/s", "p50 µs", "p99 µs", "cpu µs");
    println!("\n{:<44} {:>7} {columns}   {columns}   ratio", "against diod, tmpfs", "c × d");
}

fn row(label: &str, (connections, depth): (usize, usize), [ours, theirs]: &mut [Stats; 2], target: Option<f64>) {
    let shape = format!("{connections}×{depth}");
    let target = target.map(|target| format!(" of {target:.2}")).unwrap_or_default();
    let mut ratios: Vec<f64> = ours.rates.iter().zip(&theirs.rates).map(|(ours, theirs)| ours / theirs).collect();
    ratios.sort_by(f64::total_cmp);
    let ratio = ratios[ratios.len() / 2];
    println!("{label:<44} {shape:>7} {}   {}   {ratio:.2}{target}", ours.columns(), theirs.columns());
}

fn argument(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

/// Starts a node with this many VMs, none of them running.
fn node_with(vms: usize) -> Node {
    let node = Node::start("simulated");
    for chunk in (0..vms).collect::<Vec<_>>().chunks(1_000) {
        assert_eq!(node.new_vms(&"image=tiny memory=128M\n".repeat(chunk.len())).len(), chunk.len());
    }
    node
}

/// Starts diod on a directory with the same names and sizes as the node's tree.
fn diod_like(node: &Node, vms: usize) -> Diod {
    let size = |path: &str| std::fs::metadata(node.at(path)).unwrap().len() as usize;
    let files = ["vms/1/status", "vms/1/ctl"].map(|path| (path.to_owned(), size(path)));
    // A directory is only created if it contains a file.
    let others = (2..=vms).map(|n| (format!("vms/{n}/state"), 8));
    let top_files = ["vms/new", "vms/list", "vms/json", "vms/events"].map(|path| (path.to_owned(), 0));
    let all: Vec<_> = files.into_iter().chain(others).chain(top_files).collect();
    Diod::start(&all.iter().map(|(path, size)| (path.as_str(), *size)).collect::<Vec<_>>())
        .expect("diod did not start; ./bench installs it")
}

fn main() {
    let seconds: f64 = argument("--seconds").map_or(0.2, |text| text.parse().unwrap());
    let only = argument("--only").unwrap_or_default();
    proxy::run(seconds, &only);
    let nodes = [node_with(1_000), node_with(10_000)];
    let ours = [&nodes[0], &nodes[1]].map(|n| Server { pid: n.pid(), port: n.port, aname: String::new() });
    let peers = [diod_like(&nodes[0], 1_000), diod_like(&nodes[1], 10_000)];
    let theirs = peers.each_ref().map(|d| Server { pid: d.pid(), port: d.port, aname: d.path.clone() });
    if summary::is_running() {
        for (at_a_time, depth) in [("one", 1), ("32", 32)] {
            let [ours, theirs] = compare([&ours[0], &theirs[0]], &READ_STATUS, (1, depth), seconds);
            let work = format!("walk, open, read and clunk of a `status` over 9P, {at_a_time} at a time");
            summary::row(&work, ours.rate(), "/s", "diod", theirs.rate());
        }
        return;
    }
    print_header();
    for task in TASKS.iter().filter(|task| task.name.contains(&only)) {
        let which = usize::from(task.large);
        for shape in SHAPES {
            let stats = &mut compare([&ours[which], &theirs[which]], task, *shape, seconds);
            row(task.name, *shape, stats, task.target(*shape));
        }
    }
}
