//! A snapshot of a running disk-image VM is read, cloned and imported through another node.

use crate::cluster::lab::{Lab, Node, cluster_with_hypervisor};
use crate::support::boot_counter;
use crate::support::wait::wait_for;

const USERDATA: &str = "#cloud-config\na: !b\n";

#[track_caller]
fn ctl(node: &Node, vm: &str, line: &str, state: &str) {
    node.write(&format!("vms/{vm}/ctl"), &format!("{line}\n")).unwrap();
    assert_eq!(node.read(&format!("vms/{vm}/wait")).trim(), state, "{}", node.read(&format!("vms/{vm}/status")));
}

/// Waits for the boot count that the guest has read from its disk and written back.
#[track_caller]
fn await_boot(node: &Node, vm: &str, count: u16) {
    let line = boot_counter::line(count, 8);
    wait_for(&line, || node.try_read(&format!("vms/{vm}/log")).is_ok_and(|log| log.contains(&line)));
}

#[test]
fn clones_and_images_boot_from_the_snapshot_of_a_running_vm() {
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let [alpha, beta] = &nodes[..] else { panic!() };
    let image = boot_counter::build(lab.dir());
    alpha.blixard(&["image", "import", "counter", image.to_str().unwrap()]);
    alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M node=beta").unwrap();
    alpha.write("vms/web/userdata", &format!("#unchecked\n{USERDATA}")).unwrap();
    ctl(alpha, "web", "start", "running");
    await_boot(alpha, "web", 1);
    ctl(alpha, "web", "snapshot name=base", "running");
    ctl(alpha, "web", "restart", "running");
    await_boot(alpha, "web", 2);

    alpha.write("vms/web/ctl", "clone snapshot=base name=copy\n").unwrap();
    ctl(alpha, "copy", "start", "running");
    await_boot(alpha, "copy", 2);
    assert_eq!(alpha.read("vms/copy/userdata"), USERDATA);
    let id = alpha.value("vms/copy/status", "id").unwrap();
    let disk = std::fs::read(beta.data().join("vms").join(id).join("disk.qcow2")).unwrap();
    assert!(disk[8..16] != [0; 8], "it is an overlay of the image");

    alpha.blixard(&["image", "import", "golden", "from=web/base"]);
    let exported = std::fs::read(alpha.path("vms/web/snapshots/base/disk")).unwrap();
    assert!(exported == std::fs::read(alpha.path("images/golden/data")).unwrap());
    alpha.new_object("vms/new", "name=fresh image=golden memory=32M node=alpha").unwrap();
    ctl(alpha, "fresh", "start", "running");
    await_boot(alpha, "fresh", 2);
    for vm in ["web", "copy", "fresh"] {
        ctl(alpha, vm, "kill", "stopped");
    }

    // A stopped VM moves with its disk, and is cloned without a snapshot.
    alpha.blixard(&["set", "fresh", "node="]);
    alpha.blixard(&["migrate", "fresh", "beta"]);
    alpha.blixard(&["clone", "fresh", "last"]);
    ctl(alpha, "last", "start", "running");
    await_boot(alpha, "last", 3);
    assert_eq!(alpha.value("vms/last/status", "node").unwrap(), "beta");
    ctl(alpha, "last", "kill", "stopped");
}
