//! Pools that span the cluster or use a host's bridge, their MTU, and the addresses of nodes.

use crate::cluster::{Cluster, new_vm, node_verb, spec, user, verb};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::{RULES_HISTORY, RULES_SNAPSHOTS};
use blixard::engine::state::{
    Command, ENTRY_FORMAT, NodeRole, NodeVerb, Principal, SpecChanges, State, VmSpec, VmVerb,
};
use blixard::ipam::{Attachment, Pool, PoolServices, PoolSettings};
use blixard::text::Code;

fn pool<'a>(cluster: &'a Cluster, name: &str) -> &'a Pool {
    cluster.state.ipam.pool(name).unwrap()
}

fn new_pool(name: &str, network: &str, settings: PoolSettings) -> Command {
    Command::PoolNew { name: name.into(), network: network.parse().unwrap(), gateway: None, reserved: vec![], settings }
}

fn set(name: &str, changes: PoolSettings) -> Command {
    Command::PoolSet { name: name.into(), changes }
}

fn overlay(on: bool) -> PoolSettings {
    PoolSettings { overlay: Some(on), ..PoolSettings::default() }
}

fn bridge(name: &str) -> PoolSettings {
    PoolSettings { bridge: Some(name.into()), ..PoolSettings::default() }
}

fn in_pool(name: &str) -> VmSpec {
    VmSpec { pool: Some(name.into()), ..spec() }
}

/// Invites a worker, and returns the command with which it joins.
fn invite(cluster: &mut Cluster, number: u8, host: &str) -> Command {
    let (secret_sha256, expires_ms) = ([number; 32], cluster.now_ms + 60_000);
    cluster.submit_ok(user("root"), Command::InviteNew { secret_sha256, role: NodeRole::Worker, expires_ms });
    let (name, address) = (format!("n{number}"), format!("{host}!5640"));
    Command::NodeJoin { secret_sha256, name, address, entry_format: ENTRY_FORMAT, release: "0".into() }
}

fn join(cluster: &mut Cluster, number: u8, host: &str) {
    let command = invite(cluster, number, host);
    cluster.submit_ok(Principal::Agent, command);
}

fn node_addresses(state: &State, name: &str) -> Vec<String> {
    state.ipam.pool(name).unwrap().node_addresses().map(|(node, address)| format!("{node}={address}")).collect()
}

#[test]
fn only_large_pools_of_a_new_cluster_span_it_by_default() {
    let mut cluster = Cluster::new();
    for (name, network, settings, expected) in [
        ("wide", "10.1.0.0/26", PoolSettings::default(), (Attachment::Overlay, Some(1450))),
        ("small", "10.2.0.0/27", PoolSettings::default(), (Attachment::Local, None)),
        ("local", "10.3.0.0/24", overlay(false), (Attachment::Local, None)),
        ("jumbo", "10.4.0.0/30", PoolSettings { mtu: Some(8950), ..overlay(true) }, (Attachment::Overlay, Some(8950))),
        ("lan", "10.5.0.0/24", bridge("br0"), (Attachment::Bridge("br0"), None)),
    ] {
        cluster.submit_ok(user("root"), new_pool(name, network, settings));
        assert_eq!((pool(&cluster, name).attachment(), pool(&cluster, name).mtu()), expected, "{name}");
    }
    assert_eq!(pool(&cluster, "default").attachment(), Attachment::Overlay);
    assert_eq!(State::decode(&cluster.state.encode()), Ok(cluster.state));
}

#[test]
fn an_upgraded_or_restored_cluster_stays_host_local_until_an_admin_decides() {
    let mut cluster = Cluster::empty();
    let rules = Some(RULES_HISTORY);
    let init = Command::Init { cluster: "c".into(), node: "n1".into(), admin: "root".into(), admin_uid: 0, rules };
    cluster.submit_ok(Principal::Agent, init);
    assert_eq!(set("default", overlay(true)).since(), RULES_SNAPSHOTS);
    assert_eq!(cluster.submit_err(user("root"), set("default", overlay(true))).0, Code::Again);
    let restored = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    assert_eq!(restored.ipam, cluster.state.ipam);

    let upgrade = Command::NodeReach { address: "n1!5640".into(), entry_format: ENTRY_FORMAT, release: "0".into() };
    cluster.submit_ok(Principal::Agent, upgrade);
    cluster.submit_ok(user("root"), new_pool("later", "10.1.0.0/16", PoolSettings::default()));
    assert!(cluster.state.ipam.pools().all(|pool| pool.attachment() == Attachment::Local && pool.mtu().is_none()));
    cluster.submit_ok(user("root"), set("default", overlay(true)));
    assert_eq!(node_addresses(&cluster.state, "default"), ["1=10.42.255.254"]);
}

