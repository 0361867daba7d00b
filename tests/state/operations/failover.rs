//! Failover, drains and placement, with operations under way.

use super::*;
use crate::cluster::{VM_MEMORY_BYTES, node_up};

/// VM 1 runs on beta with `ha=restart`, on a storage of 3 MiB that all three nodes share.
fn fenced() -> Cluster {
    let mut cluster = four_nodes();
    for node in BETA..=DELTA {
        set_platform(
            &mut cluster,
            node,
            Platform { shared_storage: Some("nfs".into()), shared_bytes: Some(3 * MIB), ..platform() },
        );
    }
    run_on_beta(&mut cluster, VmSpec { ha: HaPolicy::Restart, restart: RestartPolicy::Never, ..with_disk() });
    cluster
}

#[track_caller]
fn assert_starts_on(cluster: &Cluster, node: u64) {
    assert_eq!((cluster.expect_vm(1).power.actual(), node_of(cluster, 1)), (ActualState::Starting, Some(node)));
}

#[test]
fn failover_wins_over_every_operation() {
    let mut idle = fenced();
    let name = take(&mut idle);
    let verbs = [
        SNAPSHOT,
        VmVerb::Revert { name: name.clone(), with_image: false },
        VmVerb::RemoveSnapshot { name: name.clone() },
        VmVerb::Clone { snapshot: name, name: None, with_image: false },
        migrate("delta"),
    ];
    for verb in verbs.map(Some).into_iter().chain([None]) {
        let mut requested = idle.clone();
        match verb {
            Some(verb) => drop(requested.verb(1, verb).unwrap()),
            None => drop(back_up(&mut requested).unwrap()),
        }
        let mut begun = requested.clone();
        let job = begun.expect_vm(1).operations.disk_job();
        job.into_iter().for_each(|job| _ = make_irreversible(&mut begun, 1, job.kind()));
        for cluster in [&mut requested, &mut begun] {
            expire_lease(cluster, BETA);
            assert_starts_on(cluster, GAMMA);
        }
        assert_eq!(begun.expect_vm(1).operations.disk_job(), job, "the next node finishes it");
    }
}

#[test]
fn work_for_a_node_that_is_down_is_refused() {
    let mut cluster = running();
    expire_lease(&mut cluster, BETA);
    assert_refused(&mut cluster, 1, SNAPSHOT, Code::HostDown, "'beta'");
    assert_eq!(back_up(&mut cluster), Err(Code::HostDown));
}

#[test]
fn failover_avoids_an_unfit_node_and_tries_each_node_once() {
    let mut cluster = fenced();
    let problems = vec![NodeProblem::new(NodePart::Disk, HealthState::Degraded, "unmounted")];
    submit_from(&mut cluster, GAMMA, Command::NodeHealth { problems }).unwrap();
    expire_lease(&mut cluster, BETA);
    for node in [DELTA, GAMMA] {
        assert_starts_on(&cluster, node);
        node_report(&mut cluster, 1, crate::transitions::failed(false)).unwrap();
    }
    assert_eq!(cluster.expect_vm(1).power.actual(), ActualState::Failed);
}

#[test]
fn placement_counts_snapshots_and_shared_space() {
    let mut local = running();
    let mut up = node_up("boot-1");
    let Command::NodeUp { disk_bytes, .. } = &mut up else { panic!() };
    *disk_bytes = 3 * MIB;
    submit_from(&mut local, BETA, up).unwrap();
    for mut cluster in [local, fenced()] {
        let constraints = Constraints { node: Some("beta".to_owned()), ..Constraints::default() };
        let second = cluster.create_vm(VmSpec { disk_bytes: Some(2 * MIB), constraints, ..with_disk() });
        cluster.clone().verb(second, VmVerb::Start).unwrap();
        take(&mut cluster);
        assert_refused(&mut cluster, second, VmVerb::Start, Code::NoSpace, "beta has 1M left for disks");
    }
}

#[test]
fn a_drain_leaves_a_paused_vm_and_migrates_it_once_it_runs() {
    let mut cluster = running();
    cluster.verb(1, VmVerb::Pause).unwrap();
    node_report(&mut cluster, 1, VmReport::Paused).unwrap();
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    let blockers = cluster.state.drain_blockers(cluster.state.nodes.get(NodeId(BETA)).unwrap());
    assert!(blockers[0].1.contains("it is paused"), "{blockers:?}");
    cluster.verb(1, VmVerb::Resume).unwrap();
    node_report(&mut cluster, 1, VmReport::Resumed).unwrap();
    assert_eq!(
        (cluster.expect_vm(1).operations.migration_target(), cluster.expect_vm(1).power.generation()),
        (Some(NodeId(GAMMA)), 1)
    );
}

#[test]
fn a_move_keeps_its_admitted_size() {
    let mut cluster = running();
    cluster.verb(1, VmVerb::Restart).unwrap();
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    let admitted = allocated(&cluster, GAMMA);
    cluster.verb(1, set(SpecChanges { memory_bytes: Some(2 * VM_MEMORY_BYTES), ..SpecChanges::default() })).unwrap();
    assert_eq!(allocated(&cluster, GAMMA), admitted);
    node_report(&mut cluster, 1, VmReport::Ended).unwrap();
    assert_starts_on(&cluster, GAMMA);
    let vm = cluster.expect_vm(1);
    assert_eq!((allocated(&cluster, GAMMA), vm.effective_spec().memory_bytes), (admitted, admitted.0));
    assert_eq!(vm.spec.memory_bytes, 2 * VM_MEMORY_BYTES);
}
