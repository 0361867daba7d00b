//! `hostdev=`: gives hostdevs to a VM, and takes them away.

use super::{Bus, VM_HOSTDEVS_MAX};
use crate::scheduler::hostdevs::check_available;
use crate::transaction::Transaction;
use crate::vm::check_not_active;
use crate::vm::device::Plugged;
use crate::{State, VmDraft, VmSpec};
use blixard_text::Refusal;
use std::collections::BTreeSet;

/// Checks the hostdevs that a VM's new spec adds to its old one. Those that it has already stay, whoever changes it.
pub(crate) fn check_hostdevs(tx: &Transaction<'_>, old: Option<&VmSpec>, new: &VmSpec) -> Result<(), Refusal> {
    let user = tx.user();
    for name in new.hostdevs.iter().filter(|name| old.is_none_or(|old| !old.hostdevs.contains(name))) {
        let denied =
            || Refusal::denied(format!("no permission for hostdev '{name}': its users= does not name '{user}'"));
        match tx.state.hostdevs.existing(name) {
            Ok(hostdev) if tx.state.may_give(user, hostdev) => {}
            // A confined user must not learn which names exist.
            Err(missing) if !tx.state.is_confined(user) => return Err(missing),
            _ => return Err(denied()),
        }
    }
    if BTreeSet::from_iter(&new.hostdevs).len() < new.hostdevs.len() {
        return Err(Refusal::invalid("invalid hostdev=: it has a name twice"));
    }
    // A removal that the guest has refused can leave a VM with both.
    if sleeps_with_hostdev(new) && !old.is_some_and(sleeps_with_hostdev) {
        return Err(Refusal::invalid(
            "invalid idle= with hostdev=: the state of a host's device cannot be saved, so the VM cannot sleep; give \
             idle=0, or no hostdev",
        ));
    }
    Ok(())
}

fn sleeps_with_hostdev(spec: &VmSpec) -> bool {
    !spec.hostdevs.is_empty() && spec.serving.sleeps_after_ms().is_some()
}

/// Plugs and unplugs hostdevs so that the VM has these.
pub(crate) fn set_hostdevs(state: &State, vm: &mut VmDraft, wanted: &[String]) -> Result<(), Refusal> {
    let staying = Vec::from_iter(vm.devices.staying_hostdevs().map(str::to_owned));
    for name in staying.iter().filter(|name| !wanted.contains(name)) {
        remove(state, vm, name)?;
    }
    for name in wanted.iter().filter(|name| !staying.contains(name)) {
        add(state, vm, name)?;
    }
    Ok(())
}

fn remove(state: &State, vm: &mut VmDraft, name: &str) -> Result<(), Refusal> {
    admit_change(state, vm, name)?;
    match vm.devices.plugs.iter().find(|plug| plug.hostdev() == Some(name)).map(|plug| plug.slot) {
        Some(slot) if vm.power.is_active() => vm.unplug(slot, false)?,
        _ => vm.devices.plugs.retain(|plug| plug.hostdev() != Some(name)),
    }
    Ok(())
}

fn add(state: &State, vm: &mut VmDraft, name: &str) -> Result<(), Refusal> {
    let busy = |reason: &str| Err(Refusal::busy(format!("{} is busy: {reason}", vm.display_name())));
    if vm.power.resume.is_some() || vm.is_saving_memory() {
        return busy(&format!("its memory is saved without hostdev {name}; resume or kill it first"));
    }
    // A removal can fail, so the device counts until it has ended.
    if vm.hostdevs().any(|own| own == name) || vm.hostdevs().count() >= VM_HOSTDEVS_MAX {
        return busy("a hostdev is still being removed; wait for that");
    }
    admit_change(state, vm, name)?;
    if let Some(node) = vm.power.occupied_node() {
        check_available(state, vm, name, node)?;
    }
    vm.plug(Plugged::Hostdev { name: name.into() })
}

fn admit_change(state: &State, vm: &mut VmDraft, name: &str) -> Result<(), Refusal> {
    if state.hostdevs.named(name).is_some_and(|hostdev| hostdev.bus() == Some(Bus::Pci)) {
        check_not_active(vm, &format!("the PCI hostdev {name} can be added or removed"))?;
    }
    vm.admit_plugging(state)
}
