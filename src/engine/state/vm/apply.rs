//! Applies VM commands and maintains the state derived from VMs: the name index, address leases and allocated
//! resources.

use super::VmTransition;
use crate::engine::state::apply::Transaction;
use crate::engine::state::scheduler::reschedule::OnNoCapacity;
use crate::engine::state::scheduler::vm_placement::{AffinityGroup, Allocation};
use crate::engine::state::{
    AccessTarget, ActualState, Conditions, EventKind, NodeId, ObjectKind, Operation, Reply, SpecChanges, Subject, Vm,
    VmId, VmReport, VmSpec, VmVerb,
};
use crate::text::attrs::shown;
use crate::text::{Refusal, name, nearest};
use crate::util::mutants::{Mutant, injected};
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum number of VMs in a cluster.
pub const VMS_MAX: usize = 1_000_000;
/// Maximum number of names listed in an error message.
const LISTED_MAX: usize = 8;

impl Transaction<'_> {
    pub(crate) fn vm_new(&mut self, vm_name: Option<&str>, spec: &VmSpec) -> Result<Reply, Refusal> {
        self.check_permission(AccessTarget::Cluster, Operation::Create, "vms/new")?;
        spec.check()?;
        if let Some(vm_name) = vm_name {
            self.check_vm_name(vm_name, None)?;
        }
        self.check_image(&spec.image)?;
        let (spec, boot) = self.state.resolve_boot(spec)?;
        self.state.check_boot(&spec, boot.as_ref())?;
        // The defaults taken from the image must be within bounds too.
        spec.check()?;
        if self.state.vms.len() >= VMS_MAX {
            return Err(Refusal::no_space(format!("no capacity: the limit of {VMS_MAX} VMs is reached")));
        }
        let id = VmId(self.state.last_vm + 1);
        self.state.check_ports_free(id, &spec.publish)?;
        self.state.check_service_ports(&spec.publish)?;
        let ip = self.state.ipam.allocate(spec.pool(), id.0, spec.ip, self.state.now, self.seq)?;
        self.touch(ObjectKind::Pool);
        self.state.last_vm = id.0;
        let vm = Vm { boot: boot.map(Arc::new), ..Vm::new(id, vm_name, &spec, self.user(), ip, self.state.now) };
        self.store_vm(vm, EventKind::Created);
        Ok(Reply::Created(id.0))
    }

    /// Checks that the name is valid and that no other VM has it.
    fn check_vm_name(&self, vm_name: &str, for_vm: Option<VmId>) -> Result<(), Refusal> {
        name::check(vm_name)?;
        match self.state.vm_names.get(vm_name) {
            Some(id) if Some(*id) != for_vm => {
                Err(Refusal::exists(format!("the name '{vm_name}' already exists: it is used by vms/{id}")))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn check_image(&self, image: &str) -> Result<(), Refusal> {
        if let Some(image) = self.state.image_named(image) {
            return image.check_ready();
        }
        let known: Vec<&str> = self.state.images.keys().map(String::as_str).collect();
        let hint = nearest(image, &known).map(|near| format!("did you mean '{near}'? ")).unwrap_or_default();
        let more = if known.len() > LISTED_MAX { ", ..." } else { "" };
        let available = match known.as_slice() {
            [] => "there are no images".to_owned(),
            some => format!("available images: {}{more}", some.get(..LISTED_MAX).unwrap_or(some).join(", ")),
        };
        Err(Refusal::not_found(format!("image '{}' was not found: {hint}{available}", shown(image))))
    }

    fn existing_vm(&self, id: VmId) -> Result<Vm, Refusal> {
        match self.state.vms.get(&id) {
            Some(vm) => Ok(Vm::clone(vm)),
            None if id.0 != 0 && id.0 <= self.state.last_vm => {
                Err(Refusal::not_found(format!("vm {id} was not found: it has been deleted")))
            }
            None => Err(Refusal::not_found(format!("vm {id} was not found: it never existed"))),
        }
    }

    pub(crate) fn vm_verb(&mut self, id: VmId, verb: &VmVerb, conditions: &Conditions) -> Result<Reply, Refusal> {
        let mut vm = self.existing_vm(id)?;
        self.check_permission(AccessTarget::Vm(id), Operation::Control, format_args!("vm {id}"))?;
        conditions.check_version(format_args!("vm {id}"), vm.version)?;
        let change = match verb {
            VmVerb::Start => vm.start(),
            VmVerb::Stop { grace_ms } => {
                let grace_ms = grace_ms.unwrap_or(vm.spec.grace_ms);
                VmSpec::check_grace(grace_ms)?;
                vm.stop(grace_ms)
            }
            VmVerb::Kill => vm.stop(0),
            VmVerb::Restart => vm.restart(),
            VmVerb::Pause => vm.pause(),
            VmVerb::Resume => vm.resume(),
            VmVerb::Delete => vm.delete(),
            VmVerb::Set { name, changes } => self.vm_set(&mut vm, name.as_deref(), changes),
            VmVerb::Address { pool, ip } => self.vm_address(&mut vm, pool.as_deref(), *ip),
            VmVerb::Userdata { text } => vm.set_userdata(text),
            VmVerb::PlaceDisk => self.place_disk(&mut vm),
        }?;
        self.apply_vm_change(vm, change, OnNoCapacity::Refuse)
    }

    fn vm_set(&self, vm: &mut Vm, vm_name: Option<&str>, changes: &SpecChanges) -> Result<VmTransition, Refusal> {
        let name = match vm_name {
            Some("") => None,
            Some(vm_name) => {
                self.check_vm_name(vm_name, Some(vm.id))?;
                Some(vm_name.into())
            }
            None => vm.name.clone(),
        };
        let spec = Arc::new(vm.spec.with_changes(changes));
        self.state.check_boot(&spec, vm.boot.as_deref())?;
        spec.check()?;
        if spec.image != vm.spec.image {
            self.check_image(&spec.image)?;
            self.state.check_image_change(vm, &spec.image)?;
        }
        self.state.check_ports_free(vm.id, &spec.publish)?;
        self.state.check_service_ports(changes.publish.as_deref().unwrap_or_default())?;
        if vm.disk_move.is_some() && spec.disk_bytes != vm.spec.disk_bytes {
            return Err(Refusal::busy(format!(
                "vm {} is busy: its disk is being moved to another node; wait for the move to finish",
                vm.id
            )));
        }
        self.state.check_disk_resize(vm, spec.disk_bytes)?;
        if vm.is_diskless() && spec.disk_bytes.is_some() {
            vm.add_disk()?;
        }
        vm.set(name, spec)
    }

    fn vm_address(&mut self, vm: &mut Vm, pool: Option<&str>, ip: Option<IpAddr>) -> Result<VmTransition, Refusal> {
        let matches_current = pool.is_none_or(|pool| pool == vm.spec.pool()) && ip.is_none_or(|ip| vm.ip == Some(ip));
        // A request with neither pool nor address asks for a different address.
        if matches_current && (pool, ip) != (None, None) && vm.actual != ActualState::Deleting {
            if ip.is_none_or(|ip| vm.spec.ip == Some(ip)) {
                return Ok(VmTransition::Unchanged);
            }
            vm.spec = Arc::new(VmSpec { ip, ..VmSpec::clone(&vm.spec) });
            return Ok(VmTransition::Changed(EventKind::Set));
        }
        vm.check_not_active("its address can be changed")?;
        let pool = pool.map_or_else(|| vm.spec.pool.clone(), |pool| Some(pool.to_owned()));
        let spec = VmSpec { pool, ip, ..VmSpec::clone(&vm.spec) };
        // The old address is quarantined, so it is not allocated again here.
        self.state.ipam.release_holder(vm.id.0, self.state.now, self.seq);
        vm.ip = Some(self.state.ipam.allocate(spec.pool(), vm.id.0, ip, self.state.now, self.seq)?);
        vm.spec = Arc::new(spec);
        self.touch(ObjectKind::Pool);
        Ok(VmTransition::Changed(EventKind::Set))
    }

    pub(crate) fn vm_report(&mut self, id: VmId, generation: u64, report: &VmReport) -> Result<Reply, Refusal> {
        let mut vm = self.existing_vm(id)?;
        if let VmReport::DiskWrite(write) = report {
            let change = vm.disk_write_reported(self.node, write)?;
            return self.apply_vm_change(vm, change, OnNoCapacity::Wait);
        }
        if vm.node != Some(self.node) {
            return Err(Refusal::denied(format!("no permission: vm {id} is not placed on node {}", self.node)));
        }
        if generation != vm.generation && !injected(Mutant::Generation) {
            let message =
                format!("vm {id} is at generation {}, but the report is for generation {generation}", vm.generation);
            return Err(Refusal::stale(message));
        }
        let change = vm.report(report, self.state.now)?;
        self.apply_vm_change(vm, change, OnNoCapacity::Wait)
    }

    pub(crate) fn apply_vm_change(
        &mut self,
        vm: Vm,
        change: VmTransition,
        without_room: OnNoCapacity,
    ) -> Result<Reply, Refusal> {
        match change {
            VmTransition::Unchanged => return Ok(Reply::Unchanged),
            VmTransition::Changed(event_kind) => self.store_vm(vm, event_kind),
            VmTransition::Start => self.start_vm(vm, without_room)?,
            VmTransition::Restart => self.restart_vm_in_place(vm)?,
            VmTransition::Remove => self.remove_vm(&vm),
        }
        Ok(Reply::Done)
    }

    /// Stores a changed VM, updates the indexes and records the event.
    pub(crate) fn store_vm(&mut self, mut vm: Vm, event_kind: EventKind) {
        let (now, old) = (self.state.now, self.state.vms.get(&vm.id).cloned());
        if vm.accepts_jobs() && !old.as_ref().is_some_and(|old| old.accepts_jobs()) {
            self.job_capacity_freed();
        }
        vm.version += 1;
        (vm.changed, vm.changed_seq) = (now, self.seq);
        vm.history.push(self.seq, now, &event_kind);
        self.index_name(vm.id, old.as_deref().and_then(|old| old.name.as_ref()), vm.name.as_ref());
        self.index_placement(old.as_deref(), Some(&vm));
        self.state.index_ports(old.as_deref(), Some(&vm));
        self.update_vm_allocation(old.as_deref(), Some(&vm));
        self.index_vm_groups(old.as_deref(), Some(&vm));
        self.event(Subject::Vm(vm.id), event_kind);
        self.state.vms.insert(vm.id, Arc::new(vm));
    }

    fn remove_vm(&mut self, vm: &Vm) {
        if let Some(old) = self.state.vms.remove(&vm.id) {
            self.index_name(vm.id, old.name.as_ref(), None);
            self.index_placement(Some(&old), None);
            self.state.index_ports(Some(&old), None);
            self.update_vm_allocation(Some(&old), None);
            self.index_vm_groups(Some(&old), None);
        }
        // Wake the scheduler: jobs that target this VM can never run now, and a drain may have been waiting for the
        // removal.
        self.capacity_freed();
        self.state.ipam.release_holder(vm.id.0, self.state.now, self.seq);
        self.touch(ObjectKind::Pool);
        self.event(Subject::Vm(vm.id), EventKind::Removed);
    }

    fn index_name(&mut self, id: VmId, old: Option<&Arc<str>>, new: Option<&Arc<str>>) {
        if old == new {
            return;
        }
        if let Some(old) = old {
            self.state.vm_names.remove(old);
        }
        if let Some(new) = new {
            self.state.vm_names.insert(new.clone(), id);
        }
        self.touch_members(ObjectKind::Vm);
    }

    /// Releases the VM's old resource allocation and records the new one.
    fn update_vm_allocation(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let holds =
            |vm: Option<&Vm>| -> Vec<(NodeId, Allocation)> { vm.into_iter().flat_map(Vm::allocations).collect() };
        let (before, now) = (holds(old), holds(new));
        if before == now {
            return;
        }
        for (node, allocated) in &before {
            self.adjust_node_allocation(*node, |sum| sum.minus(*allocated));
        }
        for (node, allocated) in &now {
            self.adjust_node_allocation(*node, |sum| sum.plus(*allocated));
        }
        if !before.is_empty() {
            self.capacity_freed();
        }
    }

    pub(crate) fn adjust_node_allocation(&mut self, node: NodeId, change: impl FnOnce(Allocation) -> Allocation) {
        match change(self.state.allocated(node)) {
            nothing if nothing == Allocation::default() => self.state.allocated.remove(&node),
            allocated => self.state.allocated.insert(node, allocated),
        };
    }

    /// Updates the per-node VM counts of the placement groups.
    fn index_vm_groups(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        let memberships = |vm: Option<&Vm>| -> Vec<(AffinityGroup, NodeId)> {
            let groups = |vm: &Vm| -> Vec<_> {
                vm.group_nodes().flat_map(|node| AffinityGroup::of(vm).map(move |group| (group, node))).collect()
            };
            vm.map(groups).unwrap_or_default()
        };
        let (before, now) = (memberships(old), memberships(new));
        // A changed spec may make more nodes eligible for a waiting VM.
        let spec_changed = old.zip(new).is_some_and(|(old, new)| old.spec != new.spec);
        if before != now || spec_changed {
            self.capacity_freed();
        }
        for (group, node) in before {
            let nodes = self.state.groups.entry(group.clone()).or_default();
            let remaining = nodes.get(&node).copied().unwrap_or_default().saturating_sub(1);
            let _ = if remaining == 0 { nodes.remove(&node) } else { nodes.insert(node, remaining) };
            if nodes.is_empty() {
                self.state.groups.remove(&group);
            }
        }
        for (group, node) in now {
            *self.state.groups.entry(group).or_default().entry(node).or_default() += 1;
        }
    }
}
