//! Moving disks off a drained node. Exactly one copy is authoritative at any time.

use super::cluster::{Cluster, node_verb, user};
use crate::reschedule::{expire_lease, node_of, node_report, placed_at, quarter_spec, submit_from, three_nodes};
use blixard::engine::state::{
    ActualState, Command, NodeId, NodeScheduleState, NodeVerb, Reply, VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;

fn with_disk() -> VmSpec {
    VmSpec { disk_bytes: Some(1 << 20), ..quarter_spec() }
}

/// A VM with a disk that a drain is moving off beta.
fn moving_vm() -> (Cluster, u64) {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", with_disk());
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Stopping);
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_eq!(cluster.expect_vm(vm).disk_node(), Some(NodeId(2)));
    assert_ne!(node_of(&cluster, vm), Some(2));
    (cluster, vm)
}

fn copy(cluster: &Cluster, vm: u64) -> u64 {
    cluster.expect_vm(vm).operations.disk_move().unwrap().copy
}

fn schedule(cluster: &Cluster, node: u64) -> NodeScheduleState {
    cluster.state.nodes.get(NodeId(node)).unwrap().schedule
}

#[test]
fn vm_starts_once_its_disk_has_arrived() {
    let (mut cluster, vm) = moving_vm();
    let stopped = placed_at(&mut cluster, "gamma", with_disk());
    cluster.verb(stopped, VmVerb::Kill).unwrap();
    node_report(&mut cluster, stopped, VmReport::Ended).unwrap();
    assert_eq!(node_report(&mut cluster, vm, VmReport::Started { pid: 4 }).unwrap_err().code, Code::Invalid);
    let copied = copy(&cluster, vm);
    node_report(&mut cluster, vm, VmReport::DiskHere { copy: copied + 1 }).unwrap();
    assert!(cluster.expect_vm(vm).operations.disk_move().is_some(), "the report was for another copy");
    let (code, _) = cluster.submit_err(user("root"), node_verb(2, NodeVerb::Remove));
    assert_eq!(code, Code::Busy, "the node still has the authoritative copy");
    node_report(&mut cluster, vm, VmReport::DiskHere { copy: copied }).unwrap();
    assert_eq!(
        (cluster.expect_vm(vm).disk_node(), cluster.expect_vm(vm).volume.id().copy),
        (cluster.expect_vm(vm).power.node(), copied)
    );
    node_report(&mut cluster, vm, VmReport::Started { pid: 4 }).unwrap();
    assert_eq!(schedule(&cluster, 2), NodeScheduleState::Drained);
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Remove));

    // A stopped VM moves without being started.
    let (node, generation) = (node_of(&cluster, stopped).unwrap(), cluster.expect_vm(stopped).power.generation());
    cluster.submit_ok(user("root"), node_verb(node, NodeVerb::Drain));
    assert_eq!(
        (cluster.expect_vm(stopped).power.actual(), cluster.expect_vm(stopped).power.generation()),
        (ActualState::Stopped, generation)
    );
    assert_ne!(node_of(&cluster, stopped), Some(node));
    assert_eq!(schedule(&cluster, node), NodeScheduleState::Draining);
    let copied = copy(&cluster, stopped);
    node_report(&mut cluster, stopped, VmReport::DiskHere { copy: copied }).unwrap();
    assert_eq!(cluster.expect_vm(stopped).disk_node(), cluster.expect_vm(stopped).power.node());
}

#[test]
fn disk_stays_at_the_source_if_the_target_is_lost() {
    let (mut cluster, vm) = moving_vm();
    let (target, copied) = (node_of(&cluster, vm).unwrap(), copy(&cluster, vm));
    expire_lease(&mut cluster, target);
    let bytes = |node| cluster.state.scheduler.allocated(NodeId(node)).memory_bytes;
    assert_eq!((bytes(target), bytes(2)), (0, 0), "neither the lost target nor the source has an allocation");
    let new_target = node_of(&cluster, vm).unwrap();
    assert!(new_target != target && new_target != 2, "{:?}", cluster.expect_vm(vm));
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).disk_node()),
        (ActualState::Starting, Some(NodeId(2)))
    );
    assert_ne!(copy(&cluster, vm), copied, "the lost node's copy is superseded");
    // The lost node had finished its copy, but reports it too late.
    let late = VmReport::DiskHere { copy: copied };
    let command = Command::VmReport {
        vm: cluster.expect_vm(vm).id,
        generation: cluster.expect_vm(vm).power.generation(),
        report: late,
    };
    assert!(submit_from(&mut cluster, target, command).is_err());
    assert_eq!(cluster.expect_vm(vm).disk_node(), Some(NodeId(2)));
}

