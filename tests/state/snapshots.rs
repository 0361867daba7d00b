//! Snapshots and disk jobs: their life cycle, their schedule, and their interplay with every other change to a disk.

use crate::cluster::{Cluster, new_vm, node_verb, spec, user, verb};
use crate::operations::make_irreversible;
use crate::reschedule::{expire_lease, node_of, node_report, placed_at, three_nodes};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::volume::snapshot::{SNAPSHOT_KEEP_DEFAULT, SNAPSHOTS_MAX};
use blixard::engine::state::{
    ActualState, Command, DiskJobOutcome, DiskWrite, DiskWriteStatus, NodeId, NodeVerb, OperationKind, QuotaChanges,
    QuotaResource, Reply, SnapshotOrigin, SpecChanges, State, VmId, VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;
use proptest::prelude::*;

const MIB: u64 = 1 << 20;
const HOUR_MS: u64 = 3_600_000;

fn with_disk() -> VmSpec {
    VmSpec { disk_bytes: Some(10 * MIB), ..spec() }
}

fn take(name: &str) -> VmVerb {
    VmVerb::Snapshot {
        name: Some(name.to_owned()).filter(|name| !name.is_empty()),
        origin: SnapshotOrigin::User,
        note: None,
    }
}

fn revert(name: &str) -> VmVerb {
    VmVerb::Revert { name: name.to_owned(), with_image: false }
}

fn remove(name: &str) -> VmVerb {
    VmVerb::RemoveSnapshot { name: name.to_owned() }
}

fn set(changes: SpecChanges) -> VmVerb {
    VmVerb::Set { name: None, changes }
}

fn end_job(cluster: &mut Cluster, vm: u64, outcome: DiskJobOutcome) {
    let job = cluster.expect_vm(vm).operations.disk_job().unwrap();
    node_report(cluster, vm, VmReport::DiskJob { operation: None, job, outcome }).unwrap();
}

pub fn finish(cluster: &mut Cluster, vm: u64) {
    end_job(cluster, vm, DiskJobOutcome::Done { stored_bytes: MIB, was_frozen: true });
}

pub fn fail(cluster: &mut Cluster, vm: u64) {
    end_job(cluster, vm, DiskJobOutcome::Failed("no space".to_owned()));
}

pub fn take_all(cluster: &mut Cluster, vm: u64, names: &[&str]) {
    for name in names {
        cluster.verb(vm, take(name)).unwrap();
        finish(cluster, vm);
    }
}

/// A cluster whose VM 1 runs and has these snapshots.
fn with_snapshots(names: &[&str]) -> Cluster {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.running_vm(with_disk()), 1);
    take_all(&mut cluster, 1, names);
    cluster
}

