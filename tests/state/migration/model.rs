//! Random verbs, reports and node failures, against a model of where each run of a VM is.

use super::*;
use crate::cluster::{VM_MEMORY_BYTES, node_up};
use crate::operations::recovery;
use crate::reschedule::{expire_lease, renew, renew_first};
use blixard::engine::state::operation::SavedVm;
use blixard::engine::state::recovery::{RecoveryReport, RecoveryRequest};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::{
    ActualState, DiskJobOutcome, DiskWrite, DiskWriteStatus, Entry, FoundVolume, HaPolicy, NodeScheduleState,
    OperationRequest, OperationVerb, Principal, State, Vm, VolumeReport, Work,
};
use proptest::prelude::*;
use proptest::sample::select;

const VMS: u64 = 6;

#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "a case has only a few dozen steps")]
enum Step {
    Verb(u64, VmVerb),
    /// The next report of a working agent.
    Agent(u64),
    Crash(u64),
    Backup(u64),
    Restore(u64),
    Write(u64),
    /// A verb for the VM's last operation.
    Operation(u64, OperationVerb),
    /// A report from any node, whose id is `age` below that of the VM's migration.
    Report {
        vm: u64,
        node: u64,
        age: u64,
        report: MigrationReport,
    },
    Node(u64, NodeVerb),
    Lose(u64),
    Recover {
        node: u64,
        host_is_off: bool,
    },
    /// The next report of the target of the VM's recovery.
    Restoring {
        vm: u64,
        fails: bool,
    },
    /// Kills the VM, and returns it to its newest or oldest kept disk.
    Undo {
        vm: u64,
        is_oldest: bool,
    },
    ShuttingDown(u64),
    Down(u64),
    Up(u64, &'static str),
}

fn any_step() -> impl Strategy<Value = Step> {
    let (vm, node) = (|| 1..=VMS, || BETA..=DELTA);
    let resize = set(SpecChanges { memory_bytes: Some(VM_MEMORY_BYTES / 2), ..SpecChanges::default() });
    let verbs =
        vec![VmVerb::MigrateCancel, VmVerb::Start, VmVerb::Kill, VmVerb::Restart, VmVerb::Delete, SNAPSHOT, resize];
    let name = || "snap-1".to_owned();
    let grow = set(SpecChanges { disk_bytes: Some(2 << 20), ..SpecChanges::default() });
    let disk_verbs = vec![
        SNAPSHOT,
        VmVerb::Revert { name: name(), with_image: false },
        VmVerb::RemoveSnapshot { name: name() },
        VmVerb::Clone { snapshot: name(), name: None, with_image: false },
        VmVerb::CloneCurrent { name: None },
        VmVerb::BlankDisk,
        VmVerb::PlaceDisk,
        VmVerb::Kill,
        grow,
    ];
    let verbs =
        prop_oneof![select(vec!["", "beta", "gamma", "delta"]).prop_map(migrate), select(verbs), select(disk_verbs)];
    let reports = select(vec![RECEIVED, failure(), MigrationReport::Progress(Default::default())]);
    let node_verbs = select(vec![NodeVerb::Drain, NodeVerb::Undrain, NodeVerb::UndrainAndReturn, NodeVerb::Forget]);
    prop_oneof![
        16 => (vm(), verbs).prop_map(|(vm, verb)| Step::Verb(vm, verb)),
        10 => vm().prop_map(Step::Agent),
        1 => vm().prop_map(Step::Crash),
        2 => vm().prop_map(Step::Backup),
        2 => vm().prop_map(Step::Restore),
        2 => vm().prop_map(Step::Write),
        3 => (vm(), select(OperationVerb::ALL)).prop_map(|(vm, verb)| Step::Operation(vm, verb)),
        6 => (vm(), node(), 0_u64..2, reports)
            .prop_map(|(vm, node, age, report)| Step::Report { vm, node, age, report }),
        3 => (node(), node_verbs).prop_map(|(node, verb)| Step::Node(node, verb)),
        3 => node().prop_map(Step::Lose),
        4 => (node(), any::<bool>()).prop_map(|(node, host_is_off)| Step::Recover { node, host_is_off }),
        8 => (vm(), prop::bool::weighted(0.1)).prop_map(|(vm, fails)| Step::Restoring { vm, fails }),
        5 => (vm(), any::<bool>()).prop_map(|(vm, is_oldest)| Step::Undo { vm, is_oldest }),
        1 => node().prop_map(Step::ShuttingDown),
        1 => node().prop_map(Step::Down),
        3 => (node(), select(vec!["boot-1", "boot-1", "boot-2"])).prop_map(|(node, boot)| Step::Up(node, boot)),
    ]
}

/// One VM for each kind of disk and `ha=`.
fn populated() -> Cluster {
    let mut cluster = four_nodes();
    let large = |spec| VmSpec { memory_bytes: VM_MEMORY_BYTES / 4, ..spec };
    run_on_beta(&mut cluster, large(with_disk()));
    run_on_beta(&mut cluster, crate::services::with("disk=1M ha=restore max-loss=1h restore-after=0s"));
    share_storage(&mut cluster);
    for spec in [spec(), with_disk()] {
        run_on_beta(&mut cluster, VmSpec { ha: HaPolicy::Restart, ..spec.clone() });
        run_on_beta(&mut cluster, large(spec));
    }
    cluster
}

fn report_as(cluster: &mut Cluster, node: NodeId, vm: u64, report: VmReport) {
    let command = Command::VmReport { vm: VmId(vm), generation: 0, report };
    drop(if node.0 == 1 {
        cluster.submit_all(Principal::Agent, vec![command])
    } else {
        submit_from(cluster, node.0, command)
    });
}

fn report_from_disk(cluster: &mut Cluster, vm: u64, report: VmReport) {
    if let Some(node) = cluster.expect_vm(vm).disk_node() {
        report_as(cluster, node, vm, report);
    }
}

/// Delta finds the volume in every other round.
fn answer_search(cluster: &mut Cluster, vm: u64) {
    let state = cluster.state.clone();
    let Some(round) = state.vms.get(VmId(vm)).and_then(|vm| Some(vm.volume.search()?.round)) else { return };
    for node in state.nodes.iter().filter(|node| node.is_live()) {
        let found = FoundVolume {
            id: None,
            disk_bytes: 0,
            is_self_contained: false,
            snapshots: Vec::new(),
            layers: Vec::new(),
        };
        let found = (node.id.0 == DELTA && round % 2 == 0).then_some(found);
        report_as(cluster, node.id, vm, VmReport::VolumeSearched { round, found });
    }
}

fn agent_step(cluster: &mut Cluster, id: u64) {
    let vm = cluster.expect_vm(id).clone();
    let reversible =
        vm.operations.iter().find(|held| !held.is_irreversible && matches!(held.work, Work::Disk(_) | Work::WriteDisk));
    if let Some(operation) = reversible.and_then(|held| held.id) {
        return report_from_disk(cluster, id, VmReport::Irreversible { operation });
    }
    let report = match (vm.power.actual(), vm.operations.disk_job(), vm.operations.disk_move()) {
        _ if vm.operations.migration().is_some() => return target_reports(cluster, id, RECEIVED),
        _ if vm.operations.is_disk_being_written() => {
            return report_from_disk(cluster, id, VmReport::DiskWrite(DiskWrite::new(DiskWriteStatus::Done)));
        }
        (ActualState::Stopping, ..) => VmReport::Ended,
        (ActualState::Deleting, ..) => VmReport::Removed,
        (_, _, Some(disk)) => VmReport::DiskHere { copy: disk.copy },
        (_, Some(job), _) => VmReport::DiskJob {
            operation: None,
            job,
            outcome: DiskJobOutcome::Done { stored_bytes: 1, was_frozen: false },
        },
        (ActualState::Starting, ..) => {
            node_report(cluster, id, hardware()).unwrap();
            VmReport::Started { pid: 7 }
        }
        (ActualState::Failed, ..) => VmReport::RetryDue,
        _ => return,
    };
    node_report(cluster, id, report).unwrap();
}

fn restoring_step(cluster: &mut Cluster, vm: u64, fails: bool) {
    let Some(pending) = cluster.find_vm(vm).and_then(|vm| vm.operations.recovery()) else { return };
    let report = match pending.backup {
        _ if fails => RecoveryReport::Failed { reason: "it has no backup".to_owned() },
        None => RecoveryReport::Chosen(recovery::backup_of(cluster, vm)),
        Some(_) => RecoveryReport::Done { skipped: Vec::new() },
    };
    recovery::report(cluster, vm, report);
}

/// A drain moves them like any detached volume.
fn move_kept_volumes(cluster: &mut Cluster) {
    let state = cluster.state.clone();
    for volume in state.volumes.iter() {
        let Some((target, work)) = volume.target().zip(volume.work.as_ref()) else { continue };
        let report = VolumeReport::Done { work: work.id, stored_bytes: 1 };
        let command = Command::VolumeReport { volume: volume.id, report };
        drop(if target.0 == 1 {
            cluster.submit_all(Principal::Agent, vec![command])
        } else {
            submit_from(cluster, target.0, command)
        });
    }
}

fn undo(cluster: &mut Cluster, vm: u64, is_oldest: bool) {
    let Some(oldest) = cluster.state.kept_volumes(cluster.expect_vm(vm)).next() else { return };
    let kept = is_oldest.then(|| oldest.name.to_string());
    drop(cluster.verb(vm, VmVerb::Kill));
    if cluster.expect_vm(vm).power.actual() == ActualState::Stopping {
        node_report(cluster, vm, VmReport::Ended).unwrap();
    }
    drop(cluster.verb(vm, VmVerb::UndoRecovery { kept }));
}

/// Both VMs with local disks have been recovered, and beta has their old disks.
fn recovered() -> Cluster {
    let mut cluster = populated();
    cluster.now_ms += 1;
    apply_step(&mut cluster, Step::Lose(BETA));
    apply_step(&mut cluster, Step::Recover { node: BETA, host_is_off: true });
    for vm in [1, 1, 2, 2] {
        restoring_step(&mut cluster, vm, false);
    }
    apply_step(&mut cluster, Step::Up(BETA, "boot-2"));
    recovery::take_over_old_disks(&mut cluster);
    cluster
}

/// Refusals are expected. The fixture checks the invariants after each entry.
fn apply_step(cluster: &mut Cluster, step: Step) {
    let state = cluster.state.clone();
    let exists = |node| state.nodes.get(NodeId(node)).is_some();
    let has_agent =
        |vm| state.vms.get(VmId(vm)).and_then(|vm| state.nodes.get(vm.power.node()?)).is_some_and(|at| at.is_live());
    match step {
        Step::Verb(vm, verb) => drop(cluster.verb(vm, verb)),
        Step::Agent(vm) => {
            if has_agent(vm) {
                agent_step(cluster, vm);
            }
            answer_search(cluster, vm);
            recovery::take_over_old_disks(cluster);
            move_kept_volumes(cluster);
        }
        Step::Backup(vm) => drop(
            cluster.submit(user("root"), Command::OperationNew(OperationRequest::Backup { vm: VmId(vm), plan: None })),
        ),
        Step::Restore(vm) => {
            let saved = SavedVm { identity: cluster.find_vm(vm).map(|vm| vm.identity()), ..SavedVm::default() };
            drop(cluster.submit(
                user("root"),
                Command::OperationNew(OperationRequest::RestoreDisk { saved, disk_bytes: 0, replace: true }),
            ));
        }
        Step::Write(vm) if has_agent(vm) => {
            report_from_disk(cluster, vm, VmReport::DiskWrite(DiskWrite::new(DiskWriteStatus::Writing)))
        }
        Step::Operation(vm, verb) => {
            if let Some(operation) = cluster.find_vm(vm).and_then(|vm| vm.operations.iter().last()?.id) {
                drop(cluster.submit(user("root"), Command::Operation { operation, verb }));
            }
        }
        Step::Crash(vm) if has_agent(vm) => drop(node_report(cluster, vm, crate::transitions::failed(true))),
        Step::Report { vm, node, age, report } if exists(node) && cluster.find_vm(vm).is_some() => {
            let id = cluster.expect_vm(vm).operations.migration().map_or(state.seq(), |migration| migration.id) - age;
            drop(report_from(cluster, node, vm, id, report));
        }
        Step::Node(node, verb) => drop(cluster.submit(user("root"), node_verb(node, verb))),
        Step::Lose(node) if exists(node) => expire_lease(cluster, node),
        Step::Recover { node, host_is_off } => {
            let request = RecoveryRequest { host_is_off, ..RecoveryRequest::default() };
            drop(cluster.submit(user("root"), Command::Recover { node: NodeId(node), request }));
        }
        Step::Restoring { vm, fails } => restoring_step(cluster, vm, fails),
        Step::Undo { vm, is_oldest } if has_agent(vm) => undo(cluster, vm, is_oldest),
        Step::ShuttingDown(node) if exists(node) => drop(submit_from(cluster, node, Command::NodeShuttingDown)),
        Step::Down(node) if exists(node) => drop(submit_from(cluster, node, Command::NodeDown)),
        Step::Up(node, boot) if exists(node) => {
            submit_from(cluster, node, node_up(boot)).unwrap();
            renew(cluster, node);
        }
        _ => {}
    }
}

/// A run changes its node and epoch exactly when the target of its pending migration reports `Received`.
fn check_step(before: &State, step: &Step, after: &State) {
    for (old, new) in after.vms.iter().filter_map(|new| Some((before.vms.get(new.id)?, new))) {
        let switched = old.operations.migration().filter(|migration| match step {
            Step::Agent(vm) => *vm == old.id.0,
            Step::Report { vm, node, age: 0, report: MigrationReport::Received { .. } } => {
                (*vm, *node) == (old.id.0, migration.target.0)
            }
            _ => false,
        });
        if new.power.is_active() && new.power.generation() == old.power.generation() {
            let expected = switched
                .map_or((old.power.node(), old.power.run().migration_epoch), |done| (Some(done.target), done.id));
            assert_eq!((new.power.node(), new.power.run().migration_epoch), expected, "vm {}", new.id);
        }
        check_recovery(before, step, after, old, new);
        if old.disk_node().is_none() {
            continue;
        }
        assert_eq!(new.volume.shared_storage(), old.volume.shared_storage());
        assert!(
            new.volume.shared_storage().is_none() || (new.power.node().is_some() && new.volume.id() == old.volume.id()),
            "{new:?}"
        );
    }
    for node in after.nodes.iter() {
        assert!(after.scheduler.allocated(node.id).memory_bytes <= node.memory_bytes, "{}", node.name);
    }
}

/// Only an admin's statement or a reboot takes a VM that may be running from a lost node. Its old disk is always kept.
fn check_recovery(before: &State, step: &Step, after: &State, old: &Vm, new: &Vm) {
    let begins = old.operations.recovery().is_none() && new.operations.recovery().is_some();
    let is_restored = old.operations.recovery().is_some() && new.recovery.record().is_some_and(|own| own.is_done());
    if before.is_on_lost_node(old) && (begins || new.power.node() != old.power.node() && !is_restored) {
        let is_stated = matches!(step, Step::Recover { host_is_off: true, .. } | Step::Node(_, NodeVerb::Forget));
        let has_rebooted = matches!(step, Step::Up(..));
        assert!(is_stated || has_rebooted, "vm {} leaves its node at {step:?}", old.id);
    }
    let kept = Vec::from_iter(after.kept_volumes(new).filter(|volume| before.volumes.get(volume.id).is_none()));
    let is_undone = matches!(step, Step::Undo { .. }) && new.volume.id() != old.volume.id() && !old.volume.is_missing();
    let expected = (is_restored || is_undone).then_some((old.disk_node(), true));
    assert_eq!(kept.first().map(|volume| (volume.node, volume.is_protected)), expected, "vm {}", old.id);
}

/// With all nodes back, every migration ends, and a drain ends or names its obstacle.
fn check_settles(cluster: &mut Cluster) {
    (BETA..=DELTA).for_each(|node| apply_step(cluster, Step::Up(node, "boot-1")));
    (1..=VMS).for_each(|vm| apply_step(cluster, Step::Operation(vm, OperationVerb::Abandon)));
    // A drain may leave work to the next entry, which a lease renewal provides.
    for _ in 0..4 * VMS {
        cluster.state.clone().vms.iter().for_each(|vm| apply_step(cluster, Step::Agent(vm.id.0)));
        renew_first(cluster);
    }
    let state = &cluster.state;
    for vm in state.vms.iter() {
        let waits = vm.power.actual() == ActualState::Waiting && !state.explain_vm(vm).contains("is eligible");
        assert!((vm.is_settled() || waits) && vm.operations.is_empty(), "{vm:?}");
    }
    for node in state.nodes.iter().filter(|node| node.schedule == NodeScheduleState::Draining) {
        let has_waiting_vm = state.vms.on_node(node.id).any(|vm| vm.power.actual() == ActualState::Waiting);
        assert!(has_waiting_vm || !state.drain_blockers(node).is_empty(), "the drain of {} has stalled", node.name);
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        // Each case applies over a hundred entries.
        cases: ProptestConfig::default().cases.div_ceil(4),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn a_vm_moves_only_by_its_switch_over(
        is_recovered in prop::bool::weighted(0.3),
        steps in proptest::collection::vec(any_step(), 1..60),
    ) {
        let mut cluster = if is_recovered { recovered() } else { populated() };
        for step in steps {
            // Kept volumes that have the same time belong together.
            cluster.now_ms += 1;
            let before = cluster.state.clone();
            apply_step(&mut cluster, step.clone());
            check_step(&before, &step, &cluster.state);
        }
        prop_assert_eq!(&State::decode(&cluster.state.encode()).unwrap(), &cluster.state);
        prop_assert!(cluster.log.iter().all(|entry| Entry::decode(&entry.encode()).unwrap() == *entry));
        let restored = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 });
        prop_assert_eq!(restored.unwrap().check(), Ok(()));
        check_settles(&mut cluster);
    }
}
