//! Benchmark of the downtime and the total time of a live migration, beside plain QEMU driven by QMP. It needs root.
//!
//! A guest's clock stops with the guest, so the host measures. The guest prints to its console every few milliseconds,
//! and the downtime lasts from its last output on the source to its first on the target.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[expect(dead_code, reason = "the tests use all of it")]
#[path = "../../tests/system/cluster/lab.rs"]
mod lab;
mod plain;
#[expect(dead_code, reason = "other benchmarks use the rest")]
#[path = "../peers/qemu.rs"]
mod qemu;
#[path = "../peers/steps.rs"]
mod steps;
#[path = "../peers/summary.rs"]
mod summary;
#[path = "../../tests/support/mod.rs"]
mod support;

use jiff::Timestamp;
use lab::{Lab, NAMES, Node, wait_for};
use plain::Plain;
use qemu::Machine;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use steps::{Steps, median};

const MEMORY_MIB: u64 = 512;
const DISK_MIB: u64 = 256;
/// Fills 128 MiB of memory and of the disk, and then prints dots. `read` sleeps without starting a process.
const WORKLOAD: &str = "\nhead -c 1048576 /dev/urandom > /seed; for i in $(seq 128); do cat /seed; done > /data && \
    dd if=/data of=/dev/vda bs=1M oflag=direct conv=fsync && echo filled-$((40 + 2)); \
    while :; do echo -n .; read -t 0.004; done\n";
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(120);
/// Lets the source finish its clean-up before the next measurement.
const SETTLE_TIME: Duration = Duration::from_secs(1);

struct Timing {
    /// The time of the last output on the source.
    stopped_at: Timestamp,
    downtime_ms: f64,
    /// From the request to the guest's first output on the target.
    total_ms: f64,
}

fn measure(source_log: &Path, target_log: &Path, migrate: impl FnOnce()) -> Timing {
    std::thread::sleep(SETTLE_TIME);
    let length = |log: &Path| log.metadata().map_or(0, |log| log.len());
    let start = Instant::now();
    let watch = || {
        let (mut source_length, mut last_output) = (0, start);
        while length(target_log) == 0 {
            assert!(start.elapsed() < MIGRATION_TIMEOUT, "the guest did not arrive");
            let now = length(source_log);
            if now > source_length {
                (source_length, last_output) = (now, Instant::now());
            }
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        let [downtime_ms, total_ms] = [last_output, start].map(|since| since.elapsed().as_secs_f64() * 1e3);
        Timing { stopped_at: Timestamp::now() - last_output.elapsed(), downtime_ms, total_ms }
    };
    std::thread::scope(|scope| {
        let watcher = scope.spawn(watch);
        migrate();
        watcher.join().unwrap()
    })
}

fn wait_for_output(log: &Path, text: &str) {
    wait_for(text, || String::from_utf8_lossy(&std::fs::read(log).unwrap()).contains(text));
}

/// The cluster and its VM. The VM would outlive the daemons, so dropping this kills it.
struct Cluster {
    nodes: Vec<Node>,
    vm: String,
}

impl Cluster {
    /// Returns the host of the VM too.
    fn start(lab: &Lab) -> (Cluster, usize) {
        let mut nodes = lab::new_nodes("qemu", lab, 2);
        for node in &mut nodes {
            node.flags = vec!["--trace".to_owned(), steps::LOG_FILTER.to_owned()];
            if let Some(program) = std::env::var_os("BLIXARD_BENCH_PROGRAM") {
                node.program = program.into();
            }
        }
        let nodes = lab::form_cluster(nodes);
        nodes[0].write("ipam/new", "name=wide network=10.77.0.0/24 overlay=yes\n").unwrap();
        let spec = format!("name=web image=tiny memory={MEMORY_MIB}M disk={DISK_MIB}M pool=wide");
        let cluster = Cluster { vm: nodes[0].new_object("vms/new", &spec).unwrap(), nodes };
        cluster.nodes[0].write("vms/web/ctl", "start\n").unwrap();
        assert_eq!(cluster.nodes[0].read("vms/web/ready"), "ready\n");
        let host = usize::from(cluster.console_log(1).exists());
        cluster.nodes[host].write("vms/web/console", WORKLOAD).unwrap();
        wait_for_output(&cluster.console_log(host), "filled-42");
        (cluster, host)
    }

    fn console_log(&self, host: usize) -> PathBuf {
        self.nodes[host].data().join(format!("vms/{}/1/console.out", self.vm))
    }

    fn migrate(&self, from: usize, to: usize) -> Timing {
        wait_for("the previous copy to be removed", || !self.console_log(to).exists());
        measure(&self.console_log(from), &self.console_log(to), || {
            self.nodes[0].write("vms/web/ctl", &format!("migrate node={}\n", NAMES[to])).unwrap();
            assert_eq!(self.nodes[0].settled_state("web"), "running");
        })
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let _ = self.nodes[0].command(&["kill", "web"]).output();
    }
}

fn report(title: &str, rounds: &[[Timing; 3]], figure: fn(&Timing) -> f64, target: &str) {
    println!("{title}, median and maximum of {}", rounds.len());
    let [ours, same] = [0, 2].map(|column| median(rounds.iter().map(|round| figure(&round[column]))));
    summary::row(&format!("the {title} of a live migration"), ours, "ms", "QEMU with the same devices", same);
    for (column, contender) in ["blixard", "plain QEMU, few devices", "plain QEMU, the same devices"].iter().enumerate()
    {
        let values = rounds.iter().map(|round| figure(&round[column]));
        let (middle, most) = (median(values.clone()), values.fold(0.0, f64::max));
        let ratio = if column == 0 { String::new() } else { format!("   ratio {:.2}", ours / middle) };
        println!("  {contender:<30} {middle:>6.0} ms {most:>6.0} ms{ratio}{}", if column == 2 { target } else { "" });
    }
}

fn main() {
    let lab = Lab::new(2);
    let (cluster, first_host) = Cluster::start(&lab);
    let kvm = cluster.nodes[0].value("nodes/alpha/status", "accelerator").is_some_and(|name| name == "kvm");
    let pid = cluster.nodes[0].value("vms/web/status", "pid").unwrap().parse().unwrap();
    let namespaces = [0, 1].map(|host| lab.namespace(host));
    let mut few = Plain::start(namespaces.each_ref().map(|namespace| plain::few_devices(namespace, kvm)), first_host);
    let mut same = Plain::start(namespaces.each_ref().map(|name| Machine::like(pid, &[], Some(name))), first_host);
    let mut steps = Steps::default();
    // Interleaved, so that a change of the host's load affects all alike.
    let round = |round: usize| {
        let (from, to) = ((first_host + round) % 2, (first_host + round + 1) % 2);
        let ours = cluster.migrate(from, to);
        let logs = String::from_iter(cluster.nodes.iter().map(Node::log_text));
        steps.record(&logs, ours.stopped_at, ours.downtime_ms);
        [ours, few.migrate(from, to), same.migrate(from, to)]
    };
    let count = if summary::is_running() { 5 } else { 9 };
    let rounds: Vec<[Timing; 3]> = (0..count).map(round).collect();
    report("downtime", &rounds, |timing| timing.downtime_ms, " (target: at most 1.3)");
    steps.print("guest's first output");
    report("total time", &rounds, |timing| timing.total_ms, "");
}
