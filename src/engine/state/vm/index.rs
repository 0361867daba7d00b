//! Keeps the indexes of the VMs up to date. Each is skipped if the parts that it reads are unchanged.
//!
//! `check_vm_indexes` rebuilds all of them after every entry of the state tests and the simulator, so it finds a part
//! that is missing from a condition here.

use super::WaitKey;
use super::affinity::memberships;
use super::device::Mac;
use crate::support::index::{Counts, Sums, update_index};
use crate::transaction::context::Context;
use crate::user::usage::UsageByOwner;
use crate::volume::snapshot::Template;
use crate::{ActualState, HealthState, NodeId, ObjectKind, PortForward, Vm, VmId, Vms};
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

/// Which parts of a VM may differ after an edit.
#[derive(Clone, Copy)]
struct ChangedParts {
    spec: bool,
    power: bool,
    volume: bool,
    devices: bool,
    operations: bool,
}

impl ChangedParts {
    const ALL: ChangedParts = ChangedParts { spec: true, power: true, volume: true, devices: true, operations: true };

    fn between(old: Option<&Vm>, new: Option<&Vm>) -> ChangedParts {
        let (Some(old), Some(new)) = (old, new) else { return ChangedParts::ALL };
        // These rarely change, so they have no flags of their own.
        if old.owner != new.owner || old.ip != new.ip || old.boot != new.boot {
            return ChangedParts::ALL;
        }
        ChangedParts {
            spec: !Arc::ptr_eq(&old.spec, &new.spec),
            power: old.power != new.power,
            volume: old.volume != new.volume,
            devices: old.devices != new.devices,
            operations: old.operations != new.operations,
        }
    }
}

impl Vms {
    /// `old` is None for a new VM, and `new` for a removed one.
    pub(super) fn index(&mut self, cx: &mut Context, id: VmId, old: Option<&Vm>, new: Option<&Vm>) {
        let changed = ChangedParts::between(old, new);
        cx.changed_vms.insert(id);
        self.index_name(cx, id, old.and_then(|vm| vm.name.as_ref()), new.and_then(|vm| vm.name.as_ref()));
        if changed.power {
            let placed = |vm: &Vm| Some((vm.power.node?, vm.id));
            update_index(&mut self.placed, old.and_then(placed), new.and_then(placed));
        }
        if changed.power || changed.spec {
            update_index(&mut self.waiting, old.and_then(wait_key), new.and_then(wait_key));
        }
        if changed.operations {
            let leaving = |vm: &Vm| Some((vm.operations.disk_move()?.from, vm.id));
            update_index(&mut self.disks_leaving, old.and_then(leaving), new.and_then(leaving));
        }
        if changed.power || changed.spec || changed.operations {
            self.index_groups(old, new);
        }
        if changed.spec {
            self.index_ports(old, new);
        }
        self.counts.update(old, new, changed);
    }

    fn index_name(&mut self, cx: &mut Context, id: VmId, old: Option<&Arc<str>>, new: Option<&Arc<str>>) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.names.remove(old);
        }
        if let Some(new) = new {
            self.names.insert(new.clone(), id);
        }
        cx.touch_members(ObjectKind::Vm);
    }

    /// Updates the per-node VM counts of the placement groups.
    fn index_groups(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        for (group, node) in old.into_iter().flat_map(memberships) {
            let nodes = self.groups.entry(group.clone()).or_default();
            let remaining = nodes.get(&node).copied().unwrap_or_default().saturating_sub(1);
            let _ = if remaining == 0 { nodes.remove(&node) } else { nodes.insert(node, remaining) };
            if nodes.is_empty() {
                self.groups.remove(&group);
            }
        }
        for (group, node) in new.into_iter().flat_map(memberships) {
            *self.groups.entry(group).or_default().entry(node).or_default() += 1;
        }
    }

    /// Updates the index of published ports for a VM that was created, changed or removed.
    pub(super) fn index_ports(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        for port in old.into_iter().flat_map(published_ports) {
            self.published_ports.remove(&port);
        }
        self.published_ports.extend(new.into_iter().flat_map(published_ports));
    }
}

