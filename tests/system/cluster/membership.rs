//! Membership changes: removal, rejoining after a lost store, and changes rejected because they would lose the quorum.

use super::lab::{Lab, NAMES, Node, await_convergence, await_voters, cluster, cluster_with_config, leader};
use crate::support::wait::wait_for;
use rustix::io::Errno;
use std::path::Path;

#[track_caller]
fn assert_refused(node: &Node, path: &str, text: &str, errno: Errno, reason: &str) {
    let error = node.write(path, text).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(errno.raw_os_error()), "{text}");
    let message = node.read("err");
    assert!(message.lines().last().unwrap().contains(reason), "{text}: {message}");
}

#[test]
fn removed_node_can_rejoin() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let old = lab.dir().join("old.pem");
    std::fs::copy(nodes[2].data().join("ca/node.pem"), &old).unwrap();
    nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
    let log_text = nodes[2].await_exit();
    assert!(log_text.contains("this node has been removed from the cluster"), "{log_text}");
    await_voters(&nodes, 2);
    nodes[0].read("sync");
    assert!(!nodes[0].read("nodes/list").contains("gamma"));
    assert!(nodes[2].start_error(&[]).contains("does not belong to a cluster yet"));
    // The data directory can join again: the old store and CA files were set aside.
    assert!(nodes[2].data().join("log.removed").is_dir());
    let (others, gamma) = nodes.split_at_mut(2);
    gamma[0].join(&others[1]);
    await_voters(&nodes, 3);
    nodes[0].read("sync");
    assert_eq!(nodes[0].value("nodes/gamma/status", "id").unwrap(), "4", "node ids are never reused");
    // The old gamma's certificate is not accepted for the new gamma.
    let dial = format!("tls!{}", nodes[0].address());
    let as_node = |identity: &Path| {
        let line = ["--at", &dial, "--identity", identity.to_str().unwrap(), "cat", "status"];
        nodes[2].command(&line).output().unwrap()
    };
    let (new, old) = (as_node(&nodes[2].data().join("ca/node.pem")), as_node(&old));
    assert!(new.status.success(), "{new:?}");
    assert!(!old.status.success(), "{old:?}");
    await_convergence(&nodes);
}

/// A removed node's old data directory is started at its successor's address, while the only other voter is waiting for
/// a quorum.
#[test]
fn removed_node_is_rejected_before_the_log_is_open() {
    let lab = Lab::new(2);
    let mut nodes = cluster_with_config("[trace]\nlevel = \"debug\"\n", "simulated", &lab, 2);
    let (old, data) = (nodes[1].data().with_file_name("old"), nodes[1].data().to_owned());
    nodes[1].stop();
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &old]).status().unwrap().success());
    nodes[1].start(&[]);
    nodes[0].write("nodes/beta/ctl", "remove\n").unwrap();
    nodes[1].await_exit();
    let (alpha, beta) = nodes.split_at_mut(1);
    beta[0].join(&alpha[0]);
    await_voters(&nodes, 2);
    nodes.iter_mut().for_each(Node::kill);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&old, &data).unwrap();
    let before = nodes[0].log_text().len();
    nodes.iter_mut().for_each(|node| node.spawn(&[]));
    for message in ["the node was removed", "it belongs to node 'beta', which was removed"] {
        wait_for(message, || nodes[0].log_text()[before..].contains(message));
    }
}

#[test]
fn cluster_continues_after_the_leader_is_removed() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let leader_index = leader(&nodes);
    let other = (leader_index + 1) % 3;
    nodes[other].write(&format!("nodes/{}/ctl", NAMES[leader_index]), "remove\n").unwrap();
    nodes[leader_index].await_exit();
    nodes[other].new_object("vms/new", "name=after image=tiny").unwrap();
    let remaining: Vec<Node> = nodes.into_iter().filter(|node| node.index != leader_index).collect();
    await_voters(&remaining, 2);
    await_convergence(&remaining);
}

