//! A node that was away for longer than the log is kept comes back by itself, with a snapshot of what the others have.

use super::lab::{Lab, NAMES, Node, await_convergence, await_voters, cluster_with_config, leader, wait_for};
use super::states::check_states;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Three voters that keep so many commits.
fn cluster_with_retention(lab: &Lab, commits: u64) -> Vec<Node> {
    cluster_with_config(&format!("[limits]\nlog_keep = {commits}\n"), "simulated", lab, 3)
}

/// Who writes through a node: together they share what each commit costs.
const WRITERS: usize = 4;

/// Writes through these nodes, for so long and so many times in all: how many were acknowledged.
fn write_through(nodes: &[&Node], min_duration: Duration, writes: u64) -> u64 {
    let (started, acknowledged, stop) = (Instant::now(), AtomicU64::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        for (node, index) in nodes.iter().flat_map(|node| (1..=WRITERS).map(move |index| (node, index))) {
            let (acknowledged, stop) = (&acknowledged, &stop);
            scope.spawn(move || {
                let name = format!("of-{}-{index}", NAMES[node.index]);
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
        let timed_out = || started.elapsed() > 3 * min_duration + Duration::from_secs(300);
        while (started.elapsed() < min_duration || acknowledged.load(Ordering::Relaxed) < writes) && !timed_out() {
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
fn compact_log(node: &Node) {
    let expand = |path: &str| path.replace("NAME", NAMES[node.index]);
    wait_for("a log that is cut", || {
        for priority in [3, 7] {
            let written = node.write(&expand("vms/of-NAME-1/ctl"), &format!("set priority={priority}\n"));
            assert!(written.is_ok(), "{}", node.read("err"));
        }
        node.write("ctl", "snapshot\n").unwrap();
        node.request(&expand("nodes/NAME/work"), "from=1\n").starts_with("snapshot ")
    });
}

/// A follower ends, the others go on, and it is started again.
fn check_catch_up(keep: u64, min_duration: Duration) {
    let lab = Lab::new(3);
    let mut nodes = cluster_with_retention(&lab, keep);
    let follower = (leader(&nodes) + 1) % 3;
    let status = format!("nodes/{}/status", NAMES[follower]);
    let old_raft_id = nodes[follower].value(&status, "raft-id").unwrap();
    nodes[follower].kill();
    let others: Vec<&Node> = nodes.iter().filter(|node| node.index != follower).collect();
    // All that write may share each commit.
    let acknowledged = write_through(&others, min_duration, keep * (2 * WRITERS as u64 + 1));
    others.iter().for_each(|node| compact_log(node));
    let started = Instant::now();
    nodes[follower].start(&[]);
    wait_for("that it is back", || nodes[follower].try_read("sync").is_ok());
    await_convergence(&nodes);
    await_voters(&nodes, 3);
    let elapsed = started.elapsed();
    println!("{acknowledged} writes meanwhile; back after {elapsed:?}");
    let feed_start = nodes[follower].request(&format!("nodes/{}/work", NAMES[follower]), "from=1\n");
    assert!(feed_start.starts_with("snapshot "), "the log had everything: nothing was tested: {feed_start}");
    assert_eq!(nodes[follower].value(&status, "raft-id").unwrap(), old_raft_id, "it is who it was");
    assert!(nodes[follower].write("users/new", "name=after\n").is_ok(), "it takes part");
    check_states(&lab, &nodes);
}

mod slow {
    use super::*;

    #[test]
    fn follower_behind_the_compacted_log_gets_a_snapshot() {
        check_catch_up(1_000, Duration::ZERO);
    }
}

/// The long form: seven minutes.
mod soak {
    use super::*;

    #[test]
    fn follower_catches_up_after_five_minutes_of_load() {
        check_catch_up(10_000, Duration::from_secs(300));
    }
}
