//! Raises the rules at the end of an upgrade.

use crate::archive::emit::switch_history;
use crate::transaction::Transaction;
use crate::vm::upgrade::adopt_volume_rules;
use crate::{EventKind, NodeId, Reply, Subject};
use blixard_text::Refusal;

/// Raises the rules to the highest number that every node supports.
pub(super) fn raise_rules(tx: &mut Transaction<'_>) {
    let supported = tx.state.nodes.iter().map(|node| node.entry_format).min();
    if let Some(rules) = supported.filter(|rules| *rules > tx.rules().number()) {
        let tracked_contents = tx.rules().tracks_disk_contents();
        tx.state.rules = Some(rules);
        if tx.rules().tracks_disk_contents() && !tracked_contents {
            adopt_volume_rules(tx);
        }
        switch_history(tx);
        tx.cx.event(Subject::Cluster, EventKind::RulesRaised(rules));
    }
}

/// Raises the rules without the nodes that have not announced them. Such a node reads no further entry until it is
/// upgraded, so it is recorded as supporting them.
pub(crate) fn force_rules(tx: &mut Transaction<'_>, rules: u8) -> Result<Reply, Refusal> {
    let behind: Vec<NodeId> =
        tx.state.nodes.iter().filter(|node| node.entry_format < rules).map(|node| node.id).collect();
    if behind.is_empty() {
        return Ok(Reply::Unchanged);
    }
    for id in behind {
        tx.state.nodes.change(tx.cx, id, EventKind::Set, |node| node.entry_format = rules)?;
    }
    raise_rules(tx);
    Ok(Reply::Done)
}