/// An operator who replaces a host need not know how long Raft takes to remove the old one.
#[test]
fn join_waits_for_the_name_of_a_leaving_node() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 2);
    let id = nodes[0].new_object("vms/new", "name=web image=tiny node=beta").unwrap();
    nodes[0].write("vms/web/ctl", "start\n").unwrap();
    assert_eq!(nodes[0].settled_state(&id), "running");
    nodes[0].write("nodes/beta/ctl", "leave\n").unwrap();
    let mut new = Node::new(&lab, 2);
    let (token, address) = (nodes[0].token("voter"), new.address());
    let join_args = ["--name", "beta", "--join", &token, "--advertise", &address];
    let message = new.start_error(&join_args);
    assert!(
        message.contains("node 'beta' is busy leaving") && message.contains("the token is still valid"),
        "{message}"
    );
    new.spawn(&join_args);
    nodes[0].write("vms/web/ctl", "set node=\n").unwrap();
    new.await_ready();
    let log_text = nodes[1].await_exit();
    assert!(log_text.contains("this node has been removed from the cluster"), "{log_text}");
    assert_eq!(new.value("nodes/beta/status", "id").unwrap(), "3");
}

/// The node is not notified and has to ask its peers.
#[test]
fn node_removed_while_down_discovers_its_removal() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let removed = "this node has been removed from the cluster";
    nodes[2].kill();
    wait_for("gamma to be declared lost", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
    await_voters(&nodes[..2], 2);
    nodes[2].spawn(&[]);
    let log_text = nodes[2].await_exit();
    assert!(log_text.contains(removed), "{log_text}");
    // Its disk is lost and a new host takes its name. Then the old disk reappears.
    let (old, data) = (nodes[2].data().with_file_name("old"), nodes[2].data().to_owned());
    let (others, gamma) = nodes.split_at_mut(2);
    gamma[0].join(&others[1]);
    await_voters(&nodes, 3);
    nodes[2].kill();
    std::fs::rename(&data, &old).unwrap();
    wait_for("gamma to be declared lost", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    nodes[0].write("nodes/gamma/ctl", "forget\n").unwrap();
    let (others, gamma) = nodes.split_at_mut(2);
    gamma[0].join(&others[0]);
    await_voters(&nodes, 3);
    nodes[2].stop();
    let new = data.with_file_name("new");
    std::fs::rename(&data, &new).unwrap();
    std::fs::rename(&old, &data).unwrap();
    nodes[2].spawn(&[]);
    nodes[2].await_exit();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&new, &data).unwrap();
    nodes[2].start(&[]);
    await_convergence(&nodes);
    // A running node that was removed during a partition.
    lab.partition(&[2]);
    wait_for("gamma to be declared lost", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
    await_voters(&nodes[..2], 2);
    lab.heal();
    let before = nodes[2].log_text().len();
    let log_text = nodes[2].await_exit();
    assert!(log_text[before..].contains(removed), "{log_text}");
}

/// A removed voter exits only once it is out of the Raft configuration.
#[test]
fn two_of_three_voters_can_be_removed_at_once() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    for index in [0, 1] {
        nodes[2].write(&format!("nodes/{}/ctl", NAMES[index]), "remove\n").unwrap();
    }
    for index in [0, 1] {
        let log_text = nodes[index].await_exit();
        assert!(log_text.contains("this node has been removed from the cluster"), "{log_text}");
    }
    nodes[2].new_object("vms/new", "name=after image=tiny").unwrap();
    await_voters(&nodes[2..], 1);
    assert_eq!(nodes[2].value("status", "nodes").unwrap(), "1 up of 1");
}

#[test]
fn last_voter_leaves_after_the_others_are_promoted() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let leader_index = leader(&nodes);
    let others = [(leader_index + 1) % 3, (leader_index + 2) % 3];
    for (voters, index) in [2, 1].into_iter().zip(others) {
        nodes[leader_index].write(&format!("nodes/{}/ctl", NAMES[index]), "demote\n").unwrap();
        await_voters(&nodes, voters);
    }
    let verbs = [(others[0], "promote\n"), (others[1], "promote\n"), (leader_index, "remove\n")];
    for (index, verb) in verbs {
        nodes[others[0]].write(&format!("nodes/{}/ctl", NAMES[index]), verb).unwrap();
    }
    nodes[leader_index].await_exit();
    nodes[others[0]].new_object("vms/new", "name=after image=tiny").unwrap();
    let remaining: Vec<Node> = nodes.into_iter().filter(|node| node.index != leader_index).collect();
    await_voters(&remaining, 2);
    await_convergence(&remaining);
}

