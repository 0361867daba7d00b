//! Log entries. An entry is one transaction of commands, timestamped by its submitter.

use crate::{Command, NodeId};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};

/// Identifies an entry permanently, so that an entry appended twice takes effect only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    /// The node that submitted it.
    pub node: NodeId,
    /// Counts the runs of that node's daemon. The first entry of a new run invalidates entries of earlier runs.
    pub boot: u64,
    /// Counts from 1 within the run. An entry is admitted only if this exceeds the last applied value.
    pub n: u64,
}

/// `NODE.BOOT.N`, as shown in `/log` and in errors about an unknown outcome.
impl std::fmt::Display for EntryId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}.{}", self.node, self.boot, self.n)
    }
}

/// The principal on whose behalf an entry is submitted.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Principal {
    /// A user, by name. Unknown users are called `none`.
    User(String),
    /// The submitting node's agent, which sends reports.
    Agent,
}

/// One transaction: either all of its commands take effect or none does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub id: EntryId,
    /// The time on the submitter's hybrid clock.
    pub at: HybridTime,
    pub by: Principal,
    /// At most [`Entry::COMMANDS_MAX`] commands, applied in order. An empty list is an abort record: the submitter has
    /// given up on the entry with this ID, which must not take effect later.
    pub commands: Vec<Command>,
}

impl Entry {
    /// The most commands in one transaction: the number of shortest commands (`stop\n`) in a 64 KiB write, rounded up.
    pub const COMMANDS_MAX: usize = 16_384;
}

/// The result of one successful command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The command took effect.
    Done,
    /// The command had nothing to change.
    Unchanged,
    /// The new object's ID.
    Created(u64),
}

/// The result of applying an entry.
pub type Outcome = Result<Vec<Reply>, Refusal>;

/// What applying an entry gives, besides the next state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Effects {
    pub outcome: Outcome,
    pub events: Vec<crate::Event>,
    pub archive: Vec<crate::ArchiveRecord>,
}

impl Effects {
    pub(crate) fn refused(refusal: Refusal) -> Effects {
        Effects { outcome: Err(refusal), events: Vec::new(), archive: Vec::new() }
    }
}