/// The snapshots as `NAME:PHASE`.
fn chain(cluster: &Cluster, vm: u64) -> String {
    let snapshots = cluster.expect_vm(vm).volume.snapshots().iter();
    snapshots.map(|snapshot| format!("{}:{}", snapshot.name, snapshot.phase)).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_refused(cluster: &mut Cluster, vm: u64, refused: VmVerb, expected: Code, hint: &str) {
    let (code, message) = cluster.submit_err(user("root"), verb(vm, refused));
    assert!(code == expected && message.contains(hint), "{code:?}: {message}");
}

fn limit_disk(cluster: &mut Cluster, bytes: u64) {
    let quota = QuotaChanges([(QuotaResource::Disk, Some(bytes))].into());
    let change = Command::UserChange { name: "root".to_owned(), role: None, uid: None, within: None, quota };
    cluster.submit_ok(user("root"), change);
}

#[test]
fn removals_queue_behind_the_current_job() {
    let mut cluster = with_snapshots(&["a", ""]);
    for next in [take("c"), remove("snap-2"), remove("a")] {
        cluster.verb(1, next).unwrap();
    }
    assert_eq!(cluster.verb(1, remove("a")), Ok(Reply::Unchanged));
    for expected in ["a:removing snap-2:removing c:ready", "snap-2:removing c:ready", "c:ready"] {
        assert!(!cluster.expect_vm(1).is_settled());
        finish(&mut cluster, 1);
        assert_eq!(chain(&cluster, 1), expected);
    }
    assert!(cluster.expect_vm(1).is_settled());
    assert_eq!(cluster.events.last().unwrap().kind.to_string(), "snapshot-removed snap-2");
    assert_eq!(State::decode(&cluster.state.encode()), Ok(cluster.state));
}

#[test]
fn a_failed_job_is_visible_and_changes_no_snapshot() {
    let mut cluster = with_snapshots(&["a"]);
    for (request, error) in [(take("b"), "taking snapshot b"), (remove("a"), "removing snapshot a")] {
        cluster.verb(1, request).unwrap();
        let job = cluster.expect_vm(1).operations.disk_job().unwrap();
        assert_eq!(cluster.expect_vm(1).operations.last_outcomes().disk_job_error, None);
        fail(&mut cluster, 1);
        assert_eq!(
            cluster.expect_vm(1).operations.last_outcomes().disk_job_error,
            Some(format!("{error} failed: no space").into())
        );
        let late = VmReport::DiskJob {
            operation: None,
            job,
            outcome: DiskJobOutcome::Done { stored_bytes: 0, was_frozen: false },
        };
        assert_eq!(cluster.report(1, late), Ok(Reply::Unchanged));
        assert_eq!(chain(&cluster, 1), "a:ready");
    }
}

#[test]
fn a_revert_kills_the_vm_and_starts_it_afterwards_even_on_a_cordoned_node() {
    let mut cluster = with_snapshots(&["a", "b"]);
    cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
    cluster.verb(1, revert("a")).unwrap();
    make_irreversible(&mut cluster, 1, OperationKind::Revert);
    assert_eq!(
        (cluster.expect_vm(1).power.actual(), cluster.expect_vm(1).power.run().stop_grace_ms),
        (ActualState::Stopping, 0)
    );
    assert_refused(&mut cluster, 1, remove("a"), Code::Busy, "reverting to snapshot a");
    cluster.report(1, VmReport::Ended).unwrap();
    assert_eq!(cluster.report(1, VmReport::Started { pid: 5 }).unwrap_err().code, Code::Invalid);
    finish(&mut cluster, 1);
    cluster.report(1, VmReport::Started { pid: 5 }).unwrap();
    assert_eq!(
        (cluster.expect_vm(1).power.actual(), cluster.expect_vm(1).power.generation()),
        (ActualState::Running, 2)
    );
    assert_eq!(chain(&cluster, 1), "a:ready b:ready");
}

#[test]
fn bad_requests_are_refused() {
    let mut cluster = with_snapshots(&["a"]);
    let (diskless, unstarted) = (cluster.running_vm(spec()), cluster.create_vm(with_disk()));
    assert_refused(&mut cluster, diskless, take(""), Code::Invalid, "set disk=");
    assert_refused(&mut cluster, unstarted, take(""), Code::Invalid, "start it first");
    assert_refused(&mut cluster, 1, take("a"), Code::Exists, "already exists");
    assert_refused(&mut cluster, 1, take("list"), Code::Invalid, "reserved");
    assert_refused(&mut cluster, 1, revert("b"), Code::NotFound, "snapshots/list");
    assert_refused(&mut cluster, 1, remove("b"), Code::NotFound, "snapshots/list");
    assert_eq!(cluster.submit_err(user("bob"), verb(1, take(""))).0, Code::Denied);

    cluster.verb(1, take("b")).unwrap();
    let resize = set(SpecChanges { disk_bytes: Some(20 * MIB), ..SpecChanges::default() });
    for second in [take("c"), revert("a"), remove("b"), resize] {
        assert_refused(&mut cluster, 1, second, Code::Busy, "taking snapshot b");
    }
    assert_refused(&mut cluster, 1, revert("b"), Code::Busy, "still being taken");
    finish(&mut cluster, 1);
    take_all(&mut cluster, 1, &[""; SNAPSHOTS_MAX - 2]);
    assert_refused(&mut cluster, 1, take(""), Code::NoSpace, "limit of 32");
}

#[test]
fn a_job_outlives_a_stop_but_not_a_delete() {
    let mut cluster = with_snapshots(&["a"]);
    cluster.verb(1, take("b")).unwrap();
    cluster.verb(1, VmVerb::Kill).unwrap();
    cluster.report(1, VmReport::Ended).unwrap();
    assert!(!cluster.expect_vm(1).is_settled());
    finish(&mut cluster, 1);
    let refusal = cluster.report(1, VmReport::DiskWrite(DiskWrite::new(DiskWriteStatus::Writing))).unwrap_err();
    assert!(refusal.code == Code::Busy && refusal.message.contains("has snapshots"), "{refusal}");
    cluster.verb(1, revert("a")).unwrap();
    assert_eq!(cluster.expect_vm(1).power.actual(), ActualState::Stopped);
    cluster.verb(1, VmVerb::Delete).unwrap();
    assert_eq!((chain(&cluster, 1).as_str(), cluster.expect_vm(1).operations.disk_job()), ("", None));
}

#[test]
fn a_snapshot_counts_as_a_full_disk_until_its_size_is_known() {
    let mut cluster = with_snapshots(&[]);
    limit_disk(&mut cluster, 20 * MIB);
    cluster.verb(1, take("a")).unwrap();
    assert_eq!(cluster.state.usage_of("root").disk_bytes, 20 * MIB);
    finish(&mut cluster, 1);
    assert_eq!(cluster.state.usage_of("root").disk_bytes, 11 * MIB);
    assert_refused(&mut cluster, 1, take("b"), Code::OverQuota, "disk-max");
    cluster.verb(1, remove("a")).unwrap();
    finish(&mut cluster, 1);
    assert_eq!(cluster.state.usage_of("root").disk_bytes, 10 * MIB);
}

#[test]
fn a_drain_waits_for_the_job_and_moves_the_snapshots() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", with_disk());
    cluster.verb(vm, take("a")).unwrap();
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(cluster.expect_vm(vm).power.actual(), ActualState::Running);
    let blockers = cluster.state.drain_blockers(cluster.state.nodes.get(NodeId(2)).unwrap());
    assert_eq!(blockers, [(VmId(vm), "it is taking snapshot a (operations/1)".to_owned())]);
    finish(&mut cluster, vm);
    assert_refused(&mut cluster, vm, take("b"), Code::Busy, "moving");
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    assert_refused(&mut cluster, vm, remove("a"), Code::Busy, "moving");
    let copy = cluster.expect_vm(vm).operations.disk_move().unwrap().copy;
    node_report(&mut cluster, vm, VmReport::DiskHere { copy }).unwrap();
    assert_ne!(node_of(&cluster, vm), Some(2));
    assert_eq!(chain(&cluster, vm), "a:ready");
}

