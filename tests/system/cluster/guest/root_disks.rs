//! The root disk of a disk-image VM in a cluster: it moves in a drain, and is read and written through any node.

use crate::cluster::lab::{Lab, Node, cluster_with_hypervisor};
use crate::cluster::processes::Leftovers;
use crate::support::boot_counter;
use crate::support::wait::wait_for;
use std::os::unix::fs::FileExt;
use std::process::Command;

fn ctl(node: &Node, line: &str, state: &str) {
    node.write("vms/web/ctl", &format!("{line}\n")).unwrap();
    assert_eq!(node.read("vms/web/wait").trim(), state, "{}", node.read("vms/web/status"));
}

fn await_boot(node: &Node, count: u16) {
    let line = boot_counter::line(count, 8);
    wait_for(&line, || node.try_read("vms/web/log").is_ok_and(|log| log.contains(&line)));
}

#[test]
fn overlay_moves_with_uefi_vars_and_is_restored_via_another_node() {
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let [alpha, beta] = &nodes[..] else { panic!() };
    let image = boot_counter::build(lab.dir());
    alpha.blixard(&["image", "import", "counter", image.to_str().unwrap()]);
    let id = alpha.new_object("vms/new", "name=web image=counter memory=128M disk=8M node=beta firmware=uefi").unwrap();
    let file = |node: &Node, name: &str| std::fs::read(node.data().join("vms").join(&id).join(name)).unwrap();

    // OVMF writes its boot entries into the variable store, and then finds that this disk is for a BIOS.
    alpha.write("vms/web/ctl", "start\n").unwrap();
    wait_for("the warning", || alpha.value("vms/web/status", "error").is_some_and(|error| error.contains("firmware=")));
    ctl(alpha, "kill", "stopped");
    let variables = file(beta, "efivars.fd");
    assert!(variables != std::fs::read("/usr/share/OVMF/OVMF_VARS_4M.fd").unwrap());
    ctl(alpha, "set firmware=bios node=\nstart", "running");
    await_boot(alpha, 1);
    ctl(alpha, "snapshot name=first", "running");
    ctl(alpha, "snapshot name=second", "running");

    // A live migration takes the snapshots and the variables along.
    for (node, name) in [(alpha, "alpha"), (beta, "beta")] {
        ctl(alpha, &format!("migrate node={name}"), "running");
        assert_eq!(alpha.value("vms/web/status", "node").unwrap(), name, "{}", alpha.read("vms/web/status"));
        assert!(file(node, "efivars.fd") == variables);
    }

    // A paused VM cannot migrate, so the drain moves its disk only once it is stopped.
    ctl(alpha, "pause", "paused");
    alpha.write("nodes/beta/ctl", "drain\n").unwrap();
    assert_eq!(alpha.read("vms/web/wait"), "paused\n");
    ctl(alpha, "kill", "stopped");
    wait_for("the drain", || {
        alpha.value("nodes/beta/status", "schedule").is_some_and(|schedule| schedule == "drained")
    });
    ctl(alpha, "start", "running");
    await_boot(alpha, 2);
    assert_eq!(alpha.value("vms/web/status", "node").as_deref(), Some("alpha"));
    assert!(file(alpha, "efivars.fd") == variables);
    assert!(file(alpha, "disk.qcow2")[8..16] != [0; 8], "it is still an overlay");
    wait_for("the removal of the old copy", || !beta.data().join("vms").join(&id).exists());

    // The snapshots have moved too. Merging them away leaves an overlay of the image.
    let first = alpha.value("vms/web/snapshots/first/status", "id").unwrap();
    assert!(file(alpha, &format!("layer-{first}.efivars")) == variables);
    ctl(alpha, "remove-snapshot name=first\nremove-snapshot name=second", "running");
    assert_eq!(alpha.value("vms/web/status", "disk-job-error").unwrap_or_default(), "");
    ctl(beta, "stop grace=1h", "stopped");
    let mut backup = std::fs::read(beta.path("vms/web/disk")).unwrap();
    let mut cut = std::fs::File::create(beta.path("vms/web/disk")).unwrap();
    std::io::Write::write_all(&mut cut, &backup[..backup.len() - 1]).unwrap();
    assert_eq!(cut.sync_all().unwrap_err().kind(), std::io::ErrorKind::InvalidInput);
    drop(cut);
    beta.try_read("vms/web/wait").unwrap_err();
    wait_for("err", || beta.read("err").contains("truncated"));
    // The count is in the second sector of the only data cluster, which is the last in the file.
    let count_at = backup.len() - (64 << 10) + 512;
    assert_eq!(std::mem::replace(&mut backup[count_at], 41), 2);
    std::fs::write(beta.path("vms/web/disk"), &backup).unwrap();
    ctl(beta, "start", "running");
    await_boot(beta, 42);
    ctl(beta, "kill", "stopped");
}

