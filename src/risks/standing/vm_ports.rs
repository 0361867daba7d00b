//! The risks of a VM's published and allowed ports.

use crate::warning::Warning;
use blixard_engine_state::{AllowRule, PortForward, Protocol, State, Vm};

pub(super) fn closed_port(_state: &State, vm: &Vm) -> Option<Warning> {
    if vm.spec.allow.is_empty() {
        return None;
    }
    let is_closed = |forward: &&PortForward| !vm.spec.allow.iter().any(|rule| opens(rule, forward));
    let forward = vm.spec.publish.iter().find(is_closed)?;
    let (port, protocol, further_ports) = (forward.guest_port, forward.protocol, forward.further_ports);
    Some(Warning::new(
        format!("publish={forward} leads to a port that allow= keeps closed"),
        format!("add allow+={}", AllowRule { port, protocol, further_ports, source: None }),
    ))
}

pub(super) fn bypassed_login(_state: &State, vm: &Vm) -> Option<Warning> {
    let serving = &vm.spec.serving;
    if serving.http.is_empty() || serving.is_public() {
        return None;
    }
    for forward in vm.spec.publish.iter().filter(|forward| forward.protocol == Protocol::Tcp) {
        let Some(port) = serving.http.iter().find(|port| forward.guest_ports().contains(&port.get())) else { continue };
        // Whoever names the clients has chosen them.
        let is_local = forward.only_address().is_some_and(|address| address.is_loopback());
        let mut open_to_all = vm.spec.allow.iter().filter(|rule| rule.source.is_none());
        if !is_local && (vm.spec.allow.is_empty() || open_to_all.any(|rule| opens(rule, forward))) {
            return Some(Warning::new(
                format!("publish={forward} opens port {port} to everyone, without the login of its private name"),
                format!("remove that with publish-={forward}, or set public=yes"),
            ));
        }
    }
    None
}

pub(super) fn sleeping_udp_service(_state: &State, vm: &Vm) -> Option<Warning> {
    vm.spec.serving.sleeps_after_ms()?;
    let forward = vm.spec.publish.iter().find(|forward| forward.protocol == Protocol::Udp)?;
    Some(Warning::new(
        format!("the clients of publish={forward} cannot wake it, because UDP wakes no VM"),
        "set idle=0",
    ))
}

pub(super) fn has_allowed_sources(vm: &Vm) -> bool {
    vm.spec.allow.iter().any(|rule| rule.source.is_some())
}

pub(super) fn forgeable_source(state: &State, vm: &Vm) -> Option<Warning> {
    for pool in state.ipam.pools().filter(|pool| pool.settings().anti_spoofing == Some(false)) {
        let network = pool.network();
        for rule in &vm.spec.allow {
            // A rule for the whole pool admits its guests anyway.
            if rule.source.is_some_and(|source| network.contains(source.ip()) && source.prefix() > network.prefix()) {
                return Some(Warning::new(
                    format!("allow={rule} trusts addresses that any guest of a pool with anti-spoofing=no can take"),
                    "move those clients to a pool with anti-spoofing",
                ));
            }
        }
    }
    None
}

/// Whether the rule admits some client to one of the guest's ports.
fn opens(rule: &AllowRule, forward: &PortForward) -> bool {
    let (open, wanted) = (rule.ports(), forward.guest_ports());
    rule.protocol == forward.protocol && open.start() <= wanted.end() && wanted.start() <= open.end()
}
