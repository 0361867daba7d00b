//! VMs whose disks are in a directory that all nodes share.

use crate::cluster::lab::{Lab, NAMES, Node, cluster_with_config};
use crate::support::boot_counter;
use crate::support::failpoint::Failpoint;
use crate::support::wait::wait_for;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The nodes, which have the image `counter`, and their shared directory.
pub(super) fn cluster(lab: &Lab, count: usize) -> (Vec<Node>, PathBuf) {
    cluster_with("", lab, count)
}

/// Its nodes use the DNS server and the CA of `tests/transcripts/cluster/outside.bash`.
pub(super) fn with_outside(lab: &Lab, count: usize) -> Vec<Node> {
    outside_cluster("", lab, count)
}

/// Like [`with_outside`], and every node serves names and a dashboard.
pub(super) fn with_ingress(lab: &Lab, count: usize) -> Vec<Node> {
    let config = "[http]\nlisten = '0.0.0.0:5680'\nname = 'admin.example'\n\
                  [ingress]\nlisten = '0.0.0.0:443'\nredirect = '0.0.0.0:80'\n";
    outside_cluster(config, lab, count)
}

fn outside_cluster(more: &str, lab: &Lab, count: usize) -> Vec<Node> {
    fs::write(lab.dir().join("roots.pem"), "").unwrap();
    cluster_with(&format!("[network]\ndns_upstream = ['10.98.0.100']\n{more}"), lab, count).0
}

fn cluster_with(more: &str, lab: &Lab, count: usize) -> (Vec<Node>, PathBuf) {
    let shared = lab.dir().join("shared");
    fs::create_dir(&shared).unwrap();
    for dir in [lab.dir(), &shared] {
        fs::set_permissions(dir, PermissionsExt::from_mode(0o711)).unwrap();
    }
    let config = format!("storage.shared = {shared:?}\n[lease]\nlength = '6s'\ndrift = '10%'\ngrace = '1s'\n{more}");
    let nodes = cluster_with_config(&config, "qemu", lab, count);
    nodes[0].blixard(&["image", "import", "counter", boot_counter::build(lab.dir()).to_str().unwrap()]);
    (nodes, shared)
}

#[track_caller]
fn ctl(node: &Node, vm: &str, line: &str, state: &str) {
    node.write(&format!("vms/{vm}/ctl"), &format!("{line}\n")).unwrap_or_else(|_| panic!("{}", node.read("err")));
    let (settled, status) = (node.settled_state(vm), format!("vms/{vm}/status"));
    let errors = ["disk-job-error", "migration-error"].map(|key| node.value(&status, key).unwrap_or_default());
    assert!(settled == state && errors.concat().is_empty(), "{}", node.read(&status));
}

/// Waits for the boot count that the guest has read from its disk and written back.
#[track_caller]
fn await_boot(node: &Node, vm: &str, count: u16) {
    let line = boot_counter::line(count, 8);
    wait_for(&line, || node.try_read(&format!("vms/{vm}/log")).is_ok_and(|log| log.contains(&line)));
}

fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect()
}

fn assert_no_leaks(nodes: &[Node]) {
    for node in nodes {
        assert_eq!(node.read(&format!("nodes/{}/leaks", NAMES[node.index])), "");
    }
}

fn delete(node: &Node, name: &str) {
    // The name is released before the files are removed.
    let vm = &node.value(&format!("vms/{name}/status"), "id").unwrap();
    ctl(node, vm, "kill", "stopped");
    node.write(&format!("vms/{vm}/ctl"), "delete\n").unwrap();
    wait_for("the deletion", || node.try_read(&format!("vms/{vm}/status")).is_err());
}