#[test]
fn a_restored_vm_starts_although_the_only_copy_of_its_image_is_lost() {
    let lab = Lab::new(3);
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 3);
    let _guests = Leftovers::of(&nodes);
    let [alpha, _, gamma] = &mut nodes[..] else { panic!() };
    let backups = lab.dir().join("backups");
    gamma.write("nodes/alpha/ctl", "cordon").unwrap();
    gamma.write("nodes/beta/ctl", "cordon").unwrap();
    gamma.blixard(&["image", "import", "counter", boot_counter::build(lab.dir()).to_str().unwrap()]);
    gamma.new_object("vms/new", "name=web image=counter memory=64M disk=8M").unwrap();
    ctl(gamma, "start", "running");
    await_boot(gamma, 1);
    ctl(gamma, "kill", "stopped");
    gamma.blixard(&["backup", "create", "web", backups.to_str().unwrap()]);
    gamma.blixard(&["rm", "vms/web"]);
    wait_for("the deletion", || alpha.try_read("vms/web/status").is_err());
    gamma.write("nodes/gamma/ctl", "cordon").unwrap();
    gamma.kill();

    wait_for("a leader", || alpha.write("nodes/alpha/ctl", "uncordon").is_ok());
    alpha.blixard(&["backup", "restore", backups.to_str().unwrap()]);
    ctl(alpha, "start", "running");
    await_boot(alpha, 2);
    assert_eq!(alpha.value("images/counter/status", "nodes").unwrap(), "gamma");
    ctl(alpha, "kill", "stopped");
}

#[test]
fn a_migration_replaces_a_damaged_image_first() {
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let _guests = Leftovers::of(&nodes);
    let [alpha, beta] = &nodes[..] else { panic!() };
    alpha.blixard(&["image", "import", "counter", boot_counter::build(lab.dir()).to_str().unwrap()]);
    let image = |key| alpha.value("images/counter/status", key).unwrap();
    wait_for("the second copy", || image("nodes") == "alpha,beta");
    alpha.new_object("vms/new", "name=web image=counter memory=64M disk=8M node=alpha").unwrap();
    ctl(alpha, "start", "running");
    await_boot(alpha, 1);
    let blob = beta.data().join("blobs").join(image("sha256"));
    let good = std::fs::read(&blob).unwrap();
    std::fs::File::options().write(true).open(&blob).unwrap().write_all_at(b"oops", 400).unwrap();
    ctl(alpha, "set node=\nmigrate node=beta", "running");
    assert_eq!(alpha.value("vms/web/status", "node").unwrap(), "beta");
    assert!(std::fs::read(&blob).unwrap() == good);
    ctl(alpha, "kill", "stopped");
}

/// The killed writer has sent a whole file, so only the abort keeps it out.
#[test]
fn a_killed_writer_saves_no_disk_or_image_through_any_node() {
    const SCRIPT: &str = r#"
outcome() { cat sync vms/web/wait sync || test $1 = failed; grep "disk-write  *$1" vms/web/status; }
killed() { python3 -c 'import os, sys; os.write(1, sys.stdin.buffer.read()); os.kill(os.getpid(), 9)' || true; }
cat sync
for disk in old new; do qemu-img create -q -f qcow2 $T/$disk 8M; done
qemu-io -c 'write -P 7 0 512' $T/old
cp --sparse=always $T/old vms/web/disk
outcome done
killed < $T/new > vms/web/disk
outcome failed
cat vms/web/disk > $T/now
qemu-img compare $T/old $T/now
killed < $T/new > images/cut/data
grep failed images/cut/wait
grep interrupted images/cut/status
"#;
    let lab = Lab::new(2);
    let nodes = cluster_with_hypervisor("qemu", &lab, 2);
    nodes[0].new_object("vms/new", "name=web image=tiny memory=64M disk=8M node=alpha").unwrap();
    for node in &nodes {
        nodes[0].write("images/new", "name=cut").unwrap();
        let output =
            Command::new("sh").args(["-exc", SCRIPT]).env("T", lab.dir()).current_dir(node.path("")).output().unwrap();
        assert!(output.status.success(), "{output:?}\n{}", node.read("vms/web/status"));
        wait_for("err", || node.read("err").contains("not replaced: the upload was interrupted"));
    }
}
