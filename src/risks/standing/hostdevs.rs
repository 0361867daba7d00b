//! The risks of hostdevs.

use crate::warning::Warning;
use blixard_engine_state::State;
use blixard_engine_state::hostdev::Hostdev;

/// A mistyped USB id is accepted, because the device may be unplugged.
pub(super) fn mismatch(state: &State, hostdev: &Hostdev) -> Option<Warning> {
    let mut clauses = Vec::new();
    for node in state.nodes.iter().filter(|node| hostdev.devices.contains_key(&node.id)) {
        if let Some(clause) = state.hostdevs.mismatch(&hostdev.name, node.id) {
            clauses.push(format!("on {}, {clause}", node.name));
        }
    }
    if clauses.is_empty() {
        return None;
    }
    Some(Warning::without_remedy(clauses.join("; ")))
}

pub(super) fn without_device(_state: &State, hostdev: &Hostdev) -> Option<Warning> {
    if !hostdev.devices.is_empty() {
        return None;
    }
    Some(Warning::new("it has no device", "'add' gives it one"))
}
