//! Applies the commands of hooks.

use super::{Content, Failure, FailureAction, Hook, HookChanges, HookSpec, HookVerb, Spool};
use crate::support::message::{EVENT_MESSAGE_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::{AccessTarget, EventKind, HookId, ObjectKind, Permission, Reply, Subject};
use blixard_text::{Message, Refusal, message, name};
use std::sync::Arc;

/// Every event is compared with every hook, and each hook has a connection and a reserved part of the spool.
const HOOKS_MAX: usize = 256;
const OWNER_HOOKS_MAX: usize = 32;

pub(crate) fn create_hook(
    tx: &mut Transaction<'_>,
    name: Option<&str>,
    changes: &HookChanges,
) -> Result<Reply, Refusal> {
    insert(tx, name, tx.user(), None, changes)
}

/// Creates a hook or replaces its attributes. Its secret may be set later, because a spec file has no secrets.
pub(crate) fn declare_hook(
    tx: &mut Transaction<'_>,
    name: &str,
    owner: Option<&str>,
    given: &HookChanges,
) -> Result<Reply, Refusal> {
    let spec = HookSpec::default().with(given);
    let mut changes = HookChanges { secret: None, format: Some(spec.format), ..HookChanges::from(&spec) };
    let Some(hook) = tx.state.hooks.named(name) else {
        let owner = tx.state.users.existing(owner.unwrap_or(tx.user()))?.name;
        return insert(tx, Some(name), &owner, spec.secret, &changes);
    };
    if owner.is_some_and(|owner| *owner != *hook.owner) {
        return Err(Refusal::invalid(format!(
            "invalid owner=: hook '{name}' belongs to '{}'; an admin can change that with 'set owner='",
            hook.owner
        )));
    }
    if spec.secret != hook.spec.secret {
        changes.secret = Some(spec.secret.unwrap_or_default());
    }
    hook_verb(tx, hook.id, &HookVerb::Set(changes))
}

fn insert(
    tx: &mut Transaction<'_>,
    name: Option<&str>,
    owner: &str,
    unchecked_secret: Option<String>,
    changes: &HookChanges,
) -> Result<Reply, Refusal> {
    if let Some(name) = name {
        name::check(name)?;
        if tx.state.hooks.named(name).is_some() {
            return Err(Refusal::exists(format!("hook '{name}' exists already; 'set' changes it")));
        }
    }
    let spec = changed_spec(tx, owner, &HookSpec { secret: unchecked_secret, ..HookSpec::default() }, changes)?;
    let hooks = &mut tx.state.hooks;
    if hooks.all.len() >= HOOKS_MAX || hooks.iter().filter(|hook| &*hook.owner == owner).count() >= OWNER_HOOKS_MAX {
        return Err(Refusal::no_space(format!(
            "no capacity: the limits are {OWNER_HOOKS_MAX} hooks per user and {HOOKS_MAX} in all; delete some"
        )));
    }
    hooks.last_id += 1;
    let id = HookId(hooks.last_id);
    let hook = Hook {
        id,
        name: name.map(str::to_owned),
        owner: owner.into(),
        spec: Arc::new(spec),
        paused: false,
        epoch: 0,
        spool: Spool::default(),
        failure: None,
        changed: tx.cx.now,
        changed_seq: tx.cx.seq,
    };
    store(tx, hook, Some(EventKind::Created));
    Ok(Reply::Created(id.0))
}

fn changed_spec(tx: &Transaction<'_>, owner: &str, old: &HookSpec, changes: &HookChanges) -> Result<HookSpec, Refusal> {
    let new = old.with(changes);
    new.check()?;
    if new.url.starts_with(super::MAILTO) && new.url != old.url && !tx.is_by_admin() {
        return Err(Refusal::denied("no permission: only an admin can set url=mailto:, because it sends as the host"));
    }
    // An admin allows one URL, not any that the owner may choose later.
    let is_allowed_already = old.allow_private && old.url == new.url;
    if new.allow_private && !is_allowed_already && !tx.is_by_admin() {
        return Err(Refusal::denied(
            "no permission: only an admin can set allow-private=yes, or change the URL of a hook that has it",
        ));
    }
    if let Some(secret) = changes.secret.as_ref().and(new.secret.as_ref()) {
        tx.state.secret_for(owner, secret)?;
    }
    Ok(new)
}

pub(crate) fn hook_verb(tx: &mut Transaction<'_>, id: HookId, verb: &HookVerb) -> Result<Reply, Refusal> {
    let not_found = || Refusal::not_found(message!("hook {id} was not found: see ", Message::read("hooks/list")));
    let mut hook = Hook::clone(tx.state.hooks.get(id).ok_or_else(not_found)?);
    if verb.is_report() {
        tx.require_agent()?;
    } else {
        tx.check_permission(AccessTarget::Hook(id), Permission::Control, format_args!("hook {id}"))?;
        hook.epoch += 1;
    }
    let event = match verb {
        HookVerb::Set(changes) => {
            let spec = changed_spec(tx, &hook.owner, &hook.spec, changes)?;
            if spec == *hook.spec {
                return Ok(Reply::Unchanged);
            }
            hook.spec = Arc::new(spec);
            Some(EventKind::Set)
        }
        HookVerb::SetOwner { owner, changes } => {
            set_owner(tx, &mut hook, owner, changes)?;
            Some(EventKind::Set)
        }
        HookVerb::Test => {
            spool_test(tx, &mut hook)?;
            None
        }
        HookVerb::Retry => {
            hook.spool.retry_dead();
            None
        }
        HookVerb::Pause | HookVerb::Resume => {
            if hook.paused == (*verb == HookVerb::Pause) {
                return Ok(Reply::Unchanged);
            }
            hook.paused = !hook.paused;
            Some(if hook.paused { EventKind::Paused } else { EventKind::Resumed })
        }
        HookVerb::Purge => {
            hook.spool.purge();
            hook.failure.take().map(|_| EventKind::trouble(""))
        }
        HookVerb::Delete => {
            remove(tx, id);
            return Ok(Reply::Done);
        }
        HookVerb::Delivered { position } | HookVerb::Failed { failure: Failure { position, .. }, .. }
            if *position <= hook.spool.cursor() =>
        {
            return Ok(Reply::Unchanged);
        }
        HookVerb::Delivered { position } => {
            hook.spool.acknowledge(*position);
            hook.failure.take_if(|failure| failure.position <= *position).map(|_| EventKind::trouble(""))
        }
        HookVerb::Failed { epoch, failure, action } => {
            hook.spool.acknowledge(failure.position - 1);
            if *epoch == hook.epoch { record_failure(&mut hook, failure, *action) } else { None }
        }
    };
    if let Some(gap) = hook.spool.take_gap() {
        hook.spool.push(tx.state.hooks.new_message(tx.cx.now, Content::Gap(gap)));
    }
    store(tx, hook, event);
    Ok(Reply::Done)
}

fn set_owner(tx: &Transaction<'_>, hook: &mut Hook, owner: &str, changes: &HookChanges) -> Result<(), Refusal> {
    tx.check_permission(AccessTarget::Cluster, Permission::Administer, "owner=")?;
    tx.state.users.existing(owner)?;
    // The backlog may have events that a confined user must not see.
    if !tx.state.may(owner, AccessTarget::Cluster, Permission::Create) {
        return Err(Refusal::invalid(format!(
            "invalid owner={owner}: that user cannot have hooks; name an enabled, unconfined operator or admin"
        )));
    }
    let others = tx.state.hooks.iter().filter(|other| other.id != hook.id && &*other.owner == owner);
    if others.count() >= OWNER_HOOKS_MAX {
        return Err(Refusal::no_space(format!(
            "no capacity: user '{owner}' has the limit of {OWNER_HOOKS_MAX} hooks; delete some"
        )));
    }
    let spec = changed_spec(tx, owner, &hook.spec, changes)?;
    // Its messages would wait for ever, because they are never sent unsigned.
    if let Some(secret) = &spec.secret
        && tx.state.secret_for(owner, secret).is_err()
    {
        return Err(Refusal::invalid(format!(
            "invalid owner={owner}: that user cannot use the hook's secret; add secret=none, or one of theirs"
        )));
    }
    hook.owner = owner.into();
    hook.spec = Arc::new(spec);
    Ok(())
}

fn spool_test(tx: &mut Transaction<'_>, hook: &mut Hook) -> Result<(), Refusal> {
    if hook.paused {
        let (id, remedy) = (hook.id, Message::write(format!("hooks/{}/ctl", hook.id), "resume"));
        return Err(Refusal::busy(message!("hook {id} is paused; resume it with ", remedy)));
    }
    if !hook.spool.has_room(tx.state.hooks.backlog()) {
        return Err(Refusal::no_space("no capacity: the hook's spool is full; write retry, or purge to empty it"));
    }
    hook.spool.push(tx.state.hooks.new_message(tx.cx.now, Content::Test));
    Ok(())
}

/// All users can read the event, so it does not quote the error.
fn record_failure(hook: &mut Hook, failure: &Failure, action: FailureAction) -> Option<EventKind> {
    let error = truncate_message(&failure.error, EVENT_MESSAGE_BYTES_MAX).to_string();
    let event = match action {
        FailureAction::Retry => hook.failure.is_none().then(|| EventKind::trouble("a delivery failed")),
        FailureAction::GiveUp => {
            hook.spool.give_up(error.clone());
            Some(EventKind::dead("a message was given up"))
        }
        FailureAction::Pause => (!std::mem::replace(&mut hook.paused, true)).then_some(EventKind::Paused),
    };
    hook.failure = Some(Failure { error, ..*failure });
    event
}

fn store(tx: &mut Transaction<'_>, hook: Hook, event: Option<EventKind>) {
    match event {
        Some(event) => emit(tx, &hook, event),
        None => tx.cx.touch(ObjectKind::Hook),
    }
    let hook = Hook { changed: tx.cx.now, changed_seq: tx.cx.seq, ..hook };
    tx.state.hooks.all.insert(hook.id, Arc::new(hook));
}

fn remove(tx: &mut Transaction<'_>, id: HookId) {
    if let Some(hook) = tx.state.hooks.all.remove(&id) {
        emit(tx, &hook, EventKind::Removed);
    }
}

fn emit(tx: &mut Transaction<'_>, hook: &Hook, event: EventKind) {
    tx.cx.owned_event(Subject::Hook(hook.id), event, Some(hook.owner.clone()), hook.name.as_deref().map(Arc::from));
}

/// Deletes the hooks of a deleted user, who would otherwise go on receiving events.
pub(crate) fn delete_hooks_of(tx: &mut Transaction<'_>, owner: &str) {
    let owned: Vec<HookId> = tx.state.hooks.iter().filter(|hook| &*hook.owner == owner).map(|hook| hook.id).collect();
    for id in owned {
        remove(tx, id);
    }
}
