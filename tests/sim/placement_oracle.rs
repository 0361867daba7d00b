//! Oracle for VM placement. Checks every entry that places a VM, without using any bookkeeping of the code under test.

use crate::job_oracle::used_by_jobs;
use crate::migration::MigrationCounts;
use blixard::engine::state::vm::device::Plug;
use blixard::engine::state::{ActualState, Command, Entry, Node, NodeId, NodeScheduleState, State, Vm, VmId, VmVerb};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub struct PlacementOracle {
    /// The memory in bytes and the vCPUs with which each VM's current generation started.
    started_with: BTreeMap<VmId, (u64, u64)>,
    /// Generations that were placed.
    pub placed: u64,
    /// Moves that a drain has started.
    pub moves: u64,
    pub migrations: MigrationCounts,
}

/// Whether the VM has a process, or may get one again without a user request.
fn uses_capacity(vm: &Vm) -> bool {
    match vm.power.actual() {
        ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Stopping => true,
        ActualState::Failed => vm.power.retries().due_ms.is_some(),
        ActualState::Stopped => {
            (vm.power.is_asleep() || vm.operations.update().is_some()) && vm.power.run().allocated_bytes > 0
        }
        _ => false,
    }
}

/// Whether the VM's current generation needs capacity on the node.
fn runs_at(vm: &Vm, node: NodeId) -> bool {
    [vm.power.node(), vm.operations.migration_target()].contains(&Some(node)) && uses_capacity(vm)
}

fn is_at(vm: &Vm, node: NodeId) -> bool {
    vm.operations.reserved() == Some(node) || runs_at(vm, node)
}

fn is_open(node: &Node) -> bool {
    node.up && !node.lease.expired && node.schedule == NodeScheduleState::Open
}

/// The reason why a VM must not be placed on this node, ignoring capacity.
fn unfit_reason(state: &State, vm: &Vm, node: &Node) -> Option<String> {
    let constraints = &vm.spec.constraints;
    let others = || state.vms.iter().filter(|other| other.id != vm.id && other.owner == vm.owner);
    let is_member = |other: &Vm, group: &str| other.spec.constraints.affinity.as_deref() == Some(group);
    let is_anti_affine = |other: &Vm, group: &str| other.spec.constraints.anti_affinity.as_deref() == Some(group);
    if !is_open(node) {
        return Some("the node is not schedulable".to_owned());
    }
    if constraints.node.as_ref().is_some_and(|name| *name != node.name) {
        return Some(format!("the node is not the requested {:?}", constraints.node));
    }
    if constraints.arch.as_ref().is_some_and(|arch| *arch != node.arch) {
        return Some("the node has a different architecture".to_owned());
    }
    if let Some(label) = constraints.labels.iter().find(|label| !node.labels.contains(label)) {
        return Some(format!("the node lacks the label {label}"));
    }
    // A node fetches an imported image, but a container also needs its kernel.
    let kernel = if vm.boot.is_container() { "tiny" } else { &vm.spec.image };
    if !state.images.named(kernel).is_some_and(|image| image.nodes.contains(&node.id)) {
        return Some("the node lacks the image".to_owned());
    }
    if let Some(name) = vm.spec.hostdevs.iter().find(|name| state.hostdevs.selector(name, node.id).is_none()) {
        return Some(format!("the node has no device for hostdev {name}"));
    }
    if let Some(group) = &constraints.anti_affinity
        && let Some(other) = others().find(|other| is_anti_affine(other, group) && is_at(other, node.id))
    {
        return Some(format!("vm {} of anti-affinity group {group} is on the node", other.id));
    }
    if let Some(group) = &constraints.affinity {
        let with = |node: &Node| others().any(|other| is_member(other, group) && is_at(other, node.id));
        if !with(node) && state.nodes.iter().any(|other| is_open(other) && with(other)) {
            return Some(format!("the other VMs of affinity group {group} are on another node"));
        }
    }
    None
}

/// A hostdev of the VM whose device on this node another VM has.
fn contested_hostdev<'v>(state: &State, vm: &'v Vm, node: NodeId) -> Option<&'v str> {
    let others = || state.vms.iter().filter(|other| other.id != vm.id && is_at(other, node));
    let is_taken =
        |name: &&str| others().flat_map(|other| other.devices.plugs()).any(|plug| plug.hostdev() == Some(*name));
    vm.devices.plugs().iter().filter_map(Plug::hostdev).find(is_taken)
}

