//! A rolling upgrade from the real binary of the last release, `BLIXARD_PREVIOUS`, with running guests and jobs.

use super::{assert_rules, check_users, write_users};
use crate::cluster::consistency::check_states;
use crate::cluster::guest::migration::workload::Workload;
use crate::cluster::jobs::{JobCleanup, final_state, start_job};
use crate::cluster::lab::{Lab, NAMES, Node, await_convergence, await_voters, leader};
use crate::cluster::processes::Leftovers;
use crate::support::wait::wait_for;
use blixard::engine::state::ENTRY_FORMAT;
use blixard::engine::state::rules::RULES_SERVED_MIN;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio_util::sync::CancellationToken;

const CURRENT: &str = env!("CARGO_BIN_EXE_blixard");
/// A leader chooses its successor by the length of its log, so some restarts keep the leadership within one release.
const RESTARTS_MAX: usize = 20;

#[test]
fn the_last_release_is_upgraded_node_by_node_and_no_guest_restarts() {
    let previous = std::env::var_os("BLIXARD_PREVIOUS").map(PathBuf::from);
    let previous =
        previous.expect("BLIXARD_PREVIOUS must name the previous release's binary: see tests/tools/build-release");
    let current = Path::new(CURRENT);
    let lab = Lab::new(3);
    let _cleanup = JobCleanup::new(&lab);
    // Dropped after the nodes, which would restart the guests that it kills.
    let _leftovers;
    let mut nodes = old_cluster(&lab, &previous);
    _leftovers = Leftovers::of(&nodes);
    assert_rules(&nodes, RULES_SERVED_MIN);
    for (node, attributes) in nodes.iter().zip(["", "disk=64M", "ha=restart"]) {
        start_guest(node, attributes);
    }
    let job = |node: &Node| format!("cmd='echo begun; cat' in=open node={}", NAMES[node.index]);
    let jobs: Vec<String> = nodes.iter().map(|node| start_job(node, node, &job(node), "begun")).collect();
    let identities = guest_identities(&nodes[0]);

    // The first node is also rolled back once, which is allowed until the last one is upgraded.
    let rounds = [(0, current), (0, &previous), (0, current), (1, current), (2, current)];
    let mut acknowledged = Vec::new();
    for (round, (index, program)) in rounds.into_iter().enumerate() {
        assert_rules(&nodes, RULES_SERVED_MIN);
        acknowledged.extend(replace(&mut nodes, index, program, round));
        // Only alpha is new. The rollback that follows has to read everything that it stores here.
        if round == 0 {
            replicate(&mut nodes, 1, 0);
            replicate(&mut nodes, 0, 1);
            migrate_and_return(&lab, &nodes[1], &nodes[0]);
        }
        // Only gamma is old.
        if round == 3 {
            acknowledged.extend(pass_leadership_both_ways(&mut nodes, rounds.len()));
        }
        await_convergence(&nodes);
        assert_eq!(guest_identities(&nodes[index]), identities, "round {round}");
    }
    assert_rules(&nodes, ENTRY_FORMAT);
    assert_rollback_is_refused(&mut nodes[2], &previous);

    for (node, job) in nodes.iter().zip(&jobs) {
        assert_eq!(guest_identities(node), identities);
        check_users(node, &acknowledged);
        check_survivors(node, job);
    }
    // Releases word a placement's reason differently, and a node keeps the text that it stored. A start replaces it.
    for node in &nodes {
        let name = NAMES[node.index];
        kill_guest(node, name);
        node.blixard(&["start", name]);
        kill_guest(node, name);
    }
    check_states(&lab, &nodes);
    nodes.iter_mut().for_each(Node::stop);
}

/// Three voters, set up by the previous release alone.
fn old_cluster(lab: &Lab, previous: &Path) -> Vec<Node> {
    let config = lab.dir().join("config.toml");
    // The lease outlasts a node's downtime, even on a loaded host.
    std::fs::write(&config, "[lease]\nlength = \"120s\"\n[limits]\nlog_keep = 1000\n").unwrap();
    let mut nodes: Vec<Node> = (0..3).map(|index| Node::new(lab, index)).collect();
    for node in &mut nodes {
        (node.program, node.hypervisor) = (previous.to_owned(), "qemu");
        node.flags = vec!["--config".to_owned(), config.to_str().unwrap().to_owned()];
    }
    let (first, others) = nodes.split_first_mut().unwrap();
    first.bootstrap_with(previous);
    others.iter_mut().for_each(|node| node.join(first));
    await_voters(&nodes, 3);
    nodes
}

/// Starts a VM on `node`, named after it, and sets a shell variable that a reboot would lose.
fn start_guest(node: &Node, attributes: &str) {
    let name = NAMES[node.index];
    let id =
        node.new_object("vms/new", &format!("name={name} image=tiny memory=128M node={name} {attributes}")).unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.settled_state(&id), "running");
    wait_for("the guest", || node.read(&format!("vms/{id}/log")).contains("blixard: ready"));
    node.type_at_console(&format!("vms/{id}/console"), "kept=42; echo set-$kept\n", "set-42");
}

fn kill_guest(node: &Node, name: &str) {
    node.write(&format!("vms/{name}/ctl"), "kill\n").unwrap();
    assert_eq!(node.settled_state(name), "stopped");
}

/// The state, generation and pid of each VM.
fn guest_identities(node: &Node) -> Vec<[Option<String>; 3]> {
    node.read("sync");
    let identity = |name| ["state", "generation", "pid"].map(|key| node.value(&format!("vms/{name}/status"), key));
    NAMES[..3].iter().map(identity).collect()
}

