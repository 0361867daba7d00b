//! The VMs that a lost node strands, and what the recovery of each needs.

use super::Choices;
use crate::scheduler::vm_placement::place_recovery;
use crate::vm::device::PlugPhase;
use crate::{
    ActualState, Allocation, Contents, DesiredState, DiskKey, EventKind, NamedVolume, Node, NodeId, Power, State, Vm,
};
use blixard_text::Refusal;
use std::collections::BTreeSet;

impl State {
    /// The VMs that cannot run because this node is lost, in id order.
    pub fn stranded_on(&self, node: NodeId) -> Vec<&Vm> {
        if !self.nodes.get(node).is_some_and(|node| node.lease.expired) {
            return Vec::new();
        }
        let mut vms = self.vms_tied_to(node);
        vms.retain(|vm| self.is_stranded(vm, node));
        vms
    }

    pub(super) fn is_stranded(&self, vm: &Vm, lost: NodeId) -> bool {
        vm.power.actual != ActualState::Deleting && (vm.power.may_run_on(lost) || !self.lost_disks(vm, lost).is_empty())
    }

    /// The VMs that are on the node, or have a disk there.
    pub(super) fn vms_tied_to(&self, node: NodeId) -> Vec<&Vm> {
        let mut ids = BTreeSet::new();
        ids.extend(self.vms.on_node(node).chain(self.vms.outgoing_disks(node)).map(|vm| vm.id));
        ids.extend(self.volumes.on_node(node).filter_map(|volume| volume.vm));
        ids.into_iter().filter_map(|id| self.vms.get(id)).map(AsRef::as_ref).collect()
    }

    /// The VMs that are being recovered onto this node.
    pub fn recovering_to(&self, target: NodeId) -> Vec<&Vm> {
        let mut vms = Vec::new();
        for lost in self.nodes.iter().filter(|node| node.lease.expired) {
            for vm in self.vms_tied_to(lost.id) {
                if vm.operations.recovery().is_some_and(|own| own.from == lost.id && own.target == target) {
                    vms.push(vm);
                }
            }
        }
        vms
    }

    /// The same VMs in the order in which they are needed: by `priority=`, but each after those of its `after=`.
    pub fn recovering_in_order(&self, target: NodeId) -> Vec<&Vm> {
        let mut by_priority = self.recovering_to(target);
        by_priority.sort_by_key(|vm| std::cmp::Reverse((runs_after_recovery(vm), vm.spec.priority)));
        let recovering = BTreeSet::from_iter(by_priority.iter().map(|vm| vm.id));

        // A depth-first search, which also passes through the VMs of other nodes.
        let (mut ordered, mut seen) = (Vec::new(), BTreeSet::new());
        let mut pending = Vec::from_iter(by_priority.into_iter().rev().map(|vm| (vm, false)));
        while let Some((vm, has_predecessors_listed)) = pending.pop() {
            if has_predecessors_listed {
                ordered.push(vm);
            } else if seen.insert(vm.id) {
                pending.push((vm, true));
                let predecessors = vm.spec.service.after.iter().filter_map(|name| self.predecessor(&vm.owner, name));
                pending.extend(predecessors.map(|other| (other, false)));
            }
        }
        ordered.retain(|vm| recovering.contains(&vm.id));
        ordered
    }

    /// The VM's local disks on the node.
    pub fn lost_disks(&self, vm: &Vm, node: NodeId) -> Vec<DiskKey> {
        let mut disks = Vec::new();
        if vm.has_local_disk() && vm.disk_node() == Some(node) && !vm.volume.is_missing() {
            disks.push(DiskKey::Root(vm.id));
        }
        disks.extend(self.staying_volumes(vm).filter(|volume| volume.is_lost_with(node)).map(|v| DiskKey::Named(v.id)));
        disks
    }

    /// The VM's volumes, without those that are being detached.
    fn staying_volumes<'a>(&'a self, vm: &'a Vm) -> impl Iterator<Item = &'a NamedVolume> {
        let staying = vm.devices.plugs.iter().filter(|plug| !matches!(plug.phase, PlugPhase::Removing { .. }));
        staying.filter_map(|plug| self.volumes.get(plug.volume()?))
    }

    /// Checks that the recovery of a stranded VM could start now.
    pub fn check_recovery(&self, vm: &Vm, node: NodeId, choices: Choices) -> Result<(), Refusal> {
        self.plan_recovery(vm, node, choices).map(drop)
    }

    /// Checks that another node could run the VM if its own were lost now.
    pub fn check_has_recovery_target(&self, vm: &Vm) -> Result<(), Refusal> {
        let Some(node) = vm.power.node else { return Ok(()) };
        place_recovery(self, &vm.as_recovered(node), node, None, true).map(drop)
    }

