//! VMs that change their node: lost nodes, drains, and those that wait for room.

use super::cluster::{Cluster, NODE, VM_MEMORY_BYTES, image, node_up, node_verb, spec, user, verb};
use blixard::engine::state::{
    Actual, By, Command, Conditions, ConstraintChanges, Constraints, ENTRY_FORMAT, Entry, EntryId, Ha, NodeChanges,
    NodeId, NodeRole, NodeVerb, Outcome, Reply, Restart, Schedule, SpecChanges, State, Vm, VmId, VmReport, VmSpec,
    VmVerb,
};
use blixard::text::Code;
use blixard::util::clock::HybridTime;
use proptest::prelude::*;
use proptest::sample::select;
use std::sync::Arc;

/// Memory of which a node has room for four.
const QUARTER: u64 = VM_MEMORY_BYTES / 4;

pub fn quarter() -> VmSpec {
    VmSpec { memory_bytes: QUARTER, ..spec() }
}

pub fn fenced() -> VmSpec {
    VmSpec { ha: Ha::Restart, ..quarter() }
}

/// What another node submits.
pub fn by(cluster: &mut Cluster, node: u64, command: Command) -> Outcome {
    let last = cluster.state.last_of(NodeId(node)).map_or(0, |(_, n)| n);
    let id = EntryId { node: NodeId(node), boot: 1, n: last + 1 };
    let at = HybridTime::from_millis(cluster.now_ms);
    cluster.apply(Entry { id, at, by: By::Agent, commands: vec![command] })
}

/// A node that is up and has a lease.
pub fn join(cluster: &mut Cluster, name: &str) -> u64 {
    let secret_sha256 = [u8::try_from(cluster.state.seq() % 251).unwrap(); 32];
    let expires_ms = cluster.state.now().millis() + 1_000;
    cluster.done(user("root"), Command::InviteNew { secret_sha256, role: NodeRole::Voter, expires_ms });
    let joins = Command::NodeJoin {
        secret_sha256,
        name: name.to_owned(),
        address: format!("{name}!5640"),
        entry_format: ENTRY_FORMAT,
        release: "0.1.0".to_owned(),
    };
    let Reply::Created(id) = cluster.done(By::Agent, joins) else { panic!() };
    by(cluster, id, node_up("boot-1")).unwrap();
    by(cluster, id, image("tiny")).unwrap();
    renew(cluster, id);
    id
}

fn renew(cluster: &mut Cluster, node: u64) {
    let counter = cluster.state.node(NodeId(node)).unwrap().lease.counter + 1;
    by(cluster, node, Command::LeaseRenew { counter, length_ms: 10_000, claim: Default::default() }).unwrap();
}

pub fn lose(cluster: &mut Cluster, node: u64) {
    let counter = cluster.state.node(NodeId(node)).unwrap().lease.counter;
    cluster.done(By::Agent, Command::LeaseExpire { node: NodeId(node), counter });
}

/// Nodes 1 to 3, all with leases.
pub fn three() -> Cluster {
    let mut cluster = Cluster::new();
    renew_first(&mut cluster);
    assert_eq!((join(&mut cluster, "beta"), join(&mut cluster, "gamma")), (2, 3));
    cluster
}

fn renew_first(cluster: &mut Cluster) {
    let counter = cluster.state.node(NODE).unwrap().lease.counter + 1;
    cluster.done(By::Agent, Command::LeaseRenew { counter, length_ms: 10_000, claim: Default::default() });
}

/// What the VM's node says of its current generation.
pub fn says(cluster: &mut Cluster, vm: u64, report: VmReport) -> Outcome {
    let (node, generation) = (cluster.is(vm).node.unwrap().0, cluster.is(vm).generation);
    let command = Command::VmReport { vm: VmId(vm), generation, report };
    if node == 1 { cluster.all(By::Agent, vec![command]) } else { by(cluster, node, command) }
}

fn runs(cluster: &mut Cluster, spec: VmSpec) -> u64 {
    let vm = cluster.vm(spec);
    cluster.verb(vm, VmVerb::Start).unwrap();
    says(cluster, vm, VmReport::Started { pid: 9 }).unwrap();
    vm
}

pub fn node_of(cluster: &Cluster, vm: u64) -> Option<u64> {
    cluster.is(vm).node.map(|node| node.0)
}

