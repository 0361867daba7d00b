//! Clones: new VMs whose disks are copied from a snapshot, on the node that has it.

use super::DiskJob;
use crate::scheduler::vm_placement::place;
use crate::transaction::Transaction;
use crate::vm::apply::admit_vm;
use crate::vm::lifecycle::store_vm;
use crate::{
    AccessTarget, ActualState, Constraints, EventKind, NodeId, Operation, Reply, SnapshotId, State, Vm, VmSpec,
};
use blixard_text::Refusal;
use std::sync::Arc;

/// Creates a stopped VM with a job that copies the snapshot. The caller checks the right to read the source.
pub(in crate::vm) fn clone_vm(
    tx: &mut Transaction<'_>,
    source: &Vm,
    snapshot: &str,
    name: Option<&str>,
) -> Result<Reply, Refusal> {
    tx.check_permission(AccessTarget::Cluster, Operation::Create, "vms/new")?;
    let (node, snapshot) = source.snapshot_to_copy(snapshot)?;
    // The MAC address, the UUID and the cloud-init instance derive from the new id.
    let spec = VmSpec { ip: None, publish: Vec::new(), ..VmSpec::clone(&source.spec) };
    let vm = Vm { shared_storage: source.shared_storage.clone(), ..admit_vm(tx, name, &spec)? };
    check_disk_fits(tx.state, &vm, node)?;
    let clone = Vm {
        // Only a VM that has had a generation can have files on a node.
        generation: 1,
        actual: ActualState::Stopped,
        node: Some(node),
        placement_reason: Some("its disk was cloned there".into()),
        userdata: source.userdata.clone(),
        disk_job: Some(DiskJob::CloneFrom { vm: source.id, snapshot }),
        is_unfinished_clone: true,
        ..vm
    };
    let reply = Reply::Created(clone.id.0);
    store_vm(tx, clone, EventKind::Created);
    Ok(reply)
}

/// Checks that the node takes new VMs and has space for the disk. The VM's constraints apply when it starts.
fn check_disk_fits(state: &State, vm: &Vm, node: NodeId) -> Result<(), Refusal> {
    let disk = vm.as_disk_only();
    let constraints = Constraints { node: state.nodes.get(node).map(|node| node.name.clone()), ..Default::default() };
    let spec = Arc::new(VmSpec { constraints, ..VmSpec::clone(&disk.spec) });
    place(state, &Vm { spec, ..disk }, None).map(drop).map_err(|refusal| {
        Refusal::new(refusal.code, format!("{}; a clone is created on the node of its snapshot", refusal.message))
    })
}

impl Vm {
    /// The node and the id of a snapshot that a clone or an image can be made from now.
    pub(crate) fn snapshot_to_copy(&self, name: &str) -> Result<(NodeId, SnapshotId), Refusal> {
        let id = self.ready_snapshot(name)?.id;
        self.check_disk_at_rest()?;
        let node = self.node.ok_or_else(|| Refusal::fault(format!("vm {} has a disk but no node", self.id)))?;
        Ok((node, id))
    }

    /// Refuses a clone whose copy has failed. It would otherwise get an empty disk.
    pub fn check_not_failed_clone(&self) -> Result<(), Refusal> {
        if !self.is_unfinished_clone || self.disk_job.is_some() {
            return Ok(());
        }
        Err(Refusal::invalid(format!(
            "invalid request: {} is a clone whose disk was not copied; delete it and clone the snapshot again",
            self.display_name()
        )))
    }
}
