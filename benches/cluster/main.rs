//! Benchmark of a three-node cluster against etcd: commits through the leader and a follower, linearizable reads,
//! OpenTofu states, failover time, and growth while idle. Both clusters use the same hosts (network namespaces) and
//! file system, with fsync, and are measured alternately in one run.
//!
//! `./bench cluster` installs etcd and runs this. Directly:
//!
//! ```text
//! cargo bench --bench cluster -- [--quick] [--seconds N] [--rounds N] [--only WORD] [--clients N,...] [--tls]
//!                                [--beside PATH]...
//! ```
//!
//! Each `--beside` adds a cluster of another `blixard` binary to the rounds of commits and reads.
//!
//! WORD is commits, reads, refusals, tofu, gaps or rest. Use the ratios, not the absolute numbers: the host is shared
//! and noisy, and also runs the clients. Blixard's nodes use TLS between them and keep an audit log. etcd's members use
//! plain HTTP, or TLS with `--tls`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod etcd;
mod failover;
#[path = "../../tests/system/cluster/lab.rs"]
#[expect(dead_code, reason = "the tests use all of it")]
mod lab;
mod load;
mod profile;
#[path = "../peers/summary.rs"]
mod summary;
#[path = "../../tests/support/mod.rs"]
mod support;
mod tofu;
mod tree;
mod usage;

use etcd::Etcd;
use lab::{Lab, NAMES};
use load::{Contender, Stats, Task, WRITES_PER_REFUSAL, measure};
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;
use tree::BlixardCluster;

/// The numbers of concurrent writers and readers.
const WRITERS: [usize; 3] = [1, 64, 256];
const READERS: [usize; 2] = [1, 64];
const SUMMARY_PARTS: [&str; 4] = ["commits", "reads", "gaps", "tofu"];

struct Options {
    seconds: f64,
    rounds: usize,
    /// How often the leader is killed with each of the two signals.
    kills: usize,
    idle: Duration,
    only: Option<String>,
    /// Measure only these numbers of clients.
    clients: Option<Vec<usize>>,
}

impl Options {
    fn from_arguments() -> Options {
        let quick = std::env::args().any(|argument| argument == "--quick");
        let number = |name: &str, default: f64| argument(name).map_or(default, |text| text.parse().unwrap());
        let (seconds, rounds, kills, rest) = if quick {
            (0.5, 1, 1, 5.0)
        } else if summary::is_running() {
            (1.0, 5, 3, 0.0)
        } else {
            (1.0, 12, 5, 180.0)
        };
        Options {
            seconds: number("--seconds", seconds),
            rounds: number("--rounds", rounds as f64) as usize,
            kills: number("--ends", kills as f64) as usize,
            idle: Duration::from_secs_f64(number("--rest", rest)),
            only: argument("--only"),
            clients: argument("--clients").map(|list| list.split(',').map(|count| count.parse().unwrap()).collect()),
        }
    }

    fn includes(&self, label: &str) -> bool {
        if summary::is_running() {
            return SUMMARY_PARTS.contains(&label);
        }
        self.only.as_deref().is_none_or(|only| label.contains(only))
    }
}

fn argument(name: &str) -> Option<String> {
    arguments(name).next()
}

/// The values of a repeatable option.
fn arguments(name: &str) -> impl Iterator<Item = String> {
    std::env::args().zip(std::env::args().skip(1)).filter(move |(option, _)| option == name).map(|(_, value)| value)
}

/// A cluster of another Blixard binary. It uses the same ports, so it has hosts of its own.
struct Beside {
    program: String,
    tree: BlixardCluster,
    lab: Lab,
}

