//! Cluster membership: joining, voting, removal and leases, and the rejection of invalid requests.

use crate::cluster::{Cluster, NODE, image, node_up, user};
use blixard::engine::state::{
    Command, Conditions, ENTRY_FORMAT, ENTRY_FORMAT_MIN, Entry, EntryId, NodeId, NodeRole, NodeVerb, Outcome,
    Principal, RaftId, Reply, State,
};
use blixard::text::Code;
use blixard::util::clock::HybridTime;

const HOUR_MS: u64 = 3_600_000;

fn invite(cluster: &mut Cluster, secret: u8, role: NodeRole) {
    let expires_ms = cluster.now_ms + HOUR_MS;
    cluster.submit_ok(user("root"), Command::InviteNew { secret_sha256: [secret; 32], role, expires_ms });
}

fn join_command(secret: u8, name: &str) -> Command {
    Command::NodeJoin {
        secret_sha256: [secret; 32],
        name: name.to_owned(),
        address: format!("{name}!5640"),
        entry_format: ENTRY_FORMAT,
        release: "0.1.0".to_owned(),
    }
}

/// Joins a node, brings it up and returns its id.
fn join(cluster: &mut Cluster, name: &str, role: NodeRole) -> u64 {
    invite(cluster, 1, role);
    let Reply::Created(id) = cluster.submit_ok(Principal::Agent, join_command(1, name)) else { panic!() };
    submit_as_node(cluster, id, node_up("boot-x")).unwrap();
    id
}

/// Submits a command as the agent of another node, in that node's current boot.
pub fn submit_as_node(cluster: &mut Cluster, node: u64, command: Command) -> Outcome {
    let (boot, n) = cluster.state.nodes.last_entry_of(NodeId(node)).unwrap_or((1, 0));
    let id = EntryId { node: NodeId(node), boot: boot.max(1), n: n + 1 };
    let at = HybridTime::from_millis(cluster.now_ms);
    cluster.apply(Entry { id, at, by: Principal::Agent, commands: vec![command] })
}

fn verb(node: u64, verb: NodeVerb) -> Command {
    Command::Node { node: NodeId(node), verb, conditions: Conditions::default() }
}

fn renew(counter: u64) -> Command {
    Command::LeaseRenew { counter, length_ms: 10_000, claim: Default::default() }
}

fn expire(node: u64, counter: u64) -> Command {
    Command::LeaseExpire { node: NodeId(node), counter }
}

#[test]
fn an_extended_lease_voids_the_expiry_of_the_one_before() {
    let mut cluster = Cluster::new();
    cluster.submit_ok(Principal::Agent, renew(1));
    let extension = Command::LeaseRenew { counter: 2, length_ms: 120_000, claim: Default::default() };
    cluster.submit_ok(Principal::Agent, extension);
    assert_eq!(cluster.submit_err(Principal::Agent, renew(2)).0, Code::Stale, "a late renewal cannot shorten it");
    cluster.submit_ok(Principal::Agent, Command::NodeDown);
    assert_eq!(cluster.submit_ok(Principal::Agent, expire(1, 1)), Reply::Unchanged);
    assert_eq!(cluster.state.nodes.get(NodeId(1)).unwrap().lease.length_ms, 120_000);
    assert_eq!(cluster.submit_ok(Principal::Agent, expire(1, 2)), Reply::Done);
}

