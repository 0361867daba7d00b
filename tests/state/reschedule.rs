//! Rescheduling of VMs: lost nodes, drains, and VMs that wait for capacity.

use crate::cluster::{Cluster, NODE, VM_MEMORY_BYTES, image, node_up, node_verb, spec, user, verb};
use blixard::engine::state::{
    ActualState, Command, Conditions, ConstraintChanges, Constraints, DesiredState, ENTRY_FORMAT, Entry, EntryId,
    HaPolicy, NodeChanges, NodeId, NodeRole, NodeScheduleState, NodeVerb, Outcome, Principal, Reply, RestartPolicy,
    SpecChanges, State, Vm, VmId, VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;
use blixard::util::clock::HybridTime;
use proptest::prelude::*;
use proptest::sample::select;
use std::sync::Arc;

/// A quarter of a node's VM memory.
const QUARTER: u64 = VM_MEMORY_BYTES / 4;

pub fn quarter_spec() -> VmSpec {
    VmSpec { memory_bytes: QUARTER, ..spec() }
}

pub fn ha_spec() -> VmSpec {
    VmSpec { ha: HaPolicy::Restart, ..quarter_spec() }
}

/// Submits a command as the agent of a node other than the first.
pub fn submit_from(cluster: &mut Cluster, node: u64, command: Command) -> Outcome {
    let last = cluster.state.nodes.last_entry_of(NodeId(node)).map_or(0, |(_, n)| n);
    let id = EntryId { node: NodeId(node), boot: 1, n: last + 1 };
    let at = HybridTime::from_millis(cluster.now_ms);
    cluster.apply(Entry { id, at, by: Principal::Agent, commands: vec![command] })
}

/// Adds a node that is up and has a lease.
pub fn join(cluster: &mut Cluster, name: &str) -> u64 {
    let secret_sha256 = [u8::try_from(cluster.state.seq() % 251).unwrap(); 32];
    let expires_ms = cluster.state.now().millis() + 1_000;
    cluster.submit_ok(user("root"), Command::InviteNew { secret_sha256, role: NodeRole::Voter, expires_ms });
    let joins = Command::NodeJoin {
        secret_sha256,
        name: name.to_owned(),
        address: format!("{name}!5640"),
        entry_format: ENTRY_FORMAT,
        release: "0.1.0".to_owned(),
    };
    let Reply::Created(id) = cluster.submit_ok(Principal::Agent, joins) else { panic!() };
    submit_from(cluster, id, node_up("boot-1")).unwrap();
    submit_from(cluster, id, image("tiny")).unwrap();
    renew(cluster, id);
    id
}

pub fn renew(cluster: &mut Cluster, node: u64) {
    let counter = cluster.state.nodes.get(NodeId(node)).unwrap().lease.counter + 1;
    submit_from(cluster, node, Command::LeaseRenew { counter, length_ms: 10_000, claim: Default::default() }).unwrap();
}

pub fn expire_lease(cluster: &mut Cluster, node: u64) {
    let counter = cluster.state.nodes.get(NodeId(node)).unwrap().lease.counter;
    cluster.submit_ok(Principal::Agent, Command::LeaseExpire { node: NodeId(node), counter });
}

/// Nodes 1 to 3, all with leases.
pub fn three_nodes() -> Cluster {
    add_beta_and_gamma(Cluster::new())
}

pub fn add_beta_and_gamma(mut cluster: Cluster) -> Cluster {
    renew_first(&mut cluster);
    assert_eq!((join(&mut cluster, "beta"), join(&mut cluster, "gamma")), (2, 3));
    cluster
}

pub fn renew_first(cluster: &mut Cluster) {
    let counter = cluster.state.nodes.get(NODE).unwrap().lease.counter + 1;
    cluster.submit_ok(Principal::Agent, Command::LeaseRenew { counter, length_ms: 10_000, claim: Default::default() });
}

/// Submits a report about the VM's current generation from its node.
pub fn node_report(cluster: &mut Cluster, vm: u64, report: VmReport) -> Outcome {
    let (node, generation) = (cluster.expect_vm(vm).power.node().unwrap().0, cluster.expect_vm(vm).power.generation());
    let command = Command::VmReport { vm: VmId(vm), generation, report };
    if node == 1 { cluster.submit_all(Principal::Agent, vec![command]) } else { submit_from(cluster, node, command) }
}

fn start_vm(cluster: &mut Cluster, spec: VmSpec) -> u64 {
    let vm = cluster.create_vm(spec);
    cluster.verb(vm, VmVerb::Start).unwrap();
    node_report(cluster, vm, VmReport::Started { pid: 9 }).unwrap();
    vm
}

pub fn node_of(cluster: &Cluster, vm: u64) -> Option<u64> {
    cluster.expect_vm(vm).power.node().map(|node| node.0)
}

pub fn placed_at(cluster: &mut Cluster, name: &str, spec: VmSpec) -> u64 {
    let constraints = Constraints { node: Some(name.to_owned()), ..Constraints::default() };
    let vm = start_vm(cluster, VmSpec { constraints, ..spec });
    constrain(cluster, vm, ConstraintChanges { node: Some(String::new()), ..Default::default() });
    vm
}

fn constrain(cluster: &mut Cluster, vm: u64, constraints: ConstraintChanges) {
    let changes = SpecChanges { constraints, ..Default::default() };
    cluster.verb(vm, VmVerb::Set { name: None, changes }).unwrap();
}

/// After a host reboot, one entry handles all VMs of the host.
#[test]
fn affinity_after_a_reboot_only_counts_vms_that_stay() {
    type Action = fn(&mut Cluster, u64);
    let ways_to_leave: [Action; 2] = [
        |cluster, vm| assert_eq!(cluster.verb(vm, VmVerb::Stop { grace_ms: None }), Ok(Reply::Done)),
        |cluster, vm| constrain(cluster, vm, ConstraintChanges { node: Some("alpha".into()), ..Default::default() }),
    ];
    for leave in ways_to_leave {
        let mut cluster = Cluster::new();
        renew_first(&mut cluster);
        let beta = join(&mut cluster, "beta");
        let vms = ["beta", "beta", "alpha"].map(|node| placed_at(&mut cluster, node, quarter_spec()));
        for vm in vms {
            constrain(&mut cluster, vm, ConstraintChanges { affinity: Some("db".into()), ..Default::default() });
        }
        leave(&mut cluster, vms[1]);
        submit_from(&mut cluster, beta, node_up("boot-2")).unwrap();
        assert!(
            cluster.expect_vm(vms[1]).power.actual() == ActualState::Stopped
                || cluster.expect_vm(vms[1]).power.is_on(NODE)
        );
        assert_eq!(cluster.expect_vm(vms[0]).power.node(), Some(NODE), "the rest of its affinity group is there");
    }
}

#[test]
fn fenced_vms_of_a_lost_node_restart_elsewhere() {
    let mut cluster = three_nodes();
    let (moves, stays) = (placed_at(&mut cluster, "beta", ha_spec()), placed_at(&mut cluster, "beta", quarter_spec()));
    expire_lease(&mut cluster, 2);
    assert_eq!(
        (cluster.expect_vm(moves).power.actual(), cluster.expect_vm(moves).power.generation()),
        (ActualState::Starting, 2)
    );
    assert_ne!(node_of(&cluster, moves), Some(2));
    assert_eq!((cluster.expect_vm(stays).power.actual(), node_of(&cluster, stays)), (ActualState::Running, Some(2)));
    // The lost node's report about the old generation comes too late.
    let late = Command::VmReport { vm: VmId(moves), generation: 1, report: VmReport::Ended };
    assert_eq!(submit_from(&mut cluster, 2, late).unwrap_err().code, Code::Denied);
    renew(&mut cluster, 2);
    assert_eq!((cluster.expect_vm(moves).power.generation(), cluster.expect_vm(stays).power.generation()), (2, 1));
    node_report(&mut cluster, moves, VmReport::Started { pid: 3 }).unwrap();
    assert!(cluster.expect_vm(moves).is_settled());
}

#[test]
fn drain_does_not_wait_for_a_lost_target() {
    let mut cluster = three_nodes();
    let vms = [0, 1].map(|_| placed_at(&mut cluster, "beta", quarter_spec()));
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.expect_vm(vms[0]).power.actual(), ActualState::Stopping);
    node_report(&mut cluster, vms[0], VmReport::Ended).unwrap();
    let there = node_of(&cluster, vms[0]).unwrap();
    assert_eq!(
        (cluster.expect_vm(vms[0]).power.actual(), cluster.expect_vm(vms[1]).power.actual()),
        (ActualState::Starting, ActualState::Running)
    );
    if there == 1 {
        renew(&mut cluster, 3);
        let counter = cluster.state.nodes.get(NODE).unwrap().lease.counter;
        submit_from(&mut cluster, 3, Command::LeaseExpire { node: NODE, counter }).unwrap();
    } else {
        expire_lease(&mut cluster, there);
    }
    assert_eq!(cluster.expect_vm(vms[1]).power.actual(), ActualState::Stopping, "the drain moves on to the next VM");
}

