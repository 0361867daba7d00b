//! The VMs of the cluster, and the queries that their indexes serve.

use super::WaitKey;
use super::affinity::{AffinityGroup, group_nodes};
use super::device::Mac;
use super::index::VmCounts;
use crate::support::index::differences;
use crate::support::sub_state::stored_as;
use crate::transaction::context::Context;
use crate::user::usage::Usage;
use crate::volume::snapshot::Template;
use crate::{ActualState, Change, HealthState, NodeId, PortForward, Vm, VmId};
use blixard_text::{Refusal, message, name};
use imbl::{OrdMap, OrdSet};
use std::collections::BTreeSet;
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

    /// The VMs on a node that have `idle=`, suspended memory, `tree=` or secrets. The agent looks for these after every
    /// change of any VM, and most VMs have none of them.
    pub fn attended_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Vm>> {
        let attended = self.counts.attended.range((node, VmId(0))..=(node, VmId(u64::MAX)));
        attended.filter_map(|(_, vm)| self.all.get(vm))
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

    /// The VMs that have a running update, in id order.
    pub fn updating(&self) -> impl Iterator<Item = &Arc<Vm>> {
        self.counts.updating.iter().filter_map(|id| self.all.get(id))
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
            Some(other) => Err(Refusal::exists(message!("mac={mac} exists already on vm ", other.id))),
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

    /// The VMs whose `after=` has this name, in id order.
    pub(super) fn with_predecessor(&self, name: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        let keys = (name.to_owned(), VmId(0))..=(name.to_owned(), VmId(u64::MAX));
        self.counts.by_predecessor.range(keys).filter_map(|(_, id)| self.all.get(id)).map(AsRef::as_ref)
    }

    /// The VMs that have this name in `after=` or `egress=`, in id order.
    pub fn depending_on(&self, name: &str) -> Vec<&Vm> {
        let keys = (name.to_owned(), VmId(0))..=(name.to_owned(), VmId(u64::MAX));
        let entries = self.counts.by_predecessor.range(keys.clone()).chain(self.counts.by_egress_target.range(keys));
        let ids = BTreeSet::from_iter(entries.map(|(_, id)| *id));
        ids.iter().filter_map(|id| self.all.get(id)).map(AsRef::as_ref).collect()
    }

    /// The VMs whose last rename has replaced this name, in id order.
    pub fn formerly_named(&self, name: &str) -> impl Iterator<Item = &Vm> + use<'_> {
        let keys = (Arc::<str>::from(name), VmId(0))..=(Arc::<str>::from(name), VmId(u64::MAX));
        self.counts.by_former_name.range(keys).filter_map(|(_, id)| self.all.get(id)).map(AsRef::as_ref)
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
                let taken = other.spec.publish.iter().find(|own| own.conflicts_with(forward)).unwrap_or(forward);
                let port = taken.host_port.max(forward.host_port);
                return Err(Refusal::exists(message!(
                    "publish={forward}: port {port} exists already on vm ",
                    other.id,
                    "; choose another host port"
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
                Err(Refusal::exists(format!("the name '{vm_name}' already exists: it is used by VM {id}")))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn existing(&self, id: VmId) -> Result<Arc<Vm>, Refusal> {
        match self.all.get(&id) {
            Some(vm) => Ok(vm.clone()),
            None if self.ever_existed(id) => {
                Err(Refusal::not_found(message!("vm ", id, " was not found: it has been deleted")))
            }
            None => Err(Refusal::not_found(message!("vm ", id, " was not found: it never existed"))),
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

    pub(crate) fn skip_ids(&mut self, count: u64) {
        self.last_id += count;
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
}
