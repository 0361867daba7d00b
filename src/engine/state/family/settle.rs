//! Makes children follow their parents: they end with them, and lose what they lose.

use super::Guest;
use super::inherit::{check_change, narrowed};
use crate::transaction::Transaction;
use crate::{EventKind, JobId, State, VmTransition};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The caller supplies it, because jobs depend on this module.
type CancelJob = fn(&mut Transaction<'_>, JobId);

/// True if it has ended a child, which has consequences of its own.
pub(crate) fn settle_families(tx: &mut Transaction<'_>, cancel_job: CancelJob) -> bool {
    if tx.state.families.parents.is_empty() && tx.state.families.snapshots.is_empty() {
        return false;
    }
    let mut has_ended_child = false;
    for guest in BTreeSet::from_iter(tx.cx.events().iter().filter_map(|event| Guest::of((&event.subject).into()))) {
        for member in Vec::from_iter(tx.state.families.children(guest).chain([guest])) {
            let Some(parent) = tx.state.families.parent(member) else { continue };
            if parent.has_ended(tx.state) {
                unlink(tx, parent, member);
                end(tx, member, cancel_job);
                has_ended_child = true;
            } else if tx.state.owner_of(member.target()) != tx.state.owner_of(parent.target()) {
                // It was removed, or one of them has passed to another user.
                unlink(tx, parent, member);
            }
        }
        narrow_children(tx, guest);
        if let Guest::Vm(id) = guest
            && guest.has_ended(tx.state)
        {
            tx.state.families.snapshots.remove(&id);
        }
    }
    has_ended_child
}

fn end(tx: &mut Transaction<'_>, child: Guest, cancel_job: CancelJob) {
    if child.has_ended(tx.state) {
        return;
    }
    if let Guest::Job(id) = child {
        cancel_job(tx, id);
    } else if let Some(vm) = child.vm(tx.state).filter(|vm| !vm.spec.is_protected()) {
        tx.update_vm(vm.id, |tx, vm| {
            Arc::make_mut(&mut vm.spec).expires_ms = Some(1);
            vm.expires_at_ms = Some(tx.cx.now.millis());
            VmTransition::Changed(EventKind::Set)
        });
    }
}

fn narrow_children(tx: &mut Transaction<'_>, parent: Guest) {
    let Some(limits) = parent.vm(tx.state).map(|vm| vm.spec.clone()) else { return };
    for child in Vec::from_iter(tx.state.families.children(parent)) {
        let Some(vm) = child.vm(tx.state) else { continue };
        let spec = narrowed(&limits, &vm.spec);
        if spec != *vm.spec {
            tx.update_vm(vm.id, |tx, vm| {
                vm.spec = spec.into();
                vm.forget_revoked_secrets(tx.state);
                VmTransition::Changed(EventKind::Set)
            });
            narrow_children(tx, child);
        }
    }
}

pub(super) fn link(tx: &mut Transaction<'_>, parent: Guest, child: Guest) {
    tx.state.families.parents.insert(child, parent);
    tx.state.families.children.insert((parent, child));
    touch(tx, parent);
}

fn unlink(tx: &mut Transaction<'_>, parent: Guest, child: Guest) {
    tx.state.families.parents.remove(&child);
    tx.state.families.children.remove(&(parent, child));
    touch(tx, parent);
    touch(tx, child);
}

/// A VM's status names its parent and its children.
fn touch(tx: &mut Transaction<'_>, guest: Guest) {
    if let Guest::Vm(id) = guest {
        tx.touch_vm(id);
    }
}

pub(crate) fn check_families(state: &State) -> Result<(), String> {
    let families = &state.families;
    if families.children != families.parents.iter().map(|(child, parent)| (*parent, *child)).collect() {
        return Err("the index of children is wrong".to_owned());
    }
    for (parent, child) in &families.children {
        let owner = state.owner_of(parent.target());
        if owner.is_none() || owner != state.owner_of(child.target()) {
            return Err(format!("{child} and its parent {parent} do not have the same owner"));
        }
        if let Some(vm) = child.vm(state) {
            check_change(state, vm.id, &vm.spec).map_err(|refusal| format!("{child}: {refusal}"))?;
        }
    }
    Ok(())
}
