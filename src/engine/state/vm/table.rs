//! The VMs of the cluster and their indexes.

use super::WaitKey;
use super::affinity::{AffinityGroup, group_nodes, memberships};
use super::device::Mac;
use crate::support::index::{Counts, Sums, differences, update_index};
use crate::support::sub_state::stored_as;
use crate::transaction::context::Context;
use crate::user::usage::{Usage, UsageByOwner};
use crate::volume::snapshot::Template;
use crate::{ActualState, Change, EventKind, HealthState, NodeId, ObjectKind, PortForward, Vm, VmDraft, VmId};
use blixard_text::{Refusal, name};
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use std::ops::Bound;
use std::sync::Arc;

/// Maximum number of VMs in a cluster.
pub const VMS_MAX: usize = 1_000_000;

/// All VMs and their indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vms {
    pub(super) all: OrdMap<VmId, Arc<Vm>>,
    pub(super) last_id: u64,
    pub(super) names: OrdMap<Arc<str>, VmId>,
    /// The VMs of each node.
    pub(super) placed: OrdSet<(NodeId, VmId)>,
    /// The VMs whose disks are being moved, by source node.
    pub(super) disks_leaving: OrdSet<(NodeId, VmId)>,
    pub(super) waiting: OrdSet<WaitKey>,
    /// For each placement group, the number of its VMs on each node.
    pub(super) groups: OrdMap<AffinityGroup, OrdMap<NodeId, u64>>,
    /// Host ports, with the VMs that publish them.
    pub(super) published_ports: OrdSet<(u16, VmId)>,
    pub(super) counts: VmCounts,
}

/// Counters that keep the cost of the status files, quota checks and drains independent of the number of VMs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct VmCounts {
    by_state: Counts<ActualState>,
    by_health: Counts<HealthState>,
    by_node: Counts<NodeId>,
    by_clone_source: Counts<VmId>,
    by_owner: UsageByOwner,
    by_mac: Counts<Mac>,
    by_host: OrdMap<String, VmId>,
    by_hostdev: OrdSet<(String, VmId)>,
    with_temporary_snapshot: OrdSet<VmId>,
    migrating: OrdSet<VmId>,
    missing: OrdSet<VmId>,
    expiring: OrdSet<(u64, VmId)>,
    by_template: Counts<Template>,
    /// The space of local snapshots on each node. The scheduler's allocations have the disks themselves.
    snapshot_bytes: Sums<NodeId>,
    /// The space of the disks and snapshots on each shared storage.
    shared_bytes: Sums<Arc<str>>,
}

impl VmCounts {
    pub(super) fn of(vms: &Vms) -> VmCounts {
        let mut counts = VmCounts::default();
        vms.iter().for_each(|vm| counts.update(None, Some(vm)));
        counts
    }

    fn update(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        self.by_state.update(old.map(|vm| vm.power.actual), new.map(|vm| vm.power.actual));
        self.by_health.update(old.and_then(Vm::health), new.and_then(Vm::health));
        self.by_node.update(old.and_then(|vm| vm.power.node), new.and_then(|vm| vm.power.node));
        let source = |vm: &Vm| vm.clone_source().map(|(source, _)| source);
        self.by_clone_source.update(old.and_then(source), new.and_then(source));
        self.by_owner.update(old.map(Vm::charge), new.map(Vm::charge));
        if !old.into_iter().flat_map(Vm::macs).eq(new.into_iter().flat_map(Vm::macs)) {
            old.into_iter().flat_map(Vm::macs).for_each(|mac| self.by_mac.update(Some(mac), None));
            new.into_iter().flat_map(Vm::macs).for_each(|mac| self.by_mac.update(None, Some(mac)));
        }
        for (host, _) in old.into_iter().flat_map(hosts) {
            self.by_host.remove(&host);
        }
        self.by_host.extend(new.into_iter().flat_map(hosts));
        let hostdevs = |vm: &Vm| Vec::from_iter(vm.hostdevs().map(|name| (name.to_owned(), vm.id)));
        for key in old.into_iter().flat_map(hostdevs) {
            self.by_hostdev.remove(&key);
        }
        self.by_hostdev.extend(new.into_iter().flat_map(hostdevs));
        let temporary = |vm: &Vm| {
            vm.volume
                .snapshots
                .iter()
                .any(|snapshot| snapshot.is_disposable() && snapshot.memory.is_none())
                .then_some(vm.id)
        };
        update_index(&mut self.with_temporary_snapshot, old.and_then(temporary), new.and_then(temporary));
        let migrating = |vm: &Vm| vm.operations.migration().map(|_| vm.id);
        update_index(&mut self.migrating, old.and_then(migrating), new.and_then(migrating));
        let missing = |vm: &Vm| vm.volume.is_missing().then_some(vm.id);
        update_index(&mut self.missing, old.and_then(missing), new.and_then(missing));
        let expiring = |vm: &Vm| Some((vm.expires_at_ms?, vm.id));
        update_index(&mut self.expiring, old.and_then(expiring), new.and_then(expiring));
        self.by_template.update(old.and_then(|vm| vm.power.template()), new.and_then(|vm| vm.power.template()));
        let local = |vm: &Vm| Some((vm.power.node.filter(|_| vm.has_local_disk())?, vm.volume.stored_snapshot_bytes()));
        self.snapshot_bytes.update(old.and_then(local), new.and_then(local));
        let shared = |vm: &Vm| Some((vm.power.node.and(vm.volume.shared_storage.clone())?, vm.volume_bytes()));
        self.shared_bytes.update(old.and_then(shared), new.and_then(shared));
    }
}

