//! Changes of `ssh-key=` after the first boot, which cloud-init ignores. The VM's node makes them in the guest, and
//! repeats them at every boot, because a revert may have undone them.

use super::VmTransition;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::{ActualState, Boot, EventKind, VmDraft};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The most removed keys that are remembered.
const REMOVED_MAX: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshKeyChanges {
    /// Counts the changes from 1.
    pub round: u32,
    /// The keys that the spec no longer has, newest first.
    pub removed: Vec<String>,
    /// The result of this round, once it is known: an error, or empty.
    pub(crate) outcome: Option<Arc<str>>,
}

impl SshKeyChanges {
    pub fn status(&self) -> String {
        match self.outcome.as_deref() {
            None => "pending".to_owned(),
            Some("") => "applied".to_owned(),
            Some(error) => format!("failed: {error}"),
        }
    }
}

impl VmDraft {
    pub(crate) fn track_ssh_keys(&mut self, before: &[String]) {
        if before == self.spec.ssh_keys || self.power.actual == ActualState::Defined {
            return;
        }
        let earlier = self.boot.ssh_key_changes.take().unwrap_or_default();
        let removed = before.iter().chain(&earlier.removed).filter(|key| !self.spec.ssh_keys.contains(key));
        let removed = removed.take(REMOVED_MAX).cloned().collect();
        self.boot.ssh_key_changes =
            Some(Arc::new(SshKeyChanges { round: earlier.round.wrapping_add(1), removed, outcome: None }));
    }
}

impl Boot {
    pub(super) fn ssh_keys_reported(&mut self, round: u32, error: &str) -> VmTransition {
        let outcome = Some(truncate_message(error, ERROR_BYTES_MAX));
        match &mut self.ssh_key_changes {
            Some(changes) if changes.round == round && changes.outcome != outcome => {
                Arc::make_mut(changes).outcome = outcome;
                VmTransition::Changed(EventKind::Set)
            }
            _ => VmTransition::Unchanged,
        }
    }
}