pub fn placed_at(cluster: &mut Cluster, name: &str, spec: VmSpec) -> u64 {
    let constraints = Constraints { node: Some(name.to_owned()), ..Constraints::default() };
    let vm = runs(cluster, VmSpec { constraints, ..spec });
    constrain(cluster, vm, ConstraintChanges { node: Some(String::new()), ..Default::default() });
    vm
}

fn constrain(cluster: &mut Cluster, vm: u64, constraints: ConstraintChanges) {
    let changes = SpecChanges { constraints, ..Default::default() };
    cluster.verb(vm, VmVerb::Set { name: None, changes }).unwrap();
}

/// A host that was booted anew: all of its VMs are looked at in one entry.
#[test]
fn who_begins_again_goes_by_those_that_stay() {
    type Way = fn(&mut Cluster, u64);
    let ways_not_to_stay: [Way; 2] = [
        |cluster, vm| assert_eq!(cluster.verb(vm, VmVerb::Stop { grace_ms: None }), Ok(Reply::Done)),
        |cluster, vm| constrain(cluster, vm, ConstraintChanges { node: Some("alpha".into()), ..Default::default() }),
    ];
    for way in ways_not_to_stay {
        let mut cluster = Cluster::new();
        renew_first(&mut cluster);
        let beta = join(&mut cluster, "beta");
        let vms = ["beta", "beta", "alpha"].map(|node| placed_at(&mut cluster, node, quarter()));
        for vm in vms {
            constrain(&mut cluster, vm, ConstraintChanges { affinity: Some("db".into()), ..Default::default() });
        }
        way(&mut cluster, vms[1]);
        by(&mut cluster, beta, node_up("boot-2")).unwrap();
        assert!(cluster.is(vms[1]).actual == Actual::Stopped || cluster.is(vms[1]).node == Some(NODE));
        assert_eq!(cluster.is(vms[0]).node, Some(NODE), "its group is there alone");
    }
}

#[test]
fn of_a_lost_node_those_with_a_fence_are_begun_elsewhere_with_a_new_generation() {
    let mut cluster = three();
    let (moves, stays) = (placed_at(&mut cluster, "beta", fenced()), placed_at(&mut cluster, "beta", quarter()));
    lose(&mut cluster, 2);
    assert_eq!((cluster.is(moves).actual, cluster.is(moves).generation), (Actual::Starting, 2));
    assert_ne!(node_of(&cluster, moves), Some(2));
    assert_eq!((cluster.is(stays).actual, node_of(&cluster, stays)), (Actual::Running, Some(2)));
    // What the lost node says of the generation that it had comes too late.
    let late = Command::VmReport { vm: VmId(moves), generation: 1, report: VmReport::Ended };
    assert_eq!(by(&mut cluster, 2, late).unwrap_err().code, Code::Denied);
    renew(&mut cluster, 2);
    assert_eq!((cluster.is(moves).generation, cluster.is(stays).generation), (2, 1));
    says(&mut cluster, moves, VmReport::Started { pid: 3 }).unwrap();
    assert!(cluster.is(moves).settled());
}

#[test]
fn a_drain_waits_for_no_node_that_is_gone() {
    let mut cluster = three();
    let vms = [0, 1].map(|_| placed_at(&mut cluster, "beta", quarter()));
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.is(vms[0]).actual, Actual::Stopping);
    says(&mut cluster, vms[0], VmReport::Ended).unwrap();
    let there = node_of(&cluster, vms[0]).unwrap();
    assert_eq!((cluster.is(vms[0]).actual, cluster.is(vms[1]).actual), (Actual::Starting, Actual::Running));
    if there == 1 {
        renew(&mut cluster, 3);
        let counter = cluster.state.node(NODE).unwrap().lease.counter;
        by(&mut cluster, 3, Command::LeaseExpire { node: NODE, counter }).unwrap();
    } else {
        lose(&mut cluster, there);
    }
    assert_eq!(cluster.is(vms[1]).actual, Actual::Stopping, "it is its turn");
}

