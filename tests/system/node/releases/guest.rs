//! The fixtures `disks-24`, `forks-24` and `ceph-24`, whose guests count their boots on their disks.

use super::node_from;
use crate::node::fixture::Node;
use crate::node::http::run;
use crate::support::{releases, skip};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

const TPM_SHA256: &str = "f6318a4cbea3d0869b9810c1a07eb6ad893ee0239ec92ec68d78d79b37f79c98";
const EFIVARS_SHA256: &str = "306a5e10064ef575f24212d3907d30715849ae9d652a0ed0d83ac25d7aea19cd";
/// The offset on the disk at which the guest counts its boots.
const BOOT_COUNT: &str = "512";

#[test]
fn a_suspended_guest_resumes_with_its_volume_tpm_and_snapshot() {
    let mut node = node_from("disks-24", "2026-12-29T21:26:45Z");
    node.start();
    assert_eq!(run(&node, "", "cat vms/db/wait; sha256sum < vms/db/tpm"), format!("suspended\n{TPM_SHA256}  -\n"));
    resume_and_revert(&node);
    assert_byte(&node, "volumes/spare/data", "1M", 9);
    node.stop();
}

#[test]
fn a_shared_layer_outlives_its_source_and_is_never_written() {
    let mut node = node_from("forks-24", "2026-12-30T05:21:21Z");
    node.start();
    assert_byte(&node, "vms/db/disk", BOOT_COUNT, 2);
    // A merge into the shared layer would give `two` the boots of `one`.
    assert_eq!(run(&node, "", "blixard delete db && blixard snapshot rm one forked"), "");
    assert_byte(&node, "vms/one/disk", BOOT_COUNT, 3);
    assert_byte(&node, "vms/two/disk", BOOT_COUNT, 1);
    node.stop();
}

#[test]
fn a_guest_in_ceph_resumes_with_its_volume_and_snapshot() {
    let mut node = node_from("ceph-24", "2026-12-30T05:22:53Z");
    let directory = node.dir().join("ceph");
    releases::unpack(&releases::directory().join("ceph-24/ceph.tar.zst"), &directory);
    let mut ceph = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/ceph"));
    // The monitor's address is part of the fixture.
    ceph.arg(directory).args(["127.0.0.1", "3324"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut ceph = ceph.spawn().unwrap();
    assert_eq!(BufReader::new(ceph.stdout.take().unwrap()).lines().next().unwrap().unwrap(), "ready");

    node.start();
    assert_eq!(run(&node, "", "cat vms/db/wait"), "suspended\n");
    resume_and_revert(&node);
    // The revert replaces the variables with the snapshot's copy, which is stored apart from them.
    let script = "sha256sum < vms/efi/efivars; blixard snapshot revert efi one && sha256sum < vms/efi/efivars";
    assert_eq!(run(&node, "", script), format!("{EFIVARS_SHA256}  -\n").repeat(2));
    node.stop();
    ceph.wait().unwrap();
}

/// `db` has the volume `data` and the snapshot `one` from its first boot, and was suspended in its second.
fn resume_and_revert(node: &Node) {
    if node.value("nodes/n1/status", "accelerator").unwrap() == "tcg" {
        assert_eq!(run(node, "", "blixard resume db"), "db running\n");
        // The grace period outlasts the test, so only a guest that runs ends this wait.
        assert_eq!(run(node, "", "echo stop grace=1h > vms/db/ctl; cat vms/db/wait"), "stopped\n");
        // A resume that booted it would have counted a third time.
        assert_byte(node, "vms/db/disk", BOOT_COUNT, 2);
    } else {
        skip::report("the resume, because KVM cannot load the memory of an emulated CPU");
    }

    assert_eq!(run(node, "", "{ blixard kill db && blixard snapshot revert db one; } 2>/dev/null"), "db stopped\n");
    assert_byte(node, "vms/db/disk", BOOT_COUNT, 1);
    assert_byte(node, "volumes/data/data", "1M", 7);
}

fn assert_byte(node: &Node, disk: &str, offset: &str, value: u8) {
    let script = format!("cat {disk} > ../disk && qemu-io -c 'read -q -P {value} {offset} 1' ../disk && echo same");
    assert_eq!(run(node, "", &script), "same\n", "{disk}");
}