#[test]
fn snapshots_survive_a_lost_node_and_a_restore_until_the_disk_is_given_up() {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", with_disk());
    take_all(&mut cluster, vm, &["a"]);
    cluster.verb(vm, take("b")).unwrap();
    make_irreversible(&mut cluster, vm, OperationKind::Snapshot);
    expire_lease(&mut cluster, 2);
    assert_eq!(chain(&cluster, vm), "a:ready b:taking");

    let restored = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    let detached = restored.vms.get(VmId(vm)).unwrap();
    assert_eq!((restored.check(), detached.volume.snapshots().len(), detached.is_settled()), (Ok(()), 1, true));

    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Forget));
    assert_eq!(chain(&cluster, vm), "a:ready");
    cluster.verb(vm, VmVerb::BlankDisk).unwrap();
    assert_eq!((chain(&cluster, vm).as_str(), cluster.expect_vm(vm).operations.disk_job()), ("", None));
}

#[test]
fn a_restored_cluster_does_not_repeat_a_revert() {
    let mut cluster = with_snapshots(&["a"]);
    cluster.verb(1, revert("a")).unwrap();
    let restored = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    assert_eq!((restored.check(), restored.vms.get(VmId(1)).unwrap().operations.disk_job()), (Ok(()), None));
}

/// Reports the VM's deadline after this long.
fn fire_timer(cluster: &mut Cluster, after_ms: u64) -> Reply {
    let due_ms = cluster.expect_vm(1).next_snapshot_ms(Default::default()).unwrap();
    cluster.now_ms += after_ms;
    cluster.report(1, VmReport::SnapshotDue { due_ms }).unwrap()
}