#[test]
fn drain_completes_when_the_last_vm_is_removed() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", quarter_spec());
    cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    cluster.verb(vm, VmVerb::Delete).unwrap();
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.state.nodes.get(NodeId(2)).unwrap().schedule, NodeScheduleState::Draining);
    node_report(&mut cluster, vm, VmReport::Removed).unwrap();
    assert_eq!(cluster.state.nodes.get(NodeId(2)).unwrap().schedule, NodeScheduleState::Drained);
}

#[test]
fn failover_uses_the_ha_setting_at_start() {
    let mut cluster = three_nodes();
    let set = |ha| VmVerb::Set { name: None, changes: SpecChanges { ha: Some(ha), ..SpecChanges::default() } };
    let (was, is) = (placed_at(&mut cluster, "beta", ha_spec()), placed_at(&mut cluster, "beta", quarter_spec()));
    cluster.verb(was, set(HaPolicy::Stay)).unwrap();
    cluster.verb(is, set(HaPolicy::Restart)).unwrap();
    // Restarted from a process without a fence, which may exist until the new one runs.
    let over = placed_at(&mut cluster, "beta", quarter_spec());
    cluster.verb(over, set(HaPolicy::Restart)).unwrap();
    cluster.verb(over, VmVerb::Restart).unwrap();
    expire_lease(&mut cluster, 2);
    assert_eq!((node_of(&cluster, is), node_of(&cluster, over)), (Some(2), Some(2)));
    assert_ne!(node_of(&cluster, was), Some(2));
    renew(&mut cluster, 2);
    node_report(&mut cluster, over, VmReport::Started { pid: 5 }).unwrap();
    expire_lease(&mut cluster, 2);
    assert_ne!(node_of(&cluster, over), Some(2));
}

