//! `cluster force-quorum`, and hosts that return or are replaced.

use crate::cluster::lab::{Lab, Node, await_voters, cluster, cluster_with_hypervisor, leader, wait_for};
use crate::cluster::processes::{Leftovers, qemu_processes};
use std::process::Command;

fn output(node: &Node, arguments: &[&str]) -> String {
    let output = node.command(arguments).output().unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

#[track_caller]
fn assert_says(node: &Node, arguments: &[&str], expected: &str) {
    let text = output(node, arguments);
    assert!(text.contains(expected), "{text}");
}

fn guests(node: &Node) -> Vec<String> {
    qemu_processes(node.data().to_str().unwrap()).iter().map(|qemu| qemu.pid.to_string()).collect()
}

fn await_lost(node: &Node, name: &str) {
    wait_for("the loss", || node.value(&format!("nodes/{name}/status"), "state").unwrap() == "lost");
}

#[test]
fn the_last_voter_goes_on_with_its_guest_and_users_and_two_new_hosts_join() {
    let lab = Lab::new(5);
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 3);
    let _leftovers = Leftovers::of(&nodes);
    let mut alpha = nodes.remove(0);
    let identity = lab.dir().join("ann.pem").display().to_string();
    alpha.blixard(&["user", "create", "ann", "role=operator", "--out", &identity]);
    alpha.blixard(&["launch", "tiny", "web", "memory=128M", "node=alpha"]);
    let qemu = guests(&alpha);
    let force = ["cluster", "force-quorum", "--yes"];
    assert_says(&alpha, &force, "is using it");
    alpha.stop();
    assert_says(&alpha, &force, "reaches a majority of the voters (itself, beta, gamma)");
    alpha.start(&[]);

    drop(nodes);
    let reason = "alpha has no quorum, and waits for the voters beta at 10.98.0.2!5640, gamma at 10.98.0.3!5640;";
    wait_for("the reason", || alpha.read("status").contains(reason));
    assert_says(&alpha, &["doctor"], reason);
    assert_eq!(alpha.read("nodes/list").matches(" down ").count(), 2);
    assert_eq!(alpha.value("nodes/beta/status", "health").unwrap(), "unknown");

    alpha.stop();
    assert_says(&alpha, &force[..2], "nothing was changed");
    let secret = |node: &Node| std::fs::read(node.data().join("log/secret")).unwrap();
    let old_secret = secret(&alpha);
    assert_says(&alpha, &force, "gamma at 10.98.0.3!5640, with 0 VMs");
    // An interrupted run is undone and repeated.
    let saved = alpha.data().join("before-force-quorum.1");
    std::fs::rename(&saved, saved.with_extension("unfinished")).unwrap();
    assert!(alpha.start_error(&[]).contains("was interrupted"));
    assert_says(&alpha, &force, "alpha is the only voter");
    assert_says(&alpha, &force, "the only voter already");
    alpha.start(&[]);
    assert_ne!(secret(&alpha), old_secret);
    assert_eq!(alpha.blixard(&["exec", "-n", "web", "--", "echo", "alive"]), "alive\n");
    let created = alpha.blixard(&["--at", "10.98.0.1", "--identity", &identity, "vm", "create", "app", "image=tiny"]);
    assert_eq!(created, "1002\n");

    for name in ["beta", "gamma"] {
        await_lost(&alpha, name);
        alpha.blixard(&["node", "forget", name]);
    }
    let mut nodes = vec![alpha, Node::new(&lab, 3), Node::new(&lab, 4)];
    let (alpha, new) = nodes.split_first_mut().unwrap();
    new.iter_mut().for_each(|node| node.join(alpha));
    await_voters(&nodes, 3);
    assert_eq!(guests(&nodes[0]), qemu);
    nodes[0].blixard(&["kill", "web"]);
    nodes[0].stop();
    wait_for("a write without the survivor", || nodes[1].accepts_write("after"));
}

