//! Clusters that were killed under an earlier release, and start again under this one. Each fixture has three voters
//! whose logs end at different entries, and the worker `delta`.

use crate::cluster::consistency::check_states;
use crate::cluster::lab::{Lab, NAMES, Node, await_convergence};
use crate::support::releases::{self, Release};
use crate::support::wait::{Lazy, wait_for};
use blixard::engine::state::ENTRY_FORMAT;

const VOTERS: usize = 3;

fn fixture_file(release: Release, name: &str) -> std::path::PathBuf {
    releases::directory().join(format!("cluster-{}", release.0)).join(name)
}

/// Unstarted nodes. Their clocks continue from the recording, so that no certificate or job has expired.
fn killed_cluster(lab: &Lab, release: Release) -> Vec<Node> {
    let mut nodes: Vec<Node> = (0..=VOTERS).map(|index| Node::new(lab, index)).collect();
    releases::unpack(&fixture_file(release, "nodes.tar.zst"), lab.dir());
    let recorded = std::fs::read_to_string(fixture_file(release, "recorded")).unwrap();
    let recorded: jiff::Timestamp = recorded.trim().parse().unwrap();
    let clock = lab.dir().join("clock");
    std::fs::write(&clock, format!("{:+}\n", recorded.as_second() + 2 - jiff::Timestamp::now().as_second())).unwrap();
    for node in &mut nodes {
        node.clocks.wall = Some(clock.clone());
    }
    nodes
}

fn start_together(nodes: &mut [Node]) {
    nodes.iter_mut().for_each(|node| node.spawn(&[]));
    nodes.iter_mut().for_each(Node::await_ready);
}

/// Checks that the node shows everything that the release had acknowledged, under this release's rules.
fn check_contents(node: &Node, release: Release) {
    wait_for("the rules to rise", || node.value("status", "rules") == Some(ENTRY_FORMAT.to_string()));
    let expected = std::fs::read_to_string(fixture_file(release, "expected.txt")).unwrap();
    for (path, line) in expected.lines().map(|line| line.split_once(':').unwrap()) {
        let text = node.read(path);
        assert!(text.lines().any(|found| found == line), "{}: {path} lacks '{line}':\n{text}", NAMES[node.index]);
    }
}

/// Waits until the node has started its VM again.
fn await_vm(node: &Node) {
    let name = NAMES[node.index];
    let state = || node.value(&format!("vms/{name}-in-log/status"), "state");
    wait_for(Lazy(|| node.read(&format!("vms/{name}-in-log/status"))), || state().as_deref() == Some("running"));
}

/// The message of a command that must fail.
fn failure(node: &Node, arguments: &[&str]) -> String {
    let output = node.command(arguments).output().unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

fn check_opens_whole(release: Release) {
    let lab = Lab::new(VOTERS + 1);
    let mut nodes = killed_cluster(&lab, release);
    start_together(&mut nodes);
    for node in &nodes {
        check_contents(node, release);
        await_vm(node);
    }
    await_convergence(&nodes);
    check_states(&lab, &nodes[..VOTERS]);
}

#[test]
fn a_killed_cluster_of_the_last_release_opens_whole() {
    check_opens_whole(Release::LAST);
}

#[test]
fn a_killed_cluster_of_the_first_release_opens_whole() {
    check_opens_whole(Release::FIRST);
}

#[test]
fn an_old_cluster_names_a_missing_node_goes_on_without_it_and_takes_it_back() {
    let lab = Lab::new(VOTERS + 1);
    let mut nodes = killed_cluster(&lab, Release::FIRST);
    let [alpha, beta, gamma, delta] = &mut nodes[..] else { panic!() };
    alpha.spawn(&[]);
    beta.spawn(&[]);
    for node in [&*alpha, &*beta] {
        let advice = "run 'blixard cluster finish-upgrade --without gamma'";
        wait_for(Lazy(|| failure(node, &["status"])), || failure(node, &["status"]).contains(advice));
    }
    assert!(failure(beta, &["cluster", "finish-upgrade", "--without", "gama"]).contains("'gama' was not found"));
    assert!(failure(beta, &["cluster", "finish-upgrade", "--without", "delta"]).contains("also waits for gamma"));
    assert!(alpha.try_read("status").is_err(), "no node serves under the old rules");

    beta.blixard(&["cluster", "finish-upgrade", "--without", "gamma"]);
    for node in [alpha, beta] {
        node.await_ready();
        check_contents(node, Release::FIRST);
        await_vm(node);
    }
    for node in [gamma, delta] {
        node.start(&[]);
        check_contents(node, Release::FIRST);
        await_vm(node);
    }
    assert!(failure(&nodes[0], &["cluster", "finish-upgrade", "--without", "gamma"]).contains("waits for no upgrade"));
    await_convergence(&nodes);
    check_states(&lab, &nodes[..VOTERS]);
}

#[test]
fn the_last_voter_of_an_old_cluster_goes_on_with_its_worker() {
    let lab = Lab::new(VOTERS + 1);
    let mut nodes = killed_cluster(&lab, Release::FIRST);
    nodes[0].blixard(&["cluster", "force-quorum", "--yes"]);
    for index in [0, VOTERS] {
        nodes[index].start(&[]);
        check_contents(&nodes[index], Release::FIRST);
        await_vm(&nodes[index]);
    }
}
