//! Raises the rules at the end of an upgrade.

use crate::archive::emit::switch_history;
use crate::transaction::Transaction;
use crate::vm::upgrade::adopt_volume_rules;
use crate::{EventKind, Subject};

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