#[test]
fn a_drain_ends_with_the_last_that_was_deleted() {
    let mut cluster = three();
    let vm = placed_at(&mut cluster, "beta", quarter());
    cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
    says(&mut cluster, vm, VmReport::Ended).unwrap();
    cluster.verb(vm, VmVerb::Delete).unwrap();
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.state.node(NodeId(2)).unwrap().schedule, Schedule::Draining);
    says(&mut cluster, vm, VmReport::Removed).unwrap();
    assert_eq!(cluster.state.node(NodeId(2)).unwrap().schedule, Schedule::Drained);
}

#[test]
fn how_it_was_begun_counts_and_not_what_its_spec_says_by_now() {
    let mut cluster = three();
    let set = |ha| VmVerb::Set { name: None, changes: SpecChanges { ha: Some(ha), ..SpecChanges::default() } };
    let (was, is) = (placed_at(&mut cluster, "beta", fenced()), placed_at(&mut cluster, "beta", quarter()));
    cluster.verb(was, set(Ha::Stay)).unwrap();
    cluster.verb(is, set(Ha::Restart)).unwrap();
    // Begun anew over a process that has no fence: the old one may be there until the new one runs.
    let over = placed_at(&mut cluster, "beta", quarter());
    cluster.verb(over, set(Ha::Restart)).unwrap();
    cluster.verb(over, VmVerb::Restart).unwrap();
    lose(&mut cluster, 2);
    assert_eq!((node_of(&cluster, is), node_of(&cluster, over)), (Some(2), Some(2)));
    assert_ne!(node_of(&cluster, was), Some(2));
    renew(&mut cluster, 2);
    says(&mut cluster, over, VmReport::Started { pid: 5 }).unwrap();
    lose(&mut cluster, 2);
    assert_ne!(node_of(&cluster, over), Some(2));
}

#[test]
fn of_what_stays_on_a_lost_node_it_is_said_that_nobody_knows() {
    let mut cluster = three();
    let vm = placed_at(&mut cluster, "beta", quarter());
    let off = placed_at(&mut cluster, "beta", quarter());
    cluster.verb(off, VmVerb::Kill).unwrap();
    says(&mut cluster, off, VmReport::Ended).unwrap();
    lose(&mut cluster, 2);
    let error = cluster.is(vm).error.clone().unwrap_or_default();
    assert!(cluster.is(vm).actual == Actual::Running && error.contains("'beta' is lost"), "{error}");
    assert_eq!(cluster.is(off).error, None);
    renew(&mut cluster, 2);
    assert_eq!(cluster.is(vm).error, None);
    // What it says of itself stays.
    let slow = "the disk is slow".to_owned();
    lose(&mut cluster, 2);
    says(&mut cluster, vm, VmReport::Trouble { sentence: slow.clone() }).unwrap();
    renew(&mut cluster, 2);
    assert_eq!(cluster.is(vm).error.as_deref(), Some(&*slow));
}

#[test]
fn what_was_to_end_has_ended_with_its_node() {
    let mut cluster = three();
    let vm = placed_at(&mut cluster, "beta", fenced());
    cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
    let again = placed_at(&mut cluster, "beta", fenced());
    cluster.verb(again, VmVerb::Stop { grace_ms: None }).unwrap();
    cluster.verb(again, VmVerb::Start).unwrap();
    lose(&mut cluster, 2);
    assert_eq!(cluster.is(vm).actual, Actual::Stopped);
    assert_eq!((cluster.is(again).actual, node_of(&cluster, again) == Some(2)), (Actual::Starting, false));
}

#[test]
fn without_room_they_wait_in_their_turn_and_say_why() {
    let mut cluster = three();
    let others: Vec<u64> = (0..8).map(|n| placed_at(&mut cluster, ["alpha", "gamma"][n % 2], quarter())).collect();
    let low = placed_at(&mut cluster, "beta", VmSpec { priority: 1, ..fenced() });
    let high = placed_at(&mut cluster, "beta", VmSpec { priority: 9, ..fenced() });
    let huge = placed_at(&mut cluster, "beta", VmSpec { priority: 9, memory_bytes: 2 * QUARTER, ..fenced() });
    lose(&mut cluster, 2);
    for vm in [low, high, huge] {
        assert_eq!((cluster.is(vm).actual, cluster.is(vm).node), (Actual::Waiting, None));
        assert!(cluster.is(vm).why.as_ref().unwrap().contains("alpha has 0"), "{:?}", cluster.is(vm).why);
        assert!(!cluster.is(vm).settled());
    }
    let disk = SpecChanges { disk_bytes: Some(1 << 30), ha: Some(Ha::Stay), ..SpecChanges::default() };
    assert_eq!(cluster.verb(low, VmVerb::Set { name: None, changes: disk }).unwrap_err().code, Code::Busy);
    cluster.verb(others[0], VmVerb::Kill).unwrap();
    says(&mut cluster, others[0], VmReport::Ended).unwrap();
    assert_eq!((cluster.is(high).actual, cluster.is(low).actual), (Actual::Starting, Actual::Waiting));
    cluster.verb(low, VmVerb::Stop { grace_ms: None }).unwrap();
    assert_eq!(cluster.is(low).actual, Actual::Stopped);
    renew(&mut cluster, 2);
    assert_eq!((cluster.is(huge).actual, node_of(&cluster, huge)), (Actual::Starting, Some(2)));
}

