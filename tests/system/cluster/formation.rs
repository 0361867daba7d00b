//! Cluster bootstrap and join. Every failure gives a clear error and leaves no partial state.

use super::lab::{Lab, NAMES, Node, await_convergence, await_voters, cluster, leader};
use crate::support::wait::wait_for;
use rustix::process::Signal;

#[test]
fn three_nodes_serve_one_tree() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let [alpha, beta, gamma] = &nodes[..] else { panic!() };
    let id = alpha.new_object("vms/new", "name=web image=tiny").unwrap();
    beta.read("sync");
    beta.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(beta.value(&format!("vms/{id}/status"), "desired").unwrap(), "running", "read-your-writes");
    gamma.read("sync");
    assert_eq!(gamma.read(&format!("vms/{id}/wait")), "running\n");
    assert_eq!(gamma.value("vms/web/status", "state").unwrap(), "running");
    for node in &nodes {
        assert_eq!(node.value("status", "nodes").unwrap(), "3 up of 3");
        assert_eq!(node.value("status", "voters").unwrap(), "3");
        wait_for("a quorum", || node.value("status", "quorum").unwrap() == "yes");
    }
    for file in std::fs::read_dir(alpha.path("nodes/beta")).unwrap() {
        file.unwrap().metadata().unwrap();
    }
    assert!(alpha.read("nodes/beta/sessions").starts_with("id "), "the read is forwarded to beta");
    assert_eq!(alpha.read("nodes/beta/leaks"), "");
    nodes[0].blixard(&["write", "vms/web/ctl", "stop"]);
    let seen = nodes[2].blixard(&["cat", "--sync", "vms/web/status"]);
    assert!(seen.contains("\ndesired stopped\n"), "{seen}");
    await_convergence(&nodes);
    // Users connect on the same port as peers.
    alpha.blixard(&["new", "users", "name=ann", "role=operator"]);
    let identity = lab.dir().join("ann.pem");
    alpha.blixard(&["ca", "issue", "ann", "--out", identity.to_str().unwrap()]);
    let dial = format!("tls!{}!5640", beta.address());
    beta.read("sync");
    let me = gamma.blixard(&["--at", &dial, "--identity", identity.to_str().unwrap(), "cat", "me"]);
    assert!(me.starts_with("user ann\nrole operator\n"), "{me}");
}

#[test]
fn cluster_recovers_from_a_full_restart() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    nodes[1].new_object("vms/new", "name=kept image=tiny").unwrap();
    for round in 0..4 {
        match round % 2 {
            0 => nodes.iter_mut().for_each(Node::kill),
            // Stop them in turn: the last ones have no quorum to record their shutdown.
            _ => nodes.iter_mut().for_each(Node::stop),
        }
        nodes.iter_mut().for_each(|node| node.spawn(&[]));
        nodes.iter_mut().for_each(Node::await_ready);
        for node in &nodes {
            assert_eq!(node.value("vms/kept/status", "state").unwrap(), "defined");
            let status = format!("nodes/{}/status", NAMES[node.index]);
            let raft = node.value(&status, "raft-id").unwrap();
            assert_eq!(raft, (node.index + 1).to_string(), "no store was lost, so no node gets a new Raft id");
        }
        await_convergence(&nodes);
    }
}

/// Two voters need each other for a quorum, so the new address cannot be committed before they reconnect.
#[test]
fn member_is_found_at_its_new_address() {
    let lab = Lab::new(2);
    let mut nodes = cluster(&lab, 2);
    nodes[1].stop();
    let address = format!("{}!5777", nodes[1].address().split('!').next().unwrap());
    nodes[1].start(&["--advertise", &address]);
    await_convergence(&nodes);
    assert_eq!(nodes[0].value("nodes/beta/status", "address").unwrap(), address);
    nodes[0].new_object("vms/new", "name=kept image=tiny").unwrap();
}

#[test]
fn member_can_correct_a_wrong_advertised_address() {
    let lab = Lab::new(3);
    let mut nodes = cluster(&lab, 3);
    let index = (leader(&nodes) + 1) % 3;
    let address = nodes[index].address();
    nodes[index].stop();
    nodes[index].spawn(&["--advertise", "nowhere.invalid"]);
    wait_for("the unreachable address warning", || {
        nodes[index].log_text().contains("they cannot reach this node at its advertised address")
    });
    nodes[index].signal(Signal::KILL);
    nodes[index].await_exit();
    nodes[index].start(&["--advertise", &address]);
    await_convergence(&nodes);
}