#[test]
fn a_schedule_rotates_only_its_own_snapshots_and_does_not_catch_up() {
    let mut cluster = with_snapshots(&["mine"]);
    let schedule = SpecChanges { snapshot_every_ms: Some(HOUR_MS), snapshot_keep: Some(2), ..SpecChanges::default() };
    cluster.verb(1, set(schedule)).unwrap();
    assert_eq!(fire_timer(&mut cluster, 0), Reply::Unchanged, "the cluster's time decides");
    for _ in 0..3 {
        assert_eq!(fire_timer(&mut cluster, 10 * HOUR_MS), Reply::Done);
        finish(&mut cluster, 1);
    }
    assert_eq!(chain(&cluster, 1), "mine:ready auto-2:removing auto-3:ready auto-4:ready");
    finish(&mut cluster, 1);
    assert_eq!(cluster.expect_vm(1).next_snapshot_ms(Default::default()), Some(cluster.now_ms + HOUR_MS));

    limit_disk(&mut cluster, MIB);
    fire_timer(&mut cluster, HOUR_MS);
    let vm = cluster.expect_vm(1);
    assert!(vm.operations.last_outcomes().disk_job_error.as_ref().unwrap().contains("skipped: over quota"), "{vm:?}");
    assert_eq!(
        (vm.volume.snapshots().len(), vm.next_snapshot_ms(Default::default())),
        (3, Some(cluster.now_ms + HOUR_MS))
    );
    cluster.verb(1, set(SpecChanges { snapshot_every_ms: Some(0), ..SpecChanges::default() })).unwrap();
    assert_eq!(cluster.expect_vm(1).next_snapshot_ms(Default::default()), None);
}

#[test]
fn a_schedule_needs_a_disk_and_a_sane_interval() {
    let mut cluster = Cluster::new();
    for (base, every_ms, hint) in [(spec(), HOUR_MS, "no disk"), (with_disk(), 1_000, "the minimum is 1m")] {
        let scheduled = VmSpec { snapshot_every_ms: Some(every_ms), ..base };
        let (code, message) = cluster.submit_err(user("root"), new_vm(None, scheduled));
        assert!(code == Code::Invalid && message.contains(hint), "{message}");
    }
    let keep = VmSpec::ATTRIBUTES.docs().into_iter().find(|doc| doc.name == "snapshot-keep").unwrap();
    assert_eq!(keep.default, Some(SNAPSHOT_KEEP_DEFAULT.to_string()));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// The fixture checks the invariants after every entry.
    #[test]
    fn any_order_of_requests_and_reports_keeps_the_invariants(
        steps in prop::collection::vec((0..14_u8, prop::sample::select(vec!["a", "b", "c"])), 1..60),
        is_protected: bool,
    ) {
        let mut cluster = three_nodes();
        let vm = placed_at(&mut cluster, "beta", VmSpec { protect: is_protected.then_some(true), ..with_disk() });
        for (step, name) in steps {
            let current = cluster.expect_vm(vm).clone();
            let node = current.disk_node().unwrap().0;
            match step {
                0 | 1 => drop(cluster.verb(vm, take(name))),
                2 => drop(cluster.verb(vm, revert(name))),
                3 => drop(cluster.verb(vm, remove(name))),
                4 => drop(cluster.verb(vm, VmVerb::Start)),
                5 => drop(cluster.verb(vm, VmVerb::Kill)),
                6 => drop(node_report(&mut cluster, vm, VmReport::Ended)),
                7 => drop(node_report(&mut cluster, vm, VmReport::Started { pid: 5 })),
                8 => drop(cluster.submit(user("root"), node_verb(node, NodeVerb::Drain))),
                9 => drop(cluster.submit(user("root"), node_verb(node, NodeVerb::Undrain))),
                10..=12 if current.operations.disk_job().is_some() => finish(&mut cluster, vm),
                13 if current.operations.disk_job().is_some() => fail(&mut cluster, vm),
                _ => {
                    let copy = current.operations.disk_move().map_or(0, |disk| disk.copy);
                    node_report(&mut cluster, vm, VmReport::DiskHere { copy }).unwrap();
                }
            }
        }
    }
}
