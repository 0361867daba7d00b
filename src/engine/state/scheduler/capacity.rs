//! Capacity accounting: the resources allocated on each node, and waking the scheduler when some are freed.

use crate::hostdev::usage::hostdev_claims;
use crate::transaction::Transaction;
use crate::vm::affinity::memberships;
use crate::vm::allocations;
use crate::volume::snapshot::Template;
use crate::{ActualState, DesiredState, Job, Node, NodeId, ObjectKind, Scheduler, Vm};
use blixard_util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};

/// Resources allocated on a node. Memory and CPUs are allocated to guests that may have a process or will be restarted
/// automatically; disk space is allocated to every disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocation {
    #[serde(rename = "bytes")]
    pub memory_bytes: u64,
    /// Virtual CPUs.
    pub cpus: u64,
    pub disk_bytes: u64,
}

impl Allocation {
    pub(crate) fn plus(self, more: Allocation) -> Allocation {
        Allocation {
            memory_bytes: self.memory_bytes.saturating_add(more.memory_bytes),
            cpus: self.cpus.saturating_add(more.cpus),
            disk_bytes: self.disk_bytes.saturating_add(more.disk_bytes),
        }
    }

    pub(crate) fn minus(self, less: Allocation) -> Allocation {
        Allocation {
            memory_bytes: self.memory_bytes.saturating_sub(less.memory_bytes),
            cpus: self.cpus.saturating_sub(less.cpus),
            disk_bytes: self.disk_bytes.saturating_sub(less.disk_bytes),
        }
    }
}

impl Scheduler {
    /// The resources allocated to VMs and jobs on a node.
    pub fn allocated(&self, node: NodeId) -> Allocation {
        self.allocated.get(&node).copied().unwrap_or_default()
    }

    /// A node's unallocated (memory, vCPUs, disk space).
    pub(super) fn free_capacity(&self, node: &Node) -> (u64, u64, u64) {
        free_capacity_given(node, self.allocated(node.id))
    }

    /// The node's CPUs that are not allocated to jobs, assuming that `released` CPUs are freed.
    pub(super) fn free_cpus(&self, node: &Node, released: u64) -> u64 {
        let allocated = self.job_cpus.get(&node.id).copied().unwrap_or_default();
        node.cpus_for_jobs().saturating_sub(allocated.saturating_sub(released))
    }

    fn adjust_allocation(&mut self, node: NodeId, change: impl FnOnce(Allocation) -> Allocation) {
        match change(self.allocated(node)) {
            nothing if nothing == Allocation::default() => self.allocated.remove(&node),
            allocated => self.allocated.insert(node, allocated),
        };
    }

    fn adjust_job_cpus(&mut self, node: NodeId, change: impl FnOnce(u64) -> u64) {
        let cpus = &mut self.job_cpus;
        match change(cpus.get(&node).copied().unwrap_or_default()) {
            0 => cpus.remove(&node),
            some => cpus.insert(node, some),
        };
    }

    pub(crate) fn forget_node(&mut self, node: NodeId) {
        self.allocated.remove(&node);
    }
}

/// The (memory, vCPUs, disk space) that a node has left beside `others`.
pub(super) fn free_capacity_given(node: &Node, others: Allocation) -> (u64, u64, u64) {
    (
        node.memory_for_guests().saturating_sub(others.memory_bytes),
        node.vcpus_for_guests().map_or(u64::MAX, |limit| limit.saturating_sub(others.cpus)),
        node.disk_for_guests().map_or(u64::MAX, |limit| limit.saturating_sub(others.disk_bytes)),
    )
}

/// Records that capacity may have become available, so that waiting VMs and jobs are reconsidered.
pub(crate) fn capacity_freed(tx: &mut Transaction<'_>) {
    tx.state.scheduler.waiting_scan.capacity_freed = true;
    job_capacity_freed(tx);
}

/// Notifies the ready queues that capacity may have become available.
pub(crate) fn job_capacity_freed(tx: &mut Transaction<'_>) {
    let now_ms = tx.cx.now.millis();
    tx.state.queues.ready_mut().capacity_freed(now_ms);
}

/// Lets the jobs that wait for the owner's quota be tested again, after the owner has freed CPUs or memory.
fn quota_freed(tx: &mut Transaction<'_>, owner: &str) {
    if tx.state.users.quota(owner).is_some() {
        tx.state.queues.ready_mut().release(owner, tx.cx.now.millis());
    }
}

