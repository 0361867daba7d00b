//! Snapshot catch-up: a node that was down for longer than the log is retained recovers on its own.

use super::consistency::check_states;
use super::lab::{Lab, NAMES, Node, await_convergence, await_voters, cluster_with_config, leader};
use crate::support::wait::wait_for;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Three voters whose logs retain `commits` commits.
fn cluster_with_retention(lab: &Lab, commits: u64) -> Vec<Node> {
    cluster_with_config(&format!("[limits]\nlog_keep = {commits}\n"), "simulated", lab, 3)
}

/// Concurrent writers per node. They share commits through group commit.
const WRITERS: usize = 4;

/// Writes through `nodes` for at least `min_duration` and until `writes` writes are acknowledged. Returns the
/// acknowledged count.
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
                    // Alternate the value so that every write changes the state.
                    let written = node.write(&path, &format!("set cpus={}\n", 1 + n % 2));
                    acknowledged.fetch_add(u64::from(written.is_ok()), Ordering::Relaxed);
                }
            });
        }
        let timed_out = || started.elapsed() > 3 * min_duration + Duration::from_secs(300);
        while (started.elapsed() < min_duration || acknowledged.load(Ordering::Relaxed) < writes) && !timed_out() {
            std::thread::sleep(Duration::from_millis(100));
        }
        // Stop the writers even after a timeout, because the scope joins them.
        stop.store(true, Ordering::Relaxed);
    });
    let acknowledged = acknowledged.into_inner();
    assert!(acknowledged >= writes, "too few writes: {acknowledged}");
    acknowledged
}

/// Makes a node compact its log up to its newest snapshots.
fn compact_log(node: &Node) {
    let expand = |path: &str| path.replace("NAME", NAMES[node.index]);
    wait_for("log compaction", || {
        for priority in [3, 7] {
            let written = node.write(&expand("vms/of-NAME-1/ctl"), &format!("set priority={priority}\n"));
            assert!(written.is_ok(), "{}", node.read("err"));
        }
        node.write("ctl", "snapshot\n").unwrap();
        node.request(&expand("nodes/NAME/work"), "from=1\n").starts_with("snapshot ")
    });
}

/// Kills a follower, writes through the others, and restarts it.
fn check_catch_up(keep: u64, min_duration: Duration) {
    let lab = Lab::new(3);
    let mut nodes = cluster_with_retention(&lab, keep);
    let follower = (leader(&nodes) + 1) % 3;
    let status = format!("nodes/{}/status", NAMES[follower]);
    let old_raft_id = nodes[follower].value(&status, "raft-id").unwrap();
    nodes[follower].kill();
    let others: Vec<&Node> = nodes.iter().filter(|node| node.index != follower).collect();
    // In the worst case all writers share every commit.
    let acknowledged = write_through(&others, min_duration, keep * (2 * WRITERS as u64 + 1));
    others.iter().for_each(|node| compact_log(node));
    let started = Instant::now();
    nodes[follower].start(&[]);
    wait_for("the follower to recover", || nodes[follower].try_read("sync").is_ok());
    await_convergence(&nodes);
    await_voters(&nodes, 3);
    let elapsed = started.elapsed();
    println!("{acknowledged} writes during the outage; recovered in {elapsed:?}");
    let feed_start = nodes[follower].request(&format!("nodes/{}/work", NAMES[follower]), "from=1\n");
    assert!(feed_start.starts_with("snapshot "), "the log was not compacted, so no snapshot was needed: {feed_start}");
    assert_eq!(nodes[follower].value(&status, "raft-id").unwrap(), old_raft_id, "the Raft id is unchanged");
    assert!(nodes[follower].write("users/new", "name=after\n").is_ok(), "the follower accepts writes");
    check_states(&lab, &nodes);
}

mod soak {
    use super::*;

    #[test]
    fn follower_behind_the_compacted_log_gets_a_snapshot() {
        check_catch_up(1_000, Duration::ZERO);
    }

    /// About seven minutes.
    #[test]
    fn follower_catches_up_after_five_minutes_of_load() {
        check_catch_up(10_000, Duration::from_secs(300));
    }
}
