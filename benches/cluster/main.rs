//! What a cluster of three costs beside etcd's: commits through the leader and through a follower, linearizable reads, the time without a
//! leader, growth at rest. Both clusters stand on the same machines (network namespaces), on the same file system, with fsync, in the same
//! run, and are measured in turn.
//!
//! `./bench cluster` installs etcd and runs this. `cargo bench --bench cluster [-- --quick] [-- --seconds N] [-- --rounds N] [-- --only WORD]
//! [-- --clients N] [-- --tls]`, where WORD is commits, reads, gaps or rest. Figures are for ratios: the computer is shared and noisy, and the clients are on it too. Nodes of
//! Blixard speak TLS with each other and keep an audit trail; etcd's members speak plain HTTP, or TLS, too, with `--tls`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

mod etcd;
mod gaps;
#[path = "../../tests/system/cluster/lab.rs"]
#[expect(dead_code, reason = "the tests use all of it")]
mod lab;
mod load;
mod rest;
#[path = "../../tests/support/mod.rs"]
mod support;
mod tree;

use etcd::Etcd;
use lab::{Lab, NAMES};
use load::{Contender, Stats, Task, measure};
use rustix::process::{Pid, Signal, kill_process};
use std::time::Duration;
use tree::BlixardCluster;

/// Writers, or readers, at a time.
const WRITERS: [usize; 3] = [1, 64, 256];
const READERS: [usize; 2] = [1, 64];

/// How long and how often it is measured.
struct Options {
    seconds: f64,
    rounds: usize,
    /// How often the leader is ended, in each of the two ways.
    kills: usize,
    idle: Duration,
    only: Option<String>,
    /// So many clients alone.
    clients: Option<usize>,
}

impl Options {
    fn from_arguments() -> Options {
        let quick = std::env::args().any(|argument| argument == "--quick");
        let number = |name: &str, default: f64| argument(name).map_or(default, |text| text.parse().unwrap());
        let (seconds, rounds, kills, rest) = if quick { (0.5, 1, 1, 5.0) } else { (1.0, 12, 5, 180.0) };
        Options {
            seconds: number("--seconds", seconds),
            rounds: number("--rounds", rounds as f64) as usize,
            kills: number("--ends", kills as f64) as usize,
            idle: Duration::from_secs_f64(number("--rest", rest)),
            only: argument("--only"),
            clients: argument("--clients").map(|text| text.parse().unwrap()),
        }
    }

    fn includes(&self, label: &str) -> bool {
        self.only.as_deref().is_none_or(|only| label.contains(only))
    }
}

