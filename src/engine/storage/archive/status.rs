//! The archive's status, as `nodes/NAME/status`, the node's health and `/metrics` show it.

use blixard_text::Refusal;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveStatus {
    /// The last entry that the store has durably. It does not advance for entries without records.
    pub position: u64,
    /// The store's size on disk.
    pub bytes: u64,
    /// The approximate size of the records that wait to be written.
    pub pending_bytes: u64,
    /// The copies that have been installed since the daemon started.
    pub copies_installed: u64,
    pub condition: ArchiveCondition,
}

/// Each fault has its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ArchiveCondition {
    Ok,
    /// The store cannot be written for now, usually because the disk is full. No records are lost.
    Stalled(String),
    /// The store is intact, but lacks records that the log no longer has.
    Behind(String),
    Damaged(String),
}

impl ArchiveCondition {
    pub fn keyword(&self) -> &'static str {
        match self {
            ArchiveCondition::Ok => "ok",
            ArchiveCondition::Stalled(_) => "stalled",
            ArchiveCondition::Behind(_) => "behind",
            ArchiveCondition::Damaged(_) => "damaged",
        }
    }

    /// A sentence about the fault, if there is one.
    pub fn fault(&self) -> Option<String> {
        match self {
            ArchiveCondition::Ok => None,
            ArchiveCondition::Stalled(reason) => Some(format!("the history database is unavailable: {reason}")),
            ArchiveCondition::Behind(reason) => Some(format!("the history database is incomplete: {reason}")),
            ArchiveCondition::Damaged(reason) => Some(format!("the history database is damaged: {reason}")),
        }
    }

    /// The error for a request that cannot be served in this condition.
    pub(super) fn refusal(&self) -> Refusal {
        let fault = self.fault().unwrap_or_else(|| "the history database is catching up".to_owned());
        match self {
            ArchiveCondition::Damaged(_) => Refusal::fault(format!("invalid data on this node's disk: {fault}")),
            _ => Refusal::again(format!("busy: {fault}; try again, or use another node")),
        }
    }
}
