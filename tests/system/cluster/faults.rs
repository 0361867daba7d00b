//! Crashes and partitions: no acknowledged write is lost or duplicated, and unknown outcomes are reported as unknown.

use super::clients::{Writers, check_jobs, write_jobs};
use super::lab::{Lab, NAMES, Node, await_convergence, cluster, leader};
use crate::support::wait::wait_for;
use rustix::process::Signal;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

/// Only writes in flight during a kill may have an unknown outcome.
#[test]
fn killing_the_leader_loses_no_write() {
    const KILLS: usize = 4;
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let writers = Writers::start(&nodes);
    for _ in 0..KILLS {
        writers.await_more(5, &[0, 1, 2]);
        let leader_index = leader(&nodes);
        nodes[leader_index].kill();
        writers.await_more(15, &[(leader_index + 1) % 3, (leader_index + 2) % 3]);
        nodes[leader_index].start(&[]);
    }
    writers.await_more(5, &[0, 1, 2]);
    let records = writers.finish();
    let unknown: usize = records.iter().map(|record| record.unknown.len()).sum();
    assert!(unknown <= KILLS * nodes.len(), "{unknown} writes of unknown outcome, more than were in flight");
    check_jobs(&nodes, &records);
}

/// Asserts that a read forwarded to a just-partitioned node fails with EHOSTDOWN. The connection was healthy, and the
/// node has not been declared lost yet.
fn assert_host_down(node: &Node, path: &str) {
    let (path, (sender, receiver)) = (node.path(path), std::sync::mpsc::channel());
    std::thread::spawn(move || sender.send(std::fs::read(path)));
    let read =
        receiver.recv_timeout(Duration::from_secs(30)).expect("the read returns although the owner is unreachable");
    let error = read.unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::HOSTDOWN.raw_os_error()), "{error}");
}

#[test]
fn partitioned_node_reports_no_quorum_and_serves_reads() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    nodes[0].new_object("vms/new", "name=seen image=tiny").unwrap();
    let isolated = leader(&nodes);
    let others = [(isolated + 1) % 3, (isolated + 2) % 3];
    let vm_id = nodes[0].new_object("vms/new", &format!("name=there image=tiny node={}", NAMES[isolated])).unwrap();
    nodes[0].write("vms/there/ctl", "start\n").unwrap();
    assert_eq!(nodes[others[0]].settled_state(&vm_id), "running");
    nodes[others[0]].read("vms/there/log");
    await_convergence(&nodes);
    lab.partition(&[isolated]);
    assert_host_down(&nodes[others[0]], "vms/there/log");
    wait_for("the node to notice the lost quorum", || nodes[isolated].value("status", "quorum").unwrap() == "no");
    assert_eq!(nodes[isolated].value("vms/seen/status", "state").unwrap(), "defined", "reads still work");
    let refused = nodes[isolated].write("users/new", "name=minority\n").unwrap_err();
    let errno = refused.raw_os_error();
    let expected = [rustix::io::Errno::AGAIN, rustix::io::Errno::TIMEDOUT].map(|e| Some(e.raw_os_error()));
    assert!(expected.contains(&errno), "{refused}");
    assert!(nodes[isolated].try_read("sync").is_err(), "sync needs a quorum");
    // Go opens every file non-blocking and would never get a poll(2) wakeup after EAGAIN. Python repeats the write on
    // close.
    let flags = i32::try_from(rustix::fs::OFlags::NONBLOCK.bits()).unwrap();
    let file = std::fs::File::options().write(true).custom_flags(flags).open(nodes[isolated].path("users/new"));
    let mut file = file.unwrap();
    let [first, second] = [(); 2].map(|()| file.write(b"name=twice\n").unwrap_err().raw_os_error());
    let nonblocking_errors = [rustix::io::Errno::BUSY, rustix::io::Errno::TIMEDOUT].map(|e| Some(e.raw_os_error()));
    assert!(nonblocking_errors.contains(&first) && first == second, "{first:?} {second:?}");
    wait_for("another leader", || nodes[others[0]].accepts_write("majority"));
    wait_for("a quorum", || nodes[others[1]].value("status", "quorum").unwrap() == "yes");
    lab.heal();
    wait_for("the node to recover", || {
        nodes[isolated].value("status", "quorum").unwrap() == "yes" && nodes[isolated].try_read("sync").is_ok()
    });
    assert!(nodes[isolated].read("users/list").contains("majority"));
    await_convergence(&nodes);
}

#[test]
fn one_way_partition_does_not_block_other_nodes() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let leader_index = leader(&nodes);
    let (deaf, other) = ((leader_index + 1) % 3, (leader_index + 2) % 3);
    let mut records = Vec::new();
    for pair in [(leader_index, deaf), (deaf, leader_index)] {
        lab.drop_traffic(&[pair]);
        let outcomes = write_jobs(&nodes[other], &format!("w{}{}", pair.0, pair.1), 10);
        assert!(!outcomes.acknowledged.is_empty());
        lab.heal();
        wait_for("all nodes to recover", || nodes.iter().all(|node| node.try_read("sync").is_ok()));
        records.push(outcomes);
        check_jobs(&nodes, &records);
    }
}

