//! Full state comparison between nodes. `state-hash` is not enough: it covers only the apply results, and is copied
//! with a snapshot.

use super::lab::{Lab, Node};
use crate::support::wait::wait_for;
use std::collections::BTreeSet;

/// Asserts that every node's state satisfies all invariants and is byte-identical. Uses backups, which each node makes
/// from its own state.
pub fn check_states(lab: &Lab, nodes: &[Node]) {
    let (file, mut backups) = (lab.dir().join("backup"), Vec::<Vec<u8>>::new());
    // Lease renewals keep advancing the log, so it may take several tries to get backups at the same entry.
    wait_for("backups at the same entry", || {
        backups = nodes.iter().map(|node| std::fs::read(node.path("backup")).unwrap()).collect();
        let mut found = BTreeSet::new();
        for (node, backup) in nodes.iter().zip(&backups) {
            std::fs::write(&file, backup).unwrap();
            let output = node.blixard(&["restore", file.to_str().unwrap(), "--check"]);
            assert!(output.contains("a complete backup of cluster 'lab' at entry "), "{output}");
            found.insert(output);
        }
        found.len() == 1
    });
    assert!(backups.iter().all(|backup| *backup == backups[0]), "the nodes' states differ");
}
