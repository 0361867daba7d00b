//! Who goes and who comes back: removal, a store that is lost, and what is refused because the others could not go on.

use super::lab::{Lab, NAMES, Node, await_same, await_voters, cluster, cluster_with, leader, until};
use rustix::io::Errno;
use std::path::Path;

#[track_caller]
fn refused(node: &Node, path: &str, text: &str, errno: Errno, why: &str) {
    let error = node.write(path, text).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(errno.raw_os_error()), "{text}");
    let said = node.read("err");
    assert!(said.lines().last().unwrap().contains(why), "{text}: {said}");
}

#[test]
fn a_node_is_removed_and_comes_in_again() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let old = lab.folder().join("old.pem");
    std::fs::copy(nodes[2].data().join("ca/node.pem"), &old).unwrap();
    nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
    let trace = nodes[2].await_end();
    assert!(trace.contains("this node has been removed from the cluster"), "{trace}");
    await_voters(&nodes, 2);
    nodes[0].read("sync");
    assert!(!nodes[0].read("nodes/list").contains("gamma"));
    assert!(nodes[2].refused(&[]).contains("belongs to no cluster yet"));
    // Its folder can join again: the store of its old identity, and the authority, were set aside.
    assert!(nodes[2].data().join("log.removed").is_dir());
    let (others, gamma) = nodes.split_at_mut(2);
    gamma[0].join(&others[1]);
    await_voters(&nodes, 3);
    nodes[0].read("sync");
    assert_eq!(nodes[0].value("nodes/gamma/status", "id").unwrap(), "4", "a number is never used again");
    // Whoever has kept what the first gamma was known by is not taken for the second.
    let dial = format!("tls!{}", nodes[0].address());
    let as_node = |identity: &Path| {
        let line = ["--at", &dial, "--identity", identity.to_str().unwrap(), "cat", "status"];
        nodes[2].command(&line).output().unwrap()
    };
    let (new, old) = (as_node(&nodes[2].data().join("ca/node.pem")), as_node(&old));
    assert!(new.status.success(), "{new:?}");
    assert!(!old.status.success(), "{old:?}");
    await_same(&nodes);
}

/// Its folder is found again, and started at the address that its successor has, while the only voter left waits for a majority.
#[test]
fn who_was_removed_is_nobody_to_a_node_whose_log_is_not_open_yet() {
    let lab = Lab::new(2);
    let mut nodes = cluster_with("[trace]\nlevel = \"debug\"\n", "simulated", &lab, 2);
    let (old, data) = (nodes[1].data().with_file_name("old"), nodes[1].data().to_owned());
    nodes[1].stop();
    assert!(std::process::Command::new("cp").arg("-a").args([&data, &old]).status().unwrap().success());
    nodes[1].start(&[]);
    nodes[0].write("nodes/beta/ctl", "remove\n").unwrap();
    nodes[1].await_end();
    let (alpha, beta) = nodes.split_at_mut(1);
    beta[0].join(&alpha[0]);
    await_voters(&nodes, 2);
    nodes.iter_mut().for_each(Node::kill);
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&old, &data).unwrap();
    let before = nodes[0].trace_text().len();
    nodes.iter_mut().for_each(|node| node.spawn(&[]));
    for said in ["the node was removed", "it is of a node 'beta' that was removed"] {
        until(said, || nodes[0].trace_text()[before..].contains(said));
    }
}

#[test]
fn the_leader_can_be_removed_and_the_others_go_on() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let leads = leader(&nodes);
    let other = (leads + 1) % 3;
    nodes[other].write(&format!("nodes/{}/ctl", NAMES[leads]), "remove\n").unwrap();
    nodes[leads].await_end();
    nodes[other].new_object("vms/new", "name=after image=tiny").unwrap();
    let there: Vec<Node> = nodes.into_iter().filter(|node| node.at != leads).collect();
    await_voters(&there, 2);
    await_same(&there);
}

