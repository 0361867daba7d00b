//! What a change of a user takes away, or gives unexpectedly.

use crate::inheritance;
use crate::warning::{Warning, the};
use crate::write::Write;
use blixard_engine_state::{Command, ExternalVerb, UserVerb};
use std::collections::BTreeSet;

/// Objects and history belong to a name, so a new user gets those of a deleted namesake.
pub(super) fn inherited_objects(write: &Write<'_>) -> Vec<Warning> {
    let (Command::UserNew { name, .. } | Command::UserNewWithin { name, .. }) = write.command else {
        return Vec::new();
    };
    // The report has this among the warnings for which `apply` asks even a script.
    if write.is_from_spec_file {
        return Vec::new();
    }
    let Some(inherited) = inheritance::describe(write.after, name) else { return Vec::new() };
    vec![Warning::new(
        format!("user '{name}' inherits {inherited} of a deleted user with that name"),
        format!("if this is another person, run 'blixard user delete {name}' and choose another name"),
    )]
}

/// A deletion takes the user's secrets, and a viewer or a confined user may use none.
pub(super) fn lost_secrets(write: &Write<'_>) -> Vec<Warning> {
    let Some(user) = write.changed_user() else { return Vec::new() };
    let (before, after) = (write.before, write.after);
    let mut lost = BTreeSet::new();
    for secret in before.secrets.iter().filter(|secret| secret.owner == user) {
        if before.secret_for(user, &secret.name).is_ok() && after.secret_for(user, &secret.name).is_err() {
            lost.insert(&secret.name);
        }
    }
    if lost.is_empty() {
        return Vec::new();
    }
    let (mut vms, mut needed) = (Vec::new(), BTreeSet::new());
    for vm in after.vms.iter().filter(|vm| *vm.owner == *user && !vm.power.is_to_be_deleted()) {
        let used = Vec::from_iter(vm.spec.service.secrets.iter().filter(|secret| lost.contains(&secret.name)));
        if !used.is_empty() {
            vms.push(vm.label());
            needed.extend(used.iter().map(|secret| secret.name.clone()));
        }
    }
    if vms.is_empty() {
        return Vec::new();
    }
    let (vms, secrets) = (the("VM", vms), the("secret", Vec::from_iter(needed)));
    let cause = if after.users.named(user).is_none() {
        format!("this deletes {secrets} of user '{user}', which the next start of {vms} needs")
    } else {
        format!("user '{user}' may no longer use {secrets}, which the next start of {vms} needs")
    };
    vec![Warning::new(cause, "give such a VM another owner, who then sets secret=")]
}

pub(super) fn deleted_hooks(write: &Write<'_>) -> Vec<Warning> {
    let Command::UserDelete { name } = write.command else { return Vec::new() };
    let owned = write.before.hooks.iter().filter(|hook| *hook.owner == **name);
    let hooks = Vec::from_iter(owned.map(|hook| hook.name.clone().unwrap_or_else(|| hook.id.to_string())));
    if hooks.is_empty() {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!("this also deletes {} of user '{name}'", the("hook", hooks)))]
}

pub(super) fn stopped_schedules(write: &Write<'_>) -> Vec<Warning> {
    let (Command::UserDelete { name } | Command::User { name, verb: UserVerb::Disable }) = write.command else {
        return Vec::new();
    };
    let owned = write.after.jobs.schedules().filter(|job| *job.owner == **name);
    let schedules = Vec::from_iter(owned.map(|job| job.id.to_string()));
    if schedules.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("{} of user '{name}' can start no further run", the("recurring job", schedules)),
        "submit the same job as another user",
    )]
}

pub(super) fn lifted_confinement(write: &Write<'_>) -> Vec<Warning> {
    let Some(user) = write.changed_user() else { return Vec::new() };
    let was_confined = write.before.users.confined_vms(user).is_some();
    let is_free = write.after.users.named(user).is_some() && write.after.users.confined_vms(user).is_none();
    if !was_confined || !is_free {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!("this lifts within= of user '{user}', who then sees the whole cluster"))]
}

/// The revocation of one certificate is for a lost machine, and is not meant to end the access.
pub(super) fn remaining_tokens(write: &Write<'_>) -> Vec<Warning> {
    let Command::User { name, verb: UserVerb::RevokeCertificates { .. } } = write.command else { return Vec::new() };
    let Some(user) = write.after.users.named(name) else { return Vec::new() };
    let has_tokens = user.tokens.iter().any(|token| !token.is_expired(write.after.now().millis()));
    let way = match (has_tokens, &user.external) {
        _ if user.is_disabled => return Vec::new(),
        (true, _) => "still has tokens that work",
        (false, Some(_)) => "can still log in through the provider",
        (false, None) => return Vec::new(),
    };
    vec![Warning::new(format!("user '{name}' {way}"), format!("'blixard user disable {name}' ends all access"))]
}

pub(super) fn role_from_provider(write: &Write<'_>) -> Vec<Warning> {
    let Some(name) = write.changed_user() else { return Vec::new() };
    let (Some(old), Some(new)) = (write.before.users.named(name), write.after.users.named(name)) else {
        return Vec::new();
    };
    if new.external.is_none() || new.role == old.role {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the next login of user '{name}' sets the role again, from the groups at the provider"),
        format!("change the groups there, or run 'blixard user disable {name}'"),
    )]
}

pub(super) fn return_through_provider(write: &Write<'_>) -> Vec<Warning> {
    let (Command::UserDelete { name } | Command::External(ExternalVerb::Bind { user: name, id: None })) = write.command
    else {
        return Vec::new();
    };
    if write.before.users.named(name).is_none_or(|user| user.external.is_none()) {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the person behind user '{name}' can log in again as a new user, under another name"),
        "remove their groups at the provider",
    )]
}