#[test]
fn disk_move_is_cancelled_by_undrain() {
    let (mut cluster, vm) = moving_vm();
    cluster.verb(vm, VmVerb::Stop { grace_ms: None }).unwrap();
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).disk_node()),
        (ActualState::Stopped, Some(NodeId(2)))
    );
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Undrain));
    cluster.verb(vm, VmVerb::Start).unwrap();
    assert_eq!((node_of(&cluster, vm), cluster.expect_vm(vm).operations.disk_move()), (Some(2), None));
    assert_eq!(cluster.expect_vm(vm).volume.id().copy, 0, "the original copy is used");
}

#[test]
fn disk_is_lost_when_its_source_node_is_forgotten() {
    let (mut cluster, vm) = moving_vm();
    let before = cluster.expect_vm(vm).volume.id();
    expire_lease(&mut cluster, 2);
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Starting, "its node may come back");
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(vm).operations.disk_move()),
        (ActualState::Stopped, None)
    );
    assert!(cluster.expect_vm(vm).power.error().unwrap().contains("its disk was on node 'beta'"));
    assert_ne!(cluster.expect_vm(vm).volume.id(), before, "the forgotten node's copy is superseded");
    cluster.verb(vm, VmVerb::Start).unwrap();
}

#[test]
fn failed_copy_does_not_block_diskless_vms() {
    let mut cluster = three_nodes();
    let (vm, other) = (placed_at(&mut cluster, "beta", with_disk()), placed_at(&mut cluster, "beta", quarter_spec()));
    let third = placed_at(&mut cluster, "beta", with_disk());
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_eq!(
        (cluster.expect_vm(vm).power.actual(), cluster.expect_vm(other).power.actual()),
        (ActualState::Starting, ActualState::Running)
    );
    let late = VmReport::DiskLate { copy: copy(&cluster, vm), reason: "it can't be read".to_owned() };
    node_report(&mut cluster, vm, late.clone()).unwrap();
    assert_eq!(cluster.expect_vm(other).power.actual(), ActualState::Stopping);
    assert_eq!(node_report(&mut cluster, vm, late), Ok(vec![Reply::Unchanged]));
    // But no running VM is stopped whose disk would probably fail to copy too.
    node_report(&mut cluster, other, VmReport::Ended).unwrap();
    node_report(&mut cluster, other, VmReport::Started { pid: 4 }).unwrap();
    assert_eq!(cluster.expect_vm(third).power.actual(), ActualState::Running);
    let stays = cluster.state.drain_blockers(cluster.state.nodes.get(NodeId(2)).unwrap());
    assert!(stays.iter().any(|(id, reason)| id.0 == third && reason.contains("cannot be copied yet")), "{stays:?}");
    let copied = copy(&cluster, vm);
    node_report(&mut cluster, vm, VmReport::DiskHere { copy: copied }).unwrap();
    assert_eq!(cluster.expect_vm(third).power.actual(), ActualState::Stopping);
}

#[test]
fn stopped_vm_needs_no_memory_on_the_target() {
    let mut cluster = three_nodes();
    let large =
        placed_at(&mut cluster, "beta", VmSpec { memory_bytes: 4 * quarter_spec().memory_bytes, ..with_disk() });
    cluster.verb(large, VmVerb::Kill).unwrap();
    node_report(&mut cluster, large, VmReport::Ended).unwrap();
    for node in ["alpha", "gamma"] {
        placed_at(&mut cluster, node, quarter_spec());
    }
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.expect_vm(large).disk_node(), Some(NodeId(2)));
    assert_ne!(node_of(&cluster, large), Some(2));
    // The VM is deleted during the move and the target is lost. The source node cleans up the disk.
    let target = node_of(&cluster, large).unwrap();
    cluster.verb(large, VmVerb::Delete).unwrap();
    expire_lease(&mut cluster, target);
    assert_eq!(node_of(&cluster, large), Some(2));
    node_report(&mut cluster, large, VmReport::Removed).unwrap();
    assert_eq!(schedule(&cluster, 2), NodeScheduleState::Drained);
}
