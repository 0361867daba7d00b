//! Backups and restores as operations, and `protect=`.

use super::*;
use crate::cluster::node_up;
use crate::reschedule::{renew, renew_first};
use blixard::engine::state::operation::CLIENT_TIMEOUT_MS;
use blixard::engine::state::volume::snapshot::SNAPSHOTS_MAX;

pub(super) fn pass_time(cluster: &mut Cluster, ms: u64) {
    cluster.now_ms += ms;
    (BETA..=DELTA).for_each(|node| renew(cluster, node));
    renew_first(cluster);
}

fn write_disk(cluster: &mut Cluster, vm: u64) {
    report_write(cluster, vm, DiskWriteStatus::Writing);
    make_irreversible(cluster, vm, OperationKind::WriteDisk);
    report_write(cluster, vm, DiskWriteStatus::Done);
}

fn protect(cluster: &mut Cluster, protect: bool) {
    cluster.verb(1, set(SpecChanges { protect: Some(protect), ..SpecChanges::default() })).unwrap();
}

#[test]
fn a_backup_is_exempt_from_the_limit_and_the_quota_and_excludes_a_second_one() {
    let mut cluster = running();
    (0..SNAPSHOTS_MAX).for_each(|_| drop(take(&mut cluster)));
    let usage = cluster.state.usage_of("root");
    let quota = QuotaChanges([(QuotaResource::Disk, Some(usage.disk_bytes))].into());
    cluster.submit_ok(
        user("root"),
        Command::UserChange { name: "root".to_owned(), role: None, uid: None, within: None, quota },
    );
    let backup = back_up(&mut cluster).unwrap();
    finish_job(&mut cluster);
    assert_eq!((back_up(&mut cluster), cluster.state.usage_of("root")), (Err(Code::Busy), usage));
    assert_refused(
        &mut cluster,
        1,
        VmVerb::RemoveSnapshot { name: "backup-33".to_owned() },
        Code::Busy,
        "being backed up",
    );
    tell(&mut cluster, backup, OperationVerb::Finish).unwrap();
    finish_job(&mut cluster);
    assert_eq!(cluster.expect_vm(1).volume.snapshots().len(), SNAPSHOTS_MAX);
}

#[test]
fn a_backup_without_a_client_ends_and_loses_its_snapshot() {
    let mut expired = running();
    let backup = back_up(&mut expired).unwrap();
    pass_time(&mut expired, CLIENT_TIMEOUT_MS - 1);
    tell(&mut expired, backup, OperationVerb::Renew).unwrap();
    pass_time(&mut expired, CLIENT_TIMEOUT_MS - 1);
    assert_eq!(state_of(&expired, backup), "running");
    let mut restarted = expired.clone();
    pass_time(&mut expired, 1);
    restarted.submit_ok(Principal::Agent, node_up("boot-1"));
    for mut cluster in [expired, restarted] {
        assert_eq!(state_of(&cluster, backup), "failed");
        finish_job(&mut cluster);
        finish_job(&mut cluster);
        assert_eq!(cluster.expect_vm(1).volume.snapshots(), []);
    }
}

#[test]
fn a_restore_fills_a_missing_disk_and_replaces_only_an_unprotected_one() {
    let mut cluster = running();
    take(&mut cluster);
    protect(&mut cluster, true);
    assert_eq!(restore_disk(&mut cluster, "root", false), Err(Code::NotFound));
    lose_disk(&mut cluster);
    assert_eq!(restore_disk(&mut cluster, "bob", false), Err(Code::Denied));
    let empty = restore_disk(&mut cluster, "root", false).unwrap();
    tell(&mut cluster, empty, OperationVerb::Finish).unwrap();
    assert!(state_of(&cluster, empty) == "failed" && cluster.expect_vm(1).volume.is_lost());

    let restore = restore_disk(&mut cluster, "root", false).unwrap();
    assert_refused(&mut cluster, 1, VmVerb::Start, Code::Busy, "being restored");
    write_disk(&mut cluster, 1);
    tell(&mut cluster, restore, OperationVerb::Finish).unwrap();
    let volume = &cluster.expect_vm(1).volume;
    assert_eq!((volume.contents(), volume.snapshots().len()), (&Contents::Present, 0));

    assert_eq!(restore_disk(&mut cluster, "root", true), Err(Code::Busy));
    assert_refused(&mut cluster, 1, VmVerb::Delete, Code::Busy, "protect=no");
    protect(&mut cluster, false);
    restore_disk(&mut cluster, "root", true).unwrap();
}

#[test]
fn a_new_vm_keeps_the_instance_id_and_for_an_admin_the_owner() {
    let [name, owner, instance_id] = ["web", "ann", "saved"].map(|text| Some(text.to_owned()));
    let saved = SavedVm { name, owner, instance_id, ..SavedVm::default() };
    for (by, owner) in [("root", "ann"), ("bob", "bob")] {
        let mut cluster = four_nodes();
        let restore = OperationRequest::RestoreVm { saved: saved.clone(), spec: Box::new(with_disk()) };
        let restore = request(&mut cluster, by, restore).unwrap();
        cluster.verb(1, VmVerb::PlaceDisk).unwrap();
        write_disk(&mut cluster, 1);
        let mut abandoned = cluster.clone();
        tell(&mut abandoned, restore, OperationVerb::Abandon).unwrap();
        assert_eq!(abandoned.expect_vm(1).power.actual(), ActualState::Deleting);

        tell(&mut cluster, restore, OperationVerb::Finish).unwrap();
        let vm = cluster.state.vms.named("web").unwrap();
        assert_eq!((&*vm.owner, vm.instance_id(&cluster.state).as_str()), (owner, "saved"));
    }
}

#[test]
fn a_reused_number_has_another_instance_id() {
    let ids = [0, 1].map(|later_ms| {
        let mut cluster = crate::boot::add_images(Cluster::new());
        cluster.now_ms += later_ms;
        let vm = cluster.create_vm(VmSpec { image: "debian".to_owned(), ..crate::cluster::spec() });
        cluster.expect_vm(vm).instance_id(&cluster.state)
    });
    assert_ne!(ids[0], ids[1]);
}

#[test]
fn a_reboot_does_not_start_a_restored_vm() {
    let mut cluster = running();
    lose_disk(&mut cluster);
    super::missing::start(&mut cluster, [None, None]);
    let restore = restore_disk(&mut cluster, "root", false).unwrap();
    write_disk(&mut cluster, 1);
    tell(&mut cluster, restore, OperationVerb::Finish).unwrap();
    let node = cluster.expect_vm(1).power.node().unwrap().0;
    submit_from(&mut cluster, node, node_up("boot-2")).unwrap();
    assert_eq!(cluster.expect_vm(1).power.actual(), ActualState::Failed);
}