/// Releases the VM's old resource allocation and records the new one.
fn update_vm_allocation(tx: &mut Transaction<'_>, old: Option<&Vm>, new: Option<&Vm>) {
    let before = || old.into_iter().flat_map(allocations);
    let now = || new.into_iter().flat_map(allocations);
    if before().eq(now()) {
        return;
    }
    for (node, allocated) in before() {
        tx.state.scheduler.adjust_allocation(node, |sum| sum.minus(allocated));
    }
    for (node, allocated) in now() {
        tx.state.scheduler.adjust_allocation(node, |sum| sum.plus(allocated));
    }
    if before().next().is_some() {
        capacity_freed(tx);
    }
}

/// A template is allocated with its first fork, and freed with its last.
fn update_template_allocation(tx: &mut Transaction<'_>, old: Option<Template>, new: Option<Template>) {
    if let Some(old) = old.filter(|old| tx.state.vms.users_of(*old) == 0) {
        tx.state.scheduler.adjust_allocation(old.node, |sum| sum.minus(old.allocation()));
        capacity_freed(tx);
    }
    if let Some(new) = new.filter(|new| old != Some(*new) && tx.state.vms.users_of(*new) == 1) {
        tx.state.scheduler.adjust_allocation(new.node, |sum| sum.plus(new.allocation()));
    }
}

fn update_hostdev_claims(tx: &mut Transaction<'_>, old: Option<&Vm>, new: Option<&Vm>) {
    if !old.into_iter().chain(new).any(|vm| vm.hostdevs().next().is_some()) {
        return;
    }
    // The files of hostdevs show their VMs, and the nodes bind the devices that VMs want.
    tx.cx.touch(ObjectKind::Hostdev);
    if !old.into_iter().flat_map(hostdev_claims).eq(new.into_iter().flat_map(hostdev_claims)) {
        capacity_freed(tx);
    }
}

/// Accounts for a VM that was created, changed or removed.
pub(crate) fn account_for_vm(tx: &mut Transaction<'_>, old: Option<&Vm>, new: Option<&Vm>) {
    if new.is_some_and(Vm::accepts_jobs) && !old.is_some_and(Vm::accepts_jobs) {
        job_capacity_freed(tx);
    }
    update_vm_allocation(tx, old, new);
    update_hostdev_claims(tx, old, new);
    update_template_allocation(tx, old.and_then(|vm| vm.power.template()), new.and_then(|vm| vm.power.template()));
    if let Some(old) = old {
        let freed = old.usage().minus(new.filter(|new| new.owner == old.owner).map(Vm::usage).unwrap_or_default());
        if freed.cpus > 0 || freed.memory_bytes > 0 {
            quota_freed(tx, &old.owner);
        }
    }
    // A shared disk has no allocation on its node, but a drain waits for it to leave.
    if old
        .is_some_and(|old| old.volume.shared_storage.is_some() && old.power.node != new.and_then(|new| new.power.node))
    {
        capacity_freed(tx);
    }
    // A drain waits for a VM that is paused or resuming.
    let is_paused = |vm: &Vm| vm.power.actual == ActualState::Paused || vm.power.desired == DesiredState::Paused;
    if tx.rules().drains_around_paused_vms() && old.is_some_and(|old| is_paused(old) || old.power.is_resuming()) {
        capacity_freed(tx);
    }
    // A change of its groups or its spec may make more nodes eligible for a waiting VM.
    let has_same_groups = old.into_iter().flat_map(memberships).eq(new.into_iter().flat_map(memberships));
    if !has_same_groups || old.zip(new).is_some_and(|(old, new)| old.spec != new.spec) {
        capacity_freed(tx);
    }
}

/// Accounts for a job that was created, changed or removed.
pub(crate) fn account_for_job(tx: &mut Transaction<'_>, old: Option<&Job>, new: Option<&Job>) {
    let holds = |job: Option<&Job>| job.and_then(Job::allocation);
    let (before, now) = (holds(old), holds(new));
    if before != now {
        if let Some(old) = old.filter(|_| before.is_some()) {
            quota_freed(tx, &old.owner);
        }
        if let Some((node, held)) = before.filter(|_| !injected(Mutant::JobRoomKept)) {
            tx.state.scheduler.adjust_allocation(node, |sum| sum.minus(held));
            tx.state.scheduler.adjust_job_cpus(node, |cpus| cpus.saturating_sub(held.cpus));
            capacity_freed(tx);
        }
        if let Some((node, held)) = now {
            tx.state.scheduler.adjust_allocation(node, |sum| sum.plus(held));
            tx.state.scheduler.adjust_job_cpus(node, |cpus| cpus.saturating_add(held.cpus));
        }
    }
}
