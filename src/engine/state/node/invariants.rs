//! Invariants of nodes.

use crate::support::check::check_all;
use crate::support::index::changed;
use crate::{Nodes, State};
use std::collections::BTreeSet;

pub(crate) fn check_nodes(state: &State, before: &State) -> Result<(), String> {
    for (key, node) in changed(&state.nodes.all, &before.nodes.all) {
        check_all(
            &[(node.history.is_well_formed(state.seq) && node.changed_seq <= state.seq, "its history is well-formed")],
            || format!("node {key}"),
        )?;
    }
    for (key, node) in &state.nodes.all {
        let submitted = state.nodes.submitters.contains_key(key);
        let invariants = [
            (*key == node.id && submitted, "its key is its id, and it has submitted an entry"),
            (
                !node.up || !node.host_boot.is_empty() || node.lease.counter > 0,
                "a node that is up has reported its boot id or renewed its lease",
            ),
            (
                key.0 <= state.nodes.last_id && node.raft.0 <= state.nodes.last_raft,
                "its node id and Raft id have been allocated",
            ),
            (state.nodes.by_raft_id(node.raft).is_some_and(|one| one.id == *key), "its Raft id is unique"),
        ];
        check_all(&invariants, || format!("node {key}"))?;
    }
    Ok(())
}

pub(crate) fn check_node_indexes(nodes: &Nodes) -> Result<(), String> {
    let names: BTreeSet<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
    let draining = nodes.iter().filter(|node| node.schedule.is_draining()).map(|node| node.id);
    let invariants = [
        (names.len() == nodes.all.len(), "node names are unique"),
        (nodes.timestamps.keys().eq(nodes.all.keys()), "each node has a timestamp"),
        (nodes.draining().eq(draining), "the index of draining nodes matches"),
    ];
    check_all(&invariants, || "nodes".to_owned())
}