#[test]
fn a_shared_disk_survives_migration_and_failover_and_is_deleted_with_its_vm() {
    let lab = Lab::new(3);
    let (mut nodes, shared) = cluster(&lab, 3);
    let [alpha, beta, gamma] = &mut nodes[..] else { panic!() };
    alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M node=beta ha=restart").unwrap();
    ctl(alpha, "web", "start", "running");
    await_boot(alpha, "web", 1);
    ctl(alpha, "web", "snapshot name=first", "running");
    let blob = Path::new("blobs").join(alpha.value("vms/web/status", "image-sha256").unwrap());
    wait_for("the image on a node that may take over", || gamma.data().join(&blob).exists());
    ctl(alpha, "web", "restart", "running");
    await_boot(alpha, "web", 2);

    let dir = entries(&shared.join("vms")).remove(0);
    let inode = || dir.join("disk.qcow2").metadata().unwrap().ino();
    let before = inode();
    ctl(alpha, "web", "set node=\nmigrate node=gamma", "running");
    assert_eq!((alpha.value("vms/web/status", "node").as_deref(), inode()), (Some("gamma"), before));
    assert!(!entries(&gamma.data().join("vms"))[0].join("disk.qcow2").exists());
    wait_for("the source's cleanup", || entries(&beta.data().join("vms")).is_empty());
    ctl(alpha, "web", "snapshot name=second", "running");
    ctl(alpha, "web", "remove-snapshot name=first", "running");
    assert_eq!(entries(&dir.join("links")).len(), 2, "the merged layer is freed");

    gamma.kill();
    await_boot(alpha, "web", 3);
    gamma.start(&[]);
    wait_for("the returned node's cleanup", || entries(&gamma.data().join("vms")).is_empty());
    alpha.write("vms/web/ctl", "clone snapshot=second name=copy\n").unwrap();
    ctl(alpha, "copy", "start", "running");
    await_boot(alpha, "copy", 3);
    assert_no_leaks(&nodes);

    ["web", "copy"].into_iter().for_each(|vm| delete(&nodes[0], vm));
    assert!(["vms", "disks"].iter().all(|name| entries(&shared.join(name)).is_empty()));
    assert_no_leaks(&nodes);
}

#[test]
fn a_node_with_the_storage_finishes_the_revert_of_one_that_was_cut_off() {
    let lab = Lab::new(3);
    let (mut nodes, shared) = cluster(&lab, 3);
    let [alpha, beta, gamma] = &mut nodes[..] else { panic!() };
    // Alpha reaches the storage through a link, which can be taken away like a mount.
    let mount = lab.dir().join("mount");
    std::os::unix::fs::symlink(&shared, &mount).unwrap();
    let config = fs::read_to_string(alpha.flags.last().unwrap().trim_start_matches("--config=")).unwrap();
    fs::write(lab.dir().join("alpha.toml"), config.replace("/shared", "/mount")).unwrap();
    alpha.flags = vec![format!("--config={}", lab.dir().join("alpha.toml").display())];
    alpha.stop();
    alpha.start(&[]);
    alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M node=beta ha=restart").unwrap();
    ctl(alpha, "web", "start", "running");
    await_boot(alpha, "web", 1);
    ctl(alpha, "web", "snapshot name=first", "running");
    ctl(alpha, "web", "restart", "running");
    await_boot(alpha, "web", 2);

    let mut on_beta = Failpoint::set(beta.data(), "disk-job-irreversible");
    let mut on_alpha = Failpoint::set(alpha.data(), "disk-job-irreversible");
    alpha.write("nodes/gamma/ctl", "cordon\n").unwrap();
    alpha.write("vms/web/ctl", "set node=\nrevert name=first\n").unwrap();
    wait_for("the revert on beta", || on_beta.is_reached());
    lab.partition(&[beta.index]);
    wait_for("the revert on alpha", || on_alpha.is_reached());
    assert!(beta.log_text().contains("interrupted: this node could not renew its lease"));

    alpha.write("nodes/gamma/ctl", "uncordon\n").unwrap();
    fs::remove_file(mount).unwrap();
    drop((on_alpha, on_beta));
    wait_for("the start on gamma", || gamma.value("vms/web/status", "node").as_deref() == Some("gamma"));
    await_boot(gamma, "web", 2);
    delete(gamma, "web");
}

