//! The messages in a spool, and how much of one a hook's owner may read.

use super::pattern::EventType;
use crate::{AccessTarget, Event, Permission, State, Subject};
use blixard_text::escaped;
use blixard_util::clock::HybridTime;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// One message. Hooks that match the same event share it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// Unique in the cluster.
    pub number: u64,
    pub at: HybridTime,
    pub content: Content,
}

/// The order of variants is part of the stored format: only append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Content {
    /// An event, with the name and owner of its VM or job, which may be gone by the time of delivery.
    Event {
        event: Event,
        name: Option<Arc<str>>,
        owner: Option<Arc<str>>,
    },
    Gap(Gap),
    Test,
}

/// The events that a full spool has dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    pub count: u64,
    /// The entries that caused the first and the last of them.
    pub first_seq: u64,
    pub last_seq: u64,
}

impl Content {
    pub(super) fn of(state: &State, event: &Event) -> Content {
        let (name, owner) = match event.subject {
            Subject::Vm(id) => state.vms.get(id).map(|vm| (vm.name.clone(), vm.owner.clone())).unzip(),
            Subject::Job(id) => state.jobs.get(id).map(|job| (None, job.owner.clone())).unzip(),
            Subject::Volume(ref name) => (None, state.volumes.named(name).map(|found| found.owner.clone())),
            Subject::Workspace(ref name) => (None, state.workspaces.named(name).map(|found| found.owner.clone())),
            _ => (None, None),
        };
        Content::Event { event: event.clone(), name: name.flatten(), owner }
    }

    pub fn event_type(&self) -> EventType {
        match self {
            Content::Event { event, .. } => EventType::of(event),
            Content::Gap(_) => EventType { object: "hook", event: "gap" },
            Content::Test => EventType { object: "hook", event: "test" },
        }
    }

    /// The event's description as the user would read it in `events`. In a private cluster, the reason why a job failed
    /// or waits is for its owner and admins.
    pub fn description_for(&self, state: &State, user: &str) -> String {
        match self {
            Content::Event { event, owner, .. } => {
                let is_hidden = matches!(event.subject, Subject::Job(_))
                    && state.settings().private
                    && *event.kind.without_message() != event.kind
                    && !state.users.allows(user, AccessTarget::Cluster, owner.as_deref(), Permission::Control);
                if is_hidden {
                    self.event_type().event.to_owned()
                } else {
                    escaped(&event.seen_by(state, user).kind.to_string()).into_owned()
                }
            }
            Content::Gap(gap) => format!("{} events were dropped, because the spool was full", gap.count),
            Content::Test => "test".to_owned(),
        }
    }
}
