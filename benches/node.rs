//! Benchmark of one node's tree: reads over FUSE against libfuse, `blixard mount` against the node's own mount, listing
//! against virsh, and memory use.
//!
//! `./bench node --idle` measures only the memory of an idle node, and `./bench node --remote` only `blixard mount`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing)]

#[path = "peers/mod.rs"]
mod peers;

use peers::steps::median;
use peers::{Node, summary};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// Many short rounds, because the machine's speed drifts.
const ROUNDS: usize = 7;
const SECONDS: f64 = 0.4;
const VIRSH_OPTIONS: [&str; 3] = ["-q", "-c", "qemu:///system"];
const STATUS: &str = "vms/1/status";

/// The total calls of `act` per second on `threads` threads.
fn rate(threads: usize, act: impl Fn() + Sync) -> f64 {
    let start = Instant::now();
    let counts: u64 = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads)
            .map(|_| {
                scope.spawn(|| {
                    let mut n = 0_u64;
                    while start.elapsed().as_secs_f64() < SECONDS {
                        act();
                        n += 1;
                    }
                    n
                })
            })
            .collect();
        workers.into_iter().map(|w| w.join().unwrap()).sum()
    });
    counts as f64 / start.elapsed().as_secs_f64()
}

/// Prints a figure that the summary has too.
fn row(label: &str, ours: f64, unit: &str, peer_name: &str, peer: f64) {
    println!("{label:<64} {ours:>10.1} {unit:<4} {peer_name:<22} {peer:>10.1}   ratio {:.2}", ours / peer);
    summary::row(label, ours, unit, peer_name, peer);
}

fn row_without_peer(label: &str, ours: f64, unit: &str) {
    print_value(label, ours, unit);
    summary::row_without_peer(label, ours, unit);
}

fn print_value(label: &str, ours: f64, unit: &str) {
    println!("{label:<64} {ours:>10.1} {unit}");
}

/// Compares reads and stats of two files, in alternating rounds.
fn compare_files(through: &str, ours: &Path, peer_name: &str, theirs: &Path) {
    for (name, operation) in [("open, read and close", read_file as fn(&Path)), ("`stat`", stat_file)] {
        for (readers, threads) in [("1 reader", 1), ("4 readers", 4)] {
            let rounds = [(); ROUNDS].map(|()| [ours, theirs].map(|path| rate(threads, || operation(path))));
            let [our_rate, their_rate] = [0, 1].map(|column| median(rounds.map(|round| round[column])));
            row(&format!("{name} of a `status` {through}, {readers}"), our_rate, "/s", peer_name, their_rate);
        }
    }
}

/// A mount of a minimal libfuse program.
struct Hello {
    mount: tempfile::TempDir,
}

impl Hello {
    fn start() -> Hello {
        let binary = std::env::var("BLIXARD_BENCH_HELLO").expect("run this through ./bench, which builds the peer");
        let mount = tempfile::tempdir().unwrap();
        let done = Command::new(binary).arg(mount.path()).args(["-o", "attr_timeout=0,entry_timeout=0"]).status();
        assert!(done.unwrap().success(), "the libfuse program did not mount");
        Hello { mount }
    }
}

impl Drop for Hello {
    fn drop(&mut self) {
        let _ = rustix::mount::unmount(self.mount.path(), rustix::mount::UnmountFlags::DETACH);
    }
}

fn read_file(path: &Path) {
    let mut text = Vec::new();
    std::fs::File::open(path).unwrap().read_to_end(&mut text).unwrap();
    assert!(!text.is_empty());
}

fn stat_file(path: &Path) {
    assert!(std::fs::metadata(path).unwrap().len() > 0);
}

fn fuse_reads(node: &Node) {
    let hello = Hello::start();
    compare_files("over FUSE", &node.at(STATUS), "libfuse", &hello.mount.path().join(STATUS));
}

/// Measures ctl commands, each in its own write(2) and durable on return.
fn ctl_commits(node: &Node) {
    const WRITERS: [(&str, usize); 2] = [("1 writer", 1), ("64 writers", 64)];
    let ids = node.new_vms(&"image=tiny memory=64M\n".repeat(WRITERS[1].1));
    for (writers, threads) in WRITERS {
        let next = std::sync::atomic::AtomicUsize::new(0);
        let write = || {
            // Vary the value, so that every entry changes the state.
            let n = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let id = ids[n % ids.len()];
            node.write(&format!("vms/{id}/ctl"), &format!("set grace={}s\n", 1 + n / ids.len() % 3600));
        };
        let commits = median([(); ROUNDS].map(|()| rate(threads, write)));
        row_without_peer(&format!("a durable write to a `ctl` over FUSE, {writers}"), commits, "/s");
    }
}

/// A node's tree through `blixard mount`.
struct Remote {
    mount: tempfile::TempDir,
    child: Child,
}

impl Remote {
    fn start(dial: &str) -> Remote {
        let mount = tempfile::tempdir().unwrap();
        let mut child = Command::new(peers::program())
            .args(["mount", dial, mount.path().to_str().unwrap()])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert!(line.starts_with("ready"), "the tree was not mounted");
        Remote { mount, child }
    }
}

impl Drop for Remote {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.child);
        let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _ = self.child.wait();
    }
}

fn remote_reads(node: &Node) {
    let remote = Remote::start(&format!("unix!{}/sock", node.data().display()));
    compare_files("through `blixard mount`", &remote.mount.path().join(STATUS), "the node's mount", &node.at(STATUS));
}

