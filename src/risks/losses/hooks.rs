//! What a hook does not deliver although its owner expects it.

use crate::standing::blocked_hook;
use crate::warning::Warning;
use crate::write::Write;
use blixard_engine_state::hook::Hook;
use blixard_engine_state::hook::pattern::EventType;
use blixard_engine_state::{Command, Declaration, HookId, HookVerb};

/// A plan can be in trouble without a failed backup.
const OTHER_ALARMS: [&str; 2] = ["backup-overdue", "verify-failed"];

pub(super) fn misleading_test(write: &Write<'_>) -> Vec<Warning> {
    let Command::Hook { hook, verb: HookVerb::Test } = write.command else { return Vec::new() };
    let Some(hook) = write.after.hooks.get(*hook) else { return Vec::new() };
    let Some(risk) = blocked_hook(write.after, hook) else { return Vec::new() };
    vec![Warning { cause: format!("the hook sends this test, but {}", risk.cause), ..risk }]
}

pub(super) fn missed_alarms(write: &Write<'_>) -> Vec<Warning> {
    let Some(hook) = hook_with_new_events(write) else { return Vec::new() };
    let gets = |event| hook.spec.events.iter().any(|pattern| EventType { object: "plan", event }.matches(pattern));
    if !gets("backup-failed") {
        return Vec::new();
    }
    let missed =
        Vec::from_iter(OTHER_ALARMS.into_iter().filter(|event| !gets(event)).map(|event| format!("plan.{event}")));
    if missed.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        "plan.backup-failed covers neither a backup that is late nor one that is damaged",
        format!("add {} to events=", missed.join(",")),
    )]
}

fn hook_with_new_events<'a>(write: &Write<'a>) -> Option<&'a Hook> {
    let hooks = &write.after.hooks;
    let hook = match write.command {
        Command::HookNew { .. } => hooks.get(HookId(write.created?))?,
        Command::Hook { hook, verb: HookVerb::Set(_) | HookVerb::SetOwner { .. } } => hooks.get(*hook)?,
        Command::Declare(Declaration::Hook { name, .. }) => hooks.named(name)?,
        _ => return None,
    };
    let is_unchanged = write.before.hooks.get(hook.id).is_some_and(|old| old.spec.events == hook.spec.events);
    if is_unchanged { None } else { Some(hook) }
}