/// Whoever replaces a machine need not know how long Raft takes to do without the old one.
#[test]
fn who_joins_waits_for_the_name_of_a_node_that_leaves() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 2);
    let id = nodes[0].new_object("vms/new", "name=web image=tiny node=beta").unwrap();
    nodes[0].write("vms/web/ctl", "start\n").unwrap();
    assert_eq!(nodes[0].value_of_wait(&id), "running");
    nodes[0].write("nodes/beta/ctl", "leave\n").unwrap();
    let mut new = Node::new(&lab, 2);
    let (token, address) = (nodes[0].token("voter"), new.address());
    let joins = ["--name", "beta", "--join", &token, "--advertise", &address];
    let said = new.refused(&joins);
    assert!(said.contains("node 'beta' is busy leaving") && said.contains("the token is still good"), "{said}");
    new.spawn(&joins);
    nodes[0].write("vms/web/ctl", "set node=\n").unwrap();
    new.await_ready();
    let trace = nodes[1].await_end();
    assert!(trace.contains("this node has been removed from the cluster"), "{trace}");
    assert_eq!(new.value("nodes/beta/status", "id").unwrap(), "3");
}

/// Nobody tells it: it has to ask.
#[test]
fn who_was_removed_while_it_was_away_finds_out() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let removed = "this node has been removed from the cluster";
    nodes[2].kill();
    until("that it is noticed", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
    await_voters(&nodes[..2], 2);
    nodes[2].spawn(&[]);
    let trace = nodes[2].await_end();
    assert!(trace.contains(removed), "{trace}");
    // Its disk is gone, and a new machine has its name; then the old disk is found.
    let (old, data) = (nodes[2].data().with_file_name("old"), nodes[2].data().to_owned());
    let (others, gamma) = nodes.split_at_mut(2);
    gamma[0].join(&others[1]);
    await_voters(&nodes, 3);
    nodes[2].kill();
    std::fs::rename(&data, &old).unwrap();
    until("that it is noticed", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    nodes[0].write("nodes/gamma/ctl", "forget\n").unwrap();
    let (others, gamma) = nodes.split_at_mut(2);
    gamma[0].join(&others[0]);
    await_voters(&nodes, 3);
    nodes[2].stop();
    let new = data.with_file_name("new");
    std::fs::rename(&data, &new).unwrap();
    std::fs::rename(&old, &data).unwrap();
    nodes[2].spawn(&[]);
    nodes[2].await_end();
    std::fs::remove_dir_all(&data).unwrap();
    std::fs::rename(&new, &data).unwrap();
    nodes[2].start(&[]);
    await_same(&nodes);
    // And one that runs, and was cut off.
    lab.cut_off(&[2]);
    until("that it is noticed", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
    await_voters(&nodes[..2], 2);
    lab.carry_all();
    let before = nodes[2].trace_text().len();
    let trace = nodes[2].await_end();
    assert!(trace[before..].contains(removed), "{trace}");
}

/// Whom Raft counts ends only when it does so no more.
#[test]
fn two_of_three_are_removed_at_once_and_the_third_goes_on() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    for at in [0, 1] {
        nodes[2].write(&format!("nodes/{}/ctl", NAMES[at]), "remove\n").unwrap();
    }
    for at in [0, 1] {
        let trace = nodes[at].await_end();
        assert!(trace.contains("this node has been removed from the cluster"), "{trace}");
    }
    nodes[2].new_object("vms/new", "name=after image=tiny").unwrap();
    await_voters(&nodes[2..], 1);
    assert_eq!(nodes[2].value("status", "nodes").unwrap(), "1 up of 1");
}

#[test]
fn the_leader_goes_when_the_others_have_their_votes_back() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let leads = leader(&nodes);
    let others = [(leads + 1) % 3, (leads + 2) % 3];
    for (voters, at) in [2, 1].into_iter().zip(others) {
        nodes[leads].write(&format!("nodes/{}/ctl", NAMES[at]), "demote\n").unwrap();
        await_voters(&nodes, voters);
    }
    let verbs = [(others[0], "promote\n"), (others[1], "promote\n"), (leads, "remove\n")];
    for (at, verb) in verbs {
        nodes[others[0]].write(&format!("nodes/{}/ctl", NAMES[at]), verb).unwrap();
    }
    nodes[leads].await_end();
    nodes[others[0]].new_object("vms/new", "name=after image=tiny").unwrap();
    let there: Vec<Node> = nodes.into_iter().filter(|node| node.at != leads).collect();
    await_voters(&there, 2);
    await_same(&there);
}