#[test]
fn change_that_would_lose_the_quorum_is_refused() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let id = nodes[0].new_object("vms/new", "image=tiny name=web").unwrap();
    nodes[0].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    let owner = nodes[0].value(&format!("vms/{id}/status"), "node").unwrap();
    let reason = "it has the VMs web; drain it first";
    assert_refused(&nodes[0], &format!("nodes/{owner}/ctl"), "remove\n", Errno::BUSY, reason);
    nodes[2].kill();
    wait_for("gamma to be declared lost", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    assert_eq!(nodes[0].value("status", "nodes").unwrap(), "2 up of 3");
    assert_refused(
        &nodes[0],
        "nodes/beta/ctl",
        "demote\n",
        Errno::BUSY,
        "which is not a majority; bring back or remove gamma",
    );
    // The dead node can be removed: the others form a majority without it.
    if owner != "gamma" {
        nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
        await_voters(&nodes, 2);
    }
}

#[derive(Clone, Copy)]
enum Damage {
    RaftStore,
    LogDir,
    FlippedBit,
}

/// Deletes the node's Raft store or its whole log directory, or flips a bit near the start of the log.
fn damage(node: &Node, kind: Damage) {
    let log = node.data().join("log");
    match kind {
        Damage::RaftStore => {
            return ["raft", "snapshots"].iter().for_each(|part| std::fs::remove_dir_all(log.join(part)).unwrap());
        }
        Damage::LogDir => return std::fs::remove_dir_all(log).unwrap(),
        Damage::FlippedBit => {}
    }
    let files = std::fs::read_dir(log.join("raft")).unwrap().map(|entry| entry.unwrap().path());
    let first = files.filter(|path| std::fs::metadata(path).unwrap().len() > 4_096).min().unwrap();
    let mut bytes = std::fs::read(&first).unwrap();
    bytes[1_000] ^= 1;
    std::fs::write(&first, bytes).unwrap();
}

/// Waits until the node votes under its new identity. Until then Raft may still count the old one.
fn await_voter(nodes: &[Node], index: usize) {
    let role = || nodes[index].value(&format!("nodes/{}/status", NAMES[index]), "raft-role").unwrap();
    wait_for("the node to vote again", || matches!(&*role(), "follower" | "leader"));
    await_voters(nodes, nodes.len());
    await_convergence(nodes);
}

#[test]
fn node_with_a_lost_or_corrupt_store_rejoins_with_a_new_id() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    for (index, kind) in [(1, Damage::RaftStore), (0, Damage::LogDir), (2, Damage::FlippedBit)] {
        let name = NAMES[index];
        let other = (index + 1) % 3;
        let raft = |nodes: &[Node]| nodes[other].value(&format!("nodes/{name}/status"), "raft-id").unwrap();
        let before: u64 = raft(&nodes).parse().unwrap();
        nodes[index].kill();
        nodes[other].new_object("vms/new", "image=tiny").unwrap();
        damage(&nodes[index], kind);
        nodes[index].start(&[]);
        wait_for("a new Raft id", || raft(&nodes).parse::<u64>().unwrap() > before);
        await_voter(&nodes, index);
    }
}

/// The old identity may have voted. Retiring it needs a majority of the configuration that includes it, and one of
/// three is not enough.
#[test]
fn rejoin_with_an_empty_store_waits_for_a_majority() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    nodes[1].kill();
    nodes[2].kill();
    damage(&nodes[2], Damage::RaftStore);
    nodes[2].spawn(&[]);
    wait_for("the log line about the missing majority", || {
        nodes[2].log_text().contains("no majority of the other members responds; waiting for them")
    });
    let raft = |nodes: &[Node]| nodes[0].value("nodes/gamma/status", "raft-id").unwrap();
    assert_eq!(raft(&nodes), "3");
    let member = std::fs::read_to_string(nodes[2].data().join("member.toml")).unwrap();
    assert!(member.contains("\nraft = 3\n"), "{member}");
    assert!(!nodes[2].data().join("log/raft").exists(), "no new store was created");
    nodes[1].start(&[]);
    nodes[2].await_ready();
    nodes[0].read("sync");
    assert_eq!(raft(&nodes), "4", "exactly one new Raft id despite the retries");
    await_voter(&nodes, 2);
}

/// The returning node's files do not mention the new leader.
#[test]
fn returning_node_follows_a_leader_that_joined_meanwhile() {
    let lab = Lab::new(4);
    let mut nodes = cluster(&lab, 3);
    nodes[2].kill();
    let mut delta = Node::new(&lab, 3);
    delta.join(&nodes[0]);
    nodes.push(delta);
    await_voters(&nodes, 4);
    loop {
        match leader(&nodes) {
            3 => break,
            other => {
                nodes[other].stop();
                nodes[other].start(&[]);
            }
        }
    }
    nodes[2].start(&[]);
    await_convergence(&nodes);
}
