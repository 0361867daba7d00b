//! Drains that migrate, and their fallback to a stop and a start.

use super::*;
use blixard::engine::state::{ActualState, Constraints, NodeScheduleState};

fn outgoing(cluster: &Cluster) -> Vec<u64> {
    cluster.state.vms.migrating_from(NodeId(BETA)).map(|vm| vm.id.0).collect()
}

#[test]
fn a_drain_migrates_four_vms_at_a_time_and_restarts_none() {
    let mut cluster = four_nodes();
    let vms = [(); 6].map(|()| run_on_beta(&mut cluster, with_disk()));
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    for vm in vms {
        assert_eq!(outgoing(&cluster), Vec::from_iter((vm..=6).take(4)));
        target_reports(&mut cluster, vm, RECEIVED);
    }
    assert!(cluster.state.vms.iter().all(|vm| (vm.power.actual(), vm.power.generation()) == (ActualState::Running, 1)));
    assert_eq!(cluster.state.nodes.get(NodeId(BETA)).unwrap().schedule, NodeScheduleState::Drained);
}

#[test]
fn an_undrain_returns_the_drained_vms_four_at_a_time_and_restarts_none() {
    let mut cluster = four_nodes();
    let vms = [(); 6].map(|()| run_on_beta(&mut cluster, with_disk()));
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    vms.iter().for_each(|vm| target_reports(&mut cluster, *vm, RECEIVED));
    tell_node(&mut cluster, BETA, NodeVerb::UndrainAndReturn);
    for vm in vms {
        let incoming = Vec::from_iter(cluster.state.vms.migrating_to(NodeId(BETA)).map(|vm| vm.id.0));
        assert_eq!(incoming, Vec::from_iter((vm..=6).take(4)));
        target_reports(&mut cluster, vm, if vm == 2 { failure() } else { RECEIVED });
        crate::reschedule::renew(&mut cluster, BETA);
    }
    let beta = cluster.state.nodes.get(NodeId(BETA)).unwrap();
    assert!(!beta.is_taking_vms_back());
    assert_eq!(Vec::from_iter(cluster.state.drained_vms(beta).iter().map(|vm| vm.id.0)), [2]);
    assert!(cluster.state.vms.iter().all(|vm| (vm.power.actual(), vm.power.generation()) == (ActualState::Running, 1)));
    assert_eq!(blixard::engine::state::State::decode(&cluster.state.encode()).unwrap(), cluster.state);
}

#[test]
fn a_vm_is_stopped_after_three_failures() {
    let mut cluster = four_nodes();
    let vm = run_on_beta(&mut cluster, spec());
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    for target in [GAMMA, DELTA, GAMMA] {
        assert_eq!(cluster.expect_vm(vm).operations.migration_target(), Some(NodeId(target)));
        target_reports(&mut cluster, vm, failure());
    }
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Stopping);
}

#[test]
fn a_vm_is_stopped_if_no_node_has_its_hardware() {
    let mut cluster = four_nodes();
    let vm = run_on_beta(&mut cluster, spec());
    for node in [GAMMA, DELTA] {
        set_platform(&mut cluster, node, Platform { cpu_models: Vec::new(), ..platform() });
    }
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Stopping);
}

#[test]
fn the_migration_of_a_drain_can_be_cancelled_only_after_the_drain() {
    let mut cluster = four_nodes();
    let vm = run_on_beta(&mut cluster, spec());
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    assert_refused(&mut cluster, vm, VmVerb::MigrateCancel, Code::Busy, "undrain");
    tell_node(&mut cluster, BETA, NodeVerb::Undrain);
    assert_eq!(outgoing(&cluster), [vm]);
    cluster.verb(vm, VmVerb::MigrateCancel).unwrap();
    assert!(cluster.expect_vm(vm).is_settled());
}

#[test]
fn a_drain_does_not_wait_for_an_incoming_or_a_limited_migration() {
    let mut source = four_nodes();
    let vm = run_on_beta(&mut source, spec());
    source.verb(vm, VmVerb::Migrate { node: Some("gamma".to_owned()), bandwidth: Some(1 << 20) }).unwrap();
    let mut target = source.clone();
    tell_node(&mut source, BETA, NodeVerb::Drain);
    assert_eq!(source.expect_vm(vm).operations.migration().unwrap().bandwidth, None);
    tell_node(&mut target, GAMMA, NodeVerb::Drain);
    assert_eq!(target.state.nodes.get(NodeId(GAMMA)).unwrap().schedule, NodeScheduleState::Drained);
    assert!(target.expect_vm(vm).is_settled());
}

#[test]
fn groups_count_a_vm_on_its_target() {
    let mut cluster = four_nodes();
    let group = Some("db".to_owned());
    let together = VmSpec { constraints: Constraints { affinity: group.clone(), ..Constraints::default() }, ..spec() };
    let apart = VmSpec { constraints: Constraints { anti_affinity: group, ..Constraints::default() }, ..spec() };
    let start = |cluster: &mut Cluster, spec: &VmSpec| {
        let vm = cluster.create_vm(spec.clone());
        cluster.verb(vm, VmVerb::Start).unwrap();
        node_report(cluster, vm, hardware()).unwrap();
        node_report(cluster, vm, VmReport::Started { pid: 9 }).unwrap();
        vm
    };
    let mut other = cluster.clone();
    let vms = [(); 2].map(|()| start(&mut other, &apart));
    other.verb(vms[0], migrate("delta")).unwrap();
    assert_refused(&mut other, vms[1], migrate("delta"), Code::NoSpace, "anti-affinity");

    let vms = [(); 2].map(|()| start(&mut cluster, &together));
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    assert_eq!(vms.map(|vm| cluster.expect_vm(vm).operations.migration_target()), [Some(NodeId(GAMMA)); 2]);
}