/// Counters that keep the cost of the status files, quota checks and drains independent of the number of VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct VmCounts {
    pub(super) by_state: Counts<ActualState>,
    pub(super) by_health: Counts<HealthState>,
    pub(super) by_node: Counts<NodeId>,
    pub(super) by_clone_source: Counts<VmId>,
    pub(super) by_owner: UsageByOwner,
    pub(super) by_mac: Counts<Mac>,
    pub(super) by_host: OrdMap<String, VmId>,
    pub(super) by_hostdev: OrdSet<(String, VmId)>,
    /// Each name in an `after=`, with the VM that has it there.
    pub(super) by_predecessor: OrdSet<(String, VmId)>,
    /// The same for the VMs that an `egress=` names.
    pub(super) by_egress_target: OrdSet<(String, VmId)>,
    pub(super) by_former_name: OrdSet<(Arc<str>, VmId)>,
    pub(super) with_temporary_snapshot: OrdSet<VmId>,
    pub(super) attended: OrdSet<(NodeId, VmId)>,
    pub(super) migrating: OrdSet<VmId>,
    pub(super) updating: OrdSet<VmId>,
    pub(super) missing: OrdSet<VmId>,
    pub(super) expiring: OrdSet<(u64, VmId)>,
    pub(super) by_template: Counts<Template>,
    /// The space of local snapshots on each node. The scheduler's allocations have the disks themselves.
    pub(super) snapshot_bytes: Sums<NodeId>,
    /// The space of the disks and snapshots on each shared storage.
    pub(super) shared_bytes: Sums<Arc<str>>,
}

impl VmCounts {
    pub(super) fn of(vms: &Vms) -> VmCounts {
        let mut counts = VmCounts::default();
        for vm in vms.iter() {
            counts.update(None, Some(vm), ChangedParts::ALL);
        }
        counts
    }

    fn update(&mut self, old: Option<&Vm>, new: Option<&Vm>, changed: ChangedParts) {
        let expiring = |vm: &Vm| Some((vm.expires_at_ms?, vm.id));
        update_index(&mut self.expiring, old.and_then(expiring), new.and_then(expiring));
        let renamed = |vm: &Vm| Some((vm.former_name.clone()?, vm.id));
        update_index(&mut self.by_former_name, old.and_then(renamed), new.and_then(renamed));
        if changed.power {
            self.by_state.update(old.map(|vm| vm.power.actual), new.map(|vm| vm.power.actual));
            self.by_node.update(old.and_then(|vm| vm.power.node), new.and_then(|vm| vm.power.node));
            self.by_template.update(old.and_then(|vm| vm.power.template()), new.and_then(|vm| vm.power.template()));
        }
        if changed.power || changed.spec {
            self.by_health.update(old.and_then(Vm::health), new.and_then(Vm::health));
            self.index_hosts(old, new);
            update_index(&mut self.attended, old.and_then(attended_key), new.and_then(attended_key));
        }
        if changed.power || changed.operations {
            let source = |vm: &Vm| vm.clone_source().map(|(source, _)| source);
            self.by_clone_source.update(old.and_then(source), new.and_then(source));
        }
        if changed.power || changed.devices {
            self.index_hostdevs(old, new);
        }
        if changed.spec {
            self.index_predecessors(old, new);
            self.index_egress_targets(old, new);
        }
        if changed.spec || changed.devices {
            self.index_macs(old, new);
        }
        if changed.operations {
            let migrating = |vm: &Vm| vm.operations.migration().map(|_| vm.id);
            update_index(&mut self.migrating, old.and_then(migrating), new.and_then(migrating));
            let updating = |vm: &Vm| vm.operations.update().map(|_| vm.id);
            update_index(&mut self.updating, old.and_then(updating), new.and_then(updating));
        }
        if changed.volume {
            let temporary = |vm: &Vm| has_temporary_snapshot(vm).then_some(vm.id);
            update_index(&mut self.with_temporary_snapshot, old.and_then(temporary), new.and_then(temporary));
            let missing = |vm: &Vm| vm.volume.is_missing().then_some(vm.id);
            update_index(&mut self.missing, old.and_then(missing), new.and_then(missing));
        }
        if changed.power || changed.spec || changed.volume {
            self.by_owner.update(old.map(Vm::charge), new.map(Vm::charge));
            self.snapshot_bytes.update(old.and_then(local_space), new.and_then(local_space));
            self.shared_bytes.update(old.and_then(shared_space), new.and_then(shared_space));
        }
    }

