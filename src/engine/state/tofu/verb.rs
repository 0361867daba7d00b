//! The commands of workspaces, and their text in the audit trail.

use super::{StateSummary, WorkspaceChanges};
use crate::rules::{RULES_HISTORY, RULES_VOLUMES};
use crate::secret::WrappedKey;
use crate::support::keyword_enum::words;
use blixard_text::attrs::quote;
use blixard_util::added;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A change to a workspace. The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TofuVerb {
    Create(WorkspaceChanges),
    Set(WorkspaceChanges),
    /// Removes the workspace with all its versions.
    Remove,
    /// Takes or renews the lock. `info` is the client's LockInfo.
    Lock {
        id: String,
        info: Bytes,
    },
    Unlock {
        id: String,
    },
    /// Ends the lock, whatever its id.
    ForceUnlock,
    /// Suspends a check until the next version is added.
    Accept(AcceptedChange),
    /// Adds a part, other than the last, to an upload. Part 0 starts the upload, and the others follow in order.
    Append {
        upload: u64,
        index: u32,
        part: Bytes,
    },
    /// Drops an upload, as its writer must after a refusal.
    Abort {
        upload: u64,
    },
    /// Adds a version. The reply is its number, or `Unchanged` if the current version has the same content.
    Write(Box<StateWrite>),
    /// Leaves the workspace without a state. Its versions are kept.
    DeleteState,
    /// Replaces a version's data key with one that the current cluster key wraps. Submitted by an agent.
    Rewrap {
        version: u64,
        data_key: WrappedKey,
    },
    /// The submitting node's copy of a version failed verification. Submitted by an agent.
    Damaged {
        version: u64,
    },
    /// `DeleteState` by the holder of this lock.
    DeleteLocked {
        lock: String,
    },
}

words!(
    /// A change that a write is normally refused for.
    AcceptedChange: "change" {
        /// Another lineage, with any serial.
        Lineage = "lineage",
        /// A serial that does not increase.
        Serial = "serial",
    }
);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateWrite {
    pub intent: WriteIntent,
    pub summary: StateSummary,
    /// Wrapped by the current cluster key.
    pub data_key: WrappedKey,
    /// The random number that names the upload of the earlier parts, if there are any.
    pub upload: u64,
    /// The number of parts, including the last.
    pub parts: u32,
    pub last_part: Bytes,
}

/// The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum WriteIntent {
    /// A client's new state, with the id of the lock that it holds.
    Update { lock: Option<String> },
    /// The content of version `of`. `replaces` is the current version as the submitter saw it.
    Rollback {
        of: u64,
        replaces: Option<u64>,
        #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
        lock: Option<String>,
    },
}

impl TofuVerb {
    /// The oldest rules that have it.
    pub(crate) fn since(&self) -> u8 {
        match self {
            TofuVerb::Create(changes) | TofuVerb::Set(changes) => changes.since(),
            TofuVerb::Write(write) if matches!(write.intent, WriteIntent::Rollback { lock: Some(_), .. }) => {
                RULES_VOLUMES
            }
            TofuVerb::DeleteLocked { .. } => RULES_VOLUMES,
            TofuVerb::Remove | TofuVerb::Accept(_) | TofuVerb::DeleteState => RULES_HISTORY,
            TofuVerb::Lock { .. } | TofuVerb::Unlock { .. } | TofuVerb::ForceUnlock => RULES_HISTORY,
            TofuVerb::Append { .. } | TofuVerb::Abort { .. } | TofuVerb::Write(_) => RULES_HISTORY,
            TofuVerb::Rewrap { .. } | TofuVerb::Damaged { .. } => RULES_HISTORY,
        }
    }

    /// Whether users may submit it on a full disk.
    pub(crate) fn frees_resources(&self) -> bool {
        matches!(self, TofuVerb::Remove | TofuVerb::Unlock { .. } | TofuVerb::ForceUnlock | TofuVerb::Abort { .. })
            || matches!(self, TofuVerb::Set(changes) if changes.is_retention_only())
    }
}

/// All users can read the audit trail, so it has neither content nor hashes.
impl fmt::Display for TofuVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TofuVerb::Create(changes) => write!(f, "create{changes}"),
            TofuVerb::Set(changes) => write!(f, "set{changes}"),
            TofuVerb::Remove => f.write_str("remove"),
            TofuVerb::Lock { id, .. } => write!(f, "lock lock={}", quote(id)),
            TofuVerb::Unlock { id } => write!(f, "unlock lock={}", quote(id)),
            TofuVerb::ForceUnlock => f.write_str("force-unlock"),
            TofuVerb::Accept(change) => write!(f, "accept change={change}"),
            TofuVerb::Append { index, .. } => write!(f, "state append part={index}"),
            TofuVerb::Abort { .. } => f.write_str("state abort"),
            TofuVerb::Write(write) => {
                match &write.intent {
                    WriteIntent::Update { lock: None } => f.write_str("state write")?,
                    WriteIntent::Update { lock: Some(id) } => write!(f, "state write lock={}", quote(id))?,
                    WriteIntent::Rollback { of, .. } => write!(f, "state rollback of={of}")?,
                }
                write!(f, " serial={} lineage={}", write.summary.serial, quote(&write.summary.lineage))
            }
            TofuVerb::DeleteState => f.write_str("state delete"),
            TofuVerb::DeleteLocked { lock } => write!(f, "state delete lock={}", quote(lock)),
            TofuVerb::Rewrap { version, data_key } => write!(f, "rewrap version={version} key={}", data_key.key_id),
            TofuVerb::Damaged { version } => write!(f, "damaged version={version}"),
        }
    }
}
