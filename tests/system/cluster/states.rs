//! Whether nodes have the same state. `state-hash` does not show all of it: that is over what was decided, and comes along with a snapshot.

use super::lab::{Lab, Node, wait_for};
use std::collections::BTreeSet;

/// What each node has is whole, with every invariant of the state, and the same to the last byte: a backup is made of a node's own state.
pub fn check_states(lab: &Lab, nodes: &[Node]) {
    let (file, mut backups) = (lab.dir().join("backup"), Vec::<Vec<u8>>::new());
    // Leases are renewed meanwhile: it may take some tries until all are of one entry.
    wait_for("backups of one entry", || {
        backups = nodes.iter().map(|node| std::fs::read(node.path("backup")).unwrap()).collect();
        let mut found = BTreeSet::new();
        for (node, backup) in nodes.iter().zip(&backups) {
            std::fs::write(&file, backup).unwrap();
            let output = node.blixard(&["restore", file.to_str().unwrap(), "--check"]);
            assert!(output.contains("a whole backup of cluster 'lab' at entry "), "{output}");
            found.insert(output);
        }
        found.len() == 1
    });
    assert!(backups.iter().all(|backup| *backup == backups[0]), "they have come to different states");
}
