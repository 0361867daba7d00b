//! The events of workspaces. All users can read them, so they never describe a state's content.

use super::{AcceptedChange, WorkspaceAccess};
use crate::{Event, EventKind, State, Subject};
use blixard_text::attrs::quote;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

/// `user` is who caused it. The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TofuEvent {
    Locked {
        lock: Arc<str>,
        user: Arc<str>,
    },
    Unlocked {
        lock: Arc<str>,
        user: Arc<str>,
    },
    /// The lock was forced, released by another user, or taken over after its lease.
    LockBroken {
        lock: Arc<str>,
        holder: Arc<str>,
        user: Arc<str>,
    },
    Accepting {
        change: AcceptedChange,
        user: Arc<str>,
    },
    Written {
        version: u64,
        serial: u64,
        lineage: String,
        lock: Option<Arc<str>>,
        rollback_of: Option<u64>,
        user: Arc<str>,
    },
    StateDeleted {
        user: Arc<str>,
    },
    /// A node's copy of a version failed verification.
    Damaged {
        version: u64,
        node: String,
    },
}

impl Event {
    /// The event without its lock id, unless the user may read the workspace.
    pub fn seen_by(&self, state: &State, user: &str) -> Cow<'_, Event> {
        match (&self.subject, &self.kind) {
            (Subject::Workspace(name), EventKind::Tofu(event))
                if state.workspace_for(user, name, WorkspaceAccess::Read).is_err() =>
            {
                Cow::Owned(Event { kind: TofuEvent::clone(event).without_lock_id().into(), ..self.clone() })
            }
            _ => Cow::Borrowed(self),
        }
    }
}

impl TofuEvent {
    fn without_lock_id(mut self) -> TofuEvent {
        if let TofuEvent::Locked { lock, .. }
        | TofuEvent::Unlocked { lock, .. }
        | TofuEvent::LockBroken { lock, .. }
        | TofuEvent::Written { lock: Some(lock), .. } = &mut self
        {
            *lock = "(hidden)".into();
        }
        self
    }

    /// Its name in hook patterns.
    pub(crate) fn word(&self) -> &'static str {
        match self {
            TofuEvent::Locked { .. } => "locked",
            TofuEvent::Unlocked { .. } => "unlocked",
            TofuEvent::LockBroken { .. } => "lock-broken",
            TofuEvent::Accepting { .. } => "accepting",
            TofuEvent::Written { rollback_of: None, .. } => "written",
            TofuEvent::Written { .. } => "rolled-back",
            TofuEvent::StateDeleted { .. } => "state-deleted",
            TofuEvent::Damaged { .. } => "damaged",
        }
    }
}

impl fmt::Display for TofuEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())?;
        match self {
            TofuEvent::Locked { lock, user } | TofuEvent::Unlocked { lock, user } => {
                write!(f, " lock={} user={user}", quote(lock))
            }
            TofuEvent::LockBroken { lock, holder, user } => {
                write!(f, " lock={} holder={holder} user={user}", quote(lock))
            }
            TofuEvent::Accepting { change, user } => write!(f, " change={change} user={user}"),
            TofuEvent::Written { version, serial, lineage, lock, rollback_of, user } => {
                write!(f, " version={version} serial={serial} lineage={}", quote(lineage))?;
                lock.iter().try_for_each(|lock| write!(f, " lock={}", quote(lock)))?;
                rollback_of.iter().try_for_each(|of| write!(f, " of={of}"))?;
                write!(f, " user={user}")
            }
            TofuEvent::StateDeleted { user } => write!(f, " user={user}"),
            TofuEvent::Damaged { version, node } => write!(f, " version={version} node={node}"),
        }
    }
}