#[test]
fn what_would_cost_the_majority_is_refused() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let id = nodes[0].new_object("vms/new", "image=tiny").unwrap();
    nodes[0].write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    let owner = nodes[0].value(&format!("vms/{id}/status"), "node").unwrap();
    refused(&nodes[0], &format!("nodes/{owner}/ctl"), "remove\n", Errno::BUSY, "drain it first");
    nodes[2].kill();
    until("that it is noticed", || nodes[0].value("nodes/gamma/status", "state").unwrap() == "lost");
    assert_eq!(nodes[0].value("status", "nodes").unwrap(), "2 up of 3");
    refused(&nodes[0], "nodes/beta/ctl", "demote\n", Errno::BUSY, "which is no majority; bring back, or remove, gamma");
    // The dead one may go: the others are a majority without it.
    if owner != "gamma" {
        nodes[0].write("nodes/gamma/ctl", "remove\n").unwrap();
        await_voters(&nodes, 2);
    }
}

/// What has happened to a node's log.
#[derive(Clone, Copy)]
enum Lost {
    Raft,
    Folder,
    Byte,
}

/// Takes what this node's Raft has stored away, or the whole folder, or alters a byte near its beginning.
fn damage(node: &Node, lost: Lost) {
    let log = node.data().join("log");
    match lost {
        Lost::Raft => {
            return ["raft", "snapshots"].iter().for_each(|part| std::fs::remove_dir_all(log.join(part)).unwrap());
        }
        Lost::Folder => return std::fs::remove_dir_all(log).unwrap(),
        Lost::Byte => {}
    }
    let files = std::fs::read_dir(log.join("raft")).unwrap().map(|entry| entry.unwrap().path());
    let first = files.filter(|path| std::fs::metadata(path).unwrap().len() > 4_096).min().unwrap();
    let mut bytes = std::fs::read(&first).unwrap();
    bytes[1_000] ^= 1;
    std::fs::write(&first, bytes).unwrap();
}

/// It has a new identity, and a vote. Until then Raft may count the one that is lost.
fn await_its_vote(nodes: &[Node], at: usize) {
    let role = || nodes[at].value(&format!("nodes/{}/status", NAMES[at]), "raft-role").unwrap();
    until("that it votes again", || matches!(&*role(), "follower" | "leader"));
    await_voters(nodes, nodes.len());
    await_same(nodes);
}

#[test]
fn a_node_whose_store_is_lost_or_damaged_begins_anew_as_another() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    for (at, lost) in [(1, Lost::Raft), (0, Lost::Folder), (2, Lost::Byte)] {
        let name = NAMES[at];
        let other = (at + 1) % 3;
        let raft = |nodes: &[Node]| nodes[other].value(&format!("nodes/{name}/status"), "raft-id").unwrap();
        let before: u64 = raft(&nodes).parse().unwrap();
        nodes[at].kill();
        nodes[other].new_object("vms/new", "image=tiny").unwrap();
        damage(&nodes[at], lost);
        nodes[at].start(&[]);
        until("an identity that it never had", || raft(&nodes).parse::<u64>().unwrap() > before);
        await_its_vote(&nodes, at);
    }
}

/// The old identity may have voted: that it does no more has to be decided by a majority that counts it, and one of three is none.
#[test]
fn who_has_lost_its_store_gets_no_new_identity_until_a_majority_of_the_others_is_there() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    nodes[1].kill();
    nodes[2].kill();
    damage(&nodes[2], Lost::Raft);
    nodes[2].spawn(&[]);
    until("that it says what it waits for", || {
        nodes[2].trace_text().contains("no majority of the others answers: waiting for them")
    });
    let raft = |nodes: &[Node]| nodes[0].value("nodes/gamma/status", "raft-id").unwrap();
    assert_eq!(raft(&nodes), "3");
    let member = std::fs::read_to_string(nodes[2].data().join("member.toml")).unwrap();
    assert!(member.contains("\nraft = 3\n"), "{member}");
    assert!(!nodes[2].data().join("log/raft").exists(), "it has begun nothing");
    nodes[1].start(&[]);
    nodes[2].await_ready();
    nodes[0].read("sync");
    assert_eq!(raft(&nodes), "4", "one new identity, however often it has asked");
    await_its_vote(&nodes, 2);
}

/// The files of the one that was away don't name the other.
#[test]
fn who_was_away_follows_a_leader_that_came_meanwhile() {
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
    await_same(&nodes);
}
