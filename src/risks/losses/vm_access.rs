//! What a change of a VM's firewall or its users opens or closes unexpectedly.

use crate::warning::{Warning, the};
use crate::write::Write;
use blixard_engine_state::network::{EgressRule, Protocol};
use blixard_engine_state::{AccessTarget, Role, State, VmSpec};

const DNS_PORT: u16 = 53;

pub(super) fn lifted_filters(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, new)) = write.changed_vm() else { return Vec::new() };
    let label = new.label();
    let mut warnings = Vec::new();
    if !old.spec.allow.is_empty() && new.spec.allow.is_empty() {
        warnings.push(Warning::without_remedy(format!("this lifts allow= of {label}, so all of its ports are open")));
    }
    if !old.spec.egress.is_empty() && new.spec.egress.is_empty() {
        let cause = format!("this lifts egress= of {label}, so it can reach every destination");
        warnings.push(Warning::new(cause, "egress=none allows no destination"));
    }
    warnings
}

/// It is no standing risk, because a guest may need only addresses.
pub(super) fn blocked_dns(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, vm)) = write.configured_vm() else { return Vec::new() };
    if !blocks_dns(write.after, &vm.spec) || old.is_some_and(|old| blocks_dns(write.before, old)) {
        return Vec::new();
    }
    vec![Warning::new(
        "egress= lists no name server, so the guest cannot resolve names",
        "if it needs that, add its name server as egress+=ADDRESS:53/udp",
    )]
}

fn blocks_dns(state: &State, spec: &VmSpec) -> bool {
    // With a name in a rule, the gateway answers.
    if spec.egress.iter().all(|rule| *rule == EgressRule::None) || spec.uses_gateway() {
        return false;
    }
    let gateway = state.ipam.pool(spec.pool()).and_then(|pool| pool.gateway());
    !spec.egress.iter().any(|rule| match rule {
        EgressRule::To { ports: Some((protocol, ports)), .. } => {
            *protocol == Protocol::Udp && ports.contains(&DNS_PORT)
        }
        EgressRule::To { ports: None, network } => gateway.is_none_or(|gateway| network.contains(gateway)),
        EgressRule::None | EgressRule::Host(_) | EgressRule::Vm(_) => false,
    })
}

/// It is no standing risk, because the server may listen only on the guest's loopback address.
pub(super) fn private_name_open_to_pool(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, vm)) = write.configured_vm() else { return Vec::new() };
    let is_open = |spec: &VmSpec| !spec.serving.http.is_empty() && !spec.serving.is_public() && spec.allow.is_empty();
    if !is_open(&vm.spec) || old.is_some_and(is_open) {
        return Vec::new();
    }
    if !write.may_see(AccessTarget::Cluster) || !write.has_operator_besides(&vm.owner) {
        return Vec::new();
    }
    vec![Warning::new(
        "other users' VMs can connect to the port of http= directly, without the login of its private name",
        "give the VM an allow= without that port; requests to its name pass anyway",
    )]
}

pub(super) fn shared_with_viewers(write: &Write<'_>) -> Vec<Warning> {
    let Some((old, vm)) = write.configured_vm() else { return Vec::new() };
    let mut viewers = Vec::new();
    for name in vm.spec.users.iter().filter(|name| old.is_none_or(|old| !old.users.contains(name))) {
        if write.after.users.named(name).is_some_and(|user| user.role == Role::Viewer) {
            viewers.push(name.clone());
        }
    }
    // A confined user may not learn the roles of others.
    if viewers.is_empty() || !write.may_see(AccessTarget::Cluster) {
        return Vec::new();
    }
    vec![Warning::without_remedy(format!(
        "users= lets {} stop the VM, and enter it as root with its secrets",
        the("viewer", viewers)
    ))]
}