/// The definition of a libvirt domain that is never started.
fn domain(name: &str) -> String {
    format!(
        "<domain type='qemu'><name>{name}</name><memory unit='MiB'>128</memory><vcpu>1</vcpu>\
         <os><type arch='x86_64' machine='q35'>hvm</type></os></domain>"
    )
}

/// Prints an idle node's resident memory by kind of mapping, and returns the total in KiB.
fn idle_memory(node: &Node) -> u64 {
    // The allocator returns what the start has freed after a second.
    std::thread::sleep(Duration::from_secs(2));
    let program = peers::program().canonicalize().unwrap();
    let maps = std::fs::read_to_string(format!("/proc/{}/smaps", node.pid())).unwrap();
    let mut parts = BTreeMap::new();
    let mut part = "";
    for line in maps.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["Rss:", kib, _] => *parts.entry(part).or_insert(0) += kib.parse::<u64>().unwrap(),
            [key, ..] if key.ends_with(':') => {}
            [_, "r-xp", .., path] if Path::new(path) == program => part = "the program's code",
            [.., path] if Path::new(path) == program => part = "the program's constants and data",
            [.., path] if path.starts_with('/') => part = "libraries and other files",
            _ => part = "heaps and stacks",
        }
    }
    let total = parts.values().sum();
    row_without_peer("memory of an idle node", total as f64 / 1024.0, "MiB");
    for (part, kib) in parts {
        print_value(&format!("  {part}"), kib as f64 / 1024.0, "MiB");
    }
    total
}

fn many_vms() {
    let node = Node::start("simulated");
    let idle = idle_memory(&node);
    let create_vms = |n: usize| {
        // A write is at most 64 KiB.
        for chunk in (0..n).collect::<Vec<_>>().chunks(1_000) {
            let ids = node.new_vms(&"image=tiny memory=128M\n".repeat(chunk.len()));
            for id in ids {
                node.write(&format!("vms/{id}/ctl"), "start\n");
            }
        }
    };
    let started = Instant::now();
    create_vms(1_000);
    print_value("1,000 simulated VMs created and started", started.elapsed().as_secs_f64() * 1e3, "ms");
    let [state_ms, listing_ms] = libvirt_thousand();
    let status_us = 1e6 / rate(1, || read_file(&node.at("vms/500/status")));
    let list_ms = 1e3 / rate(1, || read_file(&node.at("vms/list")));
    row("the status of one of 1,000 VMs", status_us, "µs", "`virsh domstate`", state_ms * 1e3);
    row("the list of 1,000 VMs", list_ms, "ms", "`virsh list --all`", listing_ms);
    create_vms(9_000);
    let last = node.read("vms/list").lines().count() - 1;
    assert_eq!(node.read(&format!("vms/{last}/wait")).trim(), "running");
    std::thread::sleep(Duration::from_secs(2));
    row_without_peer("memory of a node with 10,000 running VMs", node.rss_kib() as f64 / 1024.0, "MiB");
    print_value("  per VM", (node.rss_kib() - idle) as f64 * 1024.0 / 10_000.0, "bytes");
    print_value("list of 10,000 VMs", 1e3 / rate(1, || read_file(&node.at("vms/list"))), "ms");
    print_value(
        "ls of 10,000 VMs",
        1e3 / rate(1, || assert!(std::fs::read_dir(node.at("vms")).unwrap().count() > 10_000)),
        "ms",
    );
}

/// The milliseconds per `domstate` and per `list` over one connection, with 1,000 defined domains.
fn libvirt_thousand() -> [f64; 2] {
    let dir = tempfile::tempdir().unwrap();
    let mut script = String::new();
    for n in 0..1_000 {
        let file = dir.path().join(format!("{n}.xml"));
        std::fs::write(&file, domain(&format!("blixard-bench-{n}"))).unwrap();
        script.push_str(&format!("define {}\n", file.display()));
    }
    virsh_ms(&script);
    assert_eq!(virsh(&["list --all --name"]).matches("blixard-bench-").count(), 1_000, "libvirt lacks the domains");
    let times = [("domstate blixard-bench-500\n", 500), ("list --all\n", 20)].map(|(command, count)| {
        let connect_ms = virsh_ms("version\n");
        (virsh_ms(&command.repeat(count)) - connect_ms) / count as f64
    });
    virsh_ms(&String::from_iter((0..1_000).map(|n| format!("undefine blixard-bench-{n}\n"))));
    times
}

fn virsh(arguments: &[&str]) -> String {
    let output = Command::new("virsh").args(VIRSH_OPTIONS).args(arguments).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

/// The time that one virsh process takes for these lines.
fn virsh_ms(lines: &str) -> f64 {
    let started = Instant::now();
    let mut child =
        Command::new("virsh").args(VIRSH_OPTIONS).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "virsh failed");
    started.elapsed().as_secs_f64() * 1e3
}

fn main() {
    let has_option = |option: &str| std::env::args().any(|argument| argument == option);
    if has_option("--idle") {
        idle_memory(&Node::start("simulated"));
        return;
    }
    let reads = Node::start("simulated");
    let id = reads.new_vms("name=web image=tiny memory=128M\n")[0];
    reads.write(&format!("vms/{id}/ctl"), "start\n");
    if has_option("--remote") {
        return remote_reads(&reads);
    }
    fuse_reads(&reads);
    remote_reads(&reads);
    ctl_commits(&reads);
    drop(reads);
    many_vms();
}