/// One that waits for another thing than room is in nobody's way.
#[test]
fn who_waits_for_an_image_keeps_nobody_else_waiting() {
    let mut cluster = three();
    for node in 1..=3 {
        cluster.done(user("root"), node_verb(node, NodeVerb::Cordon));
    }
    cluster.done(By::Agent, image("rare"));
    cluster.done(user("root"), node_verb(1, NodeVerb::Undrain));
    let rare = runs(&mut cluster, VmSpec { image: "rare".to_owned(), ..quarter() });
    let tiny = runs(&mut cluster, quarter());
    cluster.done(user("root"), node_verb(1, NodeVerb::Cordon));
    for vm in [rare, tiny] {
        cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
        cluster.verb(vm, VmVerb::Start).unwrap();
        says(&mut cluster, vm, VmReport::Ended).unwrap();
        assert_eq!(cluster.is(vm).actual, Actual::Waiting);
    }
    cluster.done(By::Agent, Command::ImageForget { name: "rare".to_owned() });
    cluster.done(user("root"), node_verb(2, NodeVerb::Undrain));
    assert_eq!((cluster.is(rare).actual, cluster.is(tiny).actual), (Actual::Waiting, Actual::Starting));
    by(&mut cluster, 2, image("rare")).unwrap();
    assert_eq!(node_of(&cluster, rare), Some(2));
}

#[test]
fn other_files_under_one_name_are_told_apart() {
    let mut cluster = three();
    let has = |cluster: &mut Cluster, node: u64, files: &str| {
        let register = Command::ImageRegister { name: "web".to_owned(), size_bytes: 1, sha256: files.repeat(64) };
        let reply = by(cluster, node, register).unwrap().remove(0);
        let image = cluster.state.image_named("web").unwrap();
        let others: Vec<u64> = image.others.keys().map(|id| id.0).collect();
        (reply == Reply::Unchanged, others)
    };
    assert_eq!(has(&mut cluster, 1, "a"), (false, vec![]));
    assert_eq!(has(&mut cluster, 2, "a"), (false, vec![]));
    assert_eq!(has(&mut cluster, 2, "b"), (false, vec![1]), "the newest counts");
    assert_eq!(has(&mut cluster, 1, "a"), (true, vec![1]), "that was known");
    assert_eq!(has(&mut cluster, 3, "b"), (false, vec![1]));
    assert_eq!(has(&mut cluster, 1, "b"), (false, vec![]));
    assert_eq!(has(&mut cluster, 2, "c"), (false, vec![1, 3]));
    by(&mut cluster, 2, Command::ImageForget { name: "web".to_owned() }).unwrap();
    assert_eq!(has(&mut cluster, 1, "b"), (true, vec![]), "the newest files are gone");
    assert_eq!(cluster.state.image_named("web").unwrap().sha256, "b".repeat(64));
    cluster.state.check().unwrap();
}

/// What is too much for one entry is gone on with at the next, whatever that is about.
#[test]
fn a_drain_takes_many_that_rest_off_their_node() {
    let mut cluster = three();
    for _ in 0..600 {
        let vm = placed_at(&mut cluster, "beta", VmSpec { memory_bytes: 32 << 20, ..spec() });
        cluster.verb(vm, VmVerb::Kill).unwrap();
        says(&mut cluster, vm, VmReport::Ended).unwrap();
    }
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    assert!(cluster.state.vms_on(NodeId(2)).next().is_some(), "not all of them at once");
    for _ in 0..3 {
        renew_first(&mut cluster);
    }
    assert_eq!(cluster.state.node(NodeId(2)).unwrap().schedule, Schedule::Drained);
}

