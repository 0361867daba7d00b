//! Forks: clones that start at once, from the memory of their snapshot.

use super::clone::{draft, spec_of_copy};
use super::{Resume, ResumeCause, SavedMemory};
use crate::attr_table::Heir;
use crate::family::inherit;
use crate::network::named_hosts::drop_revoked_secrets;
use crate::scheduler::vm_placement::{place, spare_memory};
use crate::transaction::Transaction;
use crate::{
    AccessTarget, Allocation, DesiredState, NodeId, Permission, Power, Reply, Snapshot, SnapshotId, SnapshotOrigin,
    SnapshotPhase, SpecChanges, Vm, VmDraft, VmId, VmSpec, VmTransition,
};
use blixard_text::Refusal;
use std::sync::Arc;

/// The memory that the forks of one snapshot share on a node. It is allocated once, beside each fork's own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Template {
    pub(crate) node: NodeId,
    source: (VmId, SnapshotId),
    bytes: u64,
}

impl Template {
    pub(crate) fn allocation(self) -> Allocation {
        Allocation { memory_bytes: self.bytes, ..Allocation::default() }
    }
}

/// Creates and starts a fork. The caller checks the right to read the source.
pub(crate) fn fork(
    tx: &mut Transaction<'_>,
    source: &Vm,
    snapshot: &str,
    name: Option<&str>,
    changes: &SpecChanges,
) -> Result<Reply, Refusal> {
    tx.check_permission(AccessTarget::Cluster, Permission::Create, "vms/new")?;
    let (node, id) = source.snapshot_to_copy(tx.state, snapshot)?;
    let mut memory = forkable_memory(source.snapshot_named(snapshot)?)?;
    drop_revoked_secrets(tx.state, &mut Arc::make_mut(&mut memory).spec, &source.spec.with_changes(changes));
    let mut spec = inherited_spec(&source.spec, &memory.spec).with_changes(changes);
    if let Some(parent) = tx.guest() {
        spec = inherit::fork(tx.state, parent, source, id, spec)?;
    }
    if let Some(bytes) = memory.spec.disk_bytes.filter(|bytes| spec.disk_bytes < Some(*bytes)) {
        let size = blixard_text::size::print(bytes);
        return Err(Refusal::invalid(format!("invalid disk: a fork of '{snapshot}' needs at least {size}")));
    }
    let saved_keys = memory.spec.ssh_keys.clone();
    let mut vm = draft(tx, source, name, &spec, Some((node, id)))?;
    take_saved_slots(&mut vm, &memory);
    if let Some(difference) = memory.hardware_difference(&vm, tx.rules()) {
        return Err(Refusal::invalid(format!("invalid fork: the memory of '{snapshot}' was saved with {difference}")));
    }
    tx.state.check_user_quota(&vm.owner, vm.running_usage())?;
    let fork = tx.add_vm(vm);

    tx.edit_vm(fork, |tx, vm| {
        vm.power.desired = DesiredState::Running;
        vm.power.resume = Some(Resume { cause: ResumeCause::Fork(source.id), snapshot: id, memory });
        let placed = place(tx.state, vm, None)?;
        let template = Template { node, source: (source.id, id), bytes: vm.spec.memory_bytes };
        let is_shared = tx.state.vms.users_of(template) > 0 || spare_memory(tx.state, node, vm) >= template.bytes;
        let event = vm.start_generation(placed.node, &placed.reason, false, tx.cx.seq);
        vm.power.run.template = is_shared.then_some(template.source);
        vm.track_ssh_keys(&saved_keys);
        if !vm.spec.serving.http.is_empty() {
            tx.state.ingress.forks.insert(vm.id);
        }
        Ok(VmTransition::Changed(event))
    })?;
    Ok(Reply::Created(fork.0))
}

/// The source's current settings, on the hardware of the saved memory.
fn inherited_spec(source: &VmSpec, saved: &VmSpec) -> VmSpec {
    let mut spec = VmSpec { nics: saved.nics.clone(), ..source.clone() };
    VmSpec::ATTRIBUTES.copy_fixed_at_start(&mut spec, saved);
    VmSpec { ha: source.ha, ..spec_of_copy(&spec, Heir::Fork) }
}

fn forkable_memory(snapshot: &Snapshot) -> Result<Arc<SavedMemory>, Refusal> {
    let reason = match &snapshot.memory {
        Some(memory) if memory.has_agent => return Ok(memory.clone()),
        Some(_) => "was taken without a guest agent that can give a fork its own addresses; clone it",
        None => "has no memory; take one with memory=yes, or clone it",
    };
    Err(Refusal::invalid(format!("invalid fork: snapshot '{}' {reason}", snapshot.name)))
}

fn take_saved_slots(vm: &mut VmDraft, memory: &SavedMemory) {
    for plug in &mut vm.devices.plugs {
        let saved = memory
            .plugs
            .iter()
            .find(|saved| saved.name() == plug.name() && saved.nic().is_some() == plug.nic().is_some());
        plug.slot = saved.map_or(plug.slot, |saved| saved.slot);
    }
    vm.devices.plugs.sort_by_key(|plug| plug.slot);
}

impl Vm {
    /// True if the copies of this snapshot get that layer.
    pub(crate) fn shares_layer(&self, id: SnapshotId) -> bool {
        self.has_local_disk() && self.volume.snapshot(id).is_some_and(|snapshot| snapshot.memory.is_some())
    }

    /// The size to expect of that layer in a copy of this snapshot; 0 if the copy gets none.
    pub(super) fn shared_layer_bytes(&self, id: SnapshotId) -> u64 {
        let shared = self.volume.snapshot(id).filter(|_| self.shares_layer(id));
        let chain = self.volume.snapshots.iter().filter(|snapshot| snapshot.id <= id);
        let stored_bytes = chain.map(|snapshot| snapshot.stored_bytes).fold(0, u64::saturating_add);
        shared.map_or(0, |snapshot| stored_bytes.min(snapshot.disk_bytes))
    }
}

impl Power {
    /// Only a fork's first process has one.
    pub fn template(&self) -> Option<Template> {
        let source = self.run.template.filter(|_| self.is_active() && self.run.migration_epoch == 0)?;
        Some(Template { node: self.node?, source, bytes: self.run.allocated_bytes })
    }

    /// The VM and the snapshot whose memory it has yet to load.
    pub fn fork_source(&self) -> Option<(VmId, SnapshotId)> {
        match *self.resume.as_ref()? {
            Resume { cause: ResumeCause::Fork(vm), snapshot, .. } => Some((vm, snapshot)),
            Resume { .. } => None,
        }
    }
}

/// Records the layer that a fork shares with its siblings. Removing this snapshot gives it a copy of its own.
pub(crate) fn add_shared_layer(vm: &mut VmDraft, tx: &Transaction<'_>, id: SnapshotId, stored_bytes: u64) {
    let (number, _) = vm.volume.next_snapshot_number("");
    let snapshot =
        Snapshot::new(id, number, "forked", vm.spec.disk_bytes.unwrap_or_default(), SnapshotOrigin::User, tx.cx.now);
    let last_boot = vm.boot.last_boot.clone();
    vm.volume.snapshots.push(Snapshot { phase: SnapshotPhase::Ready, stored_bytes, last_boot, ..snapshot });
    vm.volume.last_snapshot_id = Some(id);
}