#[test]
fn vm_on_a_lost_node_shows_an_error_until_it_returns() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", quarter_spec());
    let off = placed_at(&mut cluster, "beta", quarter_spec());
    cluster.verb(off, VmVerb::Kill).unwrap();
    node_report(&mut cluster, off, VmReport::Ended).unwrap();
    expire_lease(&mut cluster, 2);
    let error = cluster.expect_vm(vm).power.error().unwrap_or_default();
    assert!(cluster.expect_vm(vm).power.is_running() && error.contains("'beta' is lost"), "{error}");
    assert_eq!(cluster.expect_vm(off).power.error(), None);
    renew(&mut cluster, 2);
    assert_eq!(cluster.expect_vm(vm).power.error(), None);
    // An error that the node reported itself is kept.
    let slow = "the disk is slow".to_owned();
    expire_lease(&mut cluster, 2);
    node_report(&mut cluster, vm, VmReport::Trouble { message: slow.clone() }).unwrap();
    renew(&mut cluster, 2);
    assert_eq!(cluster.expect_vm(vm).power.error(), Some(&*slow));
}

#[test]
fn stopping_fenced_vm_stops_with_its_lost_node() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", ha_spec());
    cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
    let again = placed_at(&mut cluster, "beta", ha_spec());
    cluster.verb(again, VmVerb::Stop { grace_ms: None }).unwrap();
    cluster.verb(again, VmVerb::Start).unwrap();
    expire_lease(&mut cluster, 2);
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Stopped);
    assert_eq!(
        (cluster.expect_vm(again).power.actual(), node_of(&cluster, again) == Some(2)),
        (ActualState::Starting, false)
    );
}