impl PlacementOracle {
    /// The memory and CPUs in use on a node, leaving out the VM `except`.
    fn usage(&self, state: &State, node: NodeId, except: Option<VmId>) -> (u64, u64) {
        let (cpus, memory) = used_by_jobs(state, node);
        let mut sum = (memory, cpus);
        for vm in state.vms.iter().filter(|vm| Some(vm.id) != except) {
            if runs_at(vm, node) {
                let (memory, cpus) = self.started_with.get(&vm.id).copied().unwrap_or_default();
                sum = (sum.0 + memory, sum.1 + cpus);
            }
            if let Some(relocation) = vm.operations.relocation().filter(|relocation| relocation.target == node) {
                let requested = (vm.spec.memory_bytes, u64::from(vm.spec.cpus));
                let (memory, cpus) = relocation.size.map_or(requested, |size| (size.memory_bytes, size.cpus));
                sum = (sum.0 + memory, sum.1 + cpus);
            }
        }
        sum
    }

    /// Checks the placements that one entry made and returns the violations.
    pub fn check_entry(&mut self, before: &State, after: &State, entry: &Entry) -> Vec<String> {
        let (mut violations, mut nodes) = (Vec::new(), BTreeSet::new());
        for (old, new) in after.vms.changed_since(&before.vms) {
            let Some(vm) = new else {
                self.started_with.extend(old.map(|old| (old.id, (0, 0))));
                continue;
            };
            if [vm.power.node(), vm.operations.reserved(), vm.operations.migration_target()]
                .into_iter()
                .flatten()
                .any(|id| after.nodes.get(id).is_none())
            {
                violations.push(format!(
                    "vm {} refers to a removed node: it is on {:?} with a reservation on {:?}",
                    vm.id,
                    vm.power.node(),
                    vm.operations.reserved()
                ));
            }
            for node in
                [vm.power.node(), vm.operations.reserved()].into_iter().flatten().filter(|node| is_at(vm, *node))
            {
                if let Some(name) = contested_hostdev(after, vm, node) {
                    violations.push(format!("vm {} shares hostdev {name} on node {node} with another VM", vm.id));
                }
            }
            // A clone gets its first generation without a start.
            if vm.power.generation()
                > old.map_or(u64::from(vm.volume.is_unfinished_clone()), |old| old.power.generation())
            {
                self.placed += 1;
                self.started_with
                    .insert(vm.id, (vm.effective_spec().memory_bytes, u64::from(vm.effective_spec().cpus)));
                nodes.extend(vm.power.node());
                // A user restart keeps the VM on its node, and so does any restart during a disk job.
                let in_disk_job = old.is_some_and(|old| {
                    old.power.is_active() && old.operations.disk_job().is_some() && old.power.node() == vm.power.node()
                });
                let wakes_in_place = old.is_some_and(|old| {
                    (old.power.is_asleep() || old.is_falling_asleep()) && old.power.node() == vm.power.node()
                });
                let is_updated =
                    old.is_some_and(|old| old.operations.update().is_some() && old.power.node() == vm.power.node());
                let stays = in_disk_job || wakes_in_place || is_updated || is_restarted(entry, vm.id);
                violations.extend(vm.power.node().filter(|_| !stays).and_then(|id| check_placement(after, vm, id)));
            }
            if let Some(old) = old {
                self.migrations.record(before, old, vm);
            }
            if let Some(begun) =
                vm.operations.migration().filter(|new| old.is_none_or(|old| !old.operations.is_in_migration(new.id)))
            {
                nodes.insert(begun.target);
                violations.extend(check_placement(after, vm, begun.target));
            }
            // The VM is stopped and its disk is moving to another node.
            let previous_move = old.and_then(|old| old.operations.disk_move());
            if vm.operations.disk_move().is_some()
                && vm.operations.disk_move() != previous_move
                && old.is_some_and(|old| old.power.generation() == vm.power.generation())
            {
                self.moves += 1;
                // Affinity only applies when the VM starts.
                let mut without_affinity = Vm::clone(vm);
                let constraints = &mut Arc::make_mut(&mut without_affinity.spec).constraints;
                (constraints.affinity, constraints.anti_affinity) = (None, None);
                violations
                    .extend(vm.power.node().and_then(|id| check_placement(after, &Arc::new(without_affinity), id)));
            }
            if let Some(id) =
                vm.operations.reserved().filter(|id| old.is_none_or(|old| old.operations.reserved() != Some(*id)))
            {
                self.moves += 1;
                nodes.insert(id);
                violations.extend(check_placement(after, vm, id));
                let from = vm.power.node().and_then(|id| after.nodes.get(id));
                if !from.is_some_and(|node| {
                    matches!(node.schedule, NodeScheduleState::Draining | NodeScheduleState::Leaving)
                }) {
                    violations.push(format!("vm {} was moved off a node that is not draining", vm.id));
                }
            }
        }
        for (old, job) in after.jobs.changed_since(&before.jobs) {
            nodes.extend(job.filter(|job| job.attempt > old.map_or(0, |old| old.attempt)).and_then(|job| job.node));
        }
        violations.extend(nodes.into_iter().filter_map(|id| self.check_capacity(after, id)));
        violations
    }

