//! Disk-image VMs on one node: the overlay, and growing, exporting and restoring it.

use super::wait_for_console;
use crate::node::fixture::Node;
use crate::support::boot_counter;
use crate::support::wait::wait_for;
use std::fs::File;
use std::io::Write;

/// Runs a script in the tree, with `$F` as a directory for files.
#[track_caller]
fn run(node: &Node, script: &str) -> String {
    let output = node.shell_with("bash", &format!("set -e\n{script}"), &[("F", node.dir().to_str().unwrap())]);
    assert!(output.status.success(), "{script}\n{output:?}\n{}{}", node.read("err"), node.log_text());
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// A node with the qcow2 image `counter`.
fn node() -> Node {
    let node = Node::qemu();
    boot_counter::build(node.dir());
    run(&node, "qemu-img convert -f raw -O qcow2 $F/counter.raw $F/counter.qcow2");
    run(&node, "blixard image import counter $F/counter.qcow2");
    node
}

fn new_vm(node: &Node) -> u64 {
    node.new_vm("image=counter memory=32M disk=8M").unwrap()
}

fn status(node: &Node, id: u64, key: &str) -> String {
    node.value(&format!("vms/{id}/status"), key).unwrap_or_default()
}

#[track_caller]
fn ctl(node: &Node, id: u64, line: &str, state: &str) {
    node.write(&format!("vms/{id}/ctl"), &format!("{line}\n")).unwrap();
    assert_eq!(node.wait(id), state, "{}", node.read(&format!("vms/{id}/status")));
}

/// Starts the VM, checks the boot count and disk size that the guest prints, and stops it through ACPI.
#[track_caller]
fn boot(node: &Node, id: u64, count: u16, disk_mib: u16) {
    ctl(node, id, "start", "running");
    wait_for_console(node, id, &boot_counter::line(count, disk_mib));
    ctl(node, id, "stop grace=1h", "stopped");
}

/// Waits for the outcome of a write to the disk.
#[track_caller]
fn assert_write(node: &Node, id: u64, outcome: &str, error: &str) {
    let waited = std::fs::read(node.mount().join(format!("vms/{id}/wait")));
    assert_eq!(waited.is_ok(), outcome == "done", "{waited:?}");
    assert_eq!(status(node, id, "disk-write"), outcome, "{}", node.read(&format!("vms/{id}/status")));
    assert!(status(node, id, "disk-write-error").contains(error), "{}", node.read(&format!("vms/{id}/status")));
}

fn disk_files(node: &Node, id: u64) -> String {
    run(node, &format!("cd $F/data/vms/{id}; echo disk.*"))
}

#[test]
fn the_root_disk_is_private_survives_stops_and_grows() {
    let mut node = node();
    let (id, other) = (new_vm(&node), new_vm(&node));
    boot(&node, id, 1, 8);
    boot(&node, other, 1, 8);
    assert!(run(&node, &format!("cat $F/data/vms/{id}/machine-type")).starts_with("pc-q35-"));

    ctl(&node, id, "set disk=16M", "stopped");
    ctl(&node, id, "start", "running");
    wait_for_console(&node, id, &boot_counter::line(2, 16));
    let pid = status(&node, id, "pid");
    node.kill();
    node.start();
    ctl(&node, id, "set disk=1G", "running");
    node.wait_line(&format!("vms/{id}/events"), "disk grown");
    assert_eq!([status(&node, id, "disk"), status(&node, id, "next-start")], ["1G", ""]);
    node.type_at_console(id, "r", &boot_counter::line(3, 1024));
    assert_eq!([status(&node, id, "pid"), status(&node, id, "guest")], [pid.as_str(), "silent"]);
    ctl(&node, id, "stop grace=1h", "stopped");

    run(&node, &format!("echo pc-q35-99.0 > $F/data/vms/{id}/machine-type"));
    ctl(&node, id, "start", "failed");
    assert!(status(&node, id, "error").contains("pinned"), "{}", status(&node, id, "error"));
    node.delete(id);
    assert!(!node.data().join(format!("vms/{id}")).exists());
}

#[test]
fn an_iso_boots_until_something_is_installed_on_the_disk() {
    let node = node();
    run(&node, "blixard image import grub /usr/lib/grub-rescue/grub-rescue-cdrom.iso");
    let id = node.new_vm("image=grub memory=64M disk=8M").unwrap();
    ctl(&node, id, "start", "running");
    wait_for_console(&node, id, "GNU GRUB");
    ctl(&node, id, "kill", "stopped");
    run(&node, &format!("cp --sparse=always $F/counter.qcow2 vms/{id}/disk"));
    assert_write(&node, id, "done", "");
    boot(&node, id, 1, 8);
}

#[test]
fn an_export_is_self_contained_and_restores_this_vm_or_a_new_one() {
    let node = node();
    let (id, new) = (new_vm(&node), new_vm(&node));
    run(&node, &format!("cat vms/{id}/disk 2>&1 | grep busy"));
    boot(&node, id, 1, 8);
    run(&node, &format!("cp vms/{id}/disk $F/backup; qemu-img check -q -f qcow2 $F/backup"));
    run(&node, &format!("tar c vms/{id}/disk | tar xO | cmp - $F/backup"));
    assert!(!run(&node, "qemu-img info -f qcow2 $F/backup").contains("backing"));
    boot(&node, id, 2, 8);
    boot(&node, id, 3, 8);
    run(&node, &format!("cp $F/backup vms/{id}/disk"));
    assert_write(&node, id, "done", "");
    run(&node, &format!("cmp $F/backup vms/{id}/disk"));
    assert_eq!(disk_files(&node, id), "disk.of disk.qcow2");

    // A start waits for the write that is in progress.
    let backup = std::fs::read(node.dir().join("backup")).unwrap();
    let mut disk = File::create(node.mount().join(format!("vms/{new}/disk"))).unwrap();
    disk.write_all(&backup[..4096]).unwrap();
    node.write(&format!("vms/{new}/ctl"), "start\n").unwrap();
    disk.write_all(&backup[4096..]).unwrap();
    assert_eq!([status(&node, new, "state"), status(&node, new, "disk-write")], ["starting", "writing"]);
    drop(disk);
    wait_for_console(&node, new, &boot_counter::line(2, 8));
    run(&node, &format!("cp $F/backup vms/{new}/disk 2>&1 | grep busy"));
    ctl(&node, new, "kill", "stopped");

    // The image must not show through the holes of a disk that was written back.
    run(&node, &format!("qemu-img create -q -f qcow2 $F/empty 8M; cat $F/empty > vms/{id}/disk"));
    node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
    assert_eq!(node.read(&format!("vms/{id}/ready")), "failed\n");
}

#[test]
fn bad_or_interrupted_write_leaves_the_disk_unchanged() {
    let mut node = node();
    let id = new_vm(&node);
    boot(&node, id, 1, 8);
    let refused_at_once = [
        ("cp $F/counter.raw $F/bad", "not a qcow2 file"),
        ("qemu-img create -q -f qcow2 -b $F/counter.raw -F raw $F/bad", "backing file"),
        ("qemu-img create -q -f qcow2 -o data_file=$F/data-file $F/bad 8M", "external data file"),
        ("qemu-img create -q -f qcow2 $F/bad 9M", "virtual size is 9M"),
    ];
    for (make, error) in refused_at_once {
        run(&node, &format!("{make}; cat $F/bad 2>&1 > vms/{id}/disk | grep Invalid"));
        assert!(node.read("err").contains(error), "{}", node.read("err"));
    }
    let refused_later = [
        ("head -c -1 $F/counter.qcow2", "truncated"),
        ("echo text", "not a qcow2 file"),
        ("cat $F/counter.qcow2 /dev/zero", "too long"),
    ];
    for (print, error) in refused_later {
        run(&node, &format!("{print} > vms/{id}/disk || true"));
        assert_write(&node, id, "failed", error);
        wait_for("err", || node.read("err").contains(error));
    }

    let mut disk = File::create(node.mount().join(format!("vms/{id}/disk"))).unwrap();
    disk.write_all(&std::fs::read(node.dir().join("counter.qcow2")).unwrap()).unwrap();
    node.kill();
    drop(disk);
    node.start();
    assert_write(&node, id, "failed", "the disk is unchanged");
    assert_eq!(disk_files(&node, id), "disk.of disk.qcow2");
    boot(&node, id, 2, 8);
}

mod soak {
    mod slowest {
        use super::super::*;

        #[test]
        fn an_unbootable_disk_fails_with_advice_and_boots_from_a_cdrom() {
            let node = Node::qemu();
            run(&node, "truncate -s 1M $F/blank; qemu-img convert -f raw -O qcow2 $F/blank $F/blank.qcow2");
            run(&node, "blixard image import blank $F/blank.qcow2");
            run(&node, "blixard image import grub /usr/lib/grub-rescue/grub-rescue-cdrom.iso");
            let id = node.new_vm("image=blank memory=64M").unwrap();
            node.write(&format!("vms/{id}/ctl"), "start\n").unwrap();
            assert_eq!(node.read(&format!("vms/{id}/ready")), "failed\n");
            assert!(status(&node, id, "error").starts_with("no bootable device"), "{}", status(&node, id, "error"));
            assert_eq!(node.qemu_processes(), []);
            ctl(&node, id, "set cdrom=grub\nstart", "running");
            wait_for_console(&node, id, "GNU GRUB");
            ctl(&node, id, "kill", "stopped");
        }
    }
}