#[test]
fn vms_without_capacity_wait_by_priority_with_a_reason() {
    let mut cluster = three_nodes();
    let others: Vec<u64> = (0..8).map(|n| placed_at(&mut cluster, ["alpha", "gamma"][n % 2], quarter_spec())).collect();
    let low = placed_at(&mut cluster, "beta", VmSpec { priority: 1, ..ha_spec() });
    let high = placed_at(&mut cluster, "beta", VmSpec { priority: 9, ..ha_spec() });
    let huge = placed_at(&mut cluster, "beta", VmSpec { priority: 9, memory_bytes: 2 * QUARTER, ..ha_spec() });
    expire_lease(&mut cluster, 2);
    for vm in [low, high, huge] {
        assert_eq!(
            (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).power.node()),
            (ActualState::Waiting, None)
        );
        assert!(
            cluster.expect_vm(vm).power.placement_reason().unwrap().contains("alpha has 0"),
            "{:?}",
            cluster.expect_vm(vm).power.placement_reason()
        );
        assert!(!cluster.expect_vm(vm).is_settled());
    }
    let disk = SpecChanges { disk_bytes: Some(1 << 30), ha: Some(HaPolicy::Stay), ..SpecChanges::default() };
    assert_eq!(cluster.verb(low, VmVerb::Set { name: None, changes: disk }).unwrap_err().code, Code::Busy);
    cluster.verb(others[0], VmVerb::Kill).unwrap();
    node_report(&mut cluster, others[0], VmReport::Ended).unwrap();
    assert_eq!(
        (cluster.expect_vm(high).power.actual(), cluster.expect_vm(low).power.actual()),
        (ActualState::Starting, ActualState::Waiting)
    );
    cluster.verb(low, VmVerb::Stop { grace_ms: None }).unwrap();
    assert_eq!(cluster.expect_vm(low).power.actual(), ActualState::Stopped);
    renew(&mut cluster, 2);
    assert_eq!((cluster.expect_vm(huge).power.actual(), node_of(&cluster, huge)), (ActualState::Starting, Some(2)));
}

/// A VM that waits for something other than capacity does not block others.
#[test]
fn vm_waiting_for_an_image_does_not_block_others() {
    let mut cluster = three_nodes();
    for node in 1..=3 {
        cluster.submit_ok(user("root"), node_verb(node, NodeVerb::Cordon));
    }
    cluster.submit_ok(Principal::Agent, image("rare"));
    cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Undrain));
    let rare = start_vm(&mut cluster, VmSpec { image: "rare".to_owned(), ..quarter_spec() });
    let tiny = start_vm(&mut cluster, quarter_spec());
    cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
    for vm in [rare, tiny] {
        cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
        cluster.verb(vm, VmVerb::Start).unwrap();
        node_report(&mut cluster, vm, VmReport::Ended).unwrap();
        assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Waiting);
    }
    cluster.submit_ok(Principal::Agent, Command::ImageForget { name: "rare".to_owned() });
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Undrain));
    assert_eq!(
        (cluster.expect_vm(rare).power.actual(), cluster.expect_vm(tiny).power.actual()),
        (ActualState::Waiting, ActualState::Starting)
    );
    submit_from(&mut cluster, 2, image("rare")).unwrap();
    assert_eq!(node_of(&cluster, rare), Some(2));
}

#[test]
fn differing_images_with_one_name_are_distinguished() {
    let mut cluster = three_nodes();
    let register_on = |cluster: &mut Cluster, node: u64, files: &str| {
        let register = Command::ImageRegister { name: "web".to_owned(), size_bytes: 1, sha256: files.repeat(64) };
        let reply = submit_from(cluster, node, register).unwrap().remove(0);
        let image = cluster.state.images.named("web").unwrap();
        let others: Vec<u64> = image.mismatched.keys().map(|id| id.0).collect();
        (reply == Reply::Unchanged, others)
    };
    assert_eq!(register_on(&mut cluster, 1, "a"), (false, vec![]));
    assert_eq!(register_on(&mut cluster, 2, "a"), (false, vec![]));
    assert_eq!(register_on(&mut cluster, 2, "b"), (false, vec![1]), "the newest registration wins");
    assert_eq!(register_on(&mut cluster, 1, "a"), (true, vec![1]), "already registered");
    assert_eq!(register_on(&mut cluster, 3, "b"), (false, vec![1]));
    assert_eq!(register_on(&mut cluster, 1, "b"), (false, vec![]));
    assert_eq!(register_on(&mut cluster, 2, "c"), (false, vec![1, 3]));
    submit_from(&mut cluster, 2, Command::ImageForget { name: "web".to_owned() }).unwrap();
    assert_eq!(register_on(&mut cluster, 1, "b"), (true, vec![]), "the newest files are gone");
    assert_eq!(cluster.state.images.named("web").unwrap().sha256, "b".repeat(64));
    cluster.state.check().unwrap();
}

/// Work that exceeds one entry continues with the next entry, whatever its commands.
#[test]
fn drain_removes_many_stopped_vms_in_batches() {
    let mut cluster = three_nodes();
    for _ in 0..600 {
        let vm = placed_at(&mut cluster, "beta", VmSpec { memory_bytes: 32 << 20, ..spec() });
        cluster.verb(vm, VmVerb::Kill).unwrap();
        node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    }
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert!(cluster.state.vms.on_node(NodeId(2)).next().is_some(), "not all of them at once");
    for _ in 0..3 {
        renew_first(&mut cluster);
    }
    assert_eq!(cluster.state.nodes.get(NodeId(2)).unwrap().schedule, NodeScheduleState::Drained);
}

