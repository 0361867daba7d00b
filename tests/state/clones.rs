//! Clones and images that are made from a snapshot: identity, rights, quotas, and the protection of the source.

use super::cluster::{Cluster, new_vm, node_verb, spec, user, verb};
use crate::reschedule::{expire_lease, node_of, node_report, placed_at, submit_from, three_nodes};
use blixard::engine::state::image::{ImageSource, ImportReport, ImportRequest};
use blixard::engine::state::{
    ActualState, Command, DiskJobOutcome, NodeId, NodeVerb, QuotaChanges, QuotaResource, Reply, SnapshotOrigin, VmId,
    VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;

const DISK_BYTES: u64 = 8 << 20;
const DONE: DiskJobOutcome = DiskJobOutcome::Done { stored_bytes: 0, was_frozen: false };

fn with_disk() -> VmSpec {
    VmSpec { disk_bytes: Some(DISK_BYTES), ..spec() }
}

fn end_job(cluster: &mut Cluster, vm: u64, outcome: DiskJobOutcome) {
    let job = cluster.expect_vm(vm).operations.disk_job().unwrap();
    node_report(cluster, vm, VmReport::DiskJob { operation: None, job, outcome }).unwrap();
}

fn start_snapshot(cluster: &mut Cluster, vm: u64) {
    cluster
        .verb(vm, VmVerb::Snapshot { name: Some("base".to_owned()), origin: SnapshotOrigin::User, note: None })
        .unwrap();
}

/// A stopped VM on beta with the snapshot `base`.
fn source_on_beta() -> (Cluster, u64) {
    let mut cluster = three_nodes();
    let vm = placed_at(&mut cluster, "beta", with_disk());
    cluster.verb(vm, VmVerb::Kill).unwrap();
    node_report(&mut cluster, vm, VmReport::Ended).unwrap();
    start_snapshot(&mut cluster, vm);
    end_job(&mut cluster, vm, DONE);
    (cluster, vm)
}

fn clone_of(vm: u64) -> Command {
    verb(vm, VmVerb::Clone { snapshot: "base".to_owned(), name: None, with_image: false })
}

fn import_of(vm: u64) -> Command {
    let source = ImageSource::Snapshot { vm: VmId(vm), name: "base".to_owned() };
    Command::ImageImport { name: "golden".to_owned(), request: ImportRequest { source, ..ImportRequest::default() } }
}

fn created(cluster: &mut Cluster, by: &str, command: Command) -> u64 {
    let Reply::Created(id) = cluster.submit_ok(user(by), command) else { panic!("nothing was created") };
    id
}

/// Checks that the snapshot can be neither removed nor moved, and drains its node.
#[track_caller]
fn assert_held_by(cluster: &mut Cluster, vm: u64, reader: &str) {
    for removal in [VmVerb::RemoveSnapshot { name: "base".to_owned() }, VmVerb::Delete] {
        let (code, message) = cluster.submit_err(user("root"), verb(vm, removal));
        assert!(code == Code::Busy && message.contains(reader), "{code:?}: {message}");
    }
    cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
    assert_eq!(node_of(cluster, vm), Some(2));
}

#[test]
fn a_clone_has_a_new_identity_and_needs_the_right_to_the_disk_and_a_quota() {
    let mut cluster = Cluster::new();
    let (ip, publish) = (Some("10.42.0.77".parse().unwrap()), vec!["8080:80".parse().unwrap()]);
    let source = created(&mut cluster, "ann", new_vm(None, VmSpec { ip, publish, cpus: 2, ..with_disk() }));
    cluster.verb(source, VmVerb::PlaceDisk).unwrap();
    for copy in [clone_of(source), import_of(source)] {
        assert_eq!(cluster.submit_err(user("ann"), copy).0, Code::NotFound);
    }
    start_snapshot(&mut cluster, source);
    for copy in [clone_of(source), import_of(source)] {
        assert_eq!(cluster.submit_err(user("ann"), copy.clone()).0, Code::Busy, "it is still being taken");
        assert_eq!(cluster.submit_err(user("bob"), copy).0, Code::Denied);
    }
    end_job(&mut cluster, source, DONE);

    let id = created(&mut cluster, "root", clone_of(source));
    let clone = cluster.expect_vm(id);
    assert_eq!(*clone.spec, VmSpec { cpus: 2, hardware: Some(3), ..with_disk() });
    assert_eq!((&*clone.owner, clone.power.actual()), ("root", ActualState::Stopped));
    assert_ne!(clone.ip, ip);

    let quota = QuotaChanges([(QuotaResource::Disk, Some(2 * DISK_BYTES))].into());
    let limit = Command::UserChange { name: "ann".to_owned(), role: None, uid: None, within: None, quota };
    cluster.submit_ok(user("root"), limit);
    created(&mut cluster, "ann", clone_of(source));
    assert_eq!(cluster.submit_err(user("ann"), clone_of(source)).0, Code::OverQuota);
}

#[test]
fn a_start_and_a_drain_wait_for_the_copy() {
    let (mut cluster, source) = source_on_beta();
    let clone = created(&mut cluster, "root", clone_of(source));
    assert!(node_of(&cluster, clone) == Some(2) && !cluster.expect_vm(clone).is_settled());
    cluster.verb(clone, VmVerb::Start).unwrap();
    assert_eq!(node_report(&mut cluster, clone, VmReport::Started { pid: 4 }).unwrap_err().code, Code::Invalid);
    assert_held_by(&mut cluster, source, &format!("vms/{clone}"));
    assert_eq!(cluster.submit_err(user("root"), clone_of(source)).0, Code::NoSpace, "its node takes no new VMs");

    end_job(&mut cluster, clone, DONE);
    node_report(&mut cluster, clone, VmReport::Started { pid: 4 }).unwrap();
    assert_ne!(node_of(&cluster, source), Some(2), "the drain continues");
}

#[test]
fn a_failed_clone_never_starts_and_releases_its_source() {
    let (mut cluster, source) = source_on_beta();
    let clone = created(&mut cluster, "root", clone_of(source));
    cluster.verb(clone, VmVerb::Start).unwrap();
    end_job(&mut cluster, clone, DiskJobOutcome::Failed("no space".to_owned()));
    let failed = cluster.expect_vm(clone);
    assert!(failed.power.actual() == ActualState::Stopped && failed.is_settled(), "{failed:?}");
    assert!(failed.power.error().unwrap().contains("no space"), "{failed:?}");
    let (code, message) = cluster.submit_err(user("root"), verb(clone, VmVerb::Start));
    assert!(code == Code::Invalid && message.contains("not copied"), "{code:?}: {message}");
    for vm in [source, clone] {
        cluster.verb(vm, VmVerb::Delete).unwrap();
    }
}

#[test]
fn a_clone_of_the_current_disk_leaves_no_snapshot_however_it_ends() {
    let failed = || DiskJobOutcome::Failed("no space".to_owned());
    for (snapshot, copy) in [(DONE, DONE), (DONE, failed()), (failed(), failed())] {
        let (mut cluster, source) = source_on_beta();
        let clone = created(&mut cluster, "root", verb(source, VmVerb::CloneCurrent { name: None }));
        end_job(&mut cluster, source, snapshot);
        assert!(cluster.expect_vm(source).is_settled(), "nothing is removed during the copy");
        for (vm, outcome) in [(clone, copy.clone()), (source, DONE)] {
            if cluster.expect_vm(vm).operations.disk_job().is_some() {
                end_job(&mut cluster, vm, outcome);
            }
        }
        assert_eq!(cluster.expect_vm(source).volume.snapshots().len(), 1, "only base is left");
        assert_eq!(cluster.verb(clone, VmVerb::Start).is_ok(), copy == DONE);
    }
}

#[test]
fn a_stopped_vm_stays_with_its_disk_if_its_move_is_cancelled_or_its_target_is_lost() {
    for is_cancelled in [true, false] {
        let (mut cluster, vm) = source_on_beta();
        cluster.verb(vm, crate::migration::migrate("gamma")).unwrap();
        assert_eq!(cluster.verb(vm, VmVerb::CloneCurrent { name: None }).unwrap_err().code, Code::Busy);
        if is_cancelled {
            cluster.verb(vm, VmVerb::MigrateCancel).unwrap();
        } else {
            expire_lease(&mut cluster, 3);
        }
        cluster.verb(vm, VmVerb::Start).unwrap();
        assert_eq!(node_of(&cluster, vm), Some(2), "cancelled: {is_cancelled}");
    }
}

#[test]
fn an_import_runs_on_the_node_of_its_snapshot_and_holds_it() {
    let (mut cluster, source) = source_on_beta();
    cluster.submit_ok(user("root"), import_of(source));
    let import = cluster.state.images.named("golden").unwrap().import.clone().unwrap();
    assert_eq!(import.node, NodeId(2));
    assert_held_by(&mut cluster, source, "images/golden");

    let report = ImportReport::Failed { reason: "no space".to_owned() };
    let failed = Command::ImageReport { name: "golden".to_owned(), attempt: import.attempt, report };
    submit_from(&mut cluster, 2, failed).unwrap();
    assert_ne!(node_of(&cluster, source), Some(2), "the drain continues");
}
