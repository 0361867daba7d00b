//! Chooses nodes for named volumes, and checks their space.

use super::NamedVolume;
use crate::{Node, NodeId, State, Vm};
use blixard_text::{Refusal, size};
use std::cmp::Reverse;
use std::sync::Arc;

/// The space that volumes take on a node, or will take once a migration has brought them.
pub(crate) fn volume_bytes_on(state: &State, node: NodeId) -> u64 {
    let incoming = state.vms.migrating_to(node).map(|vm| bytes_to_bring(state, vm, node));
    incoming.fold(state.volumes.bytes_on(node), u64::saturating_add)
}

/// The space for the VM's volumes that would have to follow it to this node.
pub(crate) fn bytes_to_bring(state: &State, vm: &Vm, node: NodeId) -> u64 {
    let away = state.volumes.attached_to(vm).filter(|volume| volume.is_local() && volume.nodes().all(|at| at != node));
    away.map(NamedVolume::space_bytes).fold(0, u64::saturating_add)
}

pub(crate) fn free_local_bytes(state: &State, node: &Node) -> u64 {
    let disks = state.scheduler.allocated(node.id).disk_bytes;
    let used = [disks, state.vms.snapshot_bytes_on(node.id), volume_bytes_on(state, node.id)];
    node.disk_for_guests().map_or(u64::MAX, |limit| used.into_iter().fold(limit, u64::saturating_sub))
}

pub(crate) fn free_bytes(state: &State, node: &Node, storage: Option<&Arc<str>>) -> u64 {
    storage.map_or_else(|| free_local_bytes(state, node), |storage| state.free_shared_bytes(node, storage, 0))
}

/// Checks that the node can reach the volume's storage, and that `bytes` more fit there.
pub(super) fn check_fits(state: &State, node: NodeId, volume: &NamedVolume, bytes: u64) -> Result<(), Refusal> {
    let node = state.nodes.existing(node)?;
    let free = free_bytes(state, &node, volume.shared_storage.as_ref());
    let problem = if !state.can_reach(&node, volume.shared_storage.as_deref()) {
        format!("is on shared storage that {} cannot use", node.name)
    } else if free < bytes {
        let [needed, free] = size::compared(bytes, free);
        format!("needs {needed}, and {} has {free} left for disks", node.name)
    } else {
        return Ok(());
    };
    Err(Refusal::no_space(format!("no capacity: volume '{}' {problem}", volume.name)))
}

/// The node with the most space among those that take new work.
pub(super) fn roomiest(state: &State, volume: &NamedVolume, is_candidate: impl Fn(&Node) -> bool) -> Option<NodeId> {
    let open = state
        .nodes
        .iter()
        .filter(|node| state.may_hold_disks(node))
        .filter(|node| node.check_schedulable().is_ok() && state.can_reach(node, volume.shared_storage.as_deref()));
    let rank = |node: &&Node| {
        (node.problems.is_empty(), free_bytes(state, node, volume.shared_storage.as_ref()), Reverse(node.id))
    };
    open.filter(|node| is_candidate(node)).max_by_key(rank).map(|node| node.id)
}