#[test]
fn start_without_capacity_is_rejected_immediately() {
    let mut cluster = three_nodes();
    for node in 1..=3 {
        cluster.submit_ok(user("root"), node_verb(node, NodeVerb::Cordon));
    }
    let vm = cluster.create_vm(quarter_spec());
    let refusal = cluster.verb(vm, VmVerb::Start).unwrap_err();
    assert_eq!(refusal.code, Code::NoSpace);
    assert_eq!(refusal.message, "no capacity: alpha is cordoned; beta is cordoned; gamma is cordoned");
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Defined);
}

#[test]
fn a_drain_moves_one_at_a_time_and_ends_with_the_node_empty() {
    let mut cluster = three_nodes();
    let vms: Vec<u64> = (0..3).map(|_| placed_at(&mut cluster, "beta", quarter_spec())).collect();
    let stopped = placed_at(&mut cluster, "beta", quarter_spec());
    cluster.verb(stopped, VmVerb::Kill).unwrap();
    node_report(&mut cluster, stopped, VmReport::Ended).unwrap();
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    for (index, vm) in vms.iter().enumerate() {
        let moving: Vec<u64> =
            vms.iter().copied().filter(|vm| cluster.expect_vm(*vm).power.actual() == ActualState::Stopping).collect();
        assert_eq!(moving, [*vm], "{index}");
        assert_eq!(cluster.state.nodes.get(NodeId(2)).unwrap().moving, Some(VmId(*vm)));
        let target = cluster.expect_vm(*vm).operations.reserved().unwrap();
        assert!(cluster.state.scheduler.allocated(target).memory_bytes >= QUARTER, "memory is reserved for it");
        node_report(&mut cluster, *vm, VmReport::Ended).unwrap();
        assert_eq!(
            (cluster.expect_vm(*vm).power.actual(), cluster.expect_vm(*vm).power.node()),
            (ActualState::Starting, Some(target))
        );
        // The next VM moves once this one is running.
        assert_eq!(vms.iter().filter(|vm| cluster.expect_vm(**vm).power.actual() == ActualState::Stopping).count(), 0);
        node_report(&mut cluster, *vm, VmReport::Started { pid: 4 }).unwrap();
    }
    let node = cluster.state.nodes.get(NodeId(2)).unwrap();
    assert_eq!((node.schedule, node.moving), (NodeScheduleState::Drained, None));
    assert_eq!((cluster.state.vms.on_node(NodeId(2)).count(), cluster.expect_vm(stopped).power.node()), (0, None));
    cluster.verb(stopped, VmVerb::Start).unwrap();
    assert_ne!(node_of(&cluster, stopped), Some(2));
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Undrain));
    assert_eq!(cluster.state.nodes.get(NodeId(2)).unwrap().schedule, NodeScheduleState::Open);
}

#[test]
fn drain_waits_for_capacity_and_lists_remaining_vms() {
    let mut cluster = three_nodes();
    for n in 0..8 {
        placed_at(&mut cluster, ["alpha", "gamma"][n % 2], quarter_spec());
    }
    let (vm, disk) =
        (placed_at(&mut cluster, "beta", quarter_spec()), VmSpec { disk_bytes: Some(1 << 20), ..quarter_spec() });
    let disk = placed_at(&mut cluster, "beta", disk);
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Running, "a VM without a target is not stopped");
    let stays = cluster.state.drain_blockers(cluster.state.nodes.get(NodeId(2)).unwrap());
    assert_eq!(stays.iter().map(|(vm, _)| vm.0).collect::<Vec<_>>(), [vm, disk]);
    assert!(stays[0].1.contains("no capacity") && stays[1].1.contains("no capacity"), "{stays:?}");
    let delta = join(&mut cluster, "delta");
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).operations.reserved()),
        (ActualState::Stopping, Some(NodeId(delta)))
    );
    // After undrain, the move in progress completes and no other starts.
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Undrain));
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_eq!(node_of(&cluster, vm), Some(delta));
    assert_eq!(cluster.expect_vm(disk).power.actual(), ActualState::Running);
}

#[test]
fn leaving_node_is_removed_once_empty() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "gamma", quarter_spec());
    cluster.submit_ok(user("root"), node_verb(3, NodeVerb::Leave));
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    assert!(cluster.state.nodes.get(NodeId(3)).is_some());
    node_report(&mut cluster, vm, VmReport::Started { pid: 4 }).unwrap();
    assert!(cluster.state.nodes.get(NodeId(3)).is_none());
}

