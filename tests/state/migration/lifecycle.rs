//! One migration: its admission, its switch-over, and every other way in which it ends.

use super::*;
use crate::cluster::{VM_MEMORY_BYTES, node_up, verb};
use crate::reschedule::{expire_lease, node_of};
use blixard::engine::state::{DiskJobOutcome, EventKind, MigrationProgress, Reply};

/// A cluster whose VM 1 has the snapshot `a` and is migrating from beta to gamma, and the migration's id.
fn migrating() -> (Cluster, u64) {
    let mut cluster = four_nodes();
    run_on_beta(&mut cluster, with_disk());
    cluster.verb(1, VmVerb::Snapshot { name: Some("a".to_owned()), origin: SnapshotOrigin::User, note: None }).unwrap();
    let (job, outcome) = (
        cluster.expect_vm(1).operations.disk_job().unwrap(),
        DiskJobOutcome::Done { stored_bytes: 1, was_frozen: true },
    );
    node_report(&mut cluster, 1, VmReport::DiskJob { operation: None, job, outcome }).unwrap();
    cluster.verb(1, migrate("gamma")).unwrap();
    let id = cluster.expect_vm(1).operations.migration().unwrap().id;
    (cluster, id)
}

#[test]
fn the_switch_over_moves_the_vm_its_disk_and_its_allocation() {
    let (mut cluster, id) = migrating();
    let needed = (spec().memory_bytes, 1 << 20);
    assert_eq!([BETA, GAMMA].map(|node| allocated(&cluster, node)), [needed, needed]);
    let (progress, events) = (MigrationProgress { sent_bytes: 5, ..Default::default() }, cluster.events.len());
    report_from(&mut cluster, BETA, 1, id, MigrationReport::Progress(progress)).unwrap();
    let vm = cluster.expect_vm(1);
    assert_eq!(
        (vm.operations.migration().unwrap().progress, vm.is_settled(), cluster.events.len()),
        (progress, false, events)
    );

    target_reports(&mut cluster, 1, RECEIVED);
    let vm = cluster.expect_vm(1);
    assert_eq!(
        (vm.power.node(), vm.power.run().pid, vm.power.generation(), vm.is_settled()),
        (Some(NodeId(GAMMA)), Some(77), 1, true)
    );
    assert_eq!((vm.power.run().migration_epoch, vm.volume.id().copy, vm.volume.snapshots().len()), (id, id, 1));
    assert_eq!([BETA, GAMMA].map(|node| allocated(&cluster, node)), [(0, 0), needed]);
    assert_eq!(report_from(&mut cluster, BETA, 1, id, failure()).unwrap(), [Reply::Unchanged]);
    let exit = Command::VmReport { vm: VmId(1), generation: 1, report: VmReport::Ended };
    assert_eq!(submit_from(&mut cluster, BETA, exit).unwrap_err().code, Code::Denied);
}

#[test]
fn every_other_end_has_an_event_and_excludes_the_switch_over() {
    type End = fn(&mut Cluster, u64);
    let ends: [End; 9] = [
        |cluster, _| drop(cluster.verb(1, VmVerb::MigrateCancel)),
        |cluster, _| drop(cluster.verb(1, VmVerb::Stop { grace_ms: None })),
        |cluster, _| drop(cluster.verb(1, VmVerb::Kill)),
        |cluster, _| drop(cluster.verb(1, VmVerb::Restart)),
        |cluster, _| drop(node_report(cluster, 1, VmReport::PoweredOff)),
        |cluster, node| drop(report_from(cluster, node, 1, cluster.state.seq(), failure())),
        |cluster, node| drop(submit_from(cluster, node, Command::NodeDown)),
        |cluster, node| drop(submit_from(cluster, node, node_up("boot-1"))),
        expire_lease,
    ];
    let (original, id) = migrating();
    for (index, end) in ends.into_iter().enumerate() {
        for node in [BETA, GAMMA] {
            let mut cluster = original.clone();
            end(&mut cluster, node);
            let _ignored = report_from(&mut cluster, GAMMA, 1, id, RECEIVED);
            let vm = cluster.expect_vm(1);
            assert_eq!(
                (vm.power.node(), vm.operations.migration(), allocated(&cluster, GAMMA)),
                (Some(NodeId(BETA)), None, (0, 0)),
                "{index}"
            );
            let events = cluster.events.iter().filter(|event| matches!(event.kind, EventKind::MigrationFailed(_)));
            assert_eq!((events.count(), vm.operations.last_outcomes().migration_error.is_some()), (1, true), "{index}");
        }
    }
}