#[test]
fn node_addresses_follow_the_members_and_avoid_leases() {
    let mut cluster = Cluster::new();
    let at = |address: &str| VmSpec { ip: address.parse().ok(), ..spec() };
    let (code, message) = cluster.submit_err(user("root"), new_vm(None, at("10.42.255.254")));
    assert!(code == Code::Invalid && message.contains("a node's address"), "{message}");
    cluster.create_vm(at("10.42.255.253"));
    join(&mut cluster, 2, "192.0.2.2");
    assert_eq!(node_addresses(&cluster.state, "default"), ["1=10.42.255.254", "2=10.42.255.252"]);
    assert_eq!(pool(&cluster, "default").mtu(), Some(1450));

    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Remove));
    assert_eq!(pool(&cluster, "default").address_of_node(2), None);
    join(&mut cluster, 3, "2001:db8::3");
    assert_eq!(node_addresses(&cluster.state, "default"), ["1=10.42.255.254", "3=10.42.255.252"]);
    assert_eq!(pool(&cluster, "default").mtu(), Some(1430), "IPv6 has a longer header");

    let restored = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    let first = restored.nodes.iter().next().unwrap().id;
    assert_eq!(
        (restored.check(), node_addresses(&restored, "default")),
        (Ok(()), vec![format!("{first}=10.42.255.254")])
    );
    cluster.submit_ok(user("root"), set("default", overlay(false)));
    cluster.create_vm(at("10.42.255.254"));
}

#[test]
fn a_full_pool_admits_no_node_and_cannot_become_an_overlay() {
    let mut cluster = Cluster::new();
    cluster.submit_ok(user("root"), new_pool("tiny", "10.1.0.0/30", overlay(true)));
    let second = invite(&mut cluster, 2, "192.0.2.2");
    let (code, message) = cluster.submit_err(Principal::Agent, second.clone());
    assert!(code == Code::NoSpace && message.contains("'tiny'"), "{message}");
    cluster.submit_ok(user("root"), set("tiny", overlay(false)));
    cluster.submit_ok(Principal::Agent, second);
    assert_eq!(cluster.submit_err(user("root"), set("tiny", overlay(true))).0, Code::NoSpace);
    assert_eq!(pool(&cluster, "tiny").leasable(), 1);
}

#[test]
fn running_vms_keep_their_bridge_and_mtu() {
    let mut cluster = Cluster::new();
    cluster.submit_ok(user("root"), new_pool("lab", "10.1.0.0/24", overlay(false)));
    cluster.running_vm(in_pool("lab"));
    for change in [overlay(true), bridge("br0"), PoolSettings { mtu: Some(9000), ..PoolSettings::default() }] {
        assert_eq!(cluster.submit_err(user("root"), set("lab", change)).0, Code::Busy);
    }
    cluster.submit_ok(user("root"), set("lab", PoolSettings { mtu: Some(1500), ..overlay(true) }));
    cluster.running_vm(spec());
    for on in [false, true] {
        cluster.submit_ok(user("root"), set("default", overlay(on)));
        assert_eq!(pool(&cluster, "default").mtu(), Some(1450));
    }
}

#[test]
fn a_hosts_bridge_rules_out_everything_routed() {
    let mut cluster = Cluster::new();
    cluster.submit_ok(user("root"), new_pool("lan", "10.1.0.0/24", bridge("br0")));
    let services = cluster.state.pool_services(pool(&cluster, "lan"));
    assert_eq!(services, PoolServices { anti_spoofing: true, ..PoolServices::default() });

    let (publish, none) = (vec!["8080:80".parse().unwrap()], PoolSettings::default);
    let servers = |count| Some(vec!["10.1.0.53".parse().unwrap(); count]);
    let on_lan = cluster.create_vm(in_pool("lan"));
    let publishing = cluster.create_vm(VmSpec { publish: vec!["8081:80".parse().unwrap()], ..spec() });
    let new_publishing = new_vm(None, VmSpec { publish, ..in_pool("lan") });
    let changes = SpecChanges { publish: Some(vec!["8080:80".parse().unwrap()]), ..SpecChanges::default() };
    for (command, expected) in [
        (set("lan", overlay(true)), "overlay=no"),
        (set("lan", PoolSettings { nat: Some(true), ..none() }), "nat=no"),
        (set("lan", PoolSettings { isolate_host: Some(true), ..none() }), "isolate-host=no"),
        (set("lan", bridge("br\"0")), "a name such as br0"),
        (set("lan", PoolSettings { mtu: Some(1279), ..none() }), "between 1280 and"),
        (set("lan", PoolSettings { nameservers: servers(4), ..none() }), "the limit is 3"),
        (set("default", PoolSettings { nameservers: servers(1), ..none() }), "only a pool with bridge="),
        (set("default", PoolSettings { overlay: Some(false), ..bridge("br0") }), "publishes ports"),
        (new_publishing, "the guest's own address"),
        (verb(on_lan, VmVerb::Set { name: None, changes }), "the guest's own address"),
        (verb(publishing, VmVerb::Address { pool: Some("lan".into()), ip: None }), "the guest's own address"),
    ] {
        let (code, message) = cluster.submit_err(user("root"), command);
        assert!(code == Code::Invalid && message.contains(expected), "{expected}: {message}");
    }
    cluster.submit_ok(user("root"), set("lan", bridge("")));
    assert_eq!(pool(&cluster, "lan").attachment(), Attachment::Local);
}
