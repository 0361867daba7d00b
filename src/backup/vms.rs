//! What backups and restores ask about a VM, and their waits for it.

use blixard_client::Cluster;
use blixard_client::view::{Node, NodeState, SnapshotState, Vm, VmState};
use blixard_command::failure::Failure;
use std::time::Duration;
use tokio::time::timeout;

/// A stopped VM has no event when its node goes down.
const NODE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Follows the VM until it satisfies `is_done`, and fails if its node is down.
pub(super) async fn when(client: &Cluster, id: &str, is_done: impl Fn(&Vm) -> bool) -> Result<Vm, Failure> {
    let handle = client.vm(id);
    loop {
        let vm = handle.view().await?;
        if is_done(&vm) {
            return Ok(vm);
        }
        check_node_up(client, &vm).await?;
        if let Ok(done) = timeout(NODE_CHECK_INTERVAL, handle.until(&is_done)).await {
            return Ok(done?);
        }
    }
}

/// Like [`when`], but gives up on a storage that hangs.
pub async fn within(client: &Cluster, id: &str, minutes: u64, is_done: impl Fn(&Vm) -> bool) -> Result<Vm, Failure> {
    let stalled = |_| Failure::Vm(format!("the disks of VM {id} have been busy for {minutes} minutes; see its status"));
    timeout(Duration::from_secs(minutes * 60), when(client, id, is_done)).await.map_err(stalled)?
}

/// It passes if the user may not see the node.
pub async fn check_node_up(client: &Cluster, vm: &Vm) -> Result<(), Failure> {
    let Some(name) = &vm.node else { return Ok(()) };
    let node = client.view::<Node>(&format!("nodes/{name}")).await;
    if node.is_ok_and(|node| matches!(node.state, NodeState::Down | NodeState::Lost)) {
        return Err(Failure::Vm(format!("the node of VM {} is down; try again when it is back", vm.label())));
    }
    Ok(())
}

/// Writes to `ctl`. A call could wake a sleeping VM, whose disk could then not be replaced.
pub(super) async fn control(client: &Cluster, id: &str, line: &str) -> Result<(), Failure> {
    Ok(client.write(&format!("vms/{id}/ctl"), line).await?)
}

/// The directories in the tree of the VM, if it has a first disk, and of its volumes.
pub fn disk_directories(vm: &Vm) -> impl Iterator<Item = String> {
    let own = vm.spec.disk().map(|_| format!("vms/{}", vm.id));
    own.into_iter().chain(vm.volumes.iter().map(|volume| format!("volumes/{}", volume.name)))
}

/// A VM that seems never to have started may have done so after the cluster's backup.
pub(super) fn lacks_disk(vm: &Vm) -> bool {
    vm.disk_missing || vm.state == VmState::Defined
}

pub fn is_off(vm: &Vm) -> bool {
    matches!(vm.state, VmState::Stopped | VmState::Suspended | VmState::Asleep | VmState::Failed)
}

pub fn is_idle(vm: &Vm) -> bool {
    vm.disk_job.is_none() && vm.devices.is_none()
}

pub(super) fn snapshot_state(vm: &Vm, name: &str) -> Option<SnapshotState> {
    Some(vm.snapshot(name)?.state.clone())
}