#[test]
fn only_the_target_of_the_current_migration_switches_over() {
    let (mut cluster, first) = migrating();
    for (node, report) in [(BETA, RECEIVED), (DELTA, RECEIVED), (DELTA, failure())] {
        assert_eq!(report_from(&mut cluster, node, 1, first, report).unwrap_err().code, Code::Denied);
    }
    cluster.verb(1, VmVerb::MigrateCancel).unwrap();
    cluster.verb(1, migrate("gamma")).unwrap();
    assert_eq!(report_from(&mut cluster, GAMMA, 1, first, RECEIVED).unwrap(), [Reply::Unchanged]);
    assert_eq!(
        (node_of(&cluster, 1), &cluster.expect_vm(1).operations.last_outcomes().migration_error),
        (Some(BETA), &None)
    );
}

#[test]
fn conflicting_changes_are_refused_during_a_migration() {
    let (mut cluster, _) = migrating();
    for refused in [
        migrate("delta"),
        VmVerb::Pause,
        SNAPSHOT,
        VmVerb::Revert { name: "a".to_owned(), with_image: false },
        VmVerb::RemoveSnapshot { name: "a".to_owned() },
        VmVerb::Clone { snapshot: "a".to_owned(), name: None, with_image: false },
        set(SpecChanges { disk_bytes: Some(2 << 20), ..SpecChanges::default() }),
    ] {
        assert_refused(&mut cluster, 1, refused, Code::Busy, "it is migrating");
    }
    assert_eq!(cluster.submit_err(user("root"), node_verb(GAMMA, NodeVerb::Remove)).0, Code::Busy);
    assert_eq!(cluster.submit_err(user("ann"), verb(1, VmVerb::MigrateCancel)).0, Code::Denied);
}

#[test]
fn a_bad_request_is_refused_with_its_reason() {
    let mut cluster = four_nodes();
    let vm = run_on_beta(&mut cluster, with_disk());
    let without_hardware = placed_at(&mut cluster, "gamma", VmSpec { memory_bytes: VM_MEMORY_BYTES, ..spec() });
    let (stopped, paused) = (cluster.create_vm(spec()), run_on_beta(&mut cluster, spec()));
    cluster.verb(paused, VmVerb::Pause).unwrap();
    for (vm, refused, code, hint) in [
        (vm, migrate("omega"), Code::NotFound, "nodes/list"),
        (vm, migrate("alpha"), Code::NoSpace, "cordoned"),
        (vm, migrate("gamma"), Code::NoSpace, "gamma"),
        (vm, VmVerb::Migrate { node: None, bandwidth: Some(100) }, Code::Invalid, "1M"),
        (without_hardware, migrate(""), Code::Busy, "restart it"),
        (stopped, migrate(""), Code::Busy, "before its first start"),
        (paused, migrate(""), Code::Busy, "resume it"),
    ] {
        assert_refused(&mut cluster, vm, refused, code, hint);
    }
    assert_eq!(cluster.verb(vm, migrate("beta")), Ok(Reply::Unchanged));
    assert_eq!(cluster.verb(vm, VmVerb::MigrateCancel), Ok(Reply::Unchanged));
    cluster.verb(vm, SNAPSHOT).unwrap();
    assert_refused(&mut cluster, vm, migrate(""), Code::Busy, "snapshot");
}

#[test]
fn a_target_without_the_hardware_is_excluded_and_explained() {
    for (other, hint) in [
        (Platform { accelerator: "tcg".to_owned(), ..platform() }, "accelerator kvm"),
        (Platform { machine_types: Vec::new(), ..platform() }, "machine type q35-7"),
        (Platform { cpu_models: Vec::new(), ..platform() }, "CPU model Nehalem"),
    ] {
        let mut cluster = four_nodes();
        let vm = run_on_beta(&mut cluster, with_disk());
        set_platform(&mut cluster, GAMMA, other);
        assert_refused(&mut cluster, vm, migrate("gamma"), Code::NoSpace, hint);
        assert!(cluster.state.explain_vm(cluster.expect_vm(vm)).contains(hint));
        cluster.verb(vm, migrate("")).unwrap();
        assert_eq!(cluster.expect_vm(vm).operations.migration_target(), Some(NodeId(DELTA)));
    }
}

#[test]
fn a_cpu_model_restricts_the_start() {
    let mut cluster = four_nodes();
    let vm = cluster.create_vm(VmSpec { cpu_model: Some("EPYC".to_owned()), ..spec() });
    assert_refused(&mut cluster, vm, VmVerb::Start, Code::NoSpace, "CPU model EPYC");
    set_platform(&mut cluster, DELTA, Platform { cpu_models: vec!["EPYC".to_owned()], ..platform() });
    cluster.verb(vm, VmVerb::Start).unwrap();
    assert_eq!(node_of(&cluster, vm), Some(DELTA));
}

#[test]
fn changes_that_await_the_next_start_do_not_count() {
    let mut cluster = four_nodes();
    let vm = run_on_beta(&mut cluster, spec());
    cluster.verb(vm, set(SpecChanges { memory_bytes: Some(2 * VM_MEMORY_BYTES), ..SpecChanges::default() })).unwrap();
    cluster.verb(vm, migrate("gamma")).unwrap();
    assert_eq!(allocated(&cluster, GAMMA), (spec().memory_bytes, 0));
}