    fn index_hosts(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        for (host, _) in old.into_iter().flat_map(hosts) {
            self.by_host.remove(&host);
        }
        self.by_host.extend(new.into_iter().flat_map(hosts));
    }

    fn index_hostdevs(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let keys = |vm: &Vm| Vec::from_iter(vm.hostdevs().map(|name| (name.to_owned(), vm.id)));
        for key in old.into_iter().flat_map(keys) {
            self.by_hostdev.remove(&key);
        }
        self.by_hostdev.extend(new.into_iter().flat_map(keys));
    }

    fn index_predecessors(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let keys = |vm: &Vm| Vec::from_iter(vm.spec.service.after.iter().map(|name| (name.clone(), vm.id)));
        for key in old.into_iter().flat_map(keys) {
            self.by_predecessor.remove(&key);
        }
        self.by_predecessor.extend(new.into_iter().flat_map(keys));
    }

    fn index_egress_targets(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let keys = |vm: &Vm| Vec::from_iter(vm.spec.vm_rules().map(|rule| (rule.name.clone(), vm.id)));
        for key in old.into_iter().flat_map(keys) {
            self.by_egress_target.remove(&key);
        }
        self.by_egress_target.extend(new.into_iter().flat_map(keys));
    }

    fn index_macs(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        if old.into_iter().flat_map(Vm::macs).eq(new.into_iter().flat_map(Vm::macs)) {
            return;
        }
        for mac in old.into_iter().flat_map(Vm::macs) {
            self.by_mac.update(Some(mac), None);
        }
        for mac in new.into_iter().flat_map(Vm::macs) {
            self.by_mac.update(None, Some(mac));
        }
    }
}

/// Its key in the index of [`Vms::attended_on`].
fn attended_key(vm: &Vm) -> Option<(NodeId, VmId)> {
    let node = vm.power.node?;
    let may_sleep = vm.spec.serving.sleeps_after_ms().is_some() || vm.power.has_suspended_memory();
    let is_attended = may_sleep || vm.spec.tree.is_some() || !vm.spec.service.secrets.is_empty();
    is_attended.then_some((node, vm.id))
}

fn has_temporary_snapshot(vm: &Vm) -> bool {
    vm.volume.snapshots.iter().any(|snapshot| snapshot.is_disposable() && snapshot.memory.is_none())
}

/// The node that has its disk, and the space of its snapshots there.
fn local_space(vm: &Vm) -> Option<(NodeId, u64)> {
    if !vm.has_local_disk() {
        return None;
    }
    Some((vm.power.node?, vm.volume.stored_snapshot_bytes()))
}

/// The shared storage that has its disk, and the space that it takes there.
fn shared_space(vm: &Vm) -> Option<(Arc<str>, u64)> {
    // Without a node, the disk has not been created, or is missing.
    vm.power.node?;
    Some((vm.volume.shared_storage.clone()?, vm.volume_bytes()))
}

/// Its key in the index of waiting VMs, if it is waiting.
pub(super) fn wait_key(vm: &Vm) -> Option<WaitKey> {
    (vm.power.actual == ActualState::Waiting).then_some((u8::MAX - vm.spec.priority, vm.id))
}

/// Its entries in the index of `host=`. Like its name, they are free once its deletion has begun.
fn hosts(vm: &Vm) -> impl Iterator<Item = (String, VmId)> {
    vm.spec.serving.hosts.iter().filter(|_| vm.power.actual != ActualState::Deleting).map(|host| (host.clone(), vm.id))
}

/// Its keys in the index of published ports.
pub(super) fn published_ports(vm: &Vm) -> impl Iterator<Item = (u16, VmId)> {
    vm.spec.publish.iter().flat_map(PortForward::host_ports).map(|port| (port, vm.id))
}