/// A node is a member once it has joined, but enters Raft only when it starts, which may never happen.
#[test]
fn member_that_never_started_does_not_block_the_cluster() {
    let lab = Lab::new(2);
    let mut alpha = cluster(&lab, 1).remove(0);
    let mut beta = Node::new(&lab, 1);
    let (token, address) = (alpha.token("voter"), beta.address());
    let join_args = ["--name", "beta", "--join", &token, "--advertise", &address];
    std::fs::create_dir_all(beta.data()).unwrap();
    std::fs::write(beta.data().join("log"), "not a directory").unwrap();
    beta.start_error(&join_args);
    assert!(alpha.read("nodes/list").contains("beta"));
    for _ in 0..3 {
        alpha.kill();
        alpha.start(&[]);
    }
    std::fs::remove_file(beta.data().join("log")).unwrap();
    beta.start(&join_args);
    await_voters(&[alpha, beta], 2);
}

#[test]
fn cluster_join_returns_and_can_be_repeated() {
    let lab = Lab::new(2);
    let alpha = cluster(&lab, 1).remove(0);
    let mut beta = Node::new(&lab, 1);
    let (token, address, mount) = (alpha.token("voter"), beta.address(), beta.path(""));
    let mount = mount.to_str().unwrap();
    let join = |token| ["cluster", "join", token, "--node", "beta", "--advertise", &address, "--mount", mount];
    let refused = beta.command(&join("blixard1.AAAA")).output().unwrap();
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("invalid token"));
    assert!(beta.blixard(&join(&token)).starts_with("joined cluster 'lab' as node 'beta'"));
    // The cluster does not need a voter that has not started.
    alpha.new_object("vms/new", "name=web image=tiny").unwrap();
    beta.start(&[]);
    assert!(beta.blixard(&join(&token)).contains("is already node 'beta' of cluster 'lab'"));
    await_voters(&[alpha, beta], 2);
}

#[test]
fn rejected_join_gives_a_reason_and_leaves_nothing() {
    let lab = Lab::new(3);
    let (mut alpha, mut beta, gamma) = (Node::new(&lab, 0), Node::new(&lab, 1), Node::new(&lab, 2));
    let no_cluster = beta.start_error(&[]);
    assert!(
        no_cluster.contains("does not belong to a cluster yet") && no_cluster.contains("cluster init NAME"),
        "{no_cluster}"
    );
    alpha.bootstrap();
    let again = alpha.command(&["cluster", "init", "lab"]).output().unwrap();
    let again = String::from_utf8(again.stderr).unwrap();
    assert!(again.contains("is already node 'alpha' of cluster 'lab'"), "{again}");

    let join = |node: &Node, name: &str, token: &str| {
        let stderr = node.start_error(&["--name", name, "--join", token, "--advertise", &node.address()]);
        assert!(!node.data().join("member.toml").exists(), "half joined: {stderr}");
        stderr
    };
    assert!(join(&beta, "beta", "blixard1.AAAA").contains("invalid token"));
    let token = alpha.token("voter");
    let missing = beta.start_error(&["--name", "beta", "--join", &token]);
    assert!(missing.contains("--advertise HOST is required"), "{missing}");
    std::fs::create_dir_all(gamma.path("file")).unwrap();
    assert!(join(&gamma, "gamma", &token).contains("is not empty"));
    std::fs::remove_dir(gamma.path("file")).unwrap();
    let same = join(&beta, "alpha", &token);
    assert!(same.contains("node 'alpha' exists already") && same.contains("the token is still valid"), "{same}");
    lab.partition(&[0]);
    let unreachable = join(&beta, "beta", &token);
    assert!(unreachable.contains("no member of the cluster could admit this host: 10.98.0.1!5640"), "{unreachable}");
    lab.heal();
    beta.start(&["--name", "beta", "--join", &token, "--advertise", &beta.address()]);
    let used = join(&gamma, "gamma", &token);
    assert!(used.contains("it has been used") && used.contains("blixard cluster invite"), "{used}");
}

