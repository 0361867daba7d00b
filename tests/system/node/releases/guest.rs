//! The fixture `disks-24`: volumes, a TPM and the memory of a suspended guest.

use super::node_at;
use crate::node::fixture::Node;
use crate::node::http::run;
use crate::support::{releases, skip};

/// The time of the fixture's last log entry.
const RECORDED: &str = "2026-12-29T21:26:45Z";
const TPM_SHA256: &str = "f6318a4cbea3d0869b9810c1a07eb6ad893ee0239ec92ec68d78d79b37f79c98";
/// The offset on the disk at which the guest counts its boots.
const BOOT_COUNT: &str = "512";

#[test]
fn a_suspended_guest_resumes_with_its_volume_tpm_and_snapshot() {
    let mut node = node_at(RECORDED.parse().unwrap(), &["--http", "127.0.0.1:0"]);
    releases::unpack(&releases::directory().join("disks-24/data.tar.zst"), &node.data());
    node.start();
    assert_eq!(run(&node, "", "cat vms/db/wait; sha256sum < vms/db/tpm"), format!("suspended\n{TPM_SHA256}  -\n"));

    if node.value("nodes/n1/status", "accelerator").unwrap() == "tcg" {
        assert_eq!(run(&node, "", "blixard resume db"), "db running\n");
        // The grace period outlasts the test, so only a guest that runs ends this wait.
        assert_eq!(run(&node, "", "echo stop grace=1h > vms/db/ctl; cat vms/db/wait"), "stopped\n");
        // It had booted twice. A resume that booted it would have counted a third time.
        assert_byte(&node, "vms/db/disk", BOOT_COUNT, 2);
    } else {
        skip::report("the resume, because KVM cannot load the memory of an emulated CPU");
    }

    assert_eq!(run(&node, "", "blixard kill db && blixard snapshot revert db one"), "db stopped\n");
    assert_byte(&node, "vms/db/disk", BOOT_COUNT, 1);
    assert_byte(&node, "volumes/data/data", "1M", 7);
    assert_byte(&node, "volumes/spare/data", "1M", 9);
    node.stop();
}

fn assert_byte(node: &Node, disk: &str, offset: &str, value: u8) {
    let script = format!("cat {disk} > ../disk && qemu-io -c 'read -q -P {value} {offset} 1' ../disk && echo same");
    assert_eq!(run(node, "", &script), "same\n", "{disk}");
}
