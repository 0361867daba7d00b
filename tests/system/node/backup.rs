//! Backing up a real node, and restoring a cluster from the backup.

use super::fixture::{Node, simulated};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output, Stdio};

fn restore(file: &Path, data: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_blixard"));
    command.args(["cluster", "restore"]).arg(file).args(["--data", data.to_str().unwrap()]).args(arguments);
    command.stdin(Stdio::null()).output().unwrap()
}

fn output_text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

fn seq(node: &Node) -> u64 {
    node.value("status", "seq").unwrap().parse().unwrap()
}

/// A node with objects of each kind, and its backup.
fn node_with_backup() -> (Node, Vec<u8>) {
    let node = simulated();
    let running = node.new_vm("name=runs image=tiny memory=64M disk=64M").unwrap();
    node.write(&format!("vms/{running}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(running), "running");
    let stopped = node.new_vm("name=stopped image=tiny memory=64M").unwrap();
    node.write(&format!("vms/{stopped}/ctl"), "start\n").unwrap();
    assert_eq!(node.wait(stopped), "running");
    node.write(&format!("vms/{stopped}/ctl"), "kill\n").unwrap();
    assert_eq!(node.wait(stopped), "stopped");
    node.new_vm("name=never image=tiny").unwrap();
    node.write("users/new", "name=ann role=operator uid=1001\n").unwrap();
    node.write("ipam/new", "name=lab network=10.50.0.0/24\n").unwrap();
    node.write("jobs/new", "cmd=true count=1\ncmd=true at=1h\ncmd=true after=3").unwrap();
    assert_eq!(node.read("jobs/1/wait"), "succeeded\n");
    let backup = node.shell("sh", "cat backup");
    assert!(backup.status.success(), "{}", output_text(&backup));
    (node, backup.stdout)
}

#[test]
fn cluster_is_restored_from_a_backup() {
    let (mut old, backup) = node_with_backup();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("backup");
    std::fs::write(&file, backup).unwrap();
    let checked = restore(&file, &dir.path().join("nothing"), &["--check"]);
    assert!(
        checked.status.success() && output_text(&checked).contains("3 VMs, 1 nodes, 2 users"),
        "{}",
        output_text(&checked)
    );
    let (old_seq, ip) = (seq(&old), old.value("vms/runs/status", "ip").unwrap());
    old.stop();
    let limits = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/node/small.toml");
    let (limits, images) = (limits.to_str().unwrap(), super::fixture::images());
    let mut new =
        Node::unstarted(&["--hypervisor", "simulated", "--images", images.to_str().unwrap(), "--config", limits]);
    // The old CA key may be compromised, so leftover CA files are not reused.
    let key = |data: &Path| std::fs::read(data.join("ca/ca.key")).unwrap();
    std::fs::create_dir_all(new.data().join("ca")).unwrap();
    for file in ["ca.key", "ca.pem", "issued"] {
        std::fs::copy(old.data().join("ca").join(file), new.data().join("ca").join(file)).unwrap();
    }
    let done = restore(&file, &new.data(), &["--node", "omega", "--advertise", "localhost!5699"]);
    assert!(done.status.success(), "{}", output_text(&done));
    assert_ne!(key(&new.data()), key(&old.data()));
    assert!(
        output_text(&done).contains("restored cluster 'lab'") && output_text(&done).contains("uid 0"),
        "{}",
        output_text(&done)
    );
    assert_eq!(std::fs::metadata(new.data()).unwrap().permissions().mode() & 0o777, 0o700);
    new.start();
    assert!(seq(&new) > old_seq, "sequence numbers continue");
    let nodes = new.read("nodes/list");
    assert!(nodes.lines().count() == 2 && nodes.contains("omega"), "{nodes}");
    assert_eq!(new.value("vms/runs/status", "state").unwrap(), "failed");
    assert!(
        new.value("vms/runs/status", "error").unwrap().contains("its disk is missing"),
        "{}",
        new.read("vms/runs/status")
    );
    assert_eq!(new.value("vms/runs/status", "ip").unwrap(), ip);
    assert_eq!(new.value("vms/stopped/status", "state").unwrap(), "stopped");
    assert_eq!(new.value("vms/never/status", "state").unwrap(), "defined");
    assert!(new.read("users/list").contains("ann") && new.read("ipam/list").contains("lab"));
    for file in ["jobs/1/out", "jobs/1/get", "jobs/2/out", "jobs/2/get"] {
        assert_eq!(std::fs::read(new.mount().join(file)).unwrap_err().kind(), std::io::ErrorKind::NotFound, "{file}");
    }
    new.write("jobs/3/ctl", "retry dependents=yes").unwrap();
    assert_ne!(new.read("jobs/4/state"), "cancelled\n");
    assert_eq!(new.new_vm("image=tiny").unwrap(), 4, "ids are never reused");
    new.write("vms/runs/ctl", "start\n").unwrap();
    assert_eq!(new.wait(1), "failed");
    new.write("vms/runs/ctl", "blank-disk\nstart\n").unwrap();
    assert_eq!(new.wait(1), "running");
    // The restored cluster works normally: it restarts and can be backed up.
    new.stop();
    new.start();
    assert_eq!(new.value("vms/4/status", "state").unwrap(), "defined");
    let again = new.shell("sh", "cat backup > /dev/null; blixard cluster invite");
    assert!(again.status.success() && output_text(&again).starts_with("blixard1."), "{}", output_text(&again));
    assert!(String::from_utf8_lossy(&again.stderr).contains("voter"), "a second voter: {}", output_text(&again));
    new.stop();
}

#[test]
fn a_restore_says_that_shared_disks_are_the_originals() {
    let dir = tempfile::tempdir().unwrap();
    let [shared, config, file] = ["shared", "config", "backup"].map(|name| dir.path().join(name));
    std::fs::create_dir(&shared).unwrap();
    std::fs::write(&config, format!("storage.shared = {shared:?}\n")).unwrap();
    let node = Node::with_args(&["--hypervisor", "simulated", "--config", config.to_str().unwrap()]);
    for (storage, is_announced) in [("local", false), ("shared", true)] {
        node.write("volumes/new", &format!("name=on-{storage} size=1M storage={storage}\n")).unwrap();
        std::fs::write(&file, node.shell("sh", "cat backup").stdout).unwrap();
        let done = restore(&file, &dir.path().join(format!("data-{storage}")), &[]);
        assert!(done.status.success(), "{}", output_text(&done));
        let has_warning = String::from_utf8_lossy(&done.stderr).contains("volumes: 1) are the originals");
        assert_eq!(has_warning, is_announced, "{}", output_text(&done));
    }
}

#[test]
fn failed_restore_leaves_nothing() {
    let (mut node, backup) = node_with_backup();
    let dir = tempfile::tempdir().unwrap();
    let (file, data) = (dir.path().join("backup"), dir.path().join("data"));
    let refused = |bytes: &[u8], reason: &str| {
        std::fs::write(&file, bytes).unwrap();
        let output = restore(&file, &data, &[]);
        assert!(
            !output.status.success() && output_text(&output).contains(reason),
            "{reason}: {}",
            output_text(&output)
        );
        assert!(!data.exists(), "{reason}");
    };
    let mut altered = backup.clone();
    altered[backup.len() / 2] ^= 1;
    refused(&altered, "damaged");
    refused(&backup[..backup.len() - 100], "damaged");
    refused(b"something else", "not a blixard backup");
    std::fs::write(&file, &backup).unwrap();
    for (arguments, reason) in [(["--node", "No Name"], "invalid"), (["--advertise", "*"], "invalid address")] {
        let output = restore(&file, &data, &arguments);
        assert!(!output.status.success() && output_text(&output).contains(reason), "{}", output_text(&output));
        assert!(!data.exists(), "{reason}");
    }
    node.stop();
    let output = restore(&file, &node.data(), &[]);
    assert!(!output.status.success() && output_text(&output).contains("already"), "{}", output_text(&output));
    node.start();
    assert_eq!(node.value("vms/runs/status", "name").unwrap(), "runs", "the existing data is unchanged");
    node.stop();
}

#[test]
fn endless_junk_is_refused_within_little_memory() {
    for check in ["$0 cluster restore --check /dev/zero", "yes | $0 cluster restore --check /dev/stdin"] {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("ulimit -d 524288; {check}"), env!("CARGO_BIN_EXE_blixard")]);
        let output = shell.output().unwrap();
        assert!(output.status.code() == Some(1) && output_text(&output).contains("not a"), "{output:?}");
    }
}