#[test]
fn token_admits_one_node() {
    let mut cluster = Cluster::new();
    let refused = |cluster: &mut Cluster, command| cluster.submit_err(Principal::Agent, command);
    assert!(refused(&mut cluster, join_command(1, "beta")).1.contains("unknown token"), "there is no invitation");
    invite(&mut cluster, 1, NodeRole::Voter);
    assert_eq!(refused(&mut cluster, join_command(1, "alpha")).0, Code::Exists);
    assert_eq!(refused(&mut cluster, join_command(1, "Beta")).0, Code::Invalid);
    let with_address = |address: &str| match join_command(1, "beta") {
        Command::NodeJoin { secret_sha256, name, entry_format, release, .. } => {
            Command::NodeJoin { secret_sha256, name, address: address.to_owned(), entry_format, release }
        }
        other => other,
    };
    for address in ["", "beta", "!1", "beta!0", "beta!70000", "*!5640", "a b!1", &format!("{}!1", "x".repeat(300))] {
        assert_eq!(refused(&mut cluster, with_address(address)).0, Code::Invalid, "{address}");
    }
    assert_eq!(
        cluster.submit_ok(Principal::Agent, join_command(1, "beta")),
        Reply::Created(2),
        "rejected joins do not consume the token"
    );
    assert_eq!(
        cluster.submit_ok(Principal::Agent, join_command(1, "beta")),
        Reply::Created(2),
        "a join can be repeated if its reply was lost"
    );
    assert_eq!(refused(&mut cluster, join_command(1, "gamma")).0, Code::Denied);
    submit_as_node(&mut cluster, 2, node_up("boot-x")).unwrap();
    assert_eq!(
        refused(&mut cluster, join_command(1, "beta")).0,
        Code::Denied,
        "the node is up, so the token is consumed"
    );
    let beta = cluster.state.nodes.get(NodeId(2)).unwrap();
    assert_eq!((beta.raft, beta.role, beta.up), (RaftId(2), NodeRole::Voter, true));
    // No user can submit a join, not even root. Only an admin can invite.
    assert_eq!(cluster.submit_err(user("root"), join_command(1, "x")).0, Code::Denied);
    let expires_ms = cluster.now_ms + 1;
    let by_operator = Command::InviteNew { secret_sha256: [2; 32], role: NodeRole::Voter, expires_ms };
    assert_eq!(cluster.submit_err(user("ann"), by_operator).0, Code::Denied);
}

#[test]
fn tokens_expire_and_are_bounded() {
    let mut cluster = Cluster::new();
    let at = |expires_ms| Command::InviteNew { secret_sha256: [9; 32], role: NodeRole::Voter, expires_ms };
    let now_ms = cluster.now_ms;
    for invalid in [0, now_ms, now_ms + 200 * HOUR_MS] {
        assert_eq!(cluster.submit_err(user("root"), at(invalid)).0, Code::Invalid, "{invalid}");
    }
    for secret in 0..64 {
        invite(&mut cluster, secret, NodeRole::Voter);
    }
    let full = cluster.submit_err(user("root"), at(now_ms + HOUR_MS));
    assert!(full.0 == Code::NoSpace && full.1.contains("the limit is 64 open invitations"), "{full:?}");
    cluster.now_ms += HOUR_MS;
    assert!(cluster.submit_err(Principal::Agent, join_command(7, "beta")).1.contains("has expired"));
    invite(&mut cluster, 70, NodeRole::Learner);
    assert_eq!(cluster.submit_ok(Principal::Agent, join_command(70, "beta")), Reply::Created(2));
    assert_eq!(cluster.state.nodes.get(NodeId(2)).unwrap().role, NodeRole::Learner);
}

#[test]
fn node_ids_and_raft_ids_are_never_reused() {
    let mut cluster = Cluster::new();
    assert_eq!(join(&mut cluster, "beta", NodeRole::Voter), 2);
    join(&mut cluster, "gamma", NodeRole::Voter);
    cluster.submit_ok(user("root"), verb(3, NodeVerb::Remove));
    assert!(cluster.state.nodes.get(NodeId(3)).is_none());
    assert_eq!(join(&mut cluster, "gamma", NodeRole::Voter), 4);
    assert_eq!(cluster.state.nodes.get(NodeId(4)).unwrap().raft, RaftId(4));
    // Entries from the removed node are rejected.
    let late = submit_as_node(&mut cluster, 3, renew(1)).unwrap_err();
    assert_eq!(late.code, Code::Denied, "{late}");
    // A lost store gets one new Raft id, however often it is requested.
    let lost = Command::NodeRaftNew { node: NodeId(2), previous: RaftId(2) };
    assert_eq!(cluster.submit_ok(Principal::Agent, lost.clone()), Reply::Created(5));
    assert_eq!(cluster.submit_ok(Principal::Agent, lost), Reply::Created(5));
    assert_eq!(cluster.state.nodes.by_raft_id(RaftId(5)).unwrap().name, "beta");
    assert!(cluster.state.nodes.by_raft_id(RaftId(2)).is_none());
}

