//! Raises the rules at the end of an upgrade, and refuses newer commands until then.

use super::transaction::Transaction;
use crate::archive::emit::switch_history;
use crate::format::encoding::ENTRY_FORMAT;
use crate::vm::upgrade::adopt_volume_rules;
use crate::{Command, EventKind, Subject};
use blixard_text::Refusal;

/// Raises the rules to the highest number that every node supports.
pub(crate) fn raise_rules(tx: &mut Transaction<'_>) {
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

/// Refuses a command that needs newer rules. The first entry of a cluster sets them.
pub(crate) fn check_rules(tx: &Transaction<'_>, command: &Command) -> Result<(), Refusal> {
    let rules = tx.rules().number();
    // `since` visits every attribute, which an upgraded cluster is spared.
    if rules >= ENTRY_FORMAT || command.since() <= rules || matches!(command, Command::Init { .. }) {
        return Ok(());
    }
    let needed = command.since();
    Err(Refusal::again(format!(
        "busy: this command needs rules {needed} and the cluster has rules {rules}: upgrade every node first"
    )))
}
