//! The hooks of the cluster, and the spooling of events.

use super::pattern::EventType;
use super::{Content, Hook, Message};
use crate::backup::repeats::is_repeated_failure;
use crate::transaction::context::Context;
use crate::{AccessTarget, Event, HookId, State, Subject};
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// All hooks. They are few, so there is no index.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hooks {
    pub(super) all: OrdMap<HookId, Arc<Hook>>,
    pub(super) last_id: u64,
    last_message: u64,
}

impl Hooks {
    pub fn get(&self, id: HookId) -> Option<&Arc<Hook>> {
        self.all.get(&id)
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Hook>> {
        self.iter().find(|hook| hook.name.as_deref() == Some(name))
    }

    /// All hooks, in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Hook>> {
        self.all.values()
    }

    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The hooks with an id greater than `after`, in id order.
    pub fn after(&self, after: HookId) -> impl Iterator<Item = &Arc<Hook>> {
        self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, hook)| hook)
    }

    /// The number of messages in all spools.
    pub fn backlog(&self) -> usize {
        self.iter().map(|hook| hook.backlog()).sum()
    }

    pub(super) fn new_message(&mut self, at: HybridTime, content: Content) -> Arc<Message> {
        self.last_message += 1;
        Arc::new(Message { number: self.last_message, at, content })
    }

    /// Pauses every hook. The restored cluster may be a copy for testing, whose events would mislead the receivers.
    pub(crate) fn restore(&mut self, seq: u64, now: HybridTime) {
        let paused = |hook: &Hook| Hook { paused: true, changed: now, changed_seq: seq, ..hook.clone() };
        let all = self.iter().map(|hook| (hook.id, Arc::new(paused(hook)))).collect();
        self.all = all;
    }

    pub(crate) fn skip_messages(&mut self, count: u64) {
        self.last_message += count;
    }
}

/// Why a hook does not get the events that match its patterns. It still gets test messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookBlock {
    /// It gets none.
    OwnerDisabled,
    /// It gets only those of the VMs in its owner's `within=`.
    OwnerConfined,
}

impl State {
    pub fn hook_block(&self, hook: &Hook) -> Option<HookBlock> {
        if self.users.is_locked_out(&hook.owner) {
            return Some(HookBlock::OwnerDisabled);
        }
        self.users.confined_vms(&hook.owner).map(|_| HookBlock::OwnerConfined)
    }
}

/// Appends the events of an entry to the spools of the hooks that want them.
pub(crate) fn spool_events(state: &mut State, cx: &Context) {
    let events = cx.events();
    if state.hooks.is_empty() || events.is_empty() {
        return;
    }
    let mut total = state.hooks.backlog();
    // The events of hooks are not sent, so that two failing hooks cannot feed each other.
    for event in events.iter().filter(|event| !matches!(event.subject, Subject::Hook(_))) {
        let receivers = receivers_of(state, event);
        if receivers.is_empty() || is_repeated_failure(state, cx, event) {
            continue;
        }
        let content = Content::of(state, event);
        let message = state.hooks.new_message(event.at, content);
        for id in receivers {
            let Some(hook) = state.hooks.all.get_mut(&id).map(Arc::make_mut) else { continue };
            if hook.spool.has_room(total) {
                hook.spool.push(message.clone());
                total += 1;
            } else {
                hook.spool.drop_event(event.seq);
            }
        }
    }
}

/// The hooks that match the event and whose owners may see its subject.
fn receivers_of(state: &State, event: &Event) -> Vec<HookId> {
    let event_type = EventType::of(event);
    let target = if let Subject::Vm(id) = event.subject { AccessTarget::Vm(id) } else { AccessTarget::Cluster };
    let matching = state.hooks.iter().filter(|hook| hook.spec.events.iter().any(|pattern| event_type.matches(pattern)));
    matching.filter(|hook| state.users.confinement_allows(&hook.owner, target)).map(|hook| hook.id).collect()
}