fn argument(name: &str) -> Option<String> {
    std::env::args().skip_while(|argument| argument != name).nth(1)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The rounds of one side.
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

/// The median of the rounds' own ratios: what else the computer does hits some of them.
fn ratio(ours: &Rounds, theirs: &Rounds, metric: impl Fn(&Stats) -> f64) -> f64 {
    median(ours.0.iter().zip(&theirs.0).map(|(ours, theirs)| metric(ours) / metric(theirs)).collect())
}

fn print_header() {
    let columns = format!("{:>8} {:>8} {:>8} {:>6} {:>5}", "ops/s", "p50 ms", "p99 ms", "cpu µs", "cl.");
    println!("{:<26} {:>4}  {columns}  {columns}   ratio", "blixard, then etcd", "at");
}

/// One row: both in turn, round by round. One client is judged by its median, many by how much they do together.
fn compare(
    options: &Options,
    lab: &Lab,
    (tree, etcd): (&BlixardCluster, &Etcd),
    task: Task,
    through_leader: bool,
    clients: usize,
) {
    let other = |leader: usize| if through_leader { leader } else { (leader + 1) % 3 };
    let (mut ours, mut theirs) = (Rounds(Vec::new()), Rounds(Vec::new()));
    for _ in 0..options.rounds {
        let at = other(tree.leader());
        ours.0.push(measure(tree, &lab.namespace(at), at, task, clients, options.seconds));
        let at = other(etcd.leader());
        theirs.0.push(measure(etcd, &lab.namespace(at), at, task, clients, options.seconds));
    }
    let through = if through_leader { "leader" } else { "follower" };
    let (label, verdict) = match (task, clients) {
        (Task::Write, 1) => ("commits", format!("p50 {:.2}, at most 1.2", ratio(&ours, &theirs, |f| f.quantile(0.5)))),
        (Task::Write, _) => ("commits", format!("ops {:.2}, at least 3", ratio(&ours, &theirs, Stats::rate))),
        (Task::Read, _) => ("reads", format!("ops {:.2}, at least 1", ratio(&ours, &theirs, Stats::rate))),
    };
    println!("{label:<8} through {through:<9} {clients:>4}  {}  {}   {verdict}", ours.columns(), theirs.columns());
}

fn throughput(options: &Options, lab: &Lab, peers: (&BlixardCluster, &Etcd)) {
    println!(
        "one write of Blixard's is an entry of about {} bytes, one of etcd's a value of {}",
        tree::entry_bytes(),
        etcd::VALUE_BYTES
    );
    print_header();
    for (task, name, clients) in [(Task::Write, "commits", &WRITERS[..]), (Task::Read, "reads", &READERS[..])] {
        if options.includes(name) {
            for through_leader in [true, false] {
                let selected = clients.iter().filter(|clients| options.clients.is_none_or(|only| only == **clients));
                selected.for_each(|clients| compare(options, lab, peers, task, through_leader, *clients));
            }
        }
    }
}

fn format_gaps(gaps: &[f64]) -> String {
    gaps.iter().map(|gap| format!("{gap:.2}")).collect::<Vec<_>>().join(" ")
}

/// The leader is ended, again and again.
fn failover(options: &Options, lab: &Lab, tree: &mut BlixardCluster, etcd: &mut Etcd) {
    println!("\nseconds without a successful write (through a follower), each time");
    for (signal, name) in [(Signal::KILL, "SIGKILL"), (Signal::TERM, "SIGTERM")] {
        let (mut ours, mut theirs, mut refused) = (Vec::new(), Vec::new(), (0, 0));
        for _ in 0..options.kills {
            let leader_index = tree.leader();
            let through = (leader_index + 1) % 3;
            let pid = Pid::from_raw(tree.nodes[leader_index].pid() as i32).unwrap();
            let end = || kill_process(pid, signal).unwrap();
            let (gap, rejected) = gaps::measure_outage(tree, &lab.namespace(through), through, end);
            ours.push(gap.as_secs_f64());
            refused.0 += rejected;
            tree.restart(leader_index, signal);
            let leader_index = etcd.leader();
            let through = (leader_index + 1) % 3;
            let pid = Pid::from_raw(etcd.pid(leader_index) as i32).unwrap();
            let end = || kill_process(pid, signal).unwrap();
            let (gap, rejected) = gaps::measure_outage(etcd, &lab.namespace(through), through, end);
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
    }
}

/// What one server takes, in KiB, by part.
type Usage = Vec<(&'static str, u64)>;

/// The parts of a node's data folder that grow.
const PARTS: [(&str, &str); 3] = [("raft log", "log/raft"), ("snapshots", "log/snapshots"), ("audit", "audit")];

fn usage(tree: &BlixardCluster, etcd: &Etcd) -> Vec<(String, Usage)> {
    let ours = (0..3).map(|at| {
        let node = &tree.nodes[at];
        let parts = PARTS.map(|(label, dir)| (label, rest::written_kib(&node.data().join(dir))));
        let entries = node.value("status", "seq").unwrap().parse().unwrap();
        let all = [("memory", rest::rss_kib(node.pid())), ("disk", rest::disk_kib(node.data()))];
        let sizes = all.into_iter().chain(parts).chain([("entries", entries)]).collect();
        (format!("blixard {}", NAMES[at]), sizes)
    });
    let theirs = (0..3).map(|at| {
        let sizes = vec![("memory", rest::rss_kib(etcd.pid(at))), ("disk", rest::disk_kib(etcd.data_dir(at)))];
        (format!("etcd {at}"), sizes)
    });
    ours.chain(theirs).collect()
}

/// What both take while nothing happens. What grows in a minute is bounded: Raft's log by limits.log_keep, the snapshots by their number, which is two,
/// the audit trail by its days and bytes; renewals of leases are not in the latter.
fn idle_growth(options: &Options, tree: &BlixardCluster, etcd: &Etcd) {
    let seconds = options.idle.as_secs_f64();
    println!(
        "\nat rest, over {seconds:.0} s: KiB (entries: their number) now, and by how much more in a day if it went on so"
    );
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
    let mut tree = BlixardCluster::start(&lab);
    let tls = std::env::args().any(|argument| argument == "--tls");
    let Some(mut etcd) = Etcd::start(&lab, tls) else { return println!("(no etcd here: ./bench installs it)") };
    if options.includes("commits") || options.includes("reads") {
        throughput(&options, &lab, (&tree, &etcd));
    }
    if options.includes("gaps") {
        failover(&options, &lab, &mut tree, &mut etcd);
    }
    if options.includes("rest") {
        idle_growth(&options, &tree, &etcd);
    }
}