#[test]
fn a_write_to_a_missing_shared_disk_keeps_its_remains() {
    let lab = Lab::new(1);
    let (nodes, shared) = cluster(&lab, 1);
    let alpha = &nodes[0];
    alpha.new_object("vms/new", "name=huge image=counter memory=32M disk=16T").unwrap();
    assert!(alpha.write("vms/huge/ctl", "start\n").is_err(), "the node has reported the size of the storage");
    alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M restart=never").unwrap();
    ctl(alpha, "web", "start", "running");
    await_boot(alpha, "web", 1);
    ctl(alpha, "web", "snapshot name=first\nkill", "stopped");
    let saved = fs::read(alpha.path("vms/web/disk")).unwrap();
    let dir = entries(&shared.join("vms")).remove(0);
    fs::remove_file(dir.join("disk.qcow2")).unwrap();
    ctl(alpha, "web", "start", "failed");
    fs::write(alpha.path("vms/web/disk"), saved).unwrap();
    ctl(alpha, "web", "start", "running");
    await_boot(alpha, "web", 2);
    delete(alpha, "web");
    assert!(alpha.read("nodes/alpha/leaks").contains(".removed-1/layer-"));
}

mod soak {
    use super::*;
    use crate::cluster::disk_faults::Disk;
    use crate::cluster::lab::cluster_with_hypervisor;

    #[test]
    fn an_older_disk_stays_local_and_needs_space_on_the_target() {
        let (lab, shared) = (Lab::new(2), tempfile::tempdir().unwrap());
        let nodes = cluster_with_hypervisor("qemu", &lab, 1);
        let alpha = &nodes[0];
        alpha.blixard(&["image", "import", "counter", boot_counter::build(lab.dir()).to_str().unwrap()]);
        alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M").unwrap();
        ctl(alpha, "web", "start", "running");
        await_boot(alpha, "web", 1);
        ctl(alpha, "web", "snapshot name=first", "running");

        // Declared first, so that it is unmounted after the daemon has ended.
        let _disk;
        let mut beta = Node::new(&lab, 1);
        _disk = Disk::tmpfs(&beta, 900);
        let config = lab.dir().join("config.toml");
        fs::write(&config, format!("storage.shared = {:?}", shared.path())).unwrap();
        (beta.hypervisor, beta.flags) = ("qemu", vec![format!("--config={}", config.display())]);
        beta.join(alpha);
        alpha.write("vms/web/ctl", "migrate node=beta\n").unwrap();
        assert_eq!(alpha.settled_state("web"), "running");
        let status = alpha.read("vms/web/status");
        assert!(status.contains("no space left for the disk"), "{status}");
        wait_for("the target's cleanup", || entries(&beta.data().join("vms")).is_empty());

        let grown = std::process::Command::new("mount").args(["-o", "remount,size=2g"]).arg(beta.data()).status();
        assert!(grown.unwrap().success());
        ctl(alpha, "web", "migrate node=beta", "running");
        wait_for("the source's cleanup", || entries(&alpha.data().join("vms")).is_empty());
        ctl(alpha, "web", "revert name=first", "running");
        await_boot(alpha, "web", 2);
        assert_eq!(entries(shared.path()), [shared.path().join("id")]);
        delete(alpha, "web");
    }

    #[test]
    fn every_disk_operation_works_after_a_move() {
        let lab = Lab::new(2);
        let (nodes, shared) = cluster(&lab, 2);
        let [alpha, beta] = &nodes[..] else { panic!() };
        alpha.new_object("vms/new", "name=web image=counter memory=128M disk=8M node=alpha firmware=uefi").unwrap();
        // OVMF writes its variables, and then finds that this disk is for a BIOS.
        ctl(alpha, "web", "start", "running");
        ctl(alpha, "web", "set node=\nmigrate node=beta", "running");
        wait_for("the UEFI shell", || alpha.read("vms/web/log").contains("Shell>"));
        ctl(alpha, "web", "kill", "stopped");
        let variables = fs::read(entries(&shared.join("vms"))[0].join("efivars.fd")).unwrap();
        ctl(alpha, "web", "set firmware=bios node=alpha\nstart", "running");
        await_boot(alpha, "web", 1);
        ctl(alpha, "web", "snapshot name=first", "running");
        ctl(alpha, "web", "kill", "stopped");
        ctl(alpha, "web", "set node=beta\nstart", "running");
        await_boot(alpha, "web", 2);
        assert_eq!(alpha.value("vms/web/status", "node").as_deref(), Some("beta"));

        let backups = lab.dir().join("backups");
        alpha.blixard(&["backup", "create", "web", backups.to_str().unwrap()]);
        alpha.blixard(&["backup", "restore", backups.to_str().unwrap(), "--name", "copy"]);
        assert!(fs::read(beta.path("vms/copy/efivars")).unwrap() == variables);
        assert_eq!(entries(&shared.join("vms")).len(), 2);
        ctl(alpha, "copy", "start", "running");
        await_boot(alpha, "copy", 3);

        ["web", "copy"].into_iter().for_each(|vm| ctl(alpha, vm, "kill", "stopped"));
        ctl(alpha, "web", "revert name=first", "stopped");
        ctl(alpha, "web", "remove-snapshot name=first", "stopped");
        fs::write(alpha.path("vms/copy/disk"), fs::read(alpha.path("vms/web/disk")).unwrap()).unwrap();
        ctl(alpha, "copy", "start", "running");
        await_boot(alpha, "copy", 2);
        ["web", "copy"].into_iter().for_each(|vm| delete(alpha, vm));
        assert_no_leaks(&nodes);
    }

