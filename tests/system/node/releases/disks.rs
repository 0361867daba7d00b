//! The fixture `disks-23`, whose disks, snapshots and backups hold data that a real guest wrote.

use super::{BLIXARD, node_at, node_from};
use crate::node::fixture::Node;
use crate::node::http::run;
use crate::support::releases;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

/// The time of the fixture's last log entry.
const RECORDED: &str = "2026-12-27T07:52:30Z";

fn fixture(file: &str) -> PathBuf {
    releases::directory().join("disks-23").join(file)
}

fn fixture_text(file: &str) -> String {
    std::fs::read_to_string(fixture(file)).unwrap()
}

#[test]
fn data_dir_keeps_its_disks_snapshots_image_secret_state_and_history() {
    let mut node = node_from("disks-23", RECORDED);
    releases::unpack(&fixture("vm-backups.tar.zst"), node.dir());
    node.start();
    check_replicated_data(&node);
    assert_eq!(run(&node, fixture_text("token").trim(), "get /tree/me | grep '^user '"), "user ann\n");
    assert_eq!(run(&node, "", "blixard backup restore ../vm-backups --name restored publish= 2> /dev/null"), "4\n");

    let recorded = fixture_text("disks.sha256");
    let lines = recorded.lines().map(|line| line.split_once(' ').unwrap());
    let mut hashes: BTreeMap<_, _> = lines.map(|(hash, path)| (path, hash)).collect();
    hashes.insert("images/golden/data", hashes["vms/db/snapshots/two/disk"]);
    hashes.insert("vms/restored/disk", hashes["vms/db/disk"]);
    for (path, hash) in hashes {
        let script = format!("cat {path} > ../qcow2 && cd .. && qemu-img convert -f qcow2 qcow2 raw && sha256sum raw");
        assert_eq!(run(&node, "", &script), format!("{hash}  raw\n"), "{path}");
    }
    node.stop();
}

#[test]
fn backup_and_key_restore_the_secret_state_and_history() {
    let mut node = node_at(RECORDED.parse().unwrap(), &["--http", "127.0.0.1:0"]);
    let mut restore = Command::new(BLIXARD);
    restore.args(["cluster", "restore"]).arg(fixture("backup")).arg("--key").arg(fixture("key"));
    restore.arg("--data").arg(node.data()).args(["--node", "n1"]);
    let output = restore.envs(node.environment.clone()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    node.start();
    check_replicated_data(&node);
    node.stop();
}

fn check_replicated_data(node: &Node) {
    let state = fixture_text("state");
    for (script, expected) in [
        ("cat tofu/prod/state", state.as_str()),
        ("cat tofu/prod/history/1/state", &state.replace("\"serial\":2", "\"serial\":1")),
        // The job was deleted, so only the history has it.
        ("blixard sql --csv 'select id, state, command from jobs'", "id,state,command\n1,failed,exit 3\n"),
        ("blixard sql --csv 'select name from vm_runs order by ended'", "name\ndb\nlayered\n"),
        ("cat jobs/$(blixard new jobs 'cmd=echo $WORD' secret=WORD:word in=none)/out", "fixture-value\n"),
    ] {
        assert_eq!(run(node, "", script), expected, "{script}");
    }
}
