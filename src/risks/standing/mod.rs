//! Risks: the standing conditions of objects, and their evaluation.

mod cluster;
mod hooks;
mod hostdevs;
mod plans;
mod row;
mod schedules;
mod table;
mod vm_backups;
mod vm_failover;
mod vm_network;
mod vm_placement;
mod vm_ports;
mod vm_restore;
mod vm_storage;
mod volumes;

pub(crate) use hooks::blocked as blocked_hook;
pub use row::Risk;
pub use table::RISKS;
pub use volumes::volume_file_system;

use crate::object::Object;
use crate::warning::Warning;
use blixard_engine_state::{AccessTarget, State, Vm};

/// A risk that an object has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The name of its rule.
    pub name: &'static str,
    /// See [`Object::kind`].
    pub kind: &'static str,
    /// See [`Object::name`].
    pub object: Option<String>,
    pub access_target: AccessTarget,
    pub warning: Warning,
    pub is_accepted: bool,
}

pub(crate) fn findings(state: &State, object: Object<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    if matches!(object, Object::Vm(vm) if vm.power.is_to_be_deleted()) {
        return found;
    }
    for risk in RISKS {
        let Some(warning) = risk.find(state, object) else { continue };
        let subject = match object {
            Object::Cluster => None,
            _ => Some(object.subject()),
        };
        found.push(Finding {
            name: risk.name,
            kind: object.kind(),
            object: object.name(),
            access_target: object.access_target(),
            warning,
            is_accepted: state.is_risk_accepted(risk.name, subject.as_ref()),
        });
    }
    found
}

/// The texts of the object's risks, without the accepted ones.
pub fn messages(state: &State, object: Object<'_>) -> Vec<String> {
    let open = findings(state, object).into_iter().filter(|finding| !finding.is_accepted);
    open.map(|finding| finding.warning.to_string()).collect()
}

/// The same texts, for a kind whose status has at most one `warning`.
pub fn warning_line(state: &State, object: Object<'_>) -> Option<String> {
    let messages = messages(state, object);
    if messages.is_empty() { None } else { Some(messages.join("; ")) }
}

/// The last entry that may have changed the VM or its risks. A VM's status and its risks are cached under this number.
pub fn changed_seq(state: &State, vm: &Vm) -> u64 {
    let mut seq = vm.changed_seq.max(state.accepted_risks_seq());
    for risk in RISKS {
        seq = seq.max(risk.inputs_changed_seq(state, vm));
    }
    seq
}