#[test]
fn forgetting_a_node_releases_its_vms() {
    let mut cluster = three_nodes();
    let free = placed_at(&mut cluster, "beta", quarter_spec());
    let disk = placed_at(&mut cluster, "beta", VmSpec { disk_bytes: Some(1 << 20), ..quarter_spec() });
    let deleted = placed_at(&mut cluster, "beta", quarter_spec());
    cluster.verb(deleted, VmVerb::Kill).unwrap();
    node_report(&mut cluster, deleted, VmReport::Ended).unwrap();
    cluster.verb(deleted, VmVerb::Delete).unwrap();
    let (code, message) = cluster.submit_err(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!((code, message.contains("it is still up")), (Code::Busy, true), "{message}");
    submit_from(&mut cluster, 2, Command::NodeDown).unwrap();
    let (code, message) = cluster.submit_err(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!((code, message.contains("its lease has not expired")), (Code::Busy, true), "{message}");
    expire_lease(&mut cluster, 2);
    assert_eq!(cluster.expect_vm(free).power.actual(), ActualState::Running, "it may still be running");
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!(
        (cluster.expect_vm(free).power.actual(), cluster.expect_vm(free).power.generation()),
        (ActualState::Starting, 2)
    );
    assert_eq!(
        (cluster.expect_vm(disk).power.actual(), cluster.expect_vm(disk).power.node()),
        (ActualState::Stopped, None)
    );
    assert!(cluster.expect_vm(disk).power.error().unwrap().contains("its disk was on node 'beta'"));
    assert!(cluster.find_vm(deleted).is_none());
    cluster.verb(disk, VmVerb::Start).unwrap();
}

#[test]
fn permanently_failed_vm_is_not_restarted_by_node_loss() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", VmSpec { restart: RestartPolicy::Never, ..quarter_spec() });
    let message = "the guest has crashed".to_owned();
    node_report(&mut cluster, vm, VmReport::Failed { message, may_retry: true }).unwrap();
    submit_from(&mut cluster, 2, Command::NodeDown).unwrap();
    expire_lease(&mut cluster, 2);
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!(
        (
            cluster.expect_vm(vm).power.actual(),
            cluster.expect_vm(vm).power.generation(),
            cluster.expect_vm(vm).power.node()
        ),
        (ActualState::Failed, 1, None)
    );
}

#[test]
fn drain_finds_a_movable_vm_behind_hundreds_of_stuck_ones() {
    let mut cluster = three_nodes();
    submit_from(&mut cluster, 2, image("rare")).unwrap();
    let changes = NodeChanges { memory_percent: Some(1_000), ..NodeChanges::default() };
    cluster.submit_ok(user("root"), Command::NodeSet { node: NodeId(2), changes, conditions: Conditions::default() });
    let small = VmSpec { memory_bytes: 32 << 20, ..spec() };
    for _ in 0..300 {
        placed_at(&mut cluster, "beta", VmSpec { image: "rare".to_owned(), ..small.clone() });
    }
    let last = placed_at(&mut cluster, "beta", small);
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert!(cluster.expect_vm(last).operations.reserved().is_some());
}

#[test]
fn vm_does_not_start_if_its_disk_is_on_an_excluded_node() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", VmSpec { disk_bytes: Some(1 << 20), ..quarter_spec() });
    cluster.verb(vm, VmVerb::Kill).unwrap();
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    constrain(&mut cluster, vm, ConstraintChanges { node: Some("gamma".to_owned()), ..Default::default() });
    let refusal = cluster.verb(vm, VmVerb::Start).unwrap_err();
    assert!(
        refusal.message.contains("beta is not the requested node gamma")
            && refusal.message.contains("its disk is there"),
        "{refusal}"
    );
}

/// The drain is cancelled, and then the move's target node is forgotten.
#[test]
fn moving_vm_finds_a_new_target_if_its_target_is_forgotten() {
    let mut cluster = three_nodes();
    let delta = join(&mut cluster, "delta");
    cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Cordon));
    let vm = placed_at(&mut cluster, "gamma", quarter_spec());
    cluster.submit_ok(user("root"), node_verb(3, NodeVerb::Drain));
    assert_eq!(cluster.expect_vm(vm).operations.reserved(), Some(NodeId(delta)));
    cluster.submit_ok(user("root"), node_verb(3, NodeVerb::Cordon));
    expire_lease(&mut cluster, delta);
    cluster.submit_ok(user("root"), node_verb(delta, NodeVerb::Forget));
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).operations.reserved()),
        (ActualState::Stopping, None)
    );
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Undrain));
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_eq!(node_of(&cluster, vm), Some(2));
}

