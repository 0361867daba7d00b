//! Rolling upgrade under write load. The rules rise with the last node, and no write is lost. An old node cannot join
//! an upgraded cluster.

use super::lab::{Lab, NAMES, Node, await_convergence, await_voters, form_cluster};
use crate::support::wait::wait_for;
use blixard::engine::state::rules::RULES_SERVED_MIN;
use blixard::engine::state::{ENTRY_FORMAT, STATE_FORMAT, STATE_FORMAT_MIN};
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio_util::sync::CancellationToken;

mod soak;
mod whole;

/// The stand-in for the last release.
fn older_binary() -> PathBuf {
    crate::node::fixture::example("older")
}

fn assert_rules(nodes: &[Node], rules: u8) {
    for node in nodes {
        assert_eq!(node.value("status", "rules"), Some(rules.to_string()), "{}", NAMES[node.index]);
    }
}

/// Creates users through a node until cancelled. Returns the acknowledged names.
fn write_users(node: &Node, client: &str, stop: &CancellationToken, count: &AtomicUsize) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for n in 0.. {
        if stop.is_cancelled() {
            break;
        }
        let name = format!("{client}-{n}");
        if node.write("users/new", &format!("name={name}\n")).is_ok() {
            acknowledged.push(name);
            count.fetch_add(1, Ordering::Relaxed);
        }
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    acknowledged
}

#[test]
fn rolling_upgrade_loses_no_write() {
    let lab = Lab::new(3);
    let old_node = |index| {
        let mut node = Node::new(&lab, index);
        node.program = older_binary();
        node
    };
    let mut nodes = form_cluster((0..3).map(old_node).collect());
    let formats = |nodes: &[Node]| -> Vec<String> {
        let format_of = |name: &&str| nodes[0].value(&format!("nodes/{name}/status"), "entry-format").unwrap();
        NAMES.iter().take(3).map(format_of).collect()
    };
    let (before, newest) = (RULES_SERVED_MIN.to_string(), ENTRY_FORMAT.to_string());
    await_convergence(&nodes);
    assert_eq!(formats(&nodes), [&*before; 3]);
    let mut acknowledged = Vec::new();
    for (index, name) in NAMES.into_iter().take(3).enumerate() {
        assert_rules(&nodes, RULES_SERVED_MIN);
        let (stop, count) = (CancellationToken::new(), AtomicUsize::new(0));
        let (before, rest) = nodes.split_at_mut(index);
        let (replaced, after) = rest.split_first_mut().unwrap();
        std::thread::scope(|scope| {
            let writing = stop.drop_guard_ref();
            let others = before.iter().chain(after.iter());
            let writers: Vec<_> = others
                .map(|node| {
                    scope.spawn(|| write_users(node, &format!("to-{name}-by-{}", NAMES[node.index]), &stop, &count))
                })
                .collect();
            replaced.stop();
            for warning in ["this node's shutdown", "commands still in flight"] {
                assert!(!replaced.log_text().contains(warning), "the shutdown was not clean");
            }
            // The node is down, and becomes lost when its lease expires.
            let down = |node: &Node| node.value(&format!("nodes/{name}/status"), "state").unwrap() != "up";
            wait_for("the other nodes to see the node as down", || before.iter().chain(after.iter()).all(down));
            let so_far = count.load(Ordering::Relaxed);
            wait_for("writes while the node is down", || count.load(Ordering::Relaxed) > so_far + 10);
            replaced.program = env!("CARGO_BIN_EXE_blixard").into();
            replaced.start(&[]);
            wait_for("the node to recover", || replaced.try_read("sync").is_ok());
            drop(writing);
            acknowledged.extend(writers.into_iter().flat_map(|writer| writer.join().unwrap()));
        });
        await_convergence(&nodes);
    }
    assert_eq!(formats(&nodes), [&*newest; 3]);
    assert_rules(&nodes, ENTRY_FORMAT);
    // A downgrade is refused, and the store survives it.
    nodes[2].stop();
    nodes[2].program = older_binary();
    let refused = nodes[2].start_error(&[]);
    assert!(refused.contains(&format!("it has rules {ENTRY_FORMAT}")), "{refused}");
    nodes[2].program = env!("CARGO_BIN_EXE_blixard").into();
    nodes[2].start(&[]);
    await_convergence(&nodes);
    assert_eq!(
        nodes[0].value(&format!("nodes/{}/status", NAMES[2]), "raft-id").unwrap(),
        "3",
        "the store is unchanged"
    );
    for node in &nodes {
        check_users(node, &acknowledged);
    }
}

fn check_users(node: &Node, acknowledged: &[String]) {
    let list = node.read("users/list");
    let lost: Vec<_> = acknowledged.iter().filter(|name| !list.contains(&format!("\n{name} "))).collect();
    assert!(lost.is_empty(), "{}: lost {lost:?}", NAMES[node.index]);
}

#[test]
fn old_and_new_nodes_join_a_mixed_cluster() {
    let lab = Lab::new(3);
    let mut nodes: Vec<Node> = (0..3).map(|index| Node::new(&lab, index)).collect();
    (nodes[0].program, nodes[2].program) = (older_binary(), older_binary());
    let [alpha, beta, gamma] = &mut nodes[..] else { panic!() };
    alpha.bootstrap();
    beta.join(alpha);
    gamma.join(beta);
    await_voters(&nodes, 3);
    await_convergence(&nodes);
    assert_rules(&nodes, RULES_SERVED_MIN);
}

/// Such a node would stop at the first entry or snapshot that it cannot read.
#[test]
fn node_with_an_incompatible_format_cannot_join() {
    let lab = Lab::new(2);
    let (mut alpha, mut beta) = (Node::new(&lab, 0), Node::new(&lab, 1));
    alpha.bootstrap();
    let (token, address) = (alpha.token("voter"), beta.address());
    let join_args = ["--name", "beta", "--join", &token, "--advertise", &address];
    let (entries, snapshots) = (RULES_SERVED_MIN, (STATE_FORMAT_MIN - 1).to_string());
    let newer = (STATE_FORMAT + 1).to_string();
    let others: [(&[&str], String); 3] = [
        (&["--snapshots", &newer], format!("this cluster's snapshots have format {STATE_FORMAT}, but blixard ")),
        (
            &[],
            format!("supports entries up to format {entries}, but this cluster writes format {ENTRY_FORMAT}: upgrade"),
        ),
        (&["--snapshots", &snapshots], format!("this cluster's snapshots have format {STATE_FORMAT}, but blixard ")),
    ];
    beta.program = older_binary();
    for (extra_args, reason) in others {
        let message = beta.start_error(&[&join_args[..], extra_args].concat());
        assert!(message.contains("invalid version: ") && message.contains(&reason), "{message}");
        assert!(!beta.data().join("member.toml").exists(), "half joined: {message}");
    }
    assert!(!alpha.read("nodes/list").contains("beta"));
    // After the upgrade, the same token works.
    beta.program = env!("CARGO_BIN_EXE_blixard").into();
    beta.start(&join_args);
    await_voters(&[alpha, beta], 2);
}
