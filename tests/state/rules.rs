//! The rules number: when it rises, that it never falls, and the features that it gates.

use crate::cluster::{Cluster, image, new_vm, node_up, node_verb, spec, user};
use crate::nodes::submit_as_node;
use blixard::engine::state::rules::{RULES_DISK_IMAGES as NEW, RULES_POSITIONAL as OLD};
use blixard::engine::state::{
    Command, DecodeError, ENTRY_FORMAT, EventKind, NodeRole, NodeVerb, Principal, Reply, STATE_FORMAT,
    STATE_FORMAT_MIN, SettingsChanges, State, VmSpec,
};
use blixard::text::Code;

/// A cluster of the first release: the voter 1 and the workers 2 and 3.
fn old_cluster() -> Cluster {
    let mut cluster = Cluster::empty();
    let init =
        Command::Init { cluster: "c".into(), node: "n1".into(), admin: "root".into(), admin_uid: 0, rules: None };
    for command in [init, node_up("boot-1"), image("tiny")] {
        cluster.submit_ok(Principal::Agent, command);
    }
    for node in [2, 3] {
        let join = invite(&mut cluster, node, OLD);
        cluster.submit_ok(Principal::Agent, join);
    }
    cluster
}

/// Invites a node, and returns the command with which it joins.
fn invite(cluster: &mut Cluster, node: u8, entry_format: u8) -> Command {
    let (secret_sha256, expires_ms) = ([node; 32], cluster.now_ms + 60_000);
    cluster.submit_ok(user("root"), Command::InviteNew { secret_sha256, role: NodeRole::Worker, expires_ms });
    let (name, address) = (format!("n{node}"), format!("n{node}!5640"));
    Command::NodeJoin { secret_sha256, name, address, entry_format, release: "0".into() }
}

/// A node starts with a release that supports these rules.
fn announce(cluster: &mut Cluster, node: u64, entry_format: u8) -> Result<(), Code> {
    let reach = Command::NodeReach { address: format!("n{node}!5640"), entry_format, release: "0".into() };
    let outcome = if node == 1 {
        cluster.submit_all(Principal::Agent, vec![reach])
    } else {
        submit_as_node(cluster, node, reach)
    };
    outcome.map(drop).map_err(|refusal| refusal.code)
}

fn upgrade(cluster: &mut Cluster, nodes: &[u64]) {
    nodes.iter().for_each(|node| announce(cluster, *node, NEW).unwrap());
}

fn raises(cluster: &Cluster) -> Vec<u64> {
    cluster.events.iter().filter(|event| event.kind == EventKind::RulesRaised(NEW)).map(|event| event.seq).collect()
}

#[test]
fn the_last_upgraded_node_raises_the_rules() {
    let mut cluster = old_cluster();
    for node in [2, 1, 3] {
        assert_eq!((cluster.state.rules().number(), cluster.state.encode()[0]), (OLD, STATE_FORMAT_MIN));
        upgrade(&mut cluster, &[node]);
    }
    assert_eq!((cluster.state.rules().number(), cluster.state.encode()[0]), (NEW, STATE_FORMAT));
    assert_eq!(raises(&cluster), [cluster.state.seq()]);
    assert!(cluster.log.iter().all(|entry| entry.format() <= OLD));
    assert!(!cluster.state.settings().network_services, "an upgrade changes no setting");
    assert_eq!(State::decode(&cluster.state.encode()), Ok(cluster.state));
}

#[test]
fn the_rules_can_be_raised_without_nodes_which_return_only_upgraded() {
    let mut cluster = old_cluster();
    announce(&mut cluster, 1, ENTRY_FORMAT).unwrap();
    let raise = || Command::RaiseRules { rules: ENTRY_FORMAT };
    assert_eq!(cluster.submit_all(user("root"), vec![raise()]).unwrap_err().code, Code::Denied);
    assert_eq!(cluster.state.rules().number(), OLD);

    assert_eq!(cluster.submit_all(Principal::Agent, vec![raise()]), Ok(vec![Reply::Done]));
    assert_eq!((cluster.state.rules().number(), cluster.state.nodes.iter().len()), (ENTRY_FORMAT, 3));
    assert_eq!(cluster.submit_all(Principal::Agent, vec![raise()]), Ok(vec![Reply::Unchanged]));
    assert_eq!(announce(&mut cluster, 2, OLD), Err(Code::Invalid));
    assert_eq!(announce(&mut cluster, 2, ENTRY_FORMAT), Ok(()));
}

#[test]
fn removing_the_last_old_node_raises_the_rules() {
    let mut cluster = old_cluster();
    upgrade(&mut cluster, &[1]);
    for node in [2, 3] {
        assert_eq!(cluster.state.rules().number(), OLD);
        cluster.submit_ok(user("root"), node_verb(node, NodeVerb::Remove));
    }
    assert_eq!((cluster.state.rules().number(), raises(&cluster)), (NEW, vec![cluster.state.seq()]));
}

#[test]
fn a_node_can_be_rolled_back_until_the_rules_rise() {
    let mut cluster = old_cluster();
    upgrade(&mut cluster, &[1, 2]);
    announce(&mut cluster, 2, OLD).unwrap();
    upgrade(&mut cluster, &[3]);
    assert_eq!(cluster.state.rules().number(), OLD);
}

#[test]
fn the_rules_never_fall() {
    let mut cluster = old_cluster();
    upgrade(&mut cluster, &[1, 2, 3]);
    assert_eq!(announce(&mut cluster, 2, OLD), Err(Code::Invalid));
    let join = invite(&mut cluster, 4, OLD);
    assert_eq!(cluster.submit_err(Principal::Agent, join).0, Code::Invalid);
    for node in [2, 3] {
        cluster.submit_ok(user("root"), node_verb(node, NodeVerb::Remove));
    }
    assert_eq!(announce(&mut cluster, 1, OLD), Err(Code::Invalid), "not even on a single node");
    assert_eq!((cluster.state.rules().number(), raises(&cluster).len()), (NEW, 1));
}

#[test]
fn new_commands_and_attributes_wait_for_the_rules() {
    let commands = [
        Command::SettingsSet { changes: SettingsChanges { network_services: Some(true), ..Default::default() } },
        new_vm(None, VmSpec { publish: vec!["8080:80".parse().unwrap()], ..spec() }),
    ];
    let mut cluster = old_cluster();
    upgrade(&mut cluster, &[1, 2]);
    for command in commands.clone() {
        let (code, message) = cluster.submit_err(user("root"), command);
        assert!(code == Code::Again && message.contains("upgrade every node"), "{message}");
    }
    upgrade(&mut cluster, &[3]);
    for command in commands {
        cluster.submit_ok(user("root"), command);
    }
}

#[test]
fn a_state_with_newer_rules_is_not_read() {
    let mut cluster = Cluster::new();
    announce(&mut cluster, 1, ENTRY_FORMAT + 1).unwrap();
    let unknown = Err(DecodeError::UnknownRules { found: ENTRY_FORMAT + 1, known: ENTRY_FORMAT });
    assert_eq!(State::decode(&cluster.state.encode()), unknown);
    // Nor is it reported as damaged if it has a variant that is unknown here.
    let mut body = Vec::new();
    cluster.state.write_body(&mut body).unwrap();
    let variant = body.windows(5).position(|name| name == b"Voter").unwrap();
    body[variant] = b'X';
    assert_eq!(State::read_body(STATE_FORMAT, &body), unknown);
}