    /// Checks that a node that received a VM or job is not over capacity.
    fn check_capacity(&self, state: &State, id: NodeId) -> Option<String> {
        let node = state.nodes.get(id)?;
        let (memory, cpus) = self.usage(state, id, None);
        let job_cpus = used_by_jobs(state, id).0;
        if job_cpus > u64::from(node.cpus) {
            return Some(format!("jobs hold {job_cpus} CPUs of node {id}, which has {}", node.cpus));
        }
        (memory > capacity(node).0 || cpus > capacity(node).1).then(|| {
            format!("{memory} bytes and {cpus} CPUs are allocated on node {id}, which has {:?}", capacity(node))
        })
    }

    /// The CPUs and memory of a node that are free for a job.
    pub fn free_for_job(&self, state: &State, node: &Node) -> (u64, u64) {
        let (memory, cpus) = self.usage(state, node.id, None);
        let job_cpus = u64::from(node.cpus).saturating_sub(used_by_jobs(state, node.id).0);
        (capacity(node).1.saturating_sub(cpus).min(job_cpus), capacity(node).0.saturating_sub(memory))
    }

    /// Finds a node that could take a waiting VM.
    pub fn find_fitting_node<'s>(&self, state: &'s State, vm: &Vm) -> Option<&'s Node> {
        let disk_at =
            vm.operations.disk_move().map(|disk| disk.from).or(vm.power.node()).filter(|_| vm.has_local_disk());
        // A drained or leaving node hands its disks over.
        let releases_disks = |node: &Node| {
            let is_left = matches!(
                node.schedule,
                NodeScheduleState::Draining | NodeScheduleState::Leaving | NodeScheduleState::Drained
            );
            is_left && node.up && !node.lease.expired
        };
        // A VM without a local first disk goes to its local volumes.
        let volumes = state.volumes.attached_to(vm).filter(|volume| volume.is_local() && !vm.has_local_disk());
        let mut holders = disk_at.into_iter().chain(volumes.filter_map(|volume| volume.node));
        let tied = holders.find(|id| !state.nodes.get(*id).is_some_and(releases_disks));
        state.nodes.iter().filter(|node| tied.is_none_or(|id| id == node.id)).find(|node| {
            let (memory, cpus) = self.usage(state, node.id, Some(vm.id));
            unfit_reason(state, vm, node).is_none()
                && contested_hostdev(state, vm, node.id).is_none()
                && vm
                    .power
                    .resume()
                    .is_none_or(|resume| node.missing_hardware(state, &resume.memory.hardware).is_none())
                && memory + vm.spec.memory_bytes + mapping_overhead(node) <= capacity(node).0
                && cpus + u64::from(vm.spec.cpus) <= capacity(node).1
        })
    }
}

fn check_placement(state: &State, vm: &Arc<Vm>, id: NodeId) -> Option<String> {
    let reason = match state.nodes.get(id) {
        Some(node) => unfit_reason(state, vm, node)?,
        None => "the node was removed".to_owned(),
    };
    Some(format!("vm {} is placed on node {id}: {reason}", vm.id))
}

fn is_restarted(entry: &Entry, id: VmId) -> bool {
    let restarts = |command: &Command| matches!(command, Command::Vm { vm, verb: VmVerb::Restart, .. } if *vm == id);
    entry.commands.iter().any(restarts)
}

/// The memory reserved on the host for the page tables of its VMs.
fn mapping_overhead(node: &Node) -> u64 {
    capacity(node).0.div_ceil(129).next_multiple_of(1 << 20)
}

/// The memory and CPUs available to guests.
fn capacity(node: &Node) -> (u64, u64) {
    let memory = u128::from(node.memory_bytes) * u128::from(node.ratios.memory_percent) / 100;
    (memory as u64, node.vcpus_max.map_or(u64::MAX, u64::from))
}