#[test]
fn a_user_is_told_at_once_that_there_is_no_room() {
    let mut cluster = three();
    for node in 1..=3 {
        cluster.done(user("root"), node_verb(node, NodeVerb::Cordon));
    }
    let vm = cluster.vm(quarter());
    let refusal = cluster.verb(vm, VmVerb::Start).unwrap_err();
    assert_eq!(refusal.code, Code::NoSpace);
    assert_eq!(refusal.sentence, "no capacity: alpha is cordoned; beta is cordoned; gamma is cordoned");
    assert_eq!(cluster.is(vm).actual, Actual::Defined);
}

#[test]
fn a_drain_moves_one_at_a_time_and_ends_with_the_node_empty() {
    let mut cluster = three();
    let vms: Vec<u64> = (0..3).map(|_| placed_at(&mut cluster, "beta", quarter())).collect();
    let stopped = placed_at(&mut cluster, "beta", quarter());
    cluster.verb(stopped, VmVerb::Kill).unwrap();
    says(&mut cluster, stopped, VmReport::Ended).unwrap();
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    for (nth, vm) in vms.iter().enumerate() {
        let moving: Vec<u64> = vms.iter().copied().filter(|vm| cluster.is(*vm).actual == Actual::Stopping).collect();
        assert_eq!(moving, [*vm], "{nth}");
        assert_eq!(cluster.state.node(NodeId(2)).unwrap().moving, Some(VmId(*vm)));
        let target = cluster.is(*vm).reserved.unwrap();
        assert!(cluster.state.promised(target).bytes >= QUARTER, "room is kept for it");
        says(&mut cluster, *vm, VmReport::Ended).unwrap();
        assert_eq!((cluster.is(*vm).actual, cluster.is(*vm).node), (Actual::Starting, Some(target)));
        // The next one follows when this one runs.
        assert_eq!(vms.iter().filter(|vm| cluster.is(**vm).actual == Actual::Stopping).count(), 0);
        says(&mut cluster, *vm, VmReport::Started { pid: 4 }).unwrap();
    }
    let node = cluster.state.node(NodeId(2)).unwrap();
    assert_eq!((node.schedule, node.moving), (Schedule::Drained, None));
    assert_eq!((cluster.state.vms_on(NodeId(2)).count(), cluster.is(stopped).node), (0, None));
    cluster.verb(stopped, VmVerb::Start).unwrap();
    assert_ne!(node_of(&cluster, stopped), Some(2));
    cluster.done(user("root"), node_verb(2, NodeVerb::Undrain));
    assert_eq!(cluster.state.node(NodeId(2)).unwrap().schedule, Schedule::Open);
}

#[test]
fn a_drain_waits_for_room_and_says_what_stays() {
    let mut cluster = three();
    for n in 0..8 {
        placed_at(&mut cluster, ["alpha", "gamma"][n % 2], quarter());
    }
    let (vm, disk) = (placed_at(&mut cluster, "beta", quarter()), VmSpec { disk_bytes: Some(1 << 20), ..quarter() });
    let disk = placed_at(&mut cluster, "beta", disk);
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.is(vm).actual, Actual::Running, "nobody is stopped who has nowhere to go");
    let stays = cluster.state.stays(cluster.state.node(NodeId(2)).unwrap());
    assert_eq!(stays.iter().map(|(vm, _)| vm.0).collect::<Vec<_>>(), [vm, disk]);
    assert!(stays[0].1.contains("no capacity") && stays[1].1.contains("no capacity"), "{stays:?}");
    let delta = join(&mut cluster, "delta");
    assert_eq!((cluster.is(vm).actual, cluster.is(vm).reserved), (Actual::Stopping, Some(NodeId(delta))));
    // Cancelled: what moves already moves on, and nothing else.
    cluster.done(user("root"), node_verb(2, NodeVerb::Undrain));
    says(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_eq!(node_of(&cluster, vm), Some(delta));
    assert_eq!(cluster.is(disk).actual, Actual::Running);
}