#[test]
fn the_leadership_moves_away_from_a_broken_link_and_from_a_firewall() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let first = leader(&nodes);
    let (cut_off, middle) = ((first + 1) % 3, (first + 2) % 3);
    let await_writes = |round: &str| {
        for index in [first, cut_off] {
            wait_for(round, || nodes[index].accepts_write(&format!("{round}{index}")));
        }
    };
    lab.drop_traffic(&[(first, cut_off), (cut_off, first)]);
    await_writes("link");
    lab.drop_inbound(middle);
    await_writes("firewall");
    lab.heal();
    await_convergence(&nodes);
}

#[test]
fn frozen_leader_catches_up() {
    freeze_leader(Duration::ZERO);
}

/// Freezes the leader for at least `min_duration` while the others continue.
fn freeze_leader(min_duration: Duration) {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let leader_index = leader(&nodes);
    let other = (leader_index + 1) % 3;
    let started = Instant::now();
    nodes[leader_index].signal(Signal::STOP);
    wait_for("another leader", || nodes[other].accepts_write("meanwhile"));
    let outcomes = write_jobs(&nodes[other], "s", 50);
    std::thread::sleep(min_duration.saturating_sub(started.elapsed()));
    nodes[leader_index].signal(Signal::CONT);
    wait_for("the node to recover", || nodes[leader_index].try_read("sync").is_ok());
    assert!(nodes[leader_index].read("users/list").contains("meanwhile"));
    check_jobs(&nodes, &[outcomes]);
}

mod slow {
    use super::*;

    /// A client that saw an unknown outcome or a rejection may have repeated the write elsewhere before the partition
    /// heals.
    #[test]
    fn failed_writes_do_not_apply_after_the_partition_heals() {
        let lab = Lab::new(3);
        let nodes = cluster(&lab, 3);
        let isolated = (leader(&nodes) + 1) % 3;
        lab.partition(&[isolated]);
        let write = |name: &str| nodes[isolated].write("users/new", &format!("name={name}\n"));
        std::thread::scope(|scope| {
            let tried = ["first", "second", "third"].map(|name| scope.spawn(move || write(name)));
            tried.into_iter().for_each(|tried| drop(tried.join().unwrap().unwrap_err()));
        });
        assert_eq!(nodes[isolated].value("status", "quorum").unwrap(), "no");
        lab.heal();
        wait_for("the node to recover", || write("later").is_ok());
        await_convergence(&nodes);
        let list = nodes[isolated].read("users/list");
        assert!(!["first", "second", "third"].iter().any(|name| list.contains(name)), "{list}");
    }
}

/// The long forms: a minute's freeze, and a thousand acknowledged writes under random faults.
mod soak {
    use super::*;
    use crate::cluster::consistency::check_states;
    use crate::support::random::Random;

    /// Longer than any lease and than TCP's retransmission timeout.
    #[test]
    fn leader_frozen_for_a_minute_catches_up() {
        freeze_leader(Duration::from_secs(60));
    }

    #[derive(Debug, Clone, Copy)]
    enum Fault {
        Killed,
        Frozen,
        Partitioned,
        /// Its packets to one other node are dropped.
        OneWayPartition,
        /// Repeatedly partitioned and reconnected.
        Flapping,
    }

    const FAULTS: [Fault; 5] =
        [Fault::Killed, Fault::Frozen, Fault::Partitioned, Fault::OneWayPartition, Fault::Flapping];

    /// Injects a fault for `duration`, then undoes it.
    fn inject(lab: &Lab, node: &mut Node, fault: Fault, duration: Duration) {
        let started = Instant::now();
        match fault {
            Fault::Killed => node.kill(),
            Fault::Frozen => node.signal(Signal::STOP),
            Fault::Partitioned => lab.partition(&[node.index]),
            Fault::OneWayPartition => lab.drop_traffic(&[(node.index, (node.index + 1) % 3)]),
            Fault::Flapping => {
                while started.elapsed() < duration {
                    lab.partition(&[node.index]);
                    std::thread::sleep(Duration::from_millis(400));
                    lab.heal();
                    std::thread::sleep(Duration::from_millis(300));
                }
            }
        }
        std::thread::sleep(duration.saturating_sub(started.elapsed()));
        match fault {
            Fault::Killed => node.start(&[]),
            Fault::Frozen => node.signal(Signal::CONT),
            Fault::Partitioned | Fault::OneWayPartition | Fault::Flapping => lab.heal(),
        }
    }

    /// A client writes through each node throughout, including the faulty one.
    #[test]
    fn a_thousand_acknowledged_writes_under_random_faults() {
        let lab = Lab::new(3);
        let mut nodes = cluster(&lab, 3);
        let mut random = Random::seeded();
        let writers = Writers::start(&nodes);
        writers.await_more(5, &[0, 1, 2]);
        for round in 1.. {
            let victim = random.index(nodes.len());
            // Occasionally exceed the write timeout of ten seconds.
            let duration_ms = if random.below(8) == 0 { 12_000 } else { 200 + random.below(1_800) };
            let fault = FAULTS[round % FAULTS.len()];
            println!("{round}: {} {fault:?} for {duration_ms} ms", NAMES[victim]);
            inject(&lab, &mut nodes[victim], fault, Duration::from_millis(duration_ms));
            writers.await_more(5, &[0, 1, 2]);
            let acknowledged = writers.acknowledged();
            if acknowledged >= 1_000 && round >= 2 * FAULTS.len() {
                break;
            }
            assert!(round < 60, "{acknowledged} acknowledged after {round} rounds");
        }
        check_jobs(&nodes, &writers.finish());
        check_states(&lab, &nodes);
    }
}
