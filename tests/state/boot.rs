//! VMs of disk images: their attributes, growing the root disk, and writing a disk back.

use super::cluster::{Cluster, NODE, new_vm, node_verb, spec, user, verb};
use crate::reschedule::{node_of, node_report, placed_at, submit_from, three_nodes};
use blixard::engine::state::image::{ImportReport, ImportRequest};
use blixard::engine::state::{
    ActualState, Command, DiskFormat, DiskImage, DiskWrite, DiskWriteStatus, Firmware, HaPolicy, NodeVerb, Principal,
    Reply, SpecChanges, VmId, VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;

const MIB: u64 = 1 << 20;

/// A cluster with the UEFI disk image `debian`, of just over 99 MiB, and the ISO `installer`.
fn with_images() -> Cluster {
    add_images(Cluster::new())
}

pub fn add_images(mut cluster: Cluster) -> Cluster {
    let images =
        [("debian", "a", DiskFormat::Qcow2, Firmware::Uefi), ("installer", "b", DiskFormat::Iso, Firmware::Bios)];
    for (name, digit, format, firmware) in images {
        cluster
            .submit_ok(user("root"), Command::ImageImport { name: name.to_owned(), request: ImportRequest::default() });
        let disk = DiskImage { sha256: digit.repeat(64), format, virtual_bytes: 99 * MIB + 512, firmware };
        let (attempt, report) = (cluster.state.seq(), ImportReport::Ready { disk, size_bytes: MIB, container: None });
        cluster.submit_ok(Principal::Agent, Command::ImageReport { name: name.to_owned(), attempt, report });
    }
    cluster
}

fn with_image(image: &str) -> VmSpec {
    VmSpec { image: image.to_owned(), ..spec() }
}

fn set(changes: SpecChanges) -> VmVerb {
    VmVerb::Set { name: None, changes }
}

fn set_disk(mib: u64) -> VmVerb {
    set(SpecChanges { disk_bytes: Some(mib * MIB), ..SpecChanges::default() })
}

fn write(status: DiskWriteStatus) -> VmReport {
    VmReport::DiskWrite(DiskWrite::new(status))
}

#[track_caller]
fn assert_invalid(cluster: &mut Cluster, command: Command, text: &str) {
    let (code, message) = cluster.submit_err(user("root"), command);
    assert!(code == Code::Invalid && message.contains(text), "{code:?}: {message}");
}

#[test]
fn a_new_vm_is_pinned_to_its_image_and_takes_its_defaults() {
    let mut cluster = with_images();
    let vm = cluster.create_vm(with_image("debian"));
    let vm = cluster.expect_vm(vm);
    assert_eq!(vm.boot.image().unwrap().sha256, "a".repeat(64));
    assert_eq!((vm.spec.disk_bytes, vm.spec.firmware), (Some(100 * MIB), Some(Firmware::Uefi)));
    let (default, small) = (
        cluster.create_vm(with_image("installer")),
        cluster.create_vm(VmSpec { disk_bytes: Some(MIB), ..with_image("installer") }),
    );
    assert_eq!([default, small].map(|vm| cluster.expect_vm(vm).spec.disk_bytes), [Some(10 << 30), Some(MIB)]);
}

#[test]
fn attributes_that_do_not_fit_the_image_are_refused() {
    let mut cluster = with_images();
    let cases = [
        (VmSpec { disk_bytes: Some(99 * MIB), ..with_image("debian") }, "needs at least 100M"),
        (VmSpec { ha: HaPolicy::Restart, ..with_image("debian") }, "ha=restart"),
        (VmSpec { memory_bytes: 64 * MIB, ..with_image("debian") }, "firmware=uefi needs at least 128M"),
        (VmSpec { cdrom: Some("debian".to_owned()), ..with_image("debian") }, "not an imported ISO"),
        (VmSpec { firmware: Some(Firmware::Uefi), ..with_image("tiny") }, "is a kernel image"),
    ];
    for (spec, text) in cases {
        assert_invalid(&mut cluster, new_vm(None, spec), text);
    }
    assert_eq!(cluster.state.vms.iter().len(), 0);
}

#[test]
fn set_changes_neither_the_image_nor_ha_and_never_shrinks_the_disk() {
    let mut cluster = with_images();
    let (disk, kernel) = (
        cluster.create_vm(VmSpec { disk_bytes: Some(200 * MIB), ..with_image("debian") }),
        cluster.create_vm(with_image("tiny")),
    );
    let image = |name: &str| set(SpecChanges { image: Some(name.to_owned()), ..SpecChanges::default() });
    for (vm, name) in [(disk, "tiny"), (disk, "installer"), (kernel, "debian")] {
        assert_invalid(&mut cluster, verb(vm, image(name)), "cannot change");
    }
    assert_eq!(cluster.verb(disk, image("debian")), Ok(Reply::Unchanged));
    let ha = set(SpecChanges { ha: Some(HaPolicy::Restart), ..SpecChanges::default() });
    assert_invalid(&mut cluster, verb(disk, ha), "ha=restart");
    assert_invalid(&mut cluster, verb(disk, set_disk(150)), "cannot shrink");
}

#[test]
fn only_a_root_disk_grows_while_the_vm_runs() {
    let mut cluster = with_images();
    let root = cluster.running_vm(with_image("debian"));
    let data = cluster.running_vm(VmSpec { disk_bytes: Some(MIB), ..with_image("tiny") });
    for (vm, mib) in [(root, 200), (root, 300), (data, 300)] {
        cluster.verb(vm, set_disk(mib)).unwrap();
    }
    assert_eq!(cluster.expect_vm(data).disk_to_grow(), None);
    for (grown, current, pending) in [(200, 200, Some(300 * MIB)), (300, 300, None), (200, 300, None)] {
        cluster.report(root, VmReport::DiskGrown { bytes: grown * MIB }).unwrap();
        assert_eq!(
            (cluster.expect_vm(root).effective_spec().disk_bytes, cluster.expect_vm(root).disk_to_grow()),
            (Some(current * MIB), pending)
        );
    }
}

#[test]
fn a_disk_is_written_by_one_writer_while_its_vm_is_stopped() {
    let mut cluster = with_images();
    let diskless = cluster.create_vm(with_image("tiny"));
    assert_invalid(&mut cluster, verb(diskless, VmVerb::PlaceDisk), "has no disk");
    let vm = cluster.create_vm(with_image("debian"));
    assert_eq!(cluster.submit_err(user("bob"), verb(vm, VmVerb::PlaceDisk)).0, Code::Denied);
    cluster.verb(vm, VmVerb::PlaceDisk).unwrap();
    assert_eq!(
        (cluster.expect_vm(vm).disk_node(), cluster.expect_vm(vm).power.actual()),
        (Some(NODE), ActualState::Stopped)
    );

    cluster.report(vm, write(DiskWriteStatus::Writing)).unwrap();
    assert!(!cluster.expect_vm(vm).is_settled());
    assert_eq!(cluster.report(vm, write(DiskWriteStatus::Writing)).unwrap_err().code, Code::Busy);
    cluster.verb(vm, VmVerb::Start).unwrap();
    cluster.submit_ok(
        Principal::Agent,
        Command::VmReport { vm: VmId(vm), generation: 0, report: write(DiskWriteStatus::Done) },
    );
    assert!(!cluster.expect_vm(vm).operations.is_disk_being_written());
    assert_eq!(cluster.report(vm, write(DiskWriteStatus::Writing)).unwrap_err().code, Code::Busy);
}

#[test]
fn a_write_during_a_drain_is_ended_by_the_old_node_or_by_the_move() {
    for is_reported in [true, false] {
        let mut cluster = three_nodes();
        let vm = placed_at(&mut cluster, "beta", VmSpec { disk_bytes: Some(MIB), ..spec() });
        cluster.verb(vm, VmVerb::Kill).unwrap();
        node_report(&mut cluster, vm, VmReport::Ended).unwrap();
        node_report(&mut cluster, vm, write(DiskWriteStatus::Writing)).unwrap();
        cluster.submit_ok(user("root"), node_verb(2, NodeVerb::Drain));
        assert_ne!(node_of(&cluster, vm), Some(2));
        assert_eq!(node_report(&mut cluster, vm, write(DiskWriteStatus::Done)).unwrap_err().code, Code::Stale);
        if is_reported {
            let report = Command::VmReport { vm: VmId(vm), generation: 0, report: write(DiskWriteStatus::Done) };
            submit_from(&mut cluster, 2, report).unwrap();
        }
        let copy = cluster.expect_vm(vm).operations.disk_move().unwrap().copy;
        node_report(&mut cluster, vm, VmReport::DiskHere { copy }).unwrap();
        let expected = if is_reported { DiskWriteStatus::Done } else { DiskWriteStatus::Failed };
        assert_eq!(cluster.expect_vm(vm).operations.disk_write().as_ref().unwrap().status, expected);
    }
}
