//! What a restore from a backup does to VMs.

use super::ERROR_BYTES_MAX;
use super::table::VmCounts;
use crate::event::truncate_message;
use crate::{ActualState, DesiredState, EventKind, Nodes, Vm, Vms};
use blixard_ipam::Ipam;
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

impl Vms {
    /// Detaches the VMs from `old_nodes`, the nodes of the cluster that was backed up.
    pub(crate) fn restore(&mut self, old_nodes: &Nodes, ipam: &mut Ipam, seq: u64, now: HybridTime) {
        (self.placed, self.disks_leaving, self.waiting) = (OrdSet::new(), OrdSet::new(), OrdSet::new());
        self.groups = OrdMap::new();
        let all = self.all.clone();
        for vm in all.values().filter(|vm| vm.node.is_some() || vm.reserved.is_some() || would_autostart(vm)) {
            if vm.actual == ActualState::Deleting {
                // It has no resources in this cluster, so the deletion is complete.
                self.all.remove(&vm.id);
                self.index_ports(Some(vm), None);
                ipam.release_holder(vm.id.0, now, seq);
                continue;
            }
            let old_node = vm.disk_node().or(vm.node).and_then(|id| old_nodes.get(id));
            let (mut vm, event) = detach_from_old_node(Vm::clone(vm), old_node.map(|node| node.name.as_str()));
            vm.record_change(seq, now, &event);
            self.all.insert(vm.id, Arc::new(vm));
        }
        self.counts = VmCounts::of(self);
    }
}

/// True if the VM would be started automatically.
fn would_autostart(vm: &Vm) -> bool {
    matches!(vm.desired, DesiredState::Running | DesiredState::Paused)
        && (vm.actual != ActualState::Failed || vm.retry_at_ms.is_some())
}

/// Detaches a VM from its old node and releases its resources. Returns the VM and its event.
fn detach_from_old_node(mut vm: Vm, old_node: Option<&str>) -> (Vm, EventKind) {
    let autostart = would_autostart(&vm);
    let location =
        old_node.map_or("it was waiting for capacity".to_owned(), |old_node| format!("it was on node '{old_node}'"));
    let disk = if old_node.is_some() && vm.has_local_disk() {
        format!(
            "; its disk is on that node: copy vms/{} from that node's data directory to a new node's and set node= \
             to the new node, or {}it starts with an empty disk",
            vm.id,
            if vm.snapshots.is_empty() { "" } else { "remove its snapshots and " }
        )
    } else {
        String::new()
    };
    let advice =
        if autostart { ": make sure that it is not running in the old cluster, then start or delete it" } else { "" };
    let message = format!("{location} in the backup that this cluster was restored from{advice}{disk}");
    (vm.node, vm.disk_move, vm.disk_copy_error, vm.reserved) = (None, None, None, None);
    vm.migration = None;
    vm.abandon_disk_write();
    // Its snapshots stay, because their files may be copied to a new node. Those may hold writes made since a revert.
    vm.abandon_disk_replacement();
    (vm.pid, vm.started, vm.guest_ready) = (None, None, false);
    (vm.allocated_bytes, vm.allocated_cpus, vm.retry_at_ms, vm.unfenced_before) = (0, 0, None, false);
    (vm.error, vm.placement_reason) = (Some(truncate_message(&message, ERROR_BYTES_MAX)), None);
    if autostart {
        vm.actual = ActualState::Failed;
        vm.failures = vm.failures.max(1);
        return (vm, EventKind::failed(&message));
    }
    if vm.is_active() {
        // It was being stopped.
        vm.actual = ActualState::Stopped;
    }
    (vm, EventKind::trouble(&message))
}
