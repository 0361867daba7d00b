//! Reads on several nodes give current results, or fail.

use super::lab::{Lab, cluster};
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
