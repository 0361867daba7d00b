//! Flipped bits in the log and the audit trail of a single node.

use super::fixture::{Node, simulated};
use crate::support::wait::wait_for;
use std::os::unix::fs::FileExt;

/// Changes the first letter of the first occurrence of `text` in a file of the data directory.
fn flip(node: &Node, file: &str, text: &str) {
    let path = node.data().join(file);
    let bytes = std::fs::read(&path).unwrap();
    let offset = bytes.windows(text.len()).position(|window| window == text.as_bytes()).unwrap();
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.write_all_at(&[bytes[offset] ^ 1], offset as u64).unwrap();
}

/// A node with 30 VMs, and snapshots after the 16th and the 26th.
fn thirty_vms() -> Node {
    let node = simulated();
    for number in 1..=30 {
        node.new_vm(&format!("name=web{number:02} image=tiny")).unwrap();
        if [16, 26].contains(&number) {
            let written = || node.log_text().matches("snapshot written").count();
            let before = written();
            node.write("ctl", "snapshot\n").unwrap();
            wait_for("the snapshot", || written() > before);
        }
    }
    node
}

#[test]
fn only_damage_after_the_snapshot_loses_vms() {
    let vms = |node: &Node| node.read("vms/list").matches("web").count();
    let mut node = thirty_vms();
    node.kill();
    flip(&node, "log/raft/0000000000000001.log", "web08");
    node.start();
    assert_eq!(vms(&node), 30);
    assert!(node.read("log").contains("web30"));
    node.kill();
    flip(&node, "log/raft/0000000000000001.log", "web29");
    assert!(!node.command().status().unwrap().success());
    let mut restore = std::process::Command::new(env!("CARGO_BIN_EXE_blixard"));
    let check = restore.args(["cluster", "restore", "--check", "--accept-loss"]).arg(node.data()).output().unwrap();
    assert!(String::from_utf8_lossy(&check.stderr).contains("are dropped"), "{check:?}");
    node.start();
    assert_eq!(vms(&node), 28);
}

#[test]
fn a_damaged_audit_line_is_marked_or_rewritten_from_the_log() {
    let mut node = thirty_vms();
    let before = node.read("log");
    let line_of = |name: &str| before.lines().find(|line| line.contains(name)).unwrap();
    let check = |node: &Node, damaged: &[&str]| {
        let log = node.read("log");
        for (served, original) in log.lines().zip(before.lines()) {
            let seq = original.split(' ').next().unwrap();
            match damaged.iter().any(|name| line_of(name) == original) {
                true => assert!(served.starts_with("# damaged") && served.contains(&format!("{seq} ")), "{served}"),
                false => assert_eq!(served, original),
            }
        }
        assert!(log.lines().count() >= before.lines().count());
    };
    for name in ["web08", "web28"] {
        flip(&node, "audit/00000000000000000001.log", name);
    }
    check(&node, &["web08", "web28"]);
    node.kill();
    node.start();
    check(&node, &["web08"]);
}