#[test]
fn node_labels_and_ratios_apply_immediately() {
    let mut cluster = three_nodes();
    let constraints = Constraints { labels: ["ssd".to_owned()].into(), ..Constraints::default() };
    let vm = cluster.create_vm(VmSpec { constraints, ..quarter_spec() });
    assert_eq!(cluster.verb(vm, VmVerb::Start).unwrap_err().code, Code::NoSpace);
    let set = |changes| Command::NodeSet { node: NodeId(3), changes, conditions: Conditions::default() };
    let changes = NodeChanges { labels: Some(vec!["ssd".to_owned()]), ..NodeChanges::default() };
    assert_eq!(cluster.submit_ok(user("root"), set(changes.clone())), Reply::Done);
    assert_eq!(cluster.submit_ok(user("root"), set(changes)), Reply::Unchanged);
    cluster.verb(vm, VmVerb::Start).unwrap();
    assert_eq!(node_of(&cluster, vm), Some(3));
    let (code, _) = cluster.submit_err(user("ann"), set(NodeChanges::default()));
    assert_eq!(code, Code::Denied);
    let (code, _) =
        cluster.submit_err(user("root"), set(NodeChanges { memory_percent: Some(1), ..NodeChanges::default() }));
    assert_eq!(code, Code::Invalid);
}

#[derive(Debug, Clone)]
enum Step {
    New(VmSpec),
    Verb(u64, VmVerb),
    Agent(u64),
    Node(u64, NodeVerb),
    Lose(u64),
    Renew(u64),
    Down(u64),
    Up(u64),
}

fn any_step() -> impl Strategy<Value = Step> {
    let name = || select(vec![None, None, Some("a".to_owned()), Some("b".to_owned())]);
    let specs = (1_u64..5, any::<bool>(), any::<bool>(), name(), name(), 0_u8..3).prop_map(
        |(quarters, fenced, disk, affinity, anti_affinity, priority)| VmSpec {
            memory_bytes: quarters * QUARTER / 2,
            ha: if fenced && !disk { HaPolicy::Restart } else { HaPolicy::Stay },
            disk_bytes: disk.then_some(1 << 20),
            constraints: Constraints { affinity, anti_affinity, ..Constraints::default() },
            priority,
            ..spec()
        },
    );
    let verbs = select(vec![
        VmVerb::Start,
        VmVerb::Start,
        VmVerb::Start,
        VmVerb::Stop { grace_ms: None },
        VmVerb::Kill,
        VmVerb::Restart,
        VmVerb::Pause,
        VmVerb::Delete,
    ]);
    let node_verbs =
        select(vec![NodeVerb::Drain, NodeVerb::Drain, NodeVerb::Cordon, NodeVerb::Undrain, NodeVerb::Forget]);
    let node = || 1_u64..5;
    prop_oneof![
        4 => specs.prop_map(Step::New),
        6 => (1_u64..24, verbs).prop_map(|(vm, verb)| Step::Verb(vm, verb)),
        12 => (1_u64..24).prop_map(Step::Agent),
        3 => (node(), node_verbs).prop_map(|(node, verb)| Step::Node(node, verb)),
        2 => node().prop_map(Step::Lose),
        3 => node().prop_map(Step::Renew),
        1 => node().prop_map(Step::Down),
        2 => node().prop_map(Step::Up),
    ]
}

/// Submits the next report that a working agent would send for this VM.
fn agent_step(cluster: &mut Cluster, vm: u64) {
    let Some(is) = cluster
        .find_vm(vm)
        .filter(|vm| vm.power.node().is_some_and(|id| cluster.state.nodes.get(id).unwrap().is_live()))
    else {
        return;
    };
    let is_live = |node| cluster.state.nodes.get(node).unwrap().is_live();
    let report = match is.power.actual() {
        _ if is.operations.disk_move().is_some_and(|disk| !is_live(disk.from))
            && is.power.actual() != ActualState::Stopping =>
        {
            return;
        }
        ActualState::Starting | ActualState::Stopped | ActualState::Failed if is.operations.disk_move().is_some() => {
            VmReport::DiskHere { copy: is.operations.disk_move().unwrap().copy }
        }
        ActualState::Starting => VmReport::Started { pid: 7 },
        ActualState::Running if vm.is_multiple_of(5) => {
            VmReport::Failed { message: "it broke".to_owned(), may_retry: true }
        }
        ActualState::Stopping => VmReport::Ended,
        ActualState::Failed => VmReport::RetryDue,
        ActualState::Deleting => VmReport::Removed,
        _ => return,
    };
    node_report(cluster, vm, report).unwrap();
}