#[test]
fn token_is_bound_to_its_cluster_and_expires() {
    let lab = Lab::new(3);
    let (mut alpha, mut beta, gamma) = (Node::new(&lab, 0), Node::new(&lab, 1), Node::new(&lab, 2));
    alpha.bootstrap();
    beta.blixard(&["cluster", "init", "other", "--node", "beta", "--advertise", &beta.address()]);
    beta.start(&[]);
    let join = |token: &str| gamma.start_error(&["--name", "gamma", "--join", token, "--advertise", &gamma.address()]);
    // Present alpha's token to beta. The token holds alpha's address, so beta takes over that address.
    let token = alpha.token("voter");
    alpha.kill();
    lab.move_address(0, 1);
    beta.stop();
    let other = beta.start_error(&["--join", &token]);
    assert!(
        other.contains("is node 'beta' of cluster 'other' already")
            && other.contains("the token is for another cluster"),
        "{other}"
    );
    let own = beta.start_error(&["--join", "-"]);
    assert!(own.contains("bootstrapped the cluster 'other'") && !own.contains("restart it"), "{own}");
    beta.start(&["--listen", "tls!*!5640"]);
    // The switch needs a moment to learn the address's new port.
    wait_for("a certificate authority mismatch", || join(&token).contains("not signed by this cluster's CA"));
    let short = beta.new_object("nodes/new", "expires=1s").unwrap();
    // There is no event to wait for: the token expires by the cluster's clock.
    std::thread::sleep(std::time::Duration::from_millis(1_500));
    let late = join(&short);
    assert!(late.contains("has expired"), "{late}");
    for (line, reason) in
        [("role=king", "invalid role 'king'"), ("expires=900h", "at most a week"), ("size=9", "invalid attribute")]
    {
        let error = beta.new_object("nodes/new", line).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::INVAL.raw_os_error()), "{line}");
        assert!(beta.read("err").lines().last().unwrap().contains(reason), "{line}: {}", beta.read("err"));
    }
    assert!(beta.read("nodes/new").starts_with("# Write attr=value here"), "a read creates nothing");
}

#[test]
fn learner_replicates_but_does_not_vote_until_promoted() {
    let lab = Lab::new(2);
    let (mut alpha, mut beta) = (Node::new(&lab, 0), Node::new(&lab, 1));
    alpha.bootstrap();
    beta.join_as(&alpha, "learner");
    alpha.new_object("vms/new", "name=a image=tiny").unwrap();
    beta.read("sync");
    assert_eq!(beta.value("vms/a/status", "state").unwrap(), "defined");
    let raft_role = |node: &Node| node.value("nodes/beta/status", "raft-role").unwrap();
    assert_eq!((raft_role(&beta), alpha.value("status", "raft-voters").unwrap()), ("learner".into(), "1".into()));
    beta.new_object("vms/new", "name=b image=tiny").unwrap();
    beta.write("nodes/beta/ctl", "promote\n").unwrap();
    wait_for("the promotion", || alpha.value("status", "raft-voters").unwrap() == "2");
    assert!(alpha.read("status").contains("warning an even number of voters"));
    beta.write("nodes/beta/ctl", "demote\n").unwrap();
    wait_for("the demotion", || alpha.value("status", "raft-voters").unwrap() == "1");
    let last = alpha.write("nodes/alpha/ctl", "demote\n").unwrap_err();
    assert_eq!(last.raw_os_error(), Some(rustix::io::Errno::BUSY.raw_os_error()));
    assert!(alpha.read("err").contains("is busy: it is the last voter"));
    assert_eq!(leader(&[alpha, beta]), 0);
}

/// Learners and workers can change address too, and any voter can admit new nodes.
#[test]
fn cluster_does_not_depend_on_its_bootstrap_node() {
    let lab = Lab::new(4);
    let mut nodes: Vec<Node> = (0..4).map(|index| Node::new(&lab, index)).collect();
    let [alpha, beta, gamma, delta] = &mut nodes[..] else { panic!() };
    alpha.bootstrap();
    beta.join_as(alpha, "learner");
    gamma.join_as(alpha, "worker");
    for node in [&mut *beta, &mut *gamma] {
        let address = format!("{}!5777", node.address().split('!').next().unwrap());
        node.stop();
        node.start(&["--advertise", &address]);
        let status = format!("nodes/{}/status", NAMES[node.index]);
        wait_for("the new address", || alpha.value(&status, "address").unwrap() == address);
    }
    assert!(!beta.data().join("ca/ca.key").exists(), "a learner has no CA key");
    beta.write("nodes/beta/ctl", "promote\n").unwrap();
    wait_for("the CA key", || beta.data().join("ca/ca.key").exists());
    wait_for("the promotion", || alpha.value("status", "raft-voters").unwrap() == "2");
    beta.write("nodes/alpha/ctl", "leave\n").unwrap();
    alpha.await_exit();
    delta.join(beta);
    gamma.read("sync");
    assert_eq!(gamma.value("status", "nodes").unwrap(), "3 up of 3");
}