#[test]
fn membership_changes_keep_a_live_majority() {
    let mut cluster = Cluster::new();
    let refused = |cluster: &mut Cluster, node, action| cluster.submit_err(user("root"), verb(node, action));
    assert!(refused(&mut cluster, 1, NodeVerb::Remove).1.contains("the last voter"));
    assert!(refused(&mut cluster, 1, NodeVerb::Demote).1.contains("the last voter"));
    join(&mut cluster, "beta", NodeRole::Voter);
    join(&mut cluster, "gamma", NodeRole::Voter);
    submit_as_node(&mut cluster, 3, renew(1)).unwrap();
    cluster.submit_ok(Principal::Agent, expire(3, 1));
    let without = refused(&mut cluster, 2, NodeVerb::Remove);
    assert!(without.0 == Code::Busy && without.1.contains("without it only 1 of 2 voters would be up"), "{without:?}");
    cluster.submit_ok(user("root"), verb(3, NodeVerb::Demote));
    cluster.submit_ok(user("root"), verb(2, NodeVerb::Remove));
    assert_eq!(refused(&mut cluster, 9, NodeVerb::Promote).0, Code::NotFound);
    assert_eq!(cluster.submit_err(user("ann"), verb(3, NodeVerb::Promote)).0, Code::Denied);
    let old = Command::Node {
        node: NodeId(3),
        verb: NodeVerb::Promote,
        conditions: Conditions { version: Some(1), key: None },
    };
    assert_eq!(cluster.submit_err(user("root"), old).0, Code::Stale);
    for n in 0..6 {
        join(&mut cluster, &format!("n{n}"), NodeRole::Voter);
    }
    assert_eq!(cluster.state.nodes.voters().count(), 7);
    assert_eq!(refused(&mut cluster, 3, NodeVerb::Promote).0, Code::NoSpace);
    invite(&mut cluster, 40, NodeRole::Voter);
    assert_eq!(cluster.submit_err(Principal::Agent, join_command(40, "eighth")).0, Code::NoSpace);
}

#[test]
fn lease_expires_by_counter_not_by_clock() {
    let mut cluster = Cluster::new();
    join(&mut cluster, "beta", NodeRole::Voter);
    let lease = |cluster: &Cluster| cluster.state.nodes.get(NodeId(2)).unwrap().lease;
    assert_eq!(cluster.submit_ok(Principal::Agent, expire(2, 0)), Reply::Unchanged, "the node never had a lease");
    assert_eq!(submit_as_node(&mut cluster, 2, renew(2)).unwrap_err().code, Code::Stale, "counters cannot be skipped");
    submit_as_node(&mut cluster, 2, renew(1)).unwrap();
    submit_as_node(&mut cluster, 2, renew(2)).unwrap();
    assert_eq!(cluster.submit_ok(Principal::Agent, expire(2, 1)), Reply::Unchanged, "it was renewed since");
    cluster.now_ms += 1_000 * HOUR_MS;
    cluster.submit_ok(Principal::Agent, Command::NodeDown);
    assert!(!lease(&cluster).expired, "time alone does not expire a lease");
    cluster.submit_ok(Principal::Agent, expire(2, 2));
    assert!(lease(&cluster).expired && !cluster.state.nodes.get(NodeId(2)).unwrap().up);
    assert_eq!(cluster.submit_ok(Principal::Agent, expire(2, 2)), Reply::Unchanged, "once");
    submit_as_node(&mut cluster, 2, renew(3)).unwrap();
    assert!(cluster.state.nodes.get(NodeId(2)).unwrap().is_live(), "it is back");
    assert_eq!(cluster.submit_err(user("root"), expire(2, 3)).0, Code::Denied, "users cannot expire a lease");
}

#[test]
fn lost_node_gets_no_vms() {
    let mut cluster = Cluster::new();
    join(&mut cluster, "beta", NodeRole::Voter);
    submit_as_node(&mut cluster, 2, renew(1)).unwrap();
    cluster.submit_ok(Principal::Agent, expire(2, 1));
    for _ in 0..4 {
        let vm = cluster.running_vm(crate::cluster::spec());
        assert_eq!(cluster.expect_vm(vm).power.node(), Some(NODE));
    }
    let busy = cluster.submit_err(user("root"), verb(1, NodeVerb::Remove));
    assert_eq!(busy.0, Code::Busy);
    cluster.submit_ok(Principal::Agent, image("other"));
}

