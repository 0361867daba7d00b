//! Starting and stopping VMs many times leaves the daemon's descriptors, threads, tasks, files and memory unchanged.

use super::fixture::{Node, simulated};
use super::leaks::leaks;
use crate::support::wait::{Lazy, wait_for, wait_for_some};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

const MIB: u64 = 1 << 20;
/// The log and the audit trail grow with every command, up to limits of their own.
const GROWING_DIRECTORIES: [&str; 2] = ["log", "audit"];
/// Set to 0, these make the allocator return free memory at once and in small pages. Otherwise the resident size varies
/// by 20 MiB from one moment to the next.
const EXACT_MEMORY: [&str; 2] = ["MIMALLOC_PURGE_DELAY", "MIMALLOC_ALLOW_THP"];

struct Plan {
    /// The VMs, which cycle concurrently.
    vms: usize,
    /// Cycles per VM before the first measurement. At least two, which fills a VM's run directories.
    warm_up: usize,
    /// Cycles per VM between the measurements.
    cycles: usize,
    /// The allowance for the allocator, and for bounded buffers that the warm-up does not fill.
    growth_bytes_max: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Usage {
    descriptors: usize,
    tasks: usize,
    files: usize,
}

impl Usage {
    fn of(node: &Node) -> Usage {
        let status = node.read(&format!("nodes/{}/status", node.value("status", "node").unwrap()));
        // A line stands for one task, or has the number of tasks after the name of their kind.
        let count = |line: &str| line.split_whitespace().nth(2).and_then(|word| word.parse().ok()).unwrap_or(1_usize);
        let tasks = status.lines().filter(|line| line.starts_with("task ")).map(count).sum();
        Usage { descriptors: node.descriptors(), tasks, files: count_files(&node.data()) }
    }

    fn is_within(&self, limit: &Usage) -> bool {
        self.descriptors <= limit.descriptors && self.tasks <= limit.tasks && self.files <= limit.files
    }
}

fn count_files(dir: &Path) -> usize {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let counted = entries.filter(|entry| !GROWING_DIRECTORIES.iter().any(|name| entry.file_name() == *name));
    counted.map(|entry| 1 + count_files(&entry.path())).sum()
}

/// Cycles all VMs. Meanwhile `leaks` must not mistake a transition for a leak.
fn cycle(node: &Node, vms: &[u64], cycles: usize) {
    let cycle_one = |id: u64| {
        for _ in 0..cycles {
            for (verb, state) in [("start\n", "running"), ("kill\n", "stopped")] {
                node.write(&format!("vms/{id}/ctl"), verb).unwrap();
                // While commits are slow, `wait` also returns for an exit that is not committed yet.
                let mut reached = node.wait(id);
                if reached != state {
                    wait_for(format!("vm {id} to be {state}"), || {
                        assert_ne!(reached, "failed", "{}", node.read(&format!("vms/{id}/status")));
                        reached = node.wait(id);
                        reached == state
                    });
                }
            }
        }
    };
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let workers: Vec<_> = vms.iter().map(|&id| scope.spawn(move || cycle_one(id))).collect();
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert_eq!(leaks(node), "");
                std::thread::sleep(std::time::Duration::from_millis(200));
            }
        });
        let results: Vec<_> = workers.into_iter().map(|worker| worker.join()).collect();
        is_done.store(true, Ordering::Relaxed);
        assert!(results.iter().all(Result::is_ok), "a VM failed to cycle");
    });
    // The log's index and cache grow until the snapshot after next.
    for _ in 0..2 {
        node.write("ctl", "snapshot\n").unwrap();
    }
    assert_eq!(leaks(node), "");
}

fn assert_steady(mut node: Node, plan: &Plan) {
    node.stop();
    node.environment.extend(EXACT_MEMORY.map(|name| (name, "0".to_owned())));
    node.start();
    let node = &node;
    let vms: Vec<u64> = (0..plan.vms).map(|_| node.new_vm("image=tiny memory=64M disk=64M").unwrap()).collect();
    cycle(node, &vms, plan.warm_up);
    let mut last = None;
    let before = wait_for_some("the node to be idle", || {
        let now = Usage::of(node);
        last.replace(now).filter(|last| *last == now)
    });
    let (threads, bytes) = (node.threads(), node.resident_bytes());

    cycle(node, &vms, plan.cycles);
    // The runtime ends its spare threads after ten idle seconds.
    wait_for(Lazy(|| format!("{threads} threads; there are {}", node.threads())), || node.threads() <= threads);
    wait_for(Lazy(|| format!("{before:?}; now {:?}", Usage::of(node))), || Usage::of(node).is_within(&before));
    let bytes_after = node.resident_bytes();
    println!("before: {before:?}, {threads} threads, {bytes} bytes");
    println!("after: {:?}, {} threads, {bytes_after} bytes", Usage::of(node), node.threads());
    assert!(bytes_after <= bytes + plan.growth_bytes_max, "memory grew from {bytes} to {bytes_after} bytes");

    vms.iter().for_each(|id| node.delete(*id));
    assert_eq!(leaks(node), "");
    assert_eq!(count_files(&node.data().join("vms")), 0);
}

#[test]
fn simulated_vms_leave_nothing_behind() {
    assert_steady(simulated(), &Plan { vms: 4, warm_up: 5, cycles: 10, growth_bytes_max: 8 * MIB });
}

#[test]
fn qemu_vms_leave_nothing_behind() {
    // The third start creates the file for the logs of older starts.
    assert_steady(Node::qemu(), &Plan { vms: 1, warm_up: 3, cycles: 5, growth_bytes_max: 8 * MIB });
}

mod soak {
    use super::*;

    /// The warm-up fills the ring of 16,384 events.
    #[test]
    fn ten_thousand_cycles_of_simulated_vms() {
        assert_steady(simulated(), &Plan { vms: 20, warm_up: 250, cycles: 500, growth_bytes_max: 8 * MIB });
    }

    /// Here bounded buffers are still filling, which accounts for about a third of the allowance.
    #[test]
    fn two_hundred_cycles_of_qemu() {
        assert_steady(Node::qemu(), &Plan { vms: 2, warm_up: 75, cycles: 100, growth_bytes_max: 4 * MIB });
    }
}
