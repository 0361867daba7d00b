//! All risks of the cluster, kept up to date without evaluating every VM again.

use crate::object::Object;
use crate::standing::{Finding, changed_seq, findings};
use blixard_engine_state::{State, VmId};
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub struct Survey {
    /// The entry that it is current for.
    seq: u64,
    /// Only VMs that have a risk.
    of_vms: BTreeMap<VmId, Vec<Finding>>,
    of_others: Vec<Finding>,
}

impl Survey {
    /// Has no effect if it has seen this state or a later one.
    pub fn update(&mut self, state: &State) {
        if state.seq() <= self.seq {
            return;
        }
        self.of_vms.retain(|id, _| state.vms.get(*id).is_some());
        for vm in state.vms.iter() {
            if changed_seq(state, vm) <= self.seq {
                continue;
            }
            let found = findings(state, Object::Vm(vm));
            if found.is_empty() {
                self.of_vms.remove(&vm.id);
            } else {
                self.of_vms.insert(vm.id, found);
            }
        }
        self.of_others = Object::all_but_vms(state).into_iter().flat_map(|object| findings(state, object)).collect();
        self.seq = state.seq();
    }

    /// Includes the accepted ones. The cluster's come first, and those of VMs last.
    pub fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.of_others.iter().chain(self.of_vms.values().flatten())
    }
}
