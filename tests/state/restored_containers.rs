//! Restored containers, and the absent images that only their disks have.

use crate::cluster::{Cluster, new_vm, user, verb};
use crate::image_updates::{boot, previous_image, prune, restart, update};
use crate::operations::make_irreversible;
use crate::reschedule::node_report;
use crate::services::{assert_refused, changes, set, with, with_containers};
use crate::snapshots::{finish, take_all};
use blixard::engine::state::image::ImportRequest;
use blixard::engine::state::operation::SavedVm;
use blixard::engine::state::vm::SavedContainer;
use blixard::engine::state::{
    Command, ContainerInfo, DiskJobOutcome, DiskWrite, DiskWriteStatus, OperationId, OperationKind, OperationRequest,
    OperationVerb, Reply, Subject, VmId, VmReport, VmVerb, VolumeChanges, VolumeSource,
};

/// The name that the version `9` of the image `a` gets. The cluster has never had it.
const ABSENT: &str = "a.99999999";

/// The version of the image `a` whose hash consists of `digit`. It had a volume at /data.
fn version(digit: char) -> SavedContainer {
    let sha256 = digit.to_string().repeat(64);
    SavedContainer {
        image: "a".into(),
        first_sha256: Some(sha256.clone()),
        sha256,
        info: Some(ContainerInfo { volumes: vec!["/data".into()], ..ContainerInfo::default() }.into()),
        mounted: Some(vec!["/data".into()]),
        with_data: None,
    }
}

fn backup(container: SavedContainer) -> SavedVm {
    SavedVm { container: Some(container.into()), ..SavedVm::default() }
}

fn as_new_vm(saved: SavedVm, image: &str) -> Command {
    let spec = Box::new(with(&format!("image={image} disk=8M memory=32M")));
    Command::OperationNew(OperationRequest::RestoreVm { saved, spec })
}

fn write_disk(cluster: &mut Cluster, vm: u64) {
    cluster.verb(vm, VmVerb::PlaceDisk).unwrap();
    node_report(cluster, vm, VmReport::DiskWrite(DiskWrite::new(DiskWriteStatus::Writing))).unwrap();
    make_irreversible(cluster, vm, OperationKind::WriteDisk);
    node_report(cluster, vm, VmReport::DiskWrite(DiskWrite::new(DiskWriteStatus::Done))).unwrap();
}

/// Returns the VM.
fn restore(cluster: &mut Cluster, by: &str, command: Command) -> u64 {
    let Reply::Created(id) = cluster.submit_ok(user(by), command) else { panic!("no operation was started") };
    let operation = OperationId(id);
    let vm = cluster.state.operations.get(operation).unwrap().vm.0;
    write_disk(cluster, vm);
    cluster.submit_ok(user(by), Command::Operation { operation, verb: OperationVerb::Finish });
    vm
}

fn start(cluster: &mut Cluster, vm: u64) {
    cluster.verb(vm, VmVerb::Start).unwrap();
    cluster.report(vm, VmReport::Started { pid: 1 }).unwrap();
    boot(cluster, vm);
}

/// The image that the guest is told to run at its next start.
fn next_image(cluster: &Cluster, vm: u64) -> Option<&str> {
    let vm = cluster.expect_vm(vm);
    vm.boot.system_image(&vm.spec)
}

#[test]
fn a_restored_vm_takes_another_image_unless_data_would_stay_behind() {
    let mut cluster = with_containers();
    let vm = restore(&mut cluster, "root", as_new_vm(backup(version('a')), "a"));
    assert_eq!(next_image(&cluster, vm), Some("a"));
    cluster.submit_ok(user("root"), set(vm, changes("image=b")));
    assert_eq!((next_image(&cluster, vm), previous_image(&cluster, vm)), (Some("b"), Some("a")));

    let unmounted = SavedContainer { with_data: Some(vec!["/data".into()]), ..version('a') };
    let vm = restore(&mut cluster, "root", as_new_vm(backup(unmounted), "a"));
    assert_refused(&mut cluster, set(vm, changes("image=b")), "its data in /data");
}

#[test]
fn the_mounts_of_a_vm_that_an_older_release_has_restored_count_as_used() {
    let mut cluster = with_containers();
    let vm = cluster.create_vm(with("image=a disk=8M"));
    write_disk(&mut cluster, vm);
    assert_refused(&mut cluster, set(vm, changes("image=b")), "its data in /data");
    let size = VolumeChanges { bytes: Some(8 << 20), ..VolumeChanges::default() };
    cluster
        .submit_ok(user("root"), Command::VolumeNew { name: "v".into(), source: VolumeSource::Empty, changes: size });
    cluster.submit_ok(user("root"), set(vm, changes("mount=v:/data")));
    cluster.submit_ok(user("root"), set(vm, changes("image=b")));
}