#[test]
fn dropped_voters_that_return_stop_their_guests_and_one_brings_its_disk_back() {
    let lab = Lab::new(4);
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 3);
    let _leftovers = Leftovers::of(&nodes);
    let mut learner = Node::new(&lab, 3);
    learner.join_as(&nodes[0], "learner");
    let [alpha, beta, gamma] = &mut nodes[..] else { unreachable!() };
    alpha.blixard(&["launch", "tiny", "db", "memory=128M", "disk=8M", "node=beta"]);
    alpha.blixard(&["exec", "-n", "db", "--", "sh", "-c", "echo only-copy | dd of=/dev/vda conv=sync,fsync"]);
    alpha.read("sync");

    // Both are only cut off, and go on with a quorum of their own.
    lab.drop_traffic(&[(0, 1), (1, 0), (0, 2), (2, 0), (3, 1), (1, 3), (3, 2), (2, 3)]);
    alpha.stop();
    assert_says(alpha, &["cluster", "force-quorum", "--yes"], "such as delta, go back to this log too");
    alpha.start(&[]);
    wait_for("the learner's rejoin", || learner.log_text().contains("rejoins with an empty store"));
    wait_for("the learner's write", || learner.accepts_write("through-learner"));
    wait_for("a write of the dropped voters", || beta.accepts_write("split"));
    lab.heal();
    assert!(beta.await_exit().contains("blixard cluster join TOKEN"));
    assert!(gamma.await_exit().contains("has been removed"));
    assert_eq!(guests(beta), [""; 0]);
    assert!(!alpha.read("users/list").contains("split"));

    await_lost(alpha, "beta");
    assert!(alpha.read("nodes/beta/health").contains("dropped"));
    alpha.blixard(&["node", "forget", "beta"]);
    assert_eq!(alpha.value("vms/db/status", "disk-missing").unwrap(), "yes");
    beta.join(alpha);
    wait_for("the disk", || alpha.value("vms/db/status", "disk-missing").is_none());
    alpha.blixard(&["start", "db", "--ready"]);
    assert_eq!(alpha.blixard(&["exec", "-n", "db", "--", "head", "-n1", "/dev/vda"]), "only-copy\n");
    assert_eq!(beta.read("nodes/beta/leaks"), "");
    alpha.blixard(&["kill", "db"]);
}

#[test]
fn dropped_voters_that_boot_singly_or_together_never_serve() {
    let lab = Lab::new(5);
    let mut nodes = cluster(&lab, 5);
    nodes.iter_mut().for_each(Node::kill);
    let (alpha, dropped) = nodes.split_first_mut().unwrap();
    alpha.blixard(&["cluster", "force-quorum", "--yes"]);
    alpha.start(&[]);
    let (single, together) = dropped.split_first_mut().unwrap();
    let ready_lines = |log: &str| log.matches(" ready ").count();
    assert!(single.start_error(&[]).contains("has been removed"));
    let before = Vec::from_iter(together.iter().map(|node| ready_lines(&node.log_text())));
    together.iter_mut().for_each(|node| node.spawn(&[]));
    assert_eq!(Vec::from_iter(together.iter_mut().map(|node| ready_lines(&node.await_exit()))), before);
    assert!(alpha.accepts_write("after"));
}

#[test]
fn a_voter_that_is_put_back_from_an_older_image_rejoins_under_a_new_raft_id() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let leader = leader(&nodes);
    let mut witness = nodes.remove((leader + 1) % 3);
    let status = format!("nodes/{}/status", crate::cluster::lab::NAMES[witness.index]);
    let raft_id = nodes[0].value(&status, "raft-id");
    let image = lab.dir().join("image");
    witness.stop();
    assert!(Command::new("cp").arg("-a").arg(witness.data()).arg(&image).status().unwrap().success());
    // The image is many starts behind.
    for _ in 0..3 {
        witness.start(&[]);
        witness.stop();
    }
    witness.start(&[]);
    assert!(witness.accepts_write("newer"));
    witness.stop();

    std::fs::remove_dir_all(witness.data()).unwrap();
    std::fs::rename(&image, witness.data()).unwrap();
    witness.start(&[]);
    assert!(witness.read("users/list").contains("newer"));
    assert_ne!(witness.value(&status, "raft-id"), raft_id);
    nodes.push(witness);
    await_voters(&nodes, 3);
}

#[test]
fn a_host_that_was_forgotten_while_it_was_off_joins_with_a_new_token() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let [alpha, beta, _] = &mut nodes[..] else { unreachable!() };
    alpha.stop();
    await_lost(beta, "alpha");
    beta.blixard(&["node", "forget", "alpha"]);
    let (token, address, mount) = (beta.token("voter"), alpha.address(), alpha.path("").display().to_string());
    let join = ["cluster", "join", &token, "--node", "alpha", "--advertise", &address, "--mount", &mount];
    assert_says(alpha, &join, "joined cluster 'lab' as node 'alpha'");
    alpha.start(&[]);
    await_voters(&nodes, 3);
}
