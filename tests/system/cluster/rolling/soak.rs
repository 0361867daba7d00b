//! A rolling upgrade from the real binary of the previous release, with running guests and jobs.

use super::{NEW_VM, check_users, write_users};
use crate::cluster::consistency::check_states;
use crate::cluster::jobs::{JobCleanup, final_state, start_job};
use crate::cluster::lab::{Lab, NAMES, Node, await_convergence, await_voters};
use crate::support::wait::wait_for;
use blixard::engine::state::ENTRY_FORMAT;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio_util::sync::CancellationToken;

const CURRENT: &str = env!("CARGO_BIN_EXE_blixard");

/// Kills the guests that a failed test leaves behind.
struct Guests(Vec<rustix::fd::OwnedFd>);

impl Guests {
    fn add(&mut self, pid: &str) {
        let pid = rustix::process::Pid::from_raw(pid.parse().unwrap()).unwrap();
        self.0.push(rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty()).unwrap());
    }
}

impl Drop for Guests {
    fn drop(&mut self) {
        for guest in &self.0 {
            let _already_gone = rustix::process::pidfd_send_signal(guest, rustix::process::Signal::KILL);
        }
    }
}

/// Three voters, set up by the previous release alone.
fn old_cluster(lab: &Lab, previous: &Path) -> Vec<Node> {
    let config = lab.dir().join("config.toml");
    // The lease outlasts a node's downtime, even on a loaded host.
    std::fs::write(&config, "[lease]\nlength = \"120s\"\n").unwrap();
    let mut nodes: Vec<Node> = (0..3).map(|index| Node::new(lab, index)).collect();
    for node in &mut nodes {
        (node.program, node.hypervisor) = (previous.to_owned(), "qemu");
        node.flags = vec!["--config".to_owned(), config.to_str().unwrap().to_owned()];
    }
    let (first, others) = nodes.split_first_mut().unwrap();
    let mut init = Command::new(previous);
    init.args(["cluster", "init", "lab", "--node", NAMES[0], "--advertise", &first.address(), "--data"]);
    assert!(init.arg(first.data()).output().unwrap().status.success());
    first.start(&[]);
    others.iter_mut().for_each(|node| node.join(first));
    await_voters(&nodes, 3);
    nodes
}

/// Starts a VM on `node`, named after it, and sets a shell variable that a reboot would lose.
fn start_guest(node: &Node, attributes: &str, guests: &mut Guests) {
    let name = NAMES[node.index];
    let id =
        node.new_object("vms/new", &format!("name={name} image=tiny memory=128M node={name} {attributes}")).unwrap();
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.settled_state(&id), "running");
    guests.add(&node.value(&format!("vms/{id}/status"), "pid").unwrap());
    wait_for("the guest", || node.read(&format!("vms/{id}/log")).contains("blixard: ready"));
    node.type_at_console(&format!("vms/{id}/console"), "kept=42; echo set-$kept\n", "set-42");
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

#[test]
fn the_previous_release_is_upgraded_node_by_node_and_no_guest_restarts() {
    let previous = std::env::var_os("BLIXARD_PREVIOUS").map(PathBuf::from);
    let previous = previous.expect("BLIXARD_PREVIOUS must name the previous release's binary: see setup/build-release");
    let current = Path::new(CURRENT);
    let lab = Lab::new(3);
    let (_cleanup, mut guests) = (JobCleanup::new(&lab), Guests(Vec::new()));
    let mut nodes = old_cluster(&lab, &previous);
    assert_eq!(nodes[0].value("version", "entry-format"), Some((ENTRY_FORMAT - 1).to_string()));
    for (node, attributes) in nodes.iter().zip(["", "disk=64M", "ha=restart"]) {
        start_guest(node, attributes, &mut guests);
    }
    let job = |node: &Node| format!("cmd='echo begun; cat' in=open node={}", NAMES[node.index]);
    let jobs: Vec<String> = nodes.iter().map(|node| start_job(node, node, &job(node), "begun")).collect();
    let identities = guest_identities(&nodes[0]);

    // The first node is also rolled back once, which is allowed until the last one is upgraded.
    let rounds = [(0, current), (0, &previous), (0, current), (1, current), (2, current)];
    let mut acknowledged = Vec::new();
    for (round, (index, program)) in rounds.into_iter().enumerate() {
        assert!(nodes.iter().all(|node| node.write("vms/new", NEW_VM).is_err()));
        acknowledged.extend(replace(&mut nodes, index, program, round));
        await_convergence(&nodes);
        assert_eq!(guest_identities(&nodes[index]), identities, "round {round}");
    }
    nodes[0].write("vms/new", NEW_VM).unwrap();

    nodes[2].stop();
    nodes[2].program = previous;
    let refusal = nodes[2].start_error(&[]);
    // The previous release's wording.
    assert!(refusal.contains("is another version's"), "{refusal}");
    nodes[2].program = current.to_owned();
    nodes[2].start(&[]);
    check_states(&lab, &nodes);

    for (node, job) in nodes.iter().zip(&jobs) {
        let name = NAMES[node.index];
        assert_eq!(guest_identities(node), identities);
        assert_eq!(node.value(&format!("nodes/{name}/status"), "raft-id"), Some((node.index + 1).to_string()));
        check_users(node, &acknowledged);
        node.type_at_console(&format!("vms/{name}/console"), "echo still-$kept\n", "still-42");
        node.write(&format!("jobs/{job}/in"), "upgraded\n").unwrap();
        node.write(&format!("jobs/{job}/ctl"), "go\n").unwrap();
        assert_eq!(final_state(node, job), "succeeded");
        assert_eq!(node.read(&format!("jobs/{job}/out")), "begun\nupgraded\n");
        assert_eq!(node.value(&format!("jobs/{job}/status"), "attempt").unwrap(), "1");
    }
    for node in &nodes {
        node.write(&format!("vms/{}/ctl", NAMES[node.index]), "kill\n").unwrap();
        assert_eq!(node.settled_state(NAMES[node.index]), "stopped");
    }
    nodes.iter_mut().for_each(Node::stop);
}