    #[test]
    fn a_disk_is_found_again_after_an_unmount_and_after_a_restore() {
        let lab = Lab::new(2);
        let (mut nodes, shared) = cluster(&lab, 1);
        let (alpha, aside) = (&mut nodes[0], lab.dir().join("aside"));
        alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M restart=never").unwrap();
        ctl(alpha, "web", "start", "running");
        await_boot(alpha, "web", 1);
        ctl(alpha, "web", "kill", "stopped");

        alpha.stop();
        fs::rename(&shared, &aside).and_then(|()| fs::create_dir(&shared)).unwrap();
        alpha.start(&[]);
        ctl(alpha, "web", "start", "failed");
        assert!(alpha.read("vms/web/status").contains("is it mounted?"));
        assert!(fs::read(alpha.path("vms/web/disk")).is_err());
        wait_for("the node's health", || alpha.read("nodes/alpha/health").contains("is it mounted?"));
        fs::rename(&aside, &shared).expect("the mount point is still empty");

        let dir = entries(&shared.join("vms")).remove(0);
        fs::rename(&dir, &aside).unwrap();
        assert!(alpha.read("nodes/alpha/leaks").contains("disk.qcow2 missing"));
        ctl(alpha, "web", "start", "failed");
        fs::rename(&aside, &dir).unwrap();

        let backup = lab.dir().join("backup");
        fs::write(&backup, fs::read(alpha.path("backup")).unwrap()).unwrap();
        alpha.stop();
        let mut beta = Node::new(&lab, 1);
        (beta.hypervisor, beta.flags) = ("qemu", alpha.flags.clone());
        beta.blixard(&[
            "cluster",
            "restore",
            backup.to_str().unwrap(),
            "--node",
            "beta",
            "--advertise",
            &beta.address(),
        ]);
        fs::rename(alpha.data().join("blobs"), beta.data().join("blobs")).unwrap();
        beta.start(&[]);
        wait_for("the image", || beta.write("vms/web/ctl", "start\n").is_ok());
        await_boot(&beta, "web", 2);
        delete(&beta, "web");
        assert!(!dir.exists());
    }
}

#[test]
fn a_start_waits_for_the_lock_of_its_disk() {
    let lab = Lab::new(1);
    let (nodes, shared) = cluster(&lab, 1);
    let alpha = &nodes[0];
    alpha.new_object("vms/new", "name=web image=counter memory=32M disk=8M").unwrap();
    ctl(alpha, "web", "start", "running");
    ctl(alpha, "web", "kill", "stopped");
    let disk = fs::File::open(entries(&shared.join("vms"))[0].join("disk.qcow2")).unwrap();
    rustix::fs::fcntl_lock(&disk, rustix::fs::FlockOperation::LockShared).unwrap();
    alpha.write("vms/web/ctl", "start\n").unwrap();
    wait_for("the wait", || alpha.read("vms/web/status").contains("\nerror waiting for the disk's lock"));
    drop(disk);
    assert_eq!(alpha.settled_state("web"), "running");
    assert_eq!(["generation", "error"].map(|key| alpha.value("vms/web/status", key)), [Some("2".to_owned()), None]);
    delete(alpha, "web");
}
