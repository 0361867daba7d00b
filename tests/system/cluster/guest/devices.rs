//! The devices of real guests in a cluster.

use crate::cluster::lab::{Lab, Node, cluster_with_hypervisor};
use crate::support::boot_counter;
use crate::support::wait::wait_for;
use std::process::Command;

pub const ISO: &str = "/usr/lib/grub-rescue/grub-rescue-cdrom.iso";

#[track_caller]
fn ctl(node: &Node, line: &str, state: &str) {
    node.write("vms/web/ctl", &format!("{line}\n")).unwrap();
    assert_eq!(node.settled_state("web"), state, "{}", node.read("vms/web/status"));
}

fn has_cdrom(node: &Node) -> bool {
    let pid = node.value("vms/web/status", "pid").unwrap();
    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap().contains("ide-cd")
}

#[test]
fn a_restored_vm_starts_and_migrates_without_its_lost_installer() {
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let alpha = &nodes[0];
    alpha.blixard(&["image", "import", "installer", ISO]);
    alpha.new_object("vms/new", "name=web image=installer memory=32M disk=8M node=alpha").unwrap();
    let disk = lab.dir().join("installed");
    let raw = boot_counter::build(lab.dir());
    assert!(Command::new("qemu-img").args(["convert", "-O", "qcow2"]).args([&raw, &disk]).status().unwrap().success());
    std::fs::write(alpha.path("vms/web/disk"), std::fs::read(disk).unwrap()).unwrap();

    let hash = alpha.value("vms/web/status", "image-sha256").unwrap();
    let copies: Vec<_> = nodes.iter().map(|node| node.data().join("blobs").join(&hash)).collect();
    wait_for("two copies", || copies.iter().all(|copy| copy.exists()));
    copies.iter().for_each(|copy| std::fs::remove_file(copy).unwrap());
    // Any change to the images makes the nodes look at their files.
    alpha.blixard(&["image", "import", "other", raw.to_str().unwrap()]);
    wait_for("the loss", || alpha.value("images/installer/status", "state").unwrap() == "failed");
    ctl(alpha, "start", "running");
    wait_for("the boot", || alpha.read("vms/web/log").contains(&boot_counter::line(1, 8)));
    assert!(!has_cdrom(alpha));

    alpha.blixard(&["image", "import", "installer", ISO]);
    ctl(alpha, "set node=\nmigrate node=beta", "running");
    assert_eq!(alpha.value("vms/web/status", "node").unwrap(), "beta", "{}", alpha.read("vms/web/status"));
    assert!(!has_cdrom(alpha), "the target builds the source's devices");
    ctl(alpha, "kill", "stopped");
    ctl(alpha, "start", "running");
    assert!(has_cdrom(alpha));
    ctl(alpha, "kill", "stopped");
}
