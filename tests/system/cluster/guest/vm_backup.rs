//! `blixard backup` and `blixard backup restore`, between two clusters.

use crate::cluster::lab::{Lab, Node, cluster_with_hypervisor};
use crate::support::boot_counter;
use crate::support::wait::{wait_for, wait_for_some};
use blixard::text::{hex, kv};
use rustix::fs::{Mode, OFlags};
use sha2::{Digest, Sha256};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A backup in the first format. It is never regenerated.
const FORMAT_1: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases/vm-backup-1");
/// More than one segment.
const DISK_MIB: u16 = 600;

fn ctl(node: &Node, line: &str, state: &str) {
    node.write("vms/web/ctl", &format!("{line}\n")).unwrap();
    assert_eq!(node.read("vms/web/wait").trim(), state, "{}", node.read("vms/web/status"));
}

fn boot(node: &Node, count: u16) {
    ctl(node, "start", "running");
    let line = boot_counter::line(count, DISK_MIB);
    wait_for(&line, || node.try_read("vms/web/log").is_ok_and(|log| log.contains(&line)));
}

fn succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// The messages of a command that must fail.
fn fails(node: &Node, arguments: &[&str]) -> String {
    let output = node.command(arguments).output().unwrap();
    assert!(!output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn disk_file(node: &Node, vm: &str) -> PathBuf {
    node.data().join("vms").join(node.value(&format!("vms/{vm}/status"), "id").unwrap()).join("disk.qcow2")
}

fn qemu_io(disk: &Path, commands: &[&str]) {
    succeeds(Command::new("qemu-io").args(commands.iter().flat_map(|command| ["-c", *command])).arg(disk));
}

fn assert_restored(node: &Node, vm: &str, expected: &Path) {
    let disk = disk_file(node, vm);
    succeeds(Command::new("qemu-img").arg("compare").args([disk.as_path(), expected]));
    succeeds(Command::new("qemu-img").arg("check").arg(&disk));
    assert!(disk.metadata().unwrap().len() < 8 << 20, "zeros are not allocated");
}

fn replace_with_fifo(chunk: &Path) {
    std::fs::remove_file(chunk).unwrap();
    succeeds(Command::new("mkfifo").arg(chunk));
}

/// Waits until the command reads the FIFO, and returns the other end.
fn await_reader(command: &mut Child, fifo: &Path) -> OwnedFd {
    wait_for_some("the command to reach the chunk", || {
        assert_eq!(command.try_wait().unwrap(), None);
        rustix::fs::open(fifo, OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()
    })
}

fn chunk_path(dir: &Path, hash: &str) -> PathBuf {
    dir.join("chunks").join(&hash[..2]).join(hash)
}

/// Kills the daemon when a restore has sent the disk up to this chunk. Its next run deletes the incomplete VM.
fn crash_during_restore(node: &mut Node, dir: &str, chunk: &Path) {
    let contents = std::fs::read(chunk).unwrap();
    let supply = |pipe: OwnedFd| assert_eq!(rustix::io::write(pipe, &contents), Ok(contents.len()));
    replace_with_fifo(chunk);
    let mut restore = node.command(&["backup", "restore", dir]).stderr(Stdio::piped()).spawn().unwrap();
    // The first read verifies the backup.
    supply(await_reader(&mut restore, chunk));
    let first_vm = |node: &Node| Some(node.read("vms/list").lines().nth(1)?.split_whitespace().next()?.to_owned());
    let id = wait_for_some("the new VM", || first_vm(node));
    let pipe = await_reader(&mut restore, chunk);
    node.kill();
    supply(pipe);
    let output = restore.wait_with_output().unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains(&format!("incomplete VM {id} may remain")), "{output:?}");
    std::fs::remove_file(chunk).unwrap();
    std::fs::write(chunk, &contents).unwrap();

    node.start(&[]);
    assert!(!node.path("vms/web").exists(), "the incomplete VM has no name");
    wait_for("the deletion", || first_vm(node).is_none());
    wait_for("the removal of the partial disk", || !node.data().join("vms").join(&id).exists());
}

/// Starts a backup, which stops in the middle of the disk until the returned pipe is closed: it reads this chunk.
fn stalled_backup(node: &Node, dir: &str, chunk: &Path) -> (Child, OwnedFd) {
    replace_with_fifo(chunk);
    let mut child = node.command(&["backup", "create", "web", dir]).stdout(Stdio::null()).spawn().unwrap();
    let pipe = await_reader(&mut child, chunk);
    (child, pipe)
}

#[test]
fn backups_are_incremental_survive_crashes_and_restore_on_another_cluster() {
    let lab = Lab::new(3);
    let mut nodes = cluster_with_hypervisor("qemu", &lab, 2);
    let [alpha, beta] = &mut nodes[..] else { panic!() };
    let (dir_path, image) = (lab.dir().join("backups"), boot_counter::build(lab.dir()));
    let dir = dir_path.to_str().unwrap();
    let export = |node: &Node, name: &str| {
        std::fs::write(lab.dir().join(name), std::fs::read(node.path("vms/web/disk")).unwrap()).unwrap();
        lab.dir().join(name)
    };
    let has_snapshot = |node: &Node| node.read("vms/web/snapshots/list").contains("backup-");
    let counts = |summary: &str| ["chunks", "fetched"].map(|key| kv::value(summary, key).unwrap().to_owned());
    alpha.blixard(&["image", "import", "counter", image.to_str().unwrap()]);
    alpha.new_object("vms/new", &format!("name=web image=counter memory=128M disk={DISK_MIB}M node=beta")).unwrap();
    // Older releases accepted this.
    alpha.write("vms/web/userdata", "#unchecked\n#cloud-config\na: !b\n").unwrap();
    boot(alpha, 1);
    ctl(alpha, "kill", "stopped");
    let variables = std::fs::read("/usr/share/OVMF/OVMF_VARS_4M.fd").unwrap();
    std::fs::write(alpha.path("vms/web/efivars"), &variables).unwrap();

    // A stopped VM, through another node. Equal chunks are fetched once.
    qemu_io(&disk_file(beta, "web"), &["write -P 1 2M 3M", "write -P 2 599M 4k", "write -P 0 9M 1M"]);
    let (first_disk, first) = (export(alpha, "first.qcow2"), alpha.blixard(&["backup", "create", "web", dir]));
    assert_eq!(counts(&first), ["5", "3"]);
    let first = kv::value(&first, "backup").unwrap();
    let mode = |path: &str| dir_path.join(path).metadata().unwrap().mode() & 0o777;
    assert_eq!([".", "chunks", &format!("manifests/{first}")].map(mode), [0o700, 0o700, 0o600]);

    // A running VM. Its boot counter and one more chunk have changed.
    qemu_io(&disk_file(beta, "web"), &["write -P 3 3M 512"]);
    boot(alpha, 2);
    assert_eq!(counts(&alpha.blixard(&["backup", "create", "web", dir])), ["5", "2"]);
    assert!(!has_snapshot(alpha));

    // The VM's node is killed, and then a client. Neither adds a backup.
    let hash = hex(Sha256::digest(vec![1; 1 << 20]));
    let chunk = chunk_path(&dir_path, &hash);
    let (mut backup, pipe) = stalled_backup(beta, dir, &chunk);
    beta.kill();
    drop(pipe);
    assert!(!backup.wait().unwrap().success());
    beta.start(&[]);
    wait_for("a leader", || alpha.write("vms/web/ctl", "set priority=1\n").is_ok());
    let (mut backup, _pipe) = stalled_backup(beta, dir, &chunk);
    assert!(fails(alpha, &["backup", "create", "web", dir]).contains("it is being backed up"));
    let elsewhere = lab.dir().join("elsewhere");
    assert!(fails(alpha, &["backup", "create", "web", elsewhere.to_str().unwrap()]).contains("it is being backed up"));
    let operation = format!("operations/{}", beta.value("vms/web/status", "operations").unwrap());
    assert_eq!(beta.value(&format!("{operation}/status"), "kind").as_deref(), Some("backup"));
    backup.kill().unwrap();
    backup.wait().unwrap();
    assert_eq!(beta.read(&format!("{operation}/wait")), "failed\n");
    wait_for("the removal of the snapshot", || !has_snapshot(beta));
    assert_eq!(alpha.blixard(&["backup", "list", dir]).lines().count(), 1 + 2);

    // Damage is refused with its name, and the next backup repairs it.
    let mut gamma = Node::new(&lab, 2);
    gamma.hypervisor = "qemu";
    gamma.bootstrap();
    std::fs::remove_file(&chunk).unwrap();
    assert!(fails(&gamma, &["backup", "restore", dir]).contains(&format!("{hash} is missing")));
    std::fs::write(&chunk, zstd::bulk::compress(&vec![9; 1 << 20], 0).unwrap()).unwrap();
    assert!(fails(&gamma, &["backup", "verify", dir]).contains(&format!("{hash} is damaged")));
    let repair = beta.blixard(&["backup", "create", "web", dir]);
    assert_eq!(["fetched", "repaired"].map(|key| kv::value(&repair, key)), [Some("1"); 2]);
    assert!(!has_snapshot(beta));
    assert_eq!(gamma.blixard(&["backup", "verify", dir]).matches(" ok\n").count(), 3);
    ctl(alpha, "kill", "stopped");

    // No node can take this VM's disk, which shows only after the VM and its image have been created.
    assert!(fails(&gamma, &["backup", "restore", dir, "labels=none"]).contains("no VM was created"));
    assert_eq!(gamma.read("vms/list").lines().count(), 1);
    assert!(!gamma.read("images/list").contains("restored-disk"));

    let last_chunk = [vec![2; 4096], vec![0; (1 << 20) - 4096]].concat();
    crash_during_restore(&mut gamma, dir, &chunk_path(&dir_path, &hex(Sha256::digest(last_chunk))));
    gamma.blixard(&["backup", "restore", dir, "--backup", first, "--name", "first"]);
    assert_restored(&gamma, "first", &first_disk);
    gamma.blixard(&["backup", "restore", dir]);
    assert_restored(&gamma, "web", &export(alpha, "second.qcow2"));
    assert_eq!(gamma.read("vms/web/userdata"), "#cloud-config\na: !b\n");
    assert!(std::fs::read(gamma.path("vms/web/efivars")).unwrap() == variables);
    boot(&gamma, 3);
    ctl(&gamma, "kill", "stopped");

    assert!(fails(alpha, &["backup", "restore", dir]).contains("already exists"));
    alpha.blixard(&["backup", "restore", dir, "--backup", first, "--name", "first"]);
    assert_eq!(alpha.value("vms/first/status", "image").as_deref(), Some("counter"));
    beta.read("sync");
    assert_restored(beta, "first", &first_disk);

    // This backup names an image, a pool, a node and a CD-ROM that do not exist.
    gamma.blixard(&["backup", "restore", FORMAT_1]);
    let zeros = ["read -P 0 0 1M", "read -P 0 2M 1M", "read -P 0 512M 1M"];
    qemu_io(&disk_file(&gamma, "old"), &[zeros, ["read -P 1 1M 1M", "read -P 1 3M 1M", "read -P 2 513M 4k"]].concat());
    assert_eq!(gamma.read("vms/old/userdata"), "#!/bin/sh\necho restored\n");
    assert_eq!(std::fs::read(gamma.path("vms/old/efivars")).unwrap().len(), 64);
}
