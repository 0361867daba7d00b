//! The versions of the virtual hardware, as a guest and its host see them.

use crate::node::fixture::Node;
use crate::support::wait::wait_for;
use blixard::text::size;

const MIB: u64 = 1 << 20;
const DESCRIBE: &str =
    "cat /sys/power/mem_sleep; cd /sys/class/net/eth0/queues; echo rx*; basename $(realpath ../device/..)";

#[track_caller]
fn in_guest(node: &Node, script: &str) -> String {
    let command = r#"cat vms/1/ready >/dev/null; blixard exec -n 1 -- sh -ec "$SCRIPT""#;
    let output = node.shell_with("bash", command, &[("SCRIPT", script)]);
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn stat(node: &Node, key: &str) -> Option<u64> {
    node.value("vms/1/stats", key).map(|text| size::parse(&text).unwrap())
}

#[test]
fn a_vm_gets_the_latest_hardware_at_the_start_after_it_is_set() {
    let node = Node::qemu();
    node.new_vm("image=tiny memory=128M disk=64M cpus=2 hardware=0").unwrap();
    node.write("vms/1/ctl", "start\n").unwrap();
    assert_eq!(in_guest(&node, DESCRIBE), "s2idle [deep]\nrx-0\n0000:00:03.0\n");
    in_guest(&node, "echo kept | dd of=/dev/vda conv=sync,fsync");

    node.write("vms/1/ctl", "set hardware=latest\n").unwrap();
    assert_eq!(node.value("vms/1/status", "hardware").unwrap(), "0");
    assert_eq!(node.value("vms/1/status", "next-start").unwrap(), "hardware=3");
    assert_eq!(stat(&node, "guest-memory"), None);

    for (verb, state) in [("stop\n", "stopped"), ("start\n", "running")] {
        node.write("vms/1/ctl", verb).unwrap();
        assert_eq!(node.wait(1), state);
    }
    assert_eq!(in_guest(&node, DESCRIBE), "[s2idle]\nrx-0 rx-1\n0000:00:03.0\n");
    assert_eq!(in_guest(&node, "head -n 1 /dev/vda"), "kept\n");
}

#[test]
fn freed_memory_returns_to_the_host() {
    let node = Node::qemu();
    node.new_vm("image=tiny memory=512M").unwrap();
    node.write("vms/1/ctl", "start\n").unwrap();
    in_guest(&node, "dd if=/dev/zero of=/ballast bs=1M count=160");
    wait_for("the guest to report its file", || stat(&node, "guest-memory") > Some(160 * MIB));
    assert!((400 * MIB..512 * MIB).contains(&stat(&node, "guest-memory-total").unwrap()));
    assert!(node.read("metrics").contains("\nblixard_vm_guest_memory_used_bytes{"));

    let resident = stat(&node, "memory-resident").unwrap();
    in_guest(&node, "rm /ballast");
    wait_for("the memory to return", || stat(&node, "memory-resident").unwrap() < resident - 64 * MIB);
    wait_for("the guest to report less", || stat(&node, "guest-memory").unwrap() < 100 * MIB);
}

#[test]
fn a_key_wakes_a_guest_that_suspends_itself() {
    let node = Node::qemu();
    node.new_vm("image=tiny memory=128M").unwrap();
    node.write("vms/1/ctl", "start\n").unwrap();
    in_guest(&node, "dmesg -n 8");
    node.write("vms/1/console", "echo mem > /sys/power/state; echo awake-$((40 + 2))\n").unwrap();
    super::wait_for_console(&node, 1, "Suspending console");
    wait_for("the guest to wake", || {
        node.write("vms/1/console", "\n").unwrap();
        node.read("vms/1/log").contains("awake-42")
    });
    in_guest(&node, "dmesg | grep 'suspend exit'");
}

#[test]
fn zeroing_is_offered_only_by_a_qemu_that_does_it_safely() {
    let node = Node::qemu();
    node.new_vm("image=tiny memory=128M disk=64M").unwrap();
    node.write("vms/1/ctl", "start\n").unwrap();
    let is_offered = in_guest(&node, "cat /sys/block/vda/queue/write_zeroes_max_bytes") != "0\n";
    let version = node.shell_with("bash", "qemu-system-x86_64 --version", &[]).stdout;
    assert!(!(is_offered && version.starts_with(b"QEMU emulator version 7.")));

    in_guest(&node, "dd if=/dev/zero of=/dev/vda bs=1M count=16 conv=fsync");
    let file_bytes = node.data().join("vms/1/disk.qcow2").metadata().unwrap().len();
    assert_eq!(file_bytes < 16 * MIB, is_offered, "the disk takes {file_bytes} bytes");
}
