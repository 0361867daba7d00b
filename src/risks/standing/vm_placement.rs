//! The risks that concern where and when a VM runs.

use crate::warning::Warning;
use blixard_engine_state::vm::{breaks_anti_affinity, sleep_obstacle};
use blixard_engine_state::{Node, NodeId, State, Vm};

pub(super) fn is_constrained(vm: &Vm) -> bool {
    let wanted = &vm.spec.constraints;
    wanted.node.is_some() || wanted.arch.is_some() || !wanted.labels.is_empty()
}

pub(super) fn meets_constraints(vm: &Vm, node: &Node) -> bool {
    let wanted = &vm.spec.constraints;
    wanted.node.as_ref().is_none_or(|name| *name == node.name)
        && wanted.arch.as_ref().is_none_or(|arch| *arch == node.arch)
        && wanted.labels.iter().all(|label| node.labels.contains(label))
}

pub(super) fn unmet_constraint(state: &State, vm: &Vm) -> Option<Warning> {
    if state.nodes.iter().any(|node| meets_constraints(vm, node)) {
        return None;
    }
    let wanted = &vm.spec.constraints;
    let name = wanted.node.as_ref().map(|name| format!(" '{name}'")).unwrap_or_default();
    let arch = wanted.arch.as_ref().map(|arch| format!(" of arch={arch}")).unwrap_or_default();
    let (labels, remedy) = if wanted.labels.is_empty() {
        (String::new(), "see the list of nodes")
    } else {
        (format!(" with labels={}", wanted.labels.join(",")), "labels= selects nodes, and 'set labels=' removes it")
    };
    Some(Warning::new(format!("there is no node{name}{arch}{labels}, so the VM cannot start"), remedy))
}

pub(super) fn unreachable_hostdevs(state: &State, vm: &Vm) -> Option<Warning> {
    let names = vm.spec.hostdevs.join(",");
    let has_all = |node: NodeId| vm.spec.hostdevs.iter().all(|name| state.hostdevs.selector(name, node).is_some());
    if !state.nodes.iter().any(|node| has_all(node.id)) {
        let cause = format!("no node has every device of hostdev={names}, so the VM cannot start");
        return Some(Warning::new(cause, "see the list of hostdevs"));
    }
    let node = state.nodes.get(vm.power.node()?)?;
    if !vm.has_local_disk() || has_all(node.id) {
        return None;
    }
    let cause = format!("its disk's node '{}' lacks a device of hostdev={names}, so the VM cannot start", node.name);
    Some(Warning::new(cause, "'migrate' moves it"))
}

pub(super) fn shared_node(state: &State, vm: &Vm) -> Option<Warning> {
    if !breaks_anti_affinity(vm, state) {
        return None;
    }
    let group = vm.spec.constraints.anti_affinity.as_ref()?;
    let node = &state.nodes.get(vm.power.node()?)?.name;
    Some(Warning::new(
        format!("another VM with anti-affinity={group} runs on node '{node}', so this one cannot start there again"),
        "move one of them with 'migrate'",
    ))
}

pub(super) fn unknown_predecessor(state: &State, vm: &Vm) -> Option<Warning> {
    let name = vm.spec.service.after.iter().find(|name| state.predecessor(&vm.owner, name).is_none())?;
    Some(Warning::without_remedy(format!(
        "after={name} names no VM that its owner may use, so a start does not wait for it"
    )))
}

pub(super) fn cannot_sleep(state: &State, vm: &Vm) -> Option<Warning> {
    sleep_obstacle(vm, state).map(Warning::without_remedy)
}

/// The guest may run on for months, until a restart or a failover needs the value.
pub(super) fn missing_secret(state: &State, vm: &Vm) -> Option<Warning> {
    let secret = vm.spec.service.secrets.iter().find(|secret| state.secret_for(&vm.owner, &secret.name).is_err())?;
    Some(Warning::new(
        format!(
            "its next start cannot get the secret '{}', which is gone or which its owner '{}' may not use",
            secret.name, vm.owner
        ),
        "set that secret as an unconfined operator who owns the VM, or change secret=",
    ))
}

/// `after=` wakes the other VM, and keeps it awake.
pub(super) fn sleeping_target(state: &State, vm: &Vm) -> Option<Warning> {
    for rule in vm.spec.vm_rules() {
        let Some(target) = state.predecessor(&vm.owner, &rule.name) else { continue };
        if target.spec.serving.sleeps_after_ms().is_some() && !vm.spec.service.after.contains(&rule.name) {
            return Some(Warning::new(
                format!("egress={rule} names a VM with idle=, and traffic to a VM's own address does not wake it"),
                format!("add after+={}", rule.name),
            ));
        }
    }
    None
}