/// Restarts one node with another program while the others take writes. Returns the acknowledged users.
fn replace(nodes: &mut [Node], index: usize, program: &Path, round: usize) -> Vec<String> {
    let (stop, count) = (CancellationToken::new(), AtomicUsize::new(0));
    let await_writes = || {
        let so_far = count.load(Ordering::Relaxed);
        wait_for("more writes", || count.load(Ordering::Relaxed) > so_far + 10);
    };
    let (before, rest) = nodes.split_at_mut(index);
    let (replaced, after) = rest.split_first_mut().unwrap();
    std::thread::scope(|scope| {
        let writing = stop.drop_guard_ref();
        let write = |node: &Node| write_users(node, &format!("round-{round}-{}", NAMES[node.index]), &stop, &count);
        let writers: Vec<_> = before.iter().chain(after.iter()).map(|node| scope.spawn(move || write(node))).collect();
        await_writes();
        replaced.stop();
        await_writes();
        replaced.program = program.to_owned();
        replaced.start(&[]);
        await_writes();
        drop(writing);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    })
}

/// Restarts the leader under writes until each release has handed over to the other. Returns the acknowledged users.
fn pass_leadership_both_ways(nodes: &mut [Node], first_round: usize) -> Vec<String> {
    let mut acknowledged = Vec::new();
    let mut handed_over = BTreeSet::new();
    for round in first_round..first_round + RESTARTS_MAX {
        await_convergence(nodes);
        let index = leader(nodes);
        let program = nodes[index].program.clone();
        acknowledged.extend(replace(nodes, index, &program, round));
        if nodes[leader(nodes)].program != program {
            handed_over.insert(program);
        }
        if handed_over.len() == 2 {
            return acknowledged;
        }
    }
    panic!("in {RESTARTS_MAX} restarts of the leader, only {handed_over:?} handed over to the other release");
}

/// Makes node `from` the leader, with the vote of node `to`, and has it send `to` a snapshot and then entries.
fn replicate(nodes: &mut [Node], from: usize, to: usize) {
    let third = 3 - from - to;
    nodes[to].stop();
    compact_log(&nodes[from]);
    // Of the two nodes that run next, only `from` has a log that can win an election. Its restart forces one.
    nodes[from].stop();
    nodes[third].stop();
    nodes[from].spawn(&[]);
    nodes[to].start(&[]);
    nodes[from].await_ready();
    for index in [from, to] {
        wait_for("a write that both releases commit", || nodes[index].accepts_write(&format!("led-{from}-{index}")));
    }
    nodes[to].read("sync");
    assert_eq!(leader(nodes), from);
    nodes[third].start(&[]);
    await_convergence(nodes);
}

/// Writes until the node's log has dropped an entry that follows all present ones.
fn compact_log(node: &Node) {
    let name = NAMES[node.index];
    wait_for("a leader", || node.accepts_write(&format!("compacted-{name}")));
    let vm = node.new_object("vms/new", "image=tiny").unwrap();
    let request = format!("from={}\n", node.value("status", "seq").unwrap());
    wait_for("log compaction", || {
        for priority in [3, 7].repeat(100) {
            node.write(&format!("vms/{vm}/ctl"), &format!("set priority={priority}\n")).unwrap();
        }
        node.write("ctl", "snapshot\n").unwrap();
        node.request(&format!("nodes/{name}/work"), &request).starts_with("snapshot ")
    });
}

/// Boots a guest on `old` and migrates it to `new` and back. It checks its memory and every acknowledged disk write,
/// over a connection that a reboot would break.
fn migrate_and_return(lab: &Lab, old: &Node, new: &Node) {
    let ctl = |line: &str| assert!(old.write("vms/web/ctl", &format!("{line}\n")).is_ok(), "{}", old.read("err"));
    old.new_object("vms/new", &format!("name=web image=tiny memory=128M disk=32M node={}", NAMES[old.index])).unwrap();
    ctl("start");
    let workload = Workload::start(lab, old);
    ctl("set node=");
    for target in [new, old] {
        let name = NAMES[target.index];
        ctl(&format!("migrate node={name}"));
        assert_eq!(target.settled_state("web"), "running");
        let status = |key| target.value("vms/web/status", key).unwrap_or_default();
        assert_eq!(["node", "generation", "migration-error"].map(status), [name, "1", ""]);
        workload.check();
    }
    kill_guest(old, "web");
}

fn assert_rollback_is_refused(node: &mut Node, previous: &Path) {
    node.read("sync");
    node.stop();
    node.program = previous.to_owned();
    let refusal = node.start_error(&[]);
    assert!(refusal.contains("has format"), "{refusal}");
    node.program = CURRENT.into();
    node.start(&[]);
}

/// Checks that the node still has the Raft id, the guest and the job that it had before the upgrade.
fn check_survivors(node: &Node, job: &str) {
    let name = NAMES[node.index];
    assert_eq!(node.value(&format!("nodes/{name}/status"), "raft-id"), Some((node.index + 1).to_string()));
    node.type_at_console(&format!("vms/{name}/console"), "echo still-$kept\n", "still-42");
    node.write(&format!("jobs/{job}/in"), "upgraded\n").unwrap();
    node.write(&format!("jobs/{job}/ctl"), "go\n").unwrap();
    assert_eq!(final_state(node, job), "succeeded");
    assert_eq!(node.read(&format!("jobs/{job}/out")), "begun\nupgraded\n");
    assert_eq!(node.value(&format!("jobs/{job}/status"), "attempt").unwrap(), "1");
}