    /// The target, and what to reserve there.
    pub(super) fn plan_recovery(
        &self,
        vm: &Vm,
        node: NodeId,
        choices: Choices,
    ) -> Result<(NodeId, Allocation), Refusal> {
        if vm.volume.is_missing() {
            return Err(Refusal::invalid(format!(
                "invalid request: its disk is missing: {}",
                vm.missing_disk_remedy()
            )));
        }
        // A VM whose first disk has yet to leave the lost node has no process.
        let awaits_lost_disk = vm.operations.disk_move().is_some_and(|disk| disk.from == node);
        if vm.power.is_active() && vm.power.node != Some(node) && !awaits_lost_disk {
            return Err(Refusal::busy(format!("it is busy: it is {} on another node; stop it first", vm.power.actual)));
        }
        let lost = self.lost_disks(vm, node);
        self.check_choices(vm, node, &lost, choices)?;

        // A first disk that has survived on a node keeps the VM there.
        let pinned = vm.disk_node().filter(|holder| vm.has_local_disk() && *holder != node);
        let target = place_recovery(self, &vm.as_recovered(node), node, pinned, runs_after_recovery(vm))?;
        let compute = if runs_after_recovery(vm) { vm.spec.size() } else { Allocation::default() };
        let disk_bytes = lost.iter().filter_map(|key| self.disk(*key)?.bytes).fold(0, u64::saturating_add);
        Ok((target, Allocation { disk_bytes, ..compute }))
    }

    fn check_choices(&self, vm: &Vm, node: NodeId, lost: &[DiskKey], choices: Choices) -> Result<(), Refusal> {
        if lost.is_empty() {
            return Ok(());
        }
        let mut surviving = Vec::new();
        if !vm.spec.is_diskless() && !lost.contains(&DiskKey::Root(vm.id)) {
            surviving.push("its first disk".to_owned());
        }
        let mut unsaved = Vec::new();
        for volume in self.staying_volumes(vm) {
            if !volume.is_lost_with(node) && volume.contents == Contents::Present {
                surviving.push(format!("volume '{}'", volume.name));
            } else if volume.is_lost_with(node) && !volume.is_saved_with(vm) {
                unsaved.push(format!("volume '{}'", volume.name));
            }
        }
        let mut questions = Vec::new();
        if !surviving.is_empty() && !choices.allows_mixed {
            questions.push(format!(
                "{} survived, and would be newer than its restored disks; accept that with the option 'mixed'",
                surviving.join(" and ")
            ));
        }
        if !unsaved.is_empty() && choices.unsaved.is_none() {
            questions.push(format!("no backup has {}; {CHOOSE_UNSAVED}", unsaved.join(" and ")));
        }
        if questions.is_empty() {
            return Ok(());
        }
        Err(Refusal::invalid(format!("it needs an admin's choice: {}", questions.join("; and "))))
    }
}

/// The messages of a recovery name an option without its syntax, which differs between the verb and the command.
pub(super) const CHOOSE_UNSAVED: &str = "set the option 'unsaved' to 'empty' or 'detach'";

impl Node {
    /// When its lease was declared expired, in cluster time. If its history is too short for that, a later time.
    pub fn lost_ms(&self) -> u64 {
        let lost = self.events().filter(|event| event.kind == EventKind::Lost).last();
        lost.map_or(self.changed, |event| event.at).millis()
    }

    /// By when the fences on a lost node had stopped their VMs. After a power cut of all nodes, that is long before the
    /// others can declare it lost.
    pub fn fenced_ms(&self) -> u64 {
        if self.renewed_ms == 0 {
            return self.lost_ms();
        }
        self.renewed_ms.saturating_add(self.lease.length_ms).min(self.lost_ms())
    }
}

impl NamedVolume {
    fn is_lost_with(&self, node: NodeId) -> bool {
        self.is_local() && self.node == Some(node)
    }
}

impl Vm {
    /// A stand-in for placement, without what a backup lacks.
    fn as_recovered(&self, lost: NodeId) -> Vm {
        let mut vm = self.clone();
        vm.power.resume = None;
        if vm.has_local_disk() && vm.disk_node() == Some(lost) {
            vm.power.node = Some(lost);
            vm.operations = Default::default();
            vm.volume.snapshots.clear();
            vm.volume.is_self_contained = true;
            vm.power.run.hardware = None;
        }
        vm
    }
}

impl Power {
    /// True if its guest may still be running on this lost node. The end of a lease has ended every fenced VM.
    pub fn may_run_on(&self, lost: NodeId) -> bool {
        self.is_active() && self.node == Some(lost)
    }
}

/// A sleeper loses its saved memory, and could not wake without it.
pub fn runs_after_recovery(vm: &Vm) -> bool {
    let should_run = matches!(vm.power.desired, DesiredState::Running | DesiredState::Paused);
    should_run && !vm.power.is_stopped() || vm.is_in_sleep()
}