impl Beside {
    fn start(program: String) -> Beside {
        let lab = Lab::new(3);
        Beside { tree: BlixardCluster::start(&lab, &program, &[]), program, lab }
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The rounds of one contender.
struct Rounds(Vec<Stats>);

impl Rounds {
    fn median_of(&self, metric: impl Fn(&Stats) -> f64) -> f64 {
        median(self.0.iter().map(metric).collect())
    }

    fn columns(&self) -> String {
        let (p50, p99) = (self.median_of(|f| f.quantile(0.5)), self.median_of(|f| f.quantile(0.99)));
        let (rate, servers, clients) =
            (self.median_of(Stats::rate), self.median_of(Stats::servers_us), self.median_of(Stats::client_us));
        format!("{rate:>8.0} {p50:>8.2} {p99:>8.2} {servers:>6.0} {clients:>5.0}")
    }
}

/// The median of the per-round ratios, which tolerates noise in single rounds.
fn ratio(ours: &Rounds, theirs: &Rounds, metric: impl Fn(&Stats) -> f64) -> f64 {
    median(ours.0.iter().zip(&theirs.0).map(|(ours, theirs)| metric(ours) / metric(theirs)).collect())
}

fn print_header() {
    let columns = format!("{:>8} {:>8} {:>8} {:>6} {:>5}", "ops/s", "p50 ms", "p99 ms", "cpu µs", "cl.");
    println!("{:<26} {:>4}  {columns}  {columns}   ratio", "blixard, then etcd", "at");
}

/// Prints one row per Blixard binary, alternating between the contenders each round. One client is compared by median
/// latency, several by throughput.
fn compare(
    options: &Options,
    lab: &Lab,
    (tree, etcd): (&BlixardCluster, &Etcd),
    beside: &[Beside],
    task: Task,
    through_leader: bool,
    clients: usize,
) {
    let other = |leader: usize| if through_leader { leader } else { (leader + 1) % 3 };
    let clusters = std::iter::once((tree, lab)).chain(beside.iter().map(|beside| (&beside.tree, &beside.lab)));
    let clusters: Vec<_> = clusters.collect();
    let mut results: Vec<_> = clusters.iter().map(|_| Rounds(Vec::new())).collect();
    let mut theirs = Rounds(Vec::new());
    for round in 0..options.rounds {
        // The order rotates, because a cluster's background work may slow down the next one.
        for index in (0..clusters.len()).map(|turn| (round + turn) % clusters.len()) {
            let (tree, lab) = clusters[index];
            let at = other(tree.leader());
            results[index].0.push(measure(tree, &lab.namespace(at), at, task, clients, options.seconds));
        }
        let at = other(etcd.leader());
        theirs.0.push(measure(etcd, &lab.namespace(at), at, task, clients, options.seconds));
    }
    let ours = results.remove(0);
    let through = if through_leader { "leader" } else { "follower" };
    let (label, verdict) = match (task, clients) {
        (Task::Write, 1) => ("commits", format!("p50 {:.2}, at most 1.2", ratio(&ours, &theirs, |f| f.quantile(0.5)))),
        (Task::Write | Task::WriteWithRefusals, _) => {
            ("commits", format!("ops {:.2}, at least 2.5", ratio(&ours, &theirs, Stats::rate)))
        }
        (Task::Read, _) => ("reads", format!("ops {:.2}, at least 1", ratio(&ours, &theirs, Stats::rate))),
    };
    println!("{label:<8} through {through:<9} {clients:>4}  {}  {}   {verdict}", ours.columns(), theirs.columns());
    record_row(task, clients, &ours, &theirs);
    for (Beside { program, .. }, rounds) in beside.iter().zip(&results) {
        let [to_etcd, to_ours] = [&theirs, &ours].map(|base| ratio(rounds, base, Stats::rate));
        let verdict = format!("ops {to_etcd:.2} of etcd's, {to_ours:.2} of this build's: {program}");
        println!("{:<26} {clients:>4}  {}   {verdict}", "  beside it", rounds.columns());
    }
}

fn record_row(task: Task, clients: usize, ours: &Rounds, theirs: &Rounds) {
    let work = match (task, clients) {
        (Task::Write, 1) => {
            let [ours, theirs] = [ours, theirs].map(|rounds| rounds.median_of(|stats| stats.quantile(0.5)));
            return summary::row("the latency of a commit, 1 writer", ours, "ms", "etcd", theirs);
        }
        (Task::Read, 1) => "linearizable reads, 1 reader".to_owned(),
        (Task::Read, _) => format!("linearizable reads, {clients} readers"),
        (Task::Write | Task::WriteWithRefusals, _) => format!("commits, {clients} writers"),
    };
    summary::row(&work, ours.median_of(Stats::rate), "/s", "etcd", theirs.median_of(Stats::rate));
}

fn throughput(options: &Options, lab: &Lab, peers: (&BlixardCluster, &Etcd)) {
    let beside: Vec<Beside> = arguments("--beside").map(Beside::start).collect();
    let is_selected = |clients: &&usize| options.clients.as_ref().is_none_or(|only| only.contains(clients));
    println!(
        "a Blixard write is an entry of about {} bytes; an etcd write is a value of {} bytes",
        tree::entry_bytes(),
        etcd::VALUE_BYTES
    );
    print_header();
    for (task, name, clients) in [(Task::Write, "commits", &WRITERS[..]), (Task::Read, "reads", &READERS[..])] {
        if options.includes(name) {
            let paths: &[bool] = if summary::is_running() { &[true] } else { &[true, false] };
            for &through_leader in paths {
                let selected = clients.iter().filter(is_selected);
                selected.for_each(|clients| compare(options, lab, peers, &beside, task, through_leader, *clients));
            }
        }
    }
    if options.includes("commits") && !summary::is_running() {
        profile::print("this build", lab, peers.0, WRITERS[2]);
        for Beside { program, lab, tree } in &beside {
            profile::print(program, lab, tree, WRITERS[2]);
        }
    }
}

/// Compares this build's writes through the leader with and without refusals among them. A refused write counts as an
/// operation.
fn refusals(options: &Options, lab: &Lab, tree: &BlixardCluster) {
    println!("\none refused write in {WRITES_PER_REFUSAL}, then none");
    for &clients in options.clients.as_deref().unwrap_or(&WRITERS[1..]) {
        let run = |task| {
            let at = tree.leader();
            measure(tree, &lab.namespace(at), at, task, clients, options.seconds)
        };
        let (mut mixed, mut plain) = (Rounds(Vec::new()), Rounds(Vec::new()));
        for _ in 0..options.rounds {
            mixed.0.push(run(Task::WriteWithRefusals));
            plain.0.push(run(Task::Write));
        }
        let verdict = format!("ops {:.2}, at least 0.9", ratio(&mixed, &plain, Stats::rate));
        println!("{:<26} {clients:>4}  {}  {}   {verdict}", "writes through leader", mixed.columns(), plain.columns());
    }
}

/// Compares the cycles of one client that locks a state, writes it and unlocks it, through the leader.
fn state_cycles(options: &Options, lab: &Lab, tree: &BlixardCluster, etcd: &Etcd) {
    println!("\ncycles of lock, write and unlock");
    print_header();
    for (label, bytes) in [("1 KiB", 1 << 10), ("1 MiB", 1 << 20)] {
        let (backend, keys) = (tofu::Backend::new(tree, bytes), tofu::EtcdKeys::new(etcd, bytes));
        let (mut ours, mut theirs) = (Rounds(Vec::new()), Rounds(Vec::new()));
        for _ in 0..options.rounds {
            let at = tree.leader();
            ours.0.push(measure(&backend, &lab.namespace(at), at, Task::Write, 1, options.seconds));
            let at = etcd.leader();
            theirs.0.push(measure(&keys, &lab.namespace(at), at, Task::Write, 1, options.seconds));
        }
        let rate = ratio(&ours, &theirs, Stats::rate);
        println!("{label:<26} {:>4}  {}  {}   ops {rate:.2}, at least 1", 1, ours.columns(), theirs.columns());
        let work = format!("OpenTofu cycles with a state of {label}");
        summary::row(&work, ours.median_of(Stats::rate), "/s", "etcd", theirs.median_of(Stats::rate));
    }
}

fn format_gaps(gaps: &[f64]) -> String {
    gaps.iter().map(|gap| format!("{gap:.2}")).collect::<Vec<_>>().join(" ")
}

/// Measures failover by killing the leader repeatedly.
fn failover(options: &Options, lab: &Lab, tree: &mut BlixardCluster, etcd: &mut Etcd) {
    println!("\nseconds without a successful write (through a follower), each time");
    for (signal, name) in [(Signal::KILL, "SIGKILL"), (Signal::TERM, "SIGTERM")] {
        let (mut ours, mut theirs, mut refused) = (Vec::new(), Vec::new(), (0, 0));
        for _ in 0..options.kills {
            let leader_index = tree.leader();
            let through = (leader_index + 1) % 3;
            let pid = Pid::from_raw(tree.nodes[leader_index].pid() as i32).unwrap();
            let end = || kill_process(pid, signal).unwrap();
            let (gap, rejected) = failover::measure_outage(tree, &lab.namespace(through), through, end);
            ours.push(gap.as_secs_f64());
            refused.0 += rejected;
            tree.restart(leader_index, signal);
            let leader_index = etcd.leader();
            let through = (leader_index + 1) % 3;
            let pid = Pid::from_raw(etcd.pid(leader_index) as i32).unwrap();
            let end = || kill_process(pid, signal).unwrap();
            let (gap, rejected) = failover::measure_outage(etcd, &lab.namespace(through), through, end);
            theirs.push(gap.as_secs_f64());
            refused.1 += rejected;
            etcd.kill(leader_index, signal);
            etcd.restart(leader_index);
        }
        let (ours_median, theirs_median) = (median(ours.clone()), median(theirs.clone()));
        let target = match signal {
            Signal::KILL => format!("ratio {:.2}, at most 1.5", ours_median / theirs_median),
            _ => "at most 0.5 s".to_owned(),
        };
        println!("{name}: blixard {ours_median:.2} ({}; {} refused)", format_gaps(&ours), refused.0);
        println!("{name}: etcd    {theirs_median:.2} ({}; {} refused)   {target}", format_gaps(&theirs), refused.1);
        summary::row(&format!("no writes after the leader gets {name}"), ours_median, "s", "etcd", theirs_median);
    }
}

/// The resource usage of one server by component, in KiB.
type Usage = Vec<(&'static str, u64)>;

/// The parts of a node's data directory that grow.
const PARTS: [(&str, &str); 3] = [("raft log", "log/raft"), ("snapshots", "log/snapshots"), ("audit", "audit")];

fn usage(tree: &BlixardCluster, etcd: &Etcd) -> Vec<(String, Usage)> {
    let ours = (0..3).map(|at| {
        let node = &tree.nodes[at];
        let parts = PARTS.map(|(label, dir)| (label, usage::written_kib(&node.data().join(dir))));
        let entries = node.value("status", "seq").unwrap().parse().unwrap();
        let all = [("memory", usage::rss_kib(node.pid())), ("disk", usage::disk_kib(node.data()))];
        let sizes = all.into_iter().chain(parts).chain([("entries", entries)]).collect();
        (format!("blixard {}", NAMES[at]), sizes)
    });
    let theirs = (0..3).map(|at| {
        let sizes = vec![("memory", usage::rss_kib(etcd.pid(at))), ("disk", usage::disk_kib(etcd.data_dir(at)))];
        (format!("etcd {at}"), sizes)
    });
    ours.chain(theirs).collect()
}

/// Measures the usage of both while idle. The growth is bounded: the Raft log by limits.log_keep, the snapshots by
/// their count of two, and the audit log by its age and size limits. Lease renewals are not audited.
fn idle_growth(options: &Options, tree: &BlixardCluster, etcd: &Etcd) {
    let seconds = options.idle.as_secs_f64();
    println!("\nidle for {seconds:.0} s: current KiB (for entries, their count) and extrapolated growth per day");
    let before = usage(tree, etcd);
    std::thread::sleep(options.idle);
    for ((server, before), (_, after)) in before.into_iter().zip(usage(tree, etcd)) {
        let columns = before.iter().zip(&after).map(|((label, before), (_, after))| {
            let per_day = (*after as f64 - *before as f64) * 86_400.0 / seconds;
            format!("{label} {after} {per_day:+.0}")
        });
        println!("{server:<14} {}", columns.collect::<Vec<_>>().join(", "));
    }
}

fn main() {
    let options = Options::from_arguments();
    let lab = Lab::new(3);
    let mut tree = BlixardCluster::start(&lab, env!("CARGO_BIN_EXE_blixard"), &["--http", tree::HTTP_ADDRESS]);
    let tls = std::env::args().any(|argument| argument == "--tls");
    let mut etcd = Etcd::start(&lab, tls).expect("etcd is not installed; ./bench installs it");
    if options.includes("commits") || options.includes("reads") {
        throughput(&options, &lab, (&tree, &etcd));
    }
    if options.includes("refusals") {
        refusals(&options, &lab, &tree);
    }
    if options.includes("gaps") {
        failover(&options, &lab, &mut tree, &mut etcd);
    }
    if options.includes("rest") {
        idle_growth(&options, &tree, &etcd);
    }
    // Last, because its data would count as growth.
    if options.includes("tofu") {
        state_cycles(&options, &lab, &tree, &etcd);
    }
}
