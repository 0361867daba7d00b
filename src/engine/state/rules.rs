//! The rules number: which commands, attributes and decisions the cluster may use.
//!
//! Each node announces the highest number that it supports as its entry format. The entry that makes the last node
//! support a higher number raises the cluster's, and it never falls. A command names the number that it needs
//! ([`Command::since`]). A decision that changes between releases tests [`State::rules`], so that an old log replays
//! to the decisions that were made when it was written.

use super::apply::Work;
use super::{Command, Event, State, Subject, What};
use crate::text::Refusal;

/// The rules of the first release, and the last ones with positional encodings.
pub const RULES_POSITIONAL: u8 = 16;
/// Named encodings, disk images, cloud-init, published ports and pool services.
pub const RULES_DISK_IMAGES: u8 = 17;

/// True if one of the events is a raise of the rules.
pub fn are_raised_in(events: &[Event]) -> bool {
    events.iter().any(|event| matches!(event.what, What::RulesRaised(_)))
}

impl State {
    /// The rules in force.
    pub fn rules(&self) -> u8 {
        self.rules.unwrap_or(RULES_POSITIONAL)
    }
}

impl Work<'_> {
    /// Raises the rules to the highest number that every node supports.
    pub(super) fn raise_rules(&mut self) {
        let supported = self.state.nodes.values().map(|node| node.entry_format).min();
        if let Some(rules) = supported.filter(|rules| *rules > self.state.rules()) {
            self.state.rules = Some(rules);
            self.event(Subject::Cluster, What::RulesRaised(rules));
        }
    }

    /// Refuses a command that needs newer rules. The first entry of a cluster sets them.
    pub(super) fn check_rules(&self, command: &Command) -> Result<(), Refusal> {
        let (needed, rules) = (command.since(), self.state.rules());
        if needed <= rules || matches!(command, Command::Init { .. }) {
            return Ok(());
        }
        Err(Refusal::again(format!(
            "busy: this command needs rules {needed} and the cluster has rules {rules}: upgrade every node first"
        )))
    }
}