#[test]
fn entries_are_written_in_the_oldest_format_that_has_them() {
    let entry = |commands: Vec<Command>| Entry {
        id: EntryId { node: NODE, boot: 1, n: 1 },
        at: HybridTime::from_millis(1),
        by: Principal::Agent,
        commands,
    };
    let change = || Command::UserChange {
        name: "ann".into(),
        role: None,
        uid: Some(1),
        within: None,
        quota: Default::default(),
    };
    for (commands, format) in [
        (vec![Command::NodeDown], ENTRY_FORMAT_MIN),
        (vec![verb(1, NodeVerb::Remove)], ENTRY_FORMAT_MIN),
        (vec![change()], 16),
        (vec![Command::NodeDown, change(), Command::NodeDown], 16),
    ] {
        let entry = entry(commands);
        let bytes = entry.encode();
        assert_eq!((bytes[0], entry.format()), (format, format));
        assert_eq!(Entry::decode(&bytes).unwrap(), entry);
    }
    let mut newer = entry(vec![Command::NodeDown]).encode();
    newer[0] = ENTRY_FORMAT + 1;
    assert!(Entry::decode(&newer).unwrap_err().to_string().contains(&format!("format {ENTRY_FORMAT}")));
}

#[test]
fn cluster_writes_a_format_that_all_nodes_can_read() {
    let mut cluster = Cluster::new();
    join(&mut cluster, "beta", NodeRole::Voter);
    let reach = |format| Command::NodeReach { address: "beta!5640".into(), entry_format: format, release: "0".into() };
    assert_eq!(cluster.state.nodes.entry_format(), ENTRY_FORMAT);
    assert!(
        submit_as_node(&mut cluster, 2, reach(ENTRY_FORMAT_MIN)).is_err(),
        "a node cannot downgrade while the cluster writes the newer format"
    );
    assert_eq!(cluster.state.nodes.entry_format(), ENTRY_FORMAT);
    let encoded: State = State::decode(&cluster.state.encode()).unwrap();
    assert_eq!(encoded, cluster.state);
}

/// A daemon that renews its lease but never starts its agent must not be assigned VMs.
#[test]
fn node_with_a_lease_but_no_agent_is_not_up() {
    let mut cluster = Cluster::new();
    let beta = join(&mut cluster, "beta", NodeRole::Voter);
    submit_as_node(&mut cluster, beta, renew(1)).unwrap();
    let is_up = |cluster: &Cluster| cluster.state.nodes.get(NodeId(beta)).unwrap().up;
    assert!(is_up(&cluster));
    let submit_in_boot = |cluster: &mut Cluster, boot, n, command| {
        let id = EntryId { node: NodeId(beta), boot, n };
        let at = HybridTime::from_millis(cluster.now_ms);
        cluster.apply(Entry { id, at, by: Principal::Agent, commands: vec![command] }).unwrap();
    };
    submit_in_boot(&mut cluster, 2, 1, renew(2));
    assert!(!is_up(&cluster), "the new run has only renewed so far");
    cluster.submit_ok(Principal::Agent, expire(beta, 2));
    submit_in_boot(&mut cluster, 2, 2, renew(3));
    let node = cluster.state.nodes.get(NodeId(beta)).unwrap();
    assert!(!node.up && !node.lease.expired, "it has a lease again but is not up");
    submit_in_boot(&mut cluster, 2, 3, node_up("boot-x"));
    assert!(is_up(&cluster));
    cluster.submit_ok(Principal::Agent, expire(beta, 3));
    submit_in_boot(&mut cluster, 2, 4, renew(4));
    assert!(is_up(&cluster), "its agent was up all the time");
}

#[test]
fn host_description_is_bounded() {
    let mut cluster = Cluster::new();
    for host_boot in [String::new(), "x".repeat(1_000)] {
        let (code, message) = cluster.submit_err(Principal::Agent, node_up(&host_boot));
        assert!(code == Code::Invalid && message.contains("boot_id"), "{code:?}: {message}");
    }
    let mut up = node_up("boot-2");
    if let Command::NodeUp { arch, .. } = &mut up {
        *arch = "x".repeat(1_000);
    }
    assert!(cluster.submit_err(Principal::Agent, up).1.contains("architecture"));
}
