//! Reads on several nodes give current results, or fail.

use super::lab::{Lab, cluster};
use crate::support::wait::wait_for;
use std::fs;

/// The cluster's time advances only when a majority of the voters have written, so it is behind most of these writes.
#[test]
fn a_file_is_never_older_than_a_copy_of_its_former_contents() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let id = nodes[0].new_object("vms/new", "image=tiny").unwrap();
    let files = [format!("vms/{id}/spec"), format!("vms/{id}/status"), format!("vms/{id}"), "vms/json".to_owned()];
    let modified = |path| fs::metadata(path).unwrap().modified().unwrap();
    for round in 0..5 {
        let copy = lab.dir().join("copy");
        fs::write(&copy, nodes[0].read(&files[0])).unwrap();
        nodes[0].write(&format!("vms/{id}/ctl"), &format!("set note=n{round}\n")).unwrap();
        for node in &nodes {
            node.read("sync");
            for file in &files {
                // The tree's times are whole milliseconds.
                let changed = modified(node.path(file)) + std::time::Duration::from_millis(1);
                assert!(changed > modified(copy.clone()), "{file} on node {}", node.index);
            }
        }
    }
}

#[test]
fn a_query_passes_over_a_node_that_is_cut_off_or_else_fails() {
    let lab = Lab::new(3);
    let nodes = cluster(&lab, 3);
    let [cut_off, other, _] = &nodes[..] else { panic!() };
    cut_off.new_object("vms/new", "name=old image=tiny").unwrap();
    lab.partition(&[0]);
    wait_for("the node to notice", || cut_off.value("me", "stale").is_some());
    wait_for("a write", || other.new_object("vms/new", "name=young image=tiny id=young").is_ok());

    let query = |line: &str| {
        let output = cut_off.command(&Vec::from_iter(line.split(' '))).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap())
    };
    assert_eq!(query("list -q"), (1, "old\n".to_owned()));
    for line in ["show old", "volume list", "jobs", "export", "risks", "snapshot list old", "backup list"] {
        assert_eq!(query(line).0, 1, "{line}");
    }
    assert_eq!(query("status").0, 0);
    let socket = cut_off.data().join("sock");
    let list_at =
        |next: &std::path::Path| query(&format!("list -q --at=unix!{},unix!{}", socket.display(), next.display()));
    assert_eq!(list_at(&other.data().join("sock")), (0, "old\nyoung\n".to_owned()));
    assert_eq!(list_at(&lab.dir().join("absent")), (1, "old\n".to_owned()));

    lab.heal();
    wait_for("the node to return", || query("list -q") == (0, "old\nyoung\n".to_owned()));
}
