//! docs/backups/recovery.md, with guests that count their boots on their disks.

use crate::cluster::lab::{Lab, NAMES, Node, cluster_with_hypervisor};
use crate::cluster::processes::Leftovers;
use crate::support::boot_counter;
use crate::support::wait::wait_for;
use std::path::Path;
use std::process::Command;

const DISK_MIB: u16 = 8;

/// Runs a script in the lab's directory, with the node's environment. Returns its output.
fn shell(lab: &Lab, node: &Node, script: &str) -> String {
    let programs = Path::new(env!("CARGO_BIN_EXE_blixard")).parent().unwrap();
    let mut shell = Command::new("nsenter");
    shell
        .arg(format!("--net=/run/netns/{}", lab.namespace(node.index)))
        .args(["sh", "-ec", script])
        .current_dir(lab.dir());
    shell.envs(node.command(&[]).get_envs().filter_map(|(key, value)| Some((key, value?))));
    let output = shell.env("PATH", format!("{}:/usr/bin:/bin", programs.display())).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}\n{}", node.log_text());
    String::from_utf8(output.stdout).unwrap()
}

fn documented_commands(first: &Node) -> [String; 6] {
    let blocks =
        include_str!("../../../../docs/backups/recovery.md").split("\n\n").filter(|block| block.starts_with("    "));
    let blocks = blocks.map(|block| block.replace("NAME", NAMES[first.index]).replace("HOST", &first.address()));
    // The later ones are about a single lost node.
    blocks.take(6).collect::<Vec<_>>().try_into().unwrap()
}

fn new_host(lab: &Lab, index: usize) -> Node {
    let mut node = Node::new(lab, index);
    node.hypervisor = "qemu";
    node
}

#[track_caller]
fn await_boot(node: &Node, vm: &str, count: u16) {
    let line = boot_counter::line(count, DISK_MIB);
    wait_for(&line, || node.try_read(&format!("vms/{vm}/log")).is_ok_and(|log| log.contains(&line)));
}

#[track_caller]
fn boot(node: &Node, vm: &str, count: u16) {
    node.blixard(&["start", vm]);
    await_boot(node, vm, count);
}

/// Creates a VM that belongs to `owner`.
fn create(node: &Node, name: &str, owner: &str) {
    let spec = format!("image=counter memory=64M disk={DISK_MIB}M");
    let script = format!(
        "exec 3<> operations/restore; echo \"create name={name} owner={owner} spec='{spec}'\" >&3; echo finish >&3"
    );
    assert!(Command::new("sh").args(["-ec", &script]).current_dir(node.path("")).status().unwrap().success());
}

fn identity(node: &Node, vm: &str) -> [String; 4] {
    let json: serde_json::Value = serde_json::from_str(&node.read(&format!("vms/{vm}/json"))).unwrap();
    ["id", "ip", "owner", "instance_id"].map(|key| json.get(key).unwrap().to_string())
}