#[test]
fn a_node_that_leaves_is_gone_when_it_is_empty() {
    let mut cluster = three();
    let vm = placed_at(&mut cluster, "gamma", quarter());
    cluster.done(user("root"), node_verb(3, NodeVerb::Leave));
    says(&mut cluster, vm, VmReport::Ended).unwrap();
    assert!(cluster.state.node(NodeId(3)).is_some());
    says(&mut cluster, vm, VmReport::Started { pid: 4 }).unwrap();
    assert!(cluster.state.node(NodeId(3)).is_none());
}

#[test]
fn a_node_is_forgotten_with_what_it_had() {
    let mut cluster = three();
    let free = placed_at(&mut cluster, "beta", quarter());
    let disk = placed_at(&mut cluster, "beta", VmSpec { disk_bytes: Some(1 << 20), ..quarter() });
    let deleted = placed_at(&mut cluster, "beta", quarter());
    cluster.verb(deleted, VmVerb::Kill).unwrap();
    says(&mut cluster, deleted, VmReport::Ended).unwrap();
    cluster.verb(deleted, VmVerb::Delete).unwrap();
    let (code, sentence) = cluster.refused(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!((code, sentence.contains("being there")), (Code::Busy, true), "{sentence}");
    by(&mut cluster, 2, Command::NodeDown).unwrap();
    let (code, sentence) = cluster.refused(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!((code, sentence.contains("its lease is not over")), (Code::Busy, true), "{sentence}");
    lose(&mut cluster, 2);
    assert_eq!(cluster.is(free).actual, Actual::Running, "it may be");
    cluster.done(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!((cluster.is(free).actual, cluster.is(free).generation), (Actual::Starting, 2));
    assert_eq!((cluster.is(disk).actual, cluster.is(disk).node), (Actual::Stopped, None));
    assert!(cluster.is(disk).error.as_ref().unwrap().contains("its disk was on node 'beta'"));
    assert!(cluster.get(deleted).is_none());
    cluster.verb(disk, VmVerb::Start).unwrap();
}

#[test]
fn who_has_failed_for_good_is_not_begun_by_the_end_of_its_node() {
    let mut cluster = three();
    let vm = placed_at(&mut cluster, "beta", VmSpec { restart: Restart::Never, ..quarter() });
    let sentence = "the guest has crashed".to_owned();
    says(&mut cluster, vm, VmReport::Failed { sentence, may_retry: true }).unwrap();
    by(&mut cluster, 2, Command::NodeDown).unwrap();
    lose(&mut cluster, 2);
    cluster.done(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!((cluster.is(vm).actual, cluster.is(vm).generation, cluster.is(vm).node), (Actual::Failed, 1, None));
}

#[test]
fn a_drain_finds_what_can_go_behind_hundreds_that_can_not() {
    let mut cluster = three();
    by(&mut cluster, 2, image("rare")).unwrap();
    let changes = NodeChanges { memory_percent: Some(1_000), ..NodeChanges::default() };
    cluster.done(user("root"), Command::NodeSet { node: NodeId(2), changes, conditions: Conditions::default() });
    let small = VmSpec { memory_bytes: 32 << 20, ..spec() };
    for _ in 0..300 {
        placed_at(&mut cluster, "beta", VmSpec { image: "rare".to_owned(), ..small.clone() });
    }
    let last = placed_at(&mut cluster, "beta", small);
    cluster.done(user("root"), node_verb(2, NodeVerb::Drain));
    assert!(cluster.is(last).reserved.is_some());
}

#[test]
fn a_vm_whose_disk_is_elsewhere_than_it_asks_for_is_not_begun() {
    let mut cluster = three();
    let vm = placed_at(&mut cluster, "beta", VmSpec { disk_bytes: Some(1 << 20), ..quarter() });
    cluster.verb(vm, VmVerb::Kill).unwrap();
    says(&mut cluster, vm, VmReport::Ended).unwrap();
    constrain(&mut cluster, vm, ConstraintChanges { node: Some("gamma".to_owned()), ..Default::default() });
    let refusal = cluster.verb(vm, VmVerb::Start).unwrap_err();
    assert!(
        refusal.sentence.contains("beta is not gamma") && refusal.sentence.contains("its disk is there"),
        "{refusal}"
    );
}

/// Its drain was cancelled, and then the node went to which it was on its way.
#[test]
fn what_is_on_its_way_to_a_node_that_goes_finds_another() {
    let mut cluster = three();
    let delta = join(&mut cluster, "delta");
    cluster.done(user("root"), node_verb(1, NodeVerb::Cordon));
    cluster.done(user("root"), node_verb(2, NodeVerb::Cordon));
    let vm = placed_at(&mut cluster, "gamma", quarter());
    cluster.done(user("root"), node_verb(3, NodeVerb::Drain));
    assert_eq!(cluster.is(vm).reserved, Some(NodeId(delta)));
    cluster.done(user("root"), node_verb(3, NodeVerb::Cordon));
    lose(&mut cluster, delta);
    cluster.done(user("root"), node_verb(delta, NodeVerb::Forget));
    assert_eq!((cluster.is(vm).actual, cluster.is(vm).reserved), (Actual::Stopping, None));
    cluster.done(user("root"), node_verb(2, NodeVerb::Undrain));
    says(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_eq!(node_of(&cluster, vm), Some(2));
}

#[test]
fn labels_and_ratios_are_set_and_count_at_once() {
    let mut cluster = three();
    let constraints = Constraints { labels: ["ssd".to_owned()].into(), ..Constraints::default() };
    let vm = cluster.vm(VmSpec { constraints, ..quarter() });
    assert_eq!(cluster.verb(vm, VmVerb::Start).unwrap_err().code, Code::NoSpace);
    let set = |changes| Command::NodeSet { node: NodeId(3), changes, conditions: Conditions::default() };
    let changes = NodeChanges { labels: Some(vec!["ssd".to_owned()]), ..NodeChanges::default() };
    assert_eq!(cluster.done(user("root"), set(changes.clone())), Reply::Done);
    assert_eq!(cluster.done(user("root"), set(changes)), Reply::Unchanged);
    cluster.verb(vm, VmVerb::Start).unwrap();
    assert_eq!(node_of(&cluster, vm), Some(3));
    let (code, _) = cluster.refused(user("ann"), set(NodeChanges::default()));
    assert_eq!(code, Code::Denied);
    let (code, _) =
        cluster.refused(user("root"), set(NodeChanges { memory_percent: Some(1), ..NodeChanges::default() }));
    assert_eq!(code, Code::Invalid);
}

#[derive(Debug, Clone)]
enum Move {
    New(VmSpec),
    Verb(u64, VmVerb),
    Work(u64),
    Node(u64, NodeVerb),
    Lose(u64),
    Renew(u64),
    Down(u64),
    Up(u64),
}

fn moves() -> impl Strategy<Value = Move> {
    let name = || select(vec![None, None, Some("a".to_owned()), Some("b".to_owned())]);
    let specs = (1_u64..5, any::<bool>(), any::<bool>(), name(), name(), 0_u8..3).prop_map(
        |(quarters, fenced, disk, affinity, anti_affinity, priority)| VmSpec {
            memory_bytes: quarters * QUARTER / 2,
            ha: if fenced && !disk { Ha::Restart } else { Ha::Stay },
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
        4 => specs.prop_map(Move::New),
        6 => (1_u64..24, verbs).prop_map(|(vm, verb)| Move::Verb(vm, verb)),
        12 => (1_u64..24).prop_map(Move::Work),
        3 => (node(), node_verbs).prop_map(|(node, verb)| Move::Node(node, verb)),
        2 => node().prop_map(Move::Lose),
        3 => node().prop_map(Move::Renew),
        1 => node().prop_map(Move::Down),
        2 => node().prop_map(Move::Up),
    ]
}

/// What an agent that does its work would say next of a VM.
fn work(cluster: &mut Cluster, vm: u64) {
    let Some(is) = cluster.get(vm).filter(|vm| vm.node.is_some_and(|id| cluster.state.node(id).unwrap().is_there()))
    else {
        return;
    };
    let gives = |node| cluster.state.node(node).unwrap().is_there();
    let report = match is.actual {
        _ if is.disk_move.is_some_and(|disk| !gives(disk.from)) && is.actual != Actual::Stopping => return,
        Actual::Starting | Actual::Stopped | Actual::Failed if is.disk_move.is_some() => {
            VmReport::DiskHere { copy: is.disk_move.unwrap().copy }
        }
        Actual::Starting => VmReport::Started { pid: 7 },
        Actual::Running if vm.is_multiple_of(5) => {
            VmReport::Failed { sentence: "it broke".to_owned(), may_retry: true }
        }
        Actual::Stopping => VmReport::Ended,
        Actual::Failed => VmReport::RetryDue,
        Actual::Deleting => VmReport::Removed,
        _ => return,
    };
    says(cluster, vm, report).unwrap();
}

/// Nobody waits for whom there is room, and no drain rests that could go on.
fn nothing_is_forgotten(state: &State) -> Result<(), TestCaseError> {
    for vm in state.vms().filter(|vm| vm.actual == Actual::Waiting) {
        prop_assert!(!state.explain(vm).contains("will do"), "{}\n{:?}", state.explain(vm), vm);
    }
    for node in state.nodes().filter(|node| node.schedule == Schedule::Draining && node.moving.is_none()) {
        let runs = |vm: &Vm| matches!(vm.actual, Actual::Running | Actual::Starting);
        let has_disk = |vm: &Vm| !vm.is_free() && node.is_there();
        let rests = |vm: &Vm| vm.actual == Actual::Stopped || vm.actual == Actual::Failed && vm.retry_at_ms.is_none();
        let movable = |vm: &&Arc<Vm>| vm.is_free() && runs(vm) || has_disk(vm) && (runs(vm) || rests(vm));
        for vm in state.vms_on(node.id).filter(movable) {
            let others = state.explain(vm);
            let fits = others.lines().any(|line| line.contains("will do") && !line.contains(&node.name));
            prop_assert!(!fits, "{others}\n{vm:?}");
        }
    }
    Ok(())
}

fn make(cluster: &mut Cluster, step: &Move) {
    let there = |cluster: &Cluster, node: u64| cluster.state.node(NodeId(node)).is_some();
    match step {
        Move::New(spec) => drop(cluster.vm(spec.clone())),
        // A refusal is an answer.
        Move::Verb(vm, what) => drop(cluster.one(user("root"), verb(*vm, what.clone()))),
        Move::Work(vm) => work(cluster, *vm),
        Move::Node(node, what) => drop(cluster.one(user("root"), node_verb(*node, *what))),
        Move::Lose(node) if *node > 1 && there(cluster, *node) => lose(cluster, *node),
        Move::Renew(node) if *node > 1 && there(cluster, *node) => renew(cluster, *node),
        Move::Down(node) if *node > 1 && there(cluster, *node) => drop(by(cluster, *node, Command::NodeDown).unwrap()),
        Move::Up(node) if *node > 1 && there(cluster, *node) => {
            by(cluster, *node, node_up("boot-1")).unwrap();
            renew(cluster, *node);
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// The invariants are looked at after each entry by the cluster itself; what is promised never exceeds what there is.
    #[test]
    fn whatever_happens_nobody_waits_for_whom_there_is_room(steps in proptest::collection::vec(moves(), 1..150)) {
        let mut cluster = three();
        join(&mut cluster, "delta");
        for step in &steps {
            make(&mut cluster, step);
            nothing_is_forgotten(&cluster.state)?;
            for node in cluster.state.nodes() {
                prop_assert!(cluster.state.promised(node.id).bytes <= node.memory_bytes, "{:?} after {step:?}", node.name);
            }
        }
    }

    /// When all is well again everybody is where he is to be: what is wanted runs, and what is drained is empty.
    #[test]
    fn when_all_is_well_again_it_settles(steps in proptest::collection::vec(moves(), 1..100)) {
        let mut cluster = three();
        join(&mut cluster, "delta");
        for step in &steps {
            make(&mut cluster, step);
        }
        for node in 2..=4 {
            make(&mut cluster, &Move::Up(node));
        }
        let last = cluster.state.vms().last().map_or(0, |vm| vm.id.0);
        for _ in 0..40 {
            for vm in 1..=last {
                if cluster.get(vm).is_some_and(|vm| vm.actual != Actual::Running) {
                    work(&mut cluster, vm);
                }
            }
        }
        nothing_is_forgotten(&cluster.state)?;
        for vm in cluster.state.vms() {
            let rests = vm.settled() || matches!(vm.actual, Actual::Waiting | Actual::Running);
            prop_assert!(rests, "{vm:?}");
        }
    }
}
