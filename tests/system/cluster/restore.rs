//! Restoring a cluster from a backup. Other nodes can join it, although its log does not start at the first entry.

use super::lab::{Lab, NAMES, Node, await_convergence, await_voters, leader};
use crate::support::wait::wait_for;

/// Compacts the leader's log, so that the next node to connect receives a snapshot first.
fn compact_log(nodes: &[Node]) {
    wait_for("log compaction", || {
        let index = leader(nodes);
        let leader_node = nodes.iter().find(|node| node.index == index).unwrap();
        leader_node.write("vms/1/ctl", "set priority=7\n").unwrap();
        leader_node.write("vms/1/ctl", "set priority=3\n").unwrap();
        leader_node.write("ctl", "snapshot\n").unwrap();
        leader_node.request(&format!("nodes/{}/work", NAMES[leader_node.index]), "from=1\n").starts_with("snapshot ")
    });
}

fn seq(node: &Node) -> u64 {
    node.value("status", "seq").unwrap().parse().unwrap()
}

#[test]
fn members_and_workers_join_a_restored_cluster_by_snapshot() {
    let lab = Lab::new(5);
    let mut old = super::lab::cluster(&lab, 2);
    for n in 0..20 {
        old[n % 2].new_object("vms/new", &format!("name=vm-{n} image=tiny")).unwrap();
    }
    old[0].read("sync");
    old[0].write("vms/vm-3/ctl", "start\n").unwrap();
    assert_eq!(old[0].read("vms/vm-3/wait"), "running\n");
    let (backup, backup_seq) = (lab.dir().join("backup"), seq(&old[0]));
    std::fs::write(&backup, std::fs::read(old[0].path("backup")).unwrap()).unwrap();
    old.iter_mut().for_each(Node::kill);

    // Restore on another host.
    let mut first = Node::new(&lab, 2);
    let address = first.address();
    let output =
        first.blixard(&["cluster", "restore", backup.to_str().unwrap(), "--node", NAMES[2], "--advertise", &address]);
    assert!(output.contains("restored cluster 'lab'"), "{output}");
    first.start(&[]);
    assert!(seq(&first) > backup_seq, "sequence numbers continue");
    let mut nodes = vec![first];
    compact_log(&nodes);

    // A joining member receives a snapshot, and so does a worker.
    let mut second = Node::new(&lab, 3);
    second.join(&nodes[0]);
    nodes.push(second);
    await_voters(&nodes, 2);
    compact_log(&nodes);
    let mut worker = Node::new(&lab, 4);
    worker.join_as(&nodes[0], "worker");
    nodes.push(worker);
    await_convergence(&nodes);
    for node in &nodes {
        assert_eq!(node.read("vms/list").lines().count(), 21, "{}", node.read("vms/list"));
        assert_eq!(
            node.value("vms/vm-3/status", "state").unwrap(),
            "failed",
            "the fate of a running vm is unknown after a restore"
        );
        let list = node.read("nodes/list");
        assert!(list.lines().count() == 4 && !list.contains("alpha"), "{list}");
    }

    // The restored cluster works normally, including the worker.
    for index in 0..3 {
        let node = format!("image=tiny node={} name=new-{index}", NAMES[nodes[index].index]);
        let id = nodes[(index + 1) % 3].new_object("vms/new", &node).unwrap();
        nodes[index].read("sync");
        nodes[index].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
        assert_eq!(nodes[(index + 2) % 3].settled_state(&id), "running");
    }
    await_convergence(&nodes);

    // Certificates of the old cluster are rejected.
    let identity = old[0].data().join("ca/node.pem");
    let dial = format!("tls!{}!5640", nodes[0].address());
    let line = ["--at", &dial, "--identity", identity.to_str().unwrap(), "cat", "status"];
    let refused = old[0].command(&line).output().unwrap();
    assert!(!refused.status.success(), "{refused:?}");

    // The worker catches up even if the log was compacted while it was down.
    nodes[2].kill();
    compact_log(&nodes);
    nodes[2].start(&[]);
    await_convergence(&nodes);
}

/// Two of three nodes are lost permanently. The survivor has no leader, but its data directory is complete.
#[test]
fn last_surviving_node_can_seed_a_new_cluster() {
    let lab = Lab::new(3);
    let mut nodes = super::lab::cluster(&lab, 3);
    (0..10).for_each(|n| drop(nodes[n % 3].new_object("vms/new", &format!("name=vm-{n} image=tiny")).unwrap()));
    nodes[2].write("ctl", "snapshot\n").unwrap();
    nodes[2].new_object("vms/new", "name=last image=tiny").unwrap();
    await_convergence(&nodes);
    let running =
        nodes[2].command(&["cluster", "restore", nodes[2].data().to_str().unwrap(), "--check"]).output().unwrap();
    assert!(!running.status.success(), "the data directory is in use");
    let other = nodes[2].command(&["cluster", "restore", lab.dir().to_str().unwrap(), "--check"]).output().unwrap();
    assert!(String::from_utf8_lossy(&other.stderr).contains("there is no log in"), "{other:?}");
    nodes.iter_mut().for_each(Node::kill);
    let (data, old) = (nodes[2].data().to_owned(), lab.dir().join("old"));
    std::fs::rename(&data, &old).unwrap();
    let address = nodes[2].address();
    let output =
        nodes[2].blixard(&["cluster", "restore", old.to_str().unwrap(), "--node", NAMES[2], "--advertise", &address]);
    assert!(output.contains("restored cluster 'lab'"), "{output}");
    nodes[2].start(&[]);
    assert_eq!(nodes[2].read("vms/list").lines().count(), 12);
    assert_eq!(nodes[2].value("vms/last/status", "state").unwrap(), "defined");
    nodes[2].new_object("vms/new", "name=more image=tiny").unwrap();
}
