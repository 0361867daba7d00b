//! A node that was away for longer than the log is kept comes back by itself, with a snapshot of what the others have.

use super::lab::{Lab, NAMES, Node, await_same, await_voters, cluster_with, leader, until};
use super::states::check_states;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Three voters that keep so many commits.
fn cluster_that_keeps(lab: &Lab, commits: u64) -> Vec<Node> {
    cluster_with(&format!("[limits]\nlog_keep = {commits}\n"), "simulated", lab, 3)
}

/// Who writes through a node: together they share what each commit costs.
const WRITERS: usize = 4;

/// Writes through these nodes, for so long and so many times in all: how many were acknowledged.
fn write_through(nodes: &[&Node], least: Duration, writes: u64) -> u64 {
    let (begun, acknowledged, stop) = (Instant::now(), AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for (node, nth) in nodes.iter().flat_map(|node| (1..=WRITERS).map(move |nth| (node, nth))) {
            let (acknowledged, stop) = (&acknowledged, &stop);
            scope.spawn(move || {
                let name = format!("of-{}-{nth}", NAMES[node.at]);
                node.new_object("vms/new", &format!("name={name} image=tiny")).unwrap();
                let path = format!("vms/{name}/ctl");
                for n in 0_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    // Each changes something.
                    let written = node.write(&path, &format!("set cpus={}\n", 1 + n % 2));
                    acknowledged.fetch_add(u64::from(written.is_ok()), Ordering::Relaxed);
                }
            });
        }
        let is_late = || begun.elapsed() > 3 * least + Duration::from_secs(300);
        while (begun.elapsed() < least || acknowledged.load(Ordering::Relaxed) < writes) && !is_late() {
            std::thread::sleep(Duration::from_millis(100));
        }
        // Whatever came of it: the writers are waited for.
        stop.store(true, Ordering::Relaxed);
    });
    let acknowledged = acknowledged.into_inner();
    assert!(acknowledged >= writes, "too few writes: {acknowledged}");
    acknowledged
}

/// Has a node forget what its log has before its newest snapshots.
fn cut_log(node: &Node) {
    let of = |path: &str| path.replace("NAME", NAMES[node.at]);
    until("a log that is cut", || {
        for priority in [3, 7] {
            let written = node.write(&of("vms/of-NAME-1/ctl"), &format!("set priority={priority}\n"));
            assert!(written.is_ok(), "{}", node.read("err"));
        }
        node.write("ctl", "snapshot\n").unwrap();
        node.answer(&of("nodes/NAME/work"), "from=1\n").starts_with("snapshot ")
    });
}

/// A follower ends, the others go on, and it is started again.
fn away(keep: u64, least: Duration) {
    let lab = Lab::new(3);
    let mut nodes = cluster_that_keeps(&lab, keep);
    let follower = (leader(&nodes) + 1) % 3;
    let status = format!("nodes/{}/status", NAMES[follower]);
    let raft_was = nodes[follower].value(&status, "raft-id").unwrap();
    nodes[follower].kill();
    let others: Vec<&Node> = nodes.iter().filter(|node| node.at != follower).collect();
    // All that write may share each commit.
    let acknowledged = write_through(&others, least, keep * (2 * WRITERS as u64 + 1));
    others.iter().for_each(|node| cut_log(node));
    let begun = Instant::now();
    nodes[follower].start(&[]);
    until("that it is back", || nodes[follower].try_read("sync").is_ok());
    await_same(&nodes);
    await_voters(&nodes, 3);
    let took = begun.elapsed();
    println!("{acknowledged} writes meanwhile; back after {took:?}");
    let begins = nodes[follower].answer(&format!("nodes/{}/work", NAMES[follower]), "from=1\n");
    assert!(begins.starts_with("snapshot "), "the log had everything: nothing was tested: {begins}");
    assert_eq!(nodes[follower].value(&status, "raft-id").unwrap(), raft_was, "it is who it was");
    assert!(nodes[follower].write("users/new", "name=after\n").is_ok(), "it takes part");
    check_states(&lab, &nodes);
}

mod slow {
    use super::*;

    #[test]
    fn who_needs_what_the_log_has_no_more_gets_a_snapshot() {
        away(1_000, Duration::ZERO);
    }
}

/// The long form: seven minutes.
mod soak {
    use super::*;

    #[test]
    fn five_minutes_under_load() {
        away(10_000, Duration::from_secs(300));
    }
}
