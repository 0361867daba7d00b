//! Disks in a directory that beta and gamma share, and delta lacks.

use super::*;
use crate::cluster::new_vm;
use crate::reschedule::{expire_lease, node_of, renew};
use blixard::engine::state::{ActualState, DiskJobOutcome, HaPolicy, NodeScheduleState};

/// A cluster whose VM 1 runs on beta with a shared disk.
fn running(ha: HaPolicy) -> Cluster {
    let mut cluster = four_nodes();
    share_storage(&mut cluster);
    run_on_beta(&mut cluster, VmSpec { ha, ..with_disk() });
    cluster
}

/// Checks that VM 1 is on gamma, with the disk that it had in `before` and without a copy.
#[track_caller]
fn assert_taken_over(cluster: &Cluster, before: &Cluster, state: ActualState) {
    let vm = cluster.expect_vm(1);
    assert_eq!((vm.power.node(), vm.power.actual(), vm.operations.disk_move()), (Some(NodeId(GAMMA)), state, None));
    assert_eq!((vm.volume.id(), allocated(cluster, GAMMA).1), (before.expect_vm(1).volume.id(), 0));
}

#[test]
fn an_earlier_disk_stays_local_and_cannot_fail_over() {
    let mut cluster = four_nodes();
    let fenced = VmSpec { ha: HaPolicy::Restart, ..with_disk() };
    assert_eq!(cluster.submit_err(user("root"), new_vm(None, fenced.clone())).0, Code::Invalid);
    let earlier = run_on_beta(&mut cluster, with_disk());
    share_storage(&mut cluster);
    let later = cluster.create_vm(fenced);
    assert_eq!([earlier, later].map(|vm| cluster.expect_vm(vm).has_local_disk()), [true, false]);
    let fence = set(SpecChanges { ha: Some(HaPolicy::Restart), ..SpecChanges::default() });
    assert_refused(&mut cluster, earlier, fence, Code::Invalid, "storage/list");
}

#[test]
fn a_migration_needs_the_same_storage_and_keeps_the_disk() {
    let mut cluster = running(HaPolicy::Stay);
    let before = cluster.clone();
    set_platform(&mut cluster, DELTA, Platform { shared_storage: Some("other".into()), ..platform() });
    assert_refused(&mut cluster, 1, migrate("delta"), Code::NoSpace, "shared storage");
    cluster.verb(1, migrate("")).unwrap();
    target_reports(&mut cluster, 1, RECEIVED);
    assert_taken_over(&cluster, &before, ActualState::Running);
}

#[test]
fn a_fenced_vm_fails_over_with_its_disk_even_during_a_migration() {
    let before = running(HaPolicy::Restart);
    for verb in [VmVerb::Start, migrate("gamma")] {
        let mut cluster = before.clone();
        cluster.verb(1, verb).unwrap();
        expire_lease(&mut cluster, BETA);
        assert_taken_over(&cluster, &before, ActualState::Starting);
    }
}

#[test]
fn an_unfenced_vm_stays_on_its_lost_node_until_that_is_forgotten() {
    let mut cluster = running(HaPolicy::Stay);
    let before = cluster.clone();
    expire_lease(&mut cluster, BETA);
    assert_eq!(node_of(&cluster, 1), Some(BETA));
    tell_node(&mut cluster, BETA, NodeVerb::Forget);
    assert_taken_over(&cluster, &before, ActualState::Starting);
}

#[test]
fn a_stopped_vm_changes_nodes_without_a_copy_but_not_during_a_disk_job() {
    let mut stopped = running(HaPolicy::Stay);
    node_report(&mut stopped, 1, VmReport::PoweredOff).unwrap();
    let [mut drained, mut lost, mut busy] = [(); 3].map(|()| stopped.clone());
    tell_node(&mut drained, BETA, NodeVerb::Drain);
    assert_taken_over(&drained, &stopped, ActualState::Stopped);

    expire_lease(&mut lost, BETA);
    lost.verb(1, VmVerb::Start).unwrap();
    assert_taken_over(&lost, &stopped, ActualState::Starting);

    busy.verb(1, SNAPSHOT).unwrap();
    tell_node(&mut busy, BETA, NodeVerb::Drain);
    assert_eq!(node_of(&busy, 1), Some(BETA));
}

#[test]
fn a_drain_ends_when_its_last_vm_leaves_without_freeing_anything() {
    let mut cluster = running(HaPolicy::Restart);
    cluster.verb(1, SNAPSHOT).unwrap();
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    expire_lease(&mut cluster, BETA);
    renew(&mut cluster, BETA);
    if let Some(job) = cluster.expect_vm(1).operations.disk_job() {
        let outcome = DiskJobOutcome::Done { stored_bytes: 1, was_frozen: false };
        node_report(&mut cluster, 1, VmReport::DiskJob { operation: None, job, outcome }).unwrap();
    }
    renew(&mut cluster, BETA);
    assert_eq!(node_of(&cluster, 1), Some(GAMMA));
    assert_eq!(cluster.state.nodes.get(NodeId(BETA)).unwrap().schedule, NodeScheduleState::Drained);
}