#[test]
fn a_version_that_only_the_disk_has_leads_to_the_current_one_and_back() {
    let mut cluster = with_containers();
    let vm = restore(&mut cluster, "root", as_new_vm(backup(version('9')), "a"));
    assert_eq!(next_image(&cluster, vm), Some(ABSENT));
    assert_eq!(cluster.state.images.newer_than(ABSENT).unwrap().name, "a");
    start(&mut cluster, vm);
    take_all(&mut cluster, vm, &["before"]);
    cluster.submit_ok(user("root"), set(vm, changes("image=a")));
    restart(&mut cluster, vm);
    assert_eq!(prune(&mut cluster), [ABSENT]);

    for (with_image, image) in [(false, "a"), (true, ABSENT)] {
        let clone = verb(vm, VmVerb::Clone { snapshot: "before".into(), name: None, with_image });
        let Reply::Created(clone) = cluster.submit_ok(user("root"), clone) else { panic!("no clone was created") };
        let job = cluster.expect_vm(clone).operations.disk_job().unwrap();
        let outcome = DiskJobOutcome::Done { stored_bytes: 0, was_frozen: false };
        node_report(&mut cluster, clone, VmReport::DiskJob { operation: None, job, outcome }).unwrap();
        assert_eq!(next_image(&cluster, clone), Some(image));
        assert_eq!(cluster.expect_vm(clone).boot.first_system(), Some("9".repeat(64).as_str()));
    }
    for image in [ABSENT, "a"] {
        cluster.submit_ok(user("root"), set(vm, changes(&format!("image={image}"))));
    }
    cluster.verb(vm, VmVerb::Revert { name: "before".into(), with_image: true }).unwrap();
    finish(&mut cluster, vm);
    assert_eq!(next_image(&cluster, vm), Some(ABSENT));
}

#[test]
fn a_restore_can_switch_to_another_container_image() {
    let mut cluster = with_containers();
    let saved = SavedVm { switches_image: true, ..backup(version('9')) };
    assert_refused(&mut cluster, as_new_vm(saved.clone(), "tiny"), "only to a container image");
    let vm = restore(&mut cluster, "root", as_new_vm(saved, "b"));
    assert_eq!((next_image(&cluster, vm), previous_image(&cluster, vm)), (Some("b"), Some(ABSENT)));
}

#[test]
fn a_restored_vm_does_not_hold_on_to_the_version_that_it_began_with() {
    let mut cluster = with_containers();
    let vm = restore(&mut cluster, "root", as_new_vm(backup(version('a')), "a"));
    start(&mut cluster, vm);
    for (digit, kept) in [('1', "a.aaaaaaaa"), ('2', "a.11111111")] {
        update(&mut cluster, digit);
        cluster.submit_ok(user("root"), set(vm, changes("image=a")));
        restart(&mut cluster, vm);
        assert_eq!(prune(&mut cluster), [kept]);
    }
}

#[test]
fn a_vm_that_has_never_changed_its_image_takes_that_of_its_new_disk() {
    let mut cluster = with_containers();
    let vm = cluster.create_vm(with("image=a disk=8M"));
    write_disk(&mut cluster, vm);
    let identity = Some(cluster.expect_vm(vm).identity());
    // At the last restore, the VM has a chosen image that the cluster can give it, and keeps that.
    for (digit, image) in [('a', "a"), ('9', ABSENT), ('a', "a"), ('9', "a")] {
        let saved = SavedVm { identity, ..backup(version(digit)) };
        let request = OperationRequest::RestoreDisk { saved, disk_bytes: 8 << 20, replace: true };
        restore(&mut cluster, "root", Command::OperationNew(request));
        assert_eq!(cluster.expect_vm(vm).spec.image, image);
    }
    cluster.submit_ok(user("root"), set(vm, changes(&format!("image={ABSENT}"))));
}

#[test]
fn an_absent_image_serves_only_the_disks_that_have_it_and_goes_with_them() {
    let mut cluster = with_containers();
    let [first, second, of_bob] =
        ["ann", "ann", "bob"].map(|by| restore(&mut cluster, by, as_new_vm(backup(version('9')), "a")));
    assert_eq!([first, second].map(|vm| next_image(&cluster, vm)), [Some(ABSENT); 2]);
    assert_ne!(next_image(&cluster, of_bob), Some(ABSENT), "ann's backup has described it");

    let other = cluster.create_vm(with("image=a disk=8M"));
    for command in [new_vm(None, with(&format!("image={ABSENT}"))), set(other, changes(&format!("image={ABSENT}")))] {
        assert_refused(&mut cluster, command, "only on the disks of restored VMs");
    }
    let import = Command::ImageImport { name: ABSENT.into(), request: ImportRequest::default() };
    assert_refused(&mut cluster, import, "the version of a restored VM");

    for (vm, remains) in [(first, true), (second, false)] {
        cluster.verb(vm, VmVerb::Delete).unwrap();
        cluster.report(vm, VmReport::Removed).unwrap();
        assert_eq!(cluster.state.images.named(ABSENT).is_some(), remains);
    }
}

#[test]
fn a_backup_gives_no_access_to_the_file_of_a_private_image() {
    let mut cluster = with_containers();
    cluster.submit_ok(user("root"), Command::ImageSetUsers { name: "a".into(), users: vec!["root".into()] });
    let vm = restore(&mut cluster, "ann", as_new_vm(backup(version('a')), "a"));
    update(&mut cluster, '1');
    let vm = cluster.expect_vm(vm);
    let image = cluster.state.images.named(&vm.spec.image).unwrap();
    assert_eq!((image.state_name(), &image.disk, &image.replaced_by), ("absent", &None, &None));
    assert_ne!(vm.boot.image().unwrap().sha256, "a".repeat(64));

    let invalid = SavedContainer { sha256: "../blob".into(), ..version('a') };
    assert_refused(&mut cluster, as_new_vm(backup(invalid), "a"), "64 hexadecimal digits");
}

#[test]
fn a_restored_vm_returns_to_its_set_if_the_user_may_put_it_there() {
    let mut cluster = with_containers();
    for (by, saved_set, joins) in [("root", "lab", true), ("ann", "ann/lab", true), ("ann", "lab", false)] {
        let saved = SavedVm { set: Some(saved_set.into()), ..backup(version('a')) };
        let vm = restore(&mut cluster, by, as_new_vm(saved, "a"));
        assert_eq!(cluster.state.set_of(&Subject::Vm(VmId(vm))), joins.then_some(saved_set));
    }
}
