//! The risks that concern who reaches a VM, and what it reaches.

use crate::warning::Warning;
use blixard_engine_state::network::vm_names::{self, Obstacle};
use blixard_engine_state::network::{EgressRule, Protocol};
use blixard_engine_state::{AccessTarget, State, Vm};

const DNS_PORT: u16 = 53;

pub(super) fn needs_gateway(vm: &Vm) -> bool {
    vm.spec.uses_gateway() || !vm.spec.serving.http.is_empty()
}

pub(super) fn wants_name(vm: &Vm) -> bool {
    let serving = &vm.spec.serving;
    !serving.http.is_empty() || !serving.cors.is_empty() || !serving.hosts.is_empty() || serving.is_public()
}

pub(super) fn other_family(_state: &State, vm: &Vm) -> Option<Warning> {
    let is_ipv4 = vm.ip?.is_ipv4();
    let forward =
        vm.spec.publish.iter().find(|forward| forward.wildcard().is_some_and(|any| any.is_ipv4() != is_ipv4))?;
    let version = if is_ipv4 { 4 } else { 6 };
    Some(Warning::without_remedy(format!(
        "publish={forward} serves only IPv{version} clients, as the VM has no other address"
    )))
}

pub(super) fn confined_user(state: &State, vm: &Vm) -> Option<Warning> {
    let user = vm.spec.users.iter().find(|user| !state.users.is_within_confinement(user, AccessTarget::Vm(vm.id)))?;
    Some(Warning::new(
        format!("user '{user}' is confined to other VMs"),
        format!("an admin must add vms/{} to the user's within=", vm.label()),
    ))
}

pub(super) fn pool_without_gateway(state: &State, vm: &Vm) -> Option<Warning> {
    let refusal = state.check_pool_has_gateway(&vm.spec).err()?;
    Some(Warning::without_remedy(refusal.message))
}

pub(super) fn unreachable_vm(state: &State, vm: &Vm) -> Option<Warning> {
    let (rule, obstacle) = vm.spec.vm_rules().find_map(|rule| Some((rule, vm_names::obstacle(state, vm, rule)?)))?;
    let name = &rule.name;
    Some(match obstacle {
        Obstacle::UnknownVm => {
            Warning::without_remedy(format!("egress={rule} names no VM that its owner may use, so it allows nothing"))
        }
        Obstacle::ClosedPort => {
            Warning::new(format!("egress={rule} does not pass the allow= of '{name}'"), "open the port there")
        }
        Obstacle::IsolatedPool => {
            Warning::new(format!("egress={rule} does not pass isolate-pools=yes"), "put both VMs in one pool")
        }
    })
}

pub(super) fn unusable_secret(state: &State, vm: &Vm) -> Option<Warning> {
    let mut secrets = vm.spec.service.secrets.iter().filter_map(|secret| state.secrets.named(&secret.name));
    let secret = secrets.find(|secret| secret.check_reachable(vm.spec.named_hosts()).is_err())?;
    Some(Warning::without_remedy(format!(
        "no host of secret '{}' is in egress=, so the guest cannot use it",
        secret.name
    )))
}

pub(super) fn other_resolver(state: &State, vm: &Vm) -> Option<Warning> {
    let pool = state.ipam.pool(vm.spec.pool())?;
    if !state.pool_services(pool).dns {
        return Some(Warning::without_remedy(format!(
            "its pool has dns=no, so set the guest's name server to {} for its names",
            pool.gateway()?
        )));
    }
    let rule = vm.spec.egress.iter().find(|rule| names_dns_port(rule))?;
    Some(Warning::new(format!("egress={rule} lets the guest resolve any name"), "names in egress= work without it"))
}

fn names_dns_port(rule: &EgressRule) -> bool {
    matches!(rule, EgressRule::To { ports: Some((Protocol::Udp, ports)), .. } if ports.contains(&DNS_PORT))
}

pub(super) fn unserved_name(state: &State, vm: &Vm) -> Option<Warning> {
    let serving = &vm.spec.serving;
    if serving.http.is_empty() && !serving.cors.is_empty() {
        return Some(Warning::without_remedy("cors= needs http=PORT"));
    }
    if serving.http.is_empty() {
        return Some(Warning::without_remedy("public= and host= need http=PORT"));
    }
    if state.ingress_port().is_none() {
        return Some(Warning::new("no node serves http=", "set listen under [ingress] in a node's blixard.toml"));
    }
    if state.url(vm).is_none() {
        return Some(Warning::without_remedy("http= gives it no name until an admin writes 'set domain=NAME' to ctl"));
    }
    None
}
