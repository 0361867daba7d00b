//! What an outdated spec file undoes. An attribute that a file omits returns to its default, so the user has not asked.

use super::plans::changed_plan;
use super::vm_settings::{dropped_mounts, dropped_secrets};
use crate::warning::Warning;
use crate::write::Write;
use blixard_engine_state::{AccessTarget, HaPolicy};

pub(super) fn old_name(write: &Write<'_>) -> Vec<Warning> {
    let Some(name) = write.new_vm().and_then(|vm| vm.name.as_deref()) else { return Vec::new() };
    if !write.is_from_spec_file {
        return Vec::new();
    }
    for renamed in write.after.vms.formerly_named(name) {
        if !renamed.power.is_to_be_deleted() && write.may_see(AccessTarget::Vm(renamed.id)) {
            let new_name = renamed.label();
            return vec![Warning::new(
                format!("vm {name} was renamed to {new_name}, so this creates an empty VM under the old name"),
                format!("if the file means that VM, give it name={new_name}"),
            )];
        }
    }
    Vec::new()
}

pub(super) fn reset_vm(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm() else { return Vec::new() };
    let mut dropped = Vec::from_iter(dropped_mounts(old, new).iter().map(|mount| format!("mount={mount}")));
    // The change of owner has its own loss.
    if old.owner == new.owner {
        dropped.extend(dropped_secrets(old, new).iter().map(|secret| format!("secret={secret}")));
    }
    if old.spec.ha != HaPolicy::Stay && new.spec.ha == HaPolicy::Stay {
        dropped.push(format!("ha={}", old.spec.ha));
    }
    reset(write, &format!("vm {}", new.label()), &dropped)
}

pub(super) fn reset_plan(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = changed_plan(write) else { return Vec::new() };
    let attributes = [
        ("every=", &old.spec.every, &new.spec.every),
        ("verify-every=", &old.spec.verify_every, &new.spec.verify_every),
        ("offsite=", &old.spec.offsite, &new.spec.offsite),
    ];
    let mut dropped = Vec::new();
    for (key, old_value, new_value) in attributes {
        if !old_value.is_empty() && new_value.is_empty() {
            dropped.push(key.to_owned());
        }
    }
    reset(write, &format!("plan {}", new.name), &dropped)
}

fn reset(write: &Write<'_>, object: &str, dropped: &[String]) -> Vec<Warning> {
    if !write.is_from_spec_file || dropped.is_empty() {
        return Vec::new();
    }
    vec![Warning::new(format!("{object} loses {}", dropped.join(", ")), "to keep an attribute, add it to the file")]
}