/// Checks that no VM waits although it fits somewhere, and that no drain stalls although it could continue.
fn check_no_stall(state: &State) -> Result<(), TestCaseError> {
    for vm in state.vms.iter().filter(|vm| vm.power.actual() == ActualState::Waiting) {
        prop_assert!(!state.explain_vm(vm).contains("is eligible"), "{}\n{:?}", state.explain_vm(vm), vm);
    }
    for node in state.nodes.iter().filter(|node| node.schedule == NodeScheduleState::Draining && node.moving.is_none())
    {
        // A VM that is about to pause stays, like a paused one.
        let runs = |vm: &Vm| {
            matches!(vm.power.actual(), ActualState::Running | ActualState::Starting)
                && vm.power.desired() != DesiredState::Paused
        };
        let has_disk = |vm: &Vm| !vm.spec.is_diskless() && node.is_live();
        let is_idle = |vm: &Vm| {
            vm.power.actual() == ActualState::Stopped
                || vm.power.actual() == ActualState::Failed && vm.power.retries().due_ms.is_none()
        };
        let movable = |vm: &&Arc<Vm>| vm.spec.is_diskless() && runs(vm) || has_disk(vm) && (runs(vm) || is_idle(vm));
        for vm in state.vms.on_node(node.id).filter(movable) {
            let others = state.explain_vm(vm);
            let fits = others.lines().any(|line| line.contains("is eligible") && !line.contains(&node.name));
            prop_assert!(!fits, "{others}\n{vm:?}");
        }
    }
    Ok(())
}

fn apply_step(cluster: &mut Cluster, step: &Step) {
    let there = |cluster: &Cluster, node: u64| cluster.state.nodes.get(NodeId(node)).is_some();
    match step {
        Step::New(spec) => drop(cluster.create_vm(spec.clone())),
        // Rejections are expected.
        Step::Verb(vm, action) => drop(cluster.submit(user("root"), verb(*vm, action.clone()))),
        Step::Agent(vm) => agent_step(cluster, *vm),
        Step::Node(node, action) => drop(cluster.submit(user("root"), node_verb(*node, *action))),
        Step::Lose(node) if *node > 1 && there(cluster, *node) => expire_lease(cluster, *node),
        Step::Renew(node) if *node > 1 && there(cluster, *node) => renew(cluster, *node),
        Step::Down(node) if *node > 1 && there(cluster, *node) => {
            drop(submit_from(cluster, *node, Command::NodeDown).unwrap())
        }
        Step::Up(node) if *node > 1 && there(cluster, *node) => {
            submit_from(cluster, *node, node_up("boot-1")).unwrap();
            renew(cluster, *node);
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Allocations never exceed capacity. The fixture checks the invariants after each entry.
    #[test]
    fn no_vm_waits_while_it_fits_somewhere(steps in proptest::collection::vec(any_step(), 1..150)) {
        let mut cluster = three_nodes();
        join(&mut cluster, "delta");
        for step in &steps {
            apply_step(&mut cluster, step);
            check_no_stall(&cluster.state)?;
            for node in cluster.state.nodes.iter() {
                prop_assert!(cluster.state.scheduler.allocated(node.id).memory_bytes <= node.memory_bytes,
                    "{:?} after {step:?}", node.name);
            }
        }
    }

    /// Once all nodes are back, every VM settles and no drain stalls.
    #[test]
    fn cluster_settles_once_all_nodes_are_back(steps in proptest::collection::vec(any_step(), 1..100)) {
        let mut cluster = three_nodes();
        join(&mut cluster, "delta");
        for step in &steps {
            apply_step(&mut cluster, step);
        }
        for node in 2..=4 {
            apply_step(&mut cluster, &Step::Up(node));
        }
        let last = cluster.state.vms.iter().last().map_or(0, |vm| vm.id.0);
        for _ in 0..40 {
            for vm in 1..=last {
                if cluster.find_vm(vm).is_some_and(|vm| !vm.power.is_running()) {
                    agent_step(&mut cluster, vm);
                }
            }
        }
        check_no_stall(&cluster.state)?;
        for vm in cluster.state.vms.iter() {
            let is_idle = vm.is_settled() || matches!(vm.power.actual(), ActualState::Waiting | ActualState::Running);
            prop_assert!(is_idle, "{vm:?}");
        }
    }
}