#[test]
fn three_destroyed_nodes_return_from_their_backups() {
    let lab = Lab::new(3);
    let mut old = cluster_with_hypervisor("qemu", &lab, 3);
    let guests = Leftovers::of(&old);
    let [_plan, export_key, back_up, _fetch, restore_cluster, restore_vms] = documented_commands(&old[0]);
    old[0].blixard(&["image", "import", "counter", boot_counter::build(lab.dir()).to_str().unwrap()]);
    let vms = ["web", "db", "off"];
    for (vm, owner) in vms.into_iter().zip(["ann", "bob", "root"]) {
        create(&old[0], vm, owner);
        boot(&old[0], vm, 1);
    }
    old[0].blixard(&["snapshot", "create", "db"]);
    old[0].write("vms/db/ctl", "set protect=yes\n").unwrap();
    shell(&lab, &old[0], "blixard kill off; blixard cat vms/off/disk > before.qcow2");
    let identities = vms.map(|vm| identity(&old[0], vm));
    shell(&lab, &old[0], "echo value | blixard secret set word");
    shell(&lab, &old[0], &export_key);
    shell(&lab, &old[0], &back_up);
    old.iter_mut().for_each(Node::kill);
    drop((old, guests));
    NAMES[..3].iter().for_each(|name| std::fs::remove_dir_all(lab.dir().join(name)).unwrap());

    let _guests;
    let mut nodes = [0, 1, 2].map(|index| new_host(&lab, index));
    _guests = Leftovers::of(&nodes);
    let [first, others @ ..] = &mut nodes;
    shell(&lab, first, &restore_cluster);
    first.start(&[]);
    others.iter_mut().for_each(|node| node.join(first));
    shell(&lab, first, &restore_vms);
    await_boot(first, "web", 2);
    await_boot(first, "db", 2);
    assert_eq!(vms.map(|vm| identity(first, vm)), identities);
    shell(&lab, first, "blixard cat vms/off/disk > after.qcow2; qemu-img compare before.qcow2 after.qcow2");

    // A disk that exists is replaced only on request, and a copy shares only the owner and the instance id.
    first.blixard(&["kill", "web", "db"]);
    assert!(shell(&lab, first, "! blixard backup restore backups --backup web 2>&1").contains("--replace"));
    assert!(shell(&lab, first, "! blixard backup restore backups --backup db --replace 2>&1").contains("protected"));
    shell(
        &lab,
        first,
        "blixard snapshot create web; blixard backup restore backups --backup web --replace; ls */data/vms/1.removed-1/layer-*
         blixard backup restore backups --backup web --name copy",
    );
    boot(first, "web", 2);
    let is_same = identity(first, "copy").into_iter().zip(&identities[0]).map(|(copy, original)| copy == *original);
    assert!(is_same.eq([false, false, true, true]));
    first.blixard(&["kill", "web"]);

    // The name passes to another VM.
    first.write("vms/web/ctl", "set name=old\n").unwrap();
    first.write("vms/copy/ctl", "set name=web\n").unwrap();
    assert!(shell(&lab, first, "! blixard backup restore backups --backup web --replace 2>&1").contains("choose one"));
    assert_eq!(shell(&lab, first, "blixard backup restore backups --backup web --replace --name web"), "4\n");
    nodes.iter_mut().for_each(Node::stop);
}

mod soak {
    mod slowest {
        use super::super::*;

        #[test]
        fn a_restored_vm_starts_where_its_files_are_and_a_blank_disk_never_replaces_them() {
            let lab = Lab::new(3);
            let _guests;
            let mut nodes = [0, 1, 2].map(|index| new_host(&lab, index));
            _guests = Leftovers::of(&nodes);
            let [alpha, beta, gamma] = &mut nodes;
            alpha.bootstrap();
            alpha.blixard(&["image", "import", "counter", boot_counter::build(lab.dir()).to_str().unwrap()]);
            for vm in ["web", "db"] {
                create(alpha, vm, "root");
                boot(alpha, vm, 1);
            }
            shell(&lab, alpha, "blixard snapshot create web old; blixard cat backup > cluster");
            shell(&lab, alpha, "blixard snapshot create web later; blixard snapshot rm web old; blixard kill web db");
            alpha.stop();

            shell(
                &lab,
                beta,
                &format!(
                    "blixard cluster restore cluster --node beta --advertise {}; cp -r alpha/data/blobs beta/data",
                    beta.address()
                ),
            );
            beta.start(&[]);
            gamma.join_as(beta, "worker");
            assert!(shell(&lab, beta, "! blixard start web 2>&1").contains("its disk is missing"));
            shell(&lab, beta, "cp -r alpha/data/vms/1 gamma/data/vms");
            boot(beta, "web", 2);
            assert_eq!(beta.value("vms/web/status", "node").as_deref(), Some("gamma"));
            assert_eq!(
                shell(&lab, beta, "blixard snapshot list web | awk 'NR > 1 { print $1, $2 }'"),
                "found-2 ready\n"
            );
            shell(&lab, beta, "blixard backup create web backups");

            beta.write("vms/db/ctl", "blank-disk\nset node=beta\n").unwrap();
            boot(beta, "db", 1);
            beta.write("vms/db/ctl", "set node=\n").unwrap();
            shell(
                &lab,
                beta,
                "cp -r alpha/data/vms/2 gamma/data/vms; blixard migrate db; blixard kill web db; blixard rm vms/2",
            );
            wait_for("the deletion", || !beta.path("vms/2").exists());
            shell(&lab, beta, "cmp alpha/data/vms/2/disk.qcow2 gamma/data/vms/2.removed-1/disk.qcow2");
            assert!(gamma.read("nodes/gamma/leaks").contains("2.removed-1"));

            // A backup does not wait for a disk job whose node is down.
            gamma.kill();
            beta.write("vms/web/ctl", "remove-snapshot name=found-2\n").unwrap();
            assert!(shell(&lab, beta, "! blixard backup create web backups 2>&1").contains("is down"));
            beta.stop();
        }
    }
}