stored_as!(Vms {
    all: vms,
    last_id: last_vm,
    names: vm_names,
    placed: placed,
    disks_leaving: disks_leaving,
    waiting: waiting,
    groups: groups,
    published_ports: published_ports,
} derived { counts: VmCounts::of });

impl Vms {
    /// The VM with the highest number.
    pub(super) fn newest(&self) -> Option<&Vm> {
        self.all.get_max().map(|(_, vm)| &**vm)
    }

    pub fn get(&self, id: VmId) -> Option<&Arc<Vm>> {
        self.all.get(&id)
    }

    pub fn contains(&self, id: VmId) -> bool {
        self.all.contains_key(&id)
    }

    pub fn named(&self, name: &str) -> Option<&Arc<Vm>> {
        self.all.get(self.names.get(name)?)
    }

    /// Whether a VM with this id exists or once existed.
    pub fn ever_existed(&self, id: VmId) -> bool {
        (1..=self.last_id).contains(&id.0)
    }

    /// All VMs, in id order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Vm>> + DoubleEndedIterator {
        self.all.values()
    }

    /// The ids of the VMs that meet the condition, in order. This scans every VM.
    pub(crate) fn ids_where(&self, condition: impl Fn(&Vm) -> bool) -> Vec<VmId> {
        self.iter().filter(|vm| condition(vm)).map(|vm| vm.id).collect()
    }

    /// The VMs with an id greater than `after`, in id order.
    pub fn after(&self, after: VmId) -> impl Iterator<Item = &Arc<Vm>> {
        self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, vm)| vm)
    }

    /// Like [`Vms::after`], for named VMs only. Stops early once all named VMs have been returned.
    pub fn named_after(&self, after: VmId) -> impl Iterator<Item = &Arc<Vm>> {
        self.after(after).filter(|vm| vm.name.is_some()).take(self.names.len())
    }

    /// The VMs that differ from `older`, as (old, new) pairs in no particular order. The cost is proportional to the
    /// changes.
    pub fn changed_since<'a>(&'a self, older: &'a Vms) -> impl Iterator<Item = Change<'a, Arc<Vm>>> {
        differences(&older.all, &self.all)
    }

    /// The VMs placed on a node, in id order.
    pub fn on_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let placed = self.placed.range((node, VmId(0))..=(node, VmId(u64::MAX)));
        placed.filter_map(|(_, vm)| self.all.get(vm))
    }

    /// The VMs that are migrating to a node, in id order.
    pub fn migrating_to(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        self.migrating().filter(move |vm| vm.operations.migration_target() == Some(node))
    }

    /// The VMs that are migrating from a node, in id order.
    pub fn migrating_from(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        self.migrating().filter(move |vm| vm.power.node == Some(node))
    }

    fn migrating(&self) -> impl Iterator<Item = &Arc<Vm>> {
        self.counts.migrating.iter().filter_map(|id| self.all.get(id))
    }

    /// The VMs whose volumes no node is known to have, in id order.
    pub fn with_missing_volume(&self) -> impl Iterator<Item = &Vm> {
        self.counts.missing.iter().filter_map(|id| self.all.get(id)).map(AsRef::as_ref)
    }

    pub(crate) fn with_temporary_snapshot(&self) -> impl Iterator<Item = &Vm> {
        self.counts.with_temporary_snapshot.iter().filter_map(|id| self.all.get(id)).map(AsRef::as_ref)
    }

    pub(super) fn expired_at(&self, now_ms: u64) -> impl Iterator<Item = &Arc<Vm>> {
        self.counts.expiring.range(..=(now_ms, VmId(u64::MAX))).filter_map(|(_, id)| self.all.get(id))
    }

    /// The first deadline after this time, and its VM.
    pub fn next_expiry(&self, after_ms: u64) -> Option<(u64, VmId)> {
        self.counts.expiring.get_next(&(after_ms, VmId(u64::MAX))).copied()
    }

    pub(crate) fn users_of(&self, template: Template) -> usize {
        self.counts.by_template.get(&template)
    }

    pub(super) fn has_mac(&self, mac: Mac) -> bool {
        self.counts.by_mac.get(&mac) > 0
    }

    pub(super) fn check_mac_free(&self, mac: Mac) -> Result<(), Refusal> {
        match self.has_mac(mac).then(|| self.iter().find(|vm| vm.macs().any(|own| own == mac))).flatten() {
            Some(other) => Err(Refusal::exists(format!("mac={mac} exists already on {}", other.display_name()))),
            None => Ok(()),
        }
    }

    pub(crate) fn snapshot_bytes_on(&self, node: NodeId) -> u64 {
        self.counts.snapshot_bytes.get(&node)
    }

    pub(crate) fn bytes_on_shared(&self, storage: &Arc<str>) -> u64 {
        self.counts.shared_bytes.get(storage)
    }

    /// The number of VMs placed on a node.
    pub fn count_on(&self, node: NodeId) -> usize {
        self.counts.by_node.get(&node)
    }

    /// The number of VMs in a state.
    pub fn count_in(&self, state: ActualState) -> usize {
        self.counts.by_state.get(&state)
    }

    /// The number of VMs with checks that have this health.
    pub fn count_in_health(&self, health: HealthState) -> usize {
        self.counts.by_health.get(&health)
    }

    pub(crate) fn usage_by(&self, owner: &str) -> Usage {
        self.counts.by_owner.get(owner)
    }

    pub(crate) fn with_host(&self, host: &str) -> Option<&Arc<Vm>> {
        self.get(*self.counts.by_host.get(host)?)
    }

    /// The VMs that have a plug for this hostdev, in id order.
    pub fn wanting(&self, hostdev: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        let keys = (hostdev.to_owned(), VmId(0))..=(hostdev.to_owned(), VmId(u64::MAX));
        self.counts.by_hostdev.range(keys).filter_map(|(_, id)| self.all.get(id)).map(AsRef::as_ref)
    }

    /// True if a VM publishes a port that conflicts with this one.
    pub fn is_published(&self, forward: &PortForward) -> bool {
        self.publishers(forward).next().is_some()
    }

    fn publishers(&self, forward: &PortForward) -> impl Iterator<Item = &Vm> {
        let (first, last) = forward.host_ports().into_inner();
        let users = self.published_ports.range((first, VmId(0))..=(last, VmId(u64::MAX)));
        let users = users.filter_map(|(_, id)| self.all.get(id)).map(|vm| &**vm);
        users.filter(|vm| vm.spec.publish.iter().any(|own| own.conflicts_with(forward)))
    }

    /// Refuses a port that another VM publishes. Ports are reserved in the whole cluster, because a VM can start on
    /// any node.
    pub(super) fn check_ports_free(&self, vm: VmId, forwards: &[PortForward]) -> Result<(), Refusal> {
        for forward in forwards {
            if let Some(other) = self.publishers(forward).find(|other| other.id != vm) {
                return Err(Refusal::exists(format!(
                    "publish={forward}: port {} exists already on {}; choose another host port",
                    other
                        .spec
                        .publish
                        .iter()
                        .find(|own| own.conflicts_with(forward))
                        .unwrap_or(forward)
                        .host_port
                        .max(forward.host_port),
                    other.display_name()
                )));
            }
        }
        Ok(())
    }

    /// Checks that the name is valid and that no other VM has it.
    pub(crate) fn check_name(&self, vm_name: &str, for_vm: Option<VmId>) -> Result<(), Refusal> {
        name::check(vm_name)?;
        match self.names.get(vm_name) {
            Some(id) if Some(*id) != for_vm => {
                Err(Refusal::exists(format!("the name '{vm_name}' already exists: it is used by vms/{id}")))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn existing(&self, id: VmId) -> Result<Arc<Vm>, Refusal> {
        match self.all.get(&id) {
            Some(vm) => Ok(vm.clone()),
            None if self.ever_existed(id) => {
                Err(Refusal::not_found(format!("vm {id} was not found: it has been deleted")))
            }
            None => Err(Refusal::not_found(format!("vm {id} was not found: it never existed"))),
        }
    }

    /// The VMs whose disks are being copied from a snapshot of this VM. The scan ends at the oldest of them.
    pub(crate) fn unfinished_clones_of(&self, id: VmId) -> impl Iterator<Item = &Arc<Vm>> {
        let clones = self.iter().rev().filter(move |vm| vm.clone_source().is_some_and(|(source, _)| source == id));
        clones.take(self.counts.by_clone_source.get(&id))
    }

    /// The VMs whose disks are being copied from this node.
    pub(crate) fn outgoing_disks(&self, id: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let leaving = self.disks_leaving.range((id, VmId(0))..=(id, VmId(u64::MAX)));
        leaving.filter_map(|(_, vm)| self.all.get(vm))
    }

    /// A VM whose disk cannot be copied from this node. Until that is resolved, no running VM with a disk is stopped,
    /// because its copy would probably fail too.
    pub(crate) fn stalled_disk_copy(&self, id: NodeId) -> Option<VmId> {
        self.outgoing_disks(id).find(|vm| vm.operations.disk_copy_error().is_some()).map(|vm| vm.id)
    }

    /// The number of the group's members on a node, excluding `vm`.
    pub(crate) fn other_members_on(&self, group: &AffinityGroup, node: NodeId, vm: &Vm) -> u64 {
        let all = self.groups.get(group).and_then(|nodes| nodes.get(&node)).copied().unwrap_or_default();
        // Subtract the stored version of the VM, which is the one that was counted.
        let own = self.all.get(&vm.id).filter(|stored| AffinityGroup::of(stored).any(|of| of == *group));
        all.saturating_sub(own.map_or(0, |own| group_nodes(own).filter(|id| *id == node).count() as u64))
    }

    /// The nodes that have members of the group.
    pub(crate) fn nodes_of_group(&self, group: &AffinityGroup) -> impl Iterator<Item = NodeId> {
        self.groups.get(group).into_iter().flat_map(OrdMap::keys).copied()
    }

    /// The waiting VMs from `start` on, in scheduling order.
    pub(crate) fn waiting_from(&self, start: Bound<WaitKey>) -> impl Iterator<Item = WaitKey> {
        self.waiting.range((start, Bound::Unbounded)).copied()
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The ID of the next new VM. Fails with ENOSPC at [`VMS_MAX`].
    pub(crate) fn next_id(&self) -> Result<VmId, Refusal> {
        if self.all.len() >= VMS_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit of {VMS_MAX} VMs is reached")));
        }
        Ok(VmId(self.last_id + 1))
    }
}

impl Vms {
    /// Stores a new or changed VM, and returns its old value. Only `edit` may call this.
    pub(super) fn put(&mut self, cx: &mut Context, new: Arc<Vm>) -> Option<Arc<Vm>> {
        self.last_id = self.last_id.max(new.id.0);
        let old = self.all.insert(new.id, new.clone());
        self.index(cx, new.id, old.as_deref(), Some(&new));
        old
    }

    /// Removes a VM. Only `edit` may call this.
    pub(super) fn take(&mut self, cx: &mut Context, id: VmId) -> Option<Arc<Vm>> {
        let old = self.all.remove(&id);
        self.index(cx, id, old.as_deref(), None);
        old
    }

    fn index(&mut self, cx: &mut Context, id: VmId, old: Option<&Vm>, new: Option<&Vm>) {
        self.index_name(cx, id, old.and_then(|vm| vm.name.as_ref()), new.and_then(|vm| vm.name.as_ref()));
        cx.changed_vms.insert(id);
        self.index_placement(old, new);
        self.index_groups(old, new);
        self.index_ports(old, new);
        self.counts.update(old, new);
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

    /// Updates the indexes of waiting VMs, VMs by node and outgoing disk copies.
    fn index_placement(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let waits = |vm: Option<&Vm>| vm.and_then(wait_key);
        update_index(&mut self.waiting, waits(old), waits(new));
        let placed = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.power.node?, vm.id)));
        update_index(&mut self.placed, placed(old), placed(new));
        let leaves = |vm: Option<&Vm>| vm.and_then(|vm| Some((vm.operations.disk_move()?.from, vm.id)));
        update_index(&mut self.disks_leaving, leaves(old), leaves(new));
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
