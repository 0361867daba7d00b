//! What a clone or a fork shares with its source, or lacks.

use crate::warning::{Warning, the};
use crate::write::Write;
use blixard_engine_state::{AccessTarget, VmVerb};
use std::collections::BTreeSet;

/// A copy for a test then writes to the real database.
pub(super) fn shared_services(write: &Write<'_>) -> Vec<Warning> {
    let Some((source, copy)) = write.copied_vm() else { return Vec::new() };
    let in_egress = copy.spec.vm_rules().map(|rule| &rule.name);
    let mut names = BTreeSet::new();
    for name in copy.spec.service.after.iter().chain(in_egress) {
        if write.after.predecessor(&copy.owner, name).is_some_and(|other| write.may_see(AccessTarget::Vm(other.id))) {
            names.insert(name.clone());
        }
    }
    if names.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!(
            "the copy of {} uses {} too, and can change the data there",
            source.label(),
            the("VM", Vec::from_iter(names))
        ),
        "for a test, set egress=none on the copy",
    )]
}

pub(super) fn dropped_secrets(write: &Write<'_>) -> Vec<Warning> {
    let Some((source, copy)) = write.copied_vm() else { return Vec::new() };
    let was_asked_for =
        matches!(write.vm_verb(), Some((_, VmVerb::Fork { changes, .. })) if changes.service.secrets.is_some());
    if was_asked_for || source.spec.service.secrets.is_empty() || !copy.spec.service.secrets.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the copy of {} has no secret=, because only a secret's owner can pass it on", source.label()),
        "give it secrets of your own",
    )]
}

pub(super) fn copied_tpm(write: &Write<'_>) -> Vec<Warning> {
    let Some((source, copy)) = write.copied_vm() else { return Vec::new() };
    if !copy.spec.has_tpm() {
        return Vec::new();
    }
    vec![Warning::new(
        format!("the copy gets the TPM of {} with its keys, so each can pass for the other", source.label()),
        "clear the TPM in the copy's guest",
    )]
}
