//! The risks of hooks. Every user reads them, so none may quote a hook's URL or its error, which can name the receiver.

use crate::warning::Warning;
use blixard_engine_state::State;
use blixard_engine_state::hook::{Hook, HookBlock};

pub(crate) fn blocked(state: &State, hook: &Hook) -> Option<Warning> {
    let owner = &hook.owner;
    let cause = match state.hook_block(hook)? {
        HookBlock::OwnerDisabled => format!("it gets no events, because its owner '{owner}' is disabled"),
        HookBlock::OwnerConfined => {
            format!("it gets only the events of some VMs, because its owner '{owner}' is confined")
        }
    };
    Some(Warning::new(cause, format!("an admin can run 'blixard hook set {} owner=USER'", label(hook))))
}

pub(super) fn failing(_state: &State, hook: &Hook) -> Option<Warning> {
    hook.failure.as_ref()?;
    if hook.has_only_failed() {
        return Some(Warning::new(
            "it has failed, and has never delivered a message",
            "its status has the error; an address that is not public needs allow-private=yes",
        ));
    }
    Some(Warning::new("its last delivery has failed", "its status has the error"))
}

pub(super) fn unusable_secret(state: &State, hook: &Hook) -> Option<Warning> {
    state.secret_for(&hook.owner, hook.spec.secret.as_ref()?).err()?;
    Some(Warning::new(
        format!("it sends nothing, because its owner '{}' cannot use the secret that secret= names", hook.owner),
        "set that secret as this user, or change secret=",
    ))
}

pub(super) fn paused(_state: &State, hook: &Hook) -> Option<Warning> {
    if !hook.paused || hook.backlog() == 0 {
        return None;
    }
    Some(Warning::new("it is paused, and messages wait", format!("'blixard hook resume {}' sends them", label(hook))))
}

pub(super) fn dead_messages(_state: &State, hook: &Hook) -> Option<Warning> {
    if hook.dead_count() == 0 {
        return None;
    }
    Some(Warning::new(
        "it has given up on some messages, and its receiver does not know",
        format!("'blixard hook retry {}' sends them again, and 'purge' discards them", label(hook)),
    ))
}

fn label(hook: &Hook) -> String {
    hook.name.clone().unwrap_or_else(|| hook.id.to_string())
}
