//! Webhooks: their settings, and the spool of messages that each has yet to deliver.
//!
//! `apply` appends each event to the spools of the hooks that match it. A spool is therefore as durable as the log, and
//! any node can take over the sending. The sender reports its progress with [`HookVerb::Delivered`].
//!
//! ```text
//!   event ──▶ spool ──── delivered ────▶ gone
//!     │        │  ▲
//!     │        │  └── retry ──┐
//!     │        └── rejected ─▶ dead ── the list is full ──▶ dropped
//!     └── the spool is full ──▶ dropped, and counted in a gap message
//! ```

pub(super) mod apply;
pub(super) mod invariants;
mod message;
pub mod pattern;
mod spec;
mod spool;
pub(super) mod table;

pub use message::{Content, Gap, Message};
pub use spec::{HookChanges, HookFormat, HookSpec, MAILTO, TIMEOUT_MS_DEFAULT};
pub use spool::{DEAD_MAX, DeadMessage, SPOOL_MAX, SPOOL_RESERVED, SPOOLS_MAX, Spool};
pub use table::HookBlock;

use super::HookId;
use blixard_text::attrs::quote;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    pub id: HookId,
    /// Unique among hooks.
    pub name: Option<String>,
    pub owner: Arc<str>,
    pub spec: Arc<HookSpec>,
    /// A paused hook spools its events and sends nothing.
    pub paused: bool,
    /// Counts the user's verbs. The sender forgets its backoff when this changes.
    pub epoch: u64,
    pub spool: Spool,
    /// The latest failure, until a delivery succeeds.
    pub failure: Option<Failure>,
    pub changed: HybridTime,
    /// The entry that last changed it, apart from spooling an event.
    pub changed_seq: u64,
}

impl Hook {
    /// The number of messages that wait for delivery.
    pub fn backlog(&self) -> usize {
        self.spool.backlog()
    }

    /// The number of messages in the dead list.
    pub fn dead_count(&self) -> usize {
        self.spool.dead().len()
    }

    /// True if a delivery has failed, and none has ever succeeded. Its address is then probably wrong or forbidden.
    pub fn has_only_failed(&self) -> bool {
        self.failure.is_some() && self.spool.delivered() == 0
    }

    /// `active`, `failing` or `paused`.
    pub fn state_name(&self) -> &'static str {
        match (self.paused, &self.failure) {
            (true, _) => "paused",
            (false, Some(_)) => "failing",
            (false, None) => "active",
        }
    }
}

/// A failed delivery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The message's position in the spool.
    pub position: u64,
    /// It may name the receiver, so it is as private as the URL.
    pub error: String,
    pub is_breaker_open: bool,
}

/// The consequence of a failed delivery. The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureAction {
    /// The message is sent again.
    Retry,
    /// The message moves to the dead list.
    GiveUp,
    /// The hook is paused, because the receiver wants no more messages.
    Pause,
}

/// A change to a hook. The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HookVerb {
    Set(HookChanges),
    /// Spools a test message.
    Test,
    /// Spools the dead messages again, and ends the current backoff.
    Retry,
    Pause,
    Resume,
    /// Discards the backlog and the dead list.
    Purge,
    Delete,
    /// The receiver has accepted all messages up to this position. Submitted by an agent.
    Delivered {
        position: u64,
    },
    /// A delivery has failed, and all earlier ones have succeeded. Submitted by an agent.
    Failed {
        /// The hook's epoch at the attempt. A failure under older settings has no consequence.
        epoch: u64,
        failure: Failure,
        action: FailureAction,
    },
    /// Like `Set`, and gives the hook to another user.
    SetOwner {
        owner: String,
        changes: HookChanges,
    },
}

impl HookVerb {
    /// Whether it comes from the sender instead of a user.
    fn is_report(&self) -> bool {
        matches!(self, HookVerb::Delivered { .. } | HookVerb::Failed { .. })
    }
}

/// The text for the audit trail, which all users can read.
impl fmt::Display for HookVerb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HookVerb::Set(changes) => write!(f, "set{changes}"),
            HookVerb::SetOwner { owner, changes } => write!(f, "set owner={}{changes}", quote(owner)),
            HookVerb::Test => f.write_str("test"),
            HookVerb::Retry => f.write_str("retry"),
            HookVerb::Pause => f.write_str("pause"),
            HookVerb::Resume => f.write_str("resume"),
            HookVerb::Purge => f.write_str("purge"),
            HookVerb::Delete => f.write_str("delete"),
            HookVerb::Delivered { position } => write!(f, "delivered position={position}"),
            HookVerb::Failed { failure, action, .. } => {
                let action = match action {
                    FailureAction::Retry => "retry",
                    FailureAction::GiveUp => "give-up",
                    FailureAction::Pause => "pause",
                };
                write!(f, "failed position={} action={action}", failure.position)
            }
        }
    }
}
