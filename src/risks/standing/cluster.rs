//! The risks of the cluster as a whole.

use super::vm_failover::runs_vms;
use crate::warning::{Warning, the};
use blixard_engine_state::State;

/// Ceph's own default for `nearfull`.
const CEPH_FULL_PERCENT: u128 = 85;

pub(super) fn even_voters(state: &State) -> Option<Warning> {
    let voters = state.nodes.voters().count();
    if voters < 2 || !voters.is_multiple_of(2) {
        return None;
    }
    let cause = "an even number of voters tolerates no more failures than one fewer";
    if voters == 2 {
        let cause = format!("{cause}, and with two, the death of either host stops all writes");
        return Some(Warning::new(cause, "add a third voter, or demote one"));
    }
    Some(Warning::new(cause, "add a voter or demote one"))
}

pub(super) fn not_private(state: &State) -> Option<Warning> {
    if state.settings().private {
        return None;
    }
    Some(Warning::new(
        "anyone who can connect can read consoles and the environment, input and output of jobs",
        "write 'set private=yes' to ctl",
    ))
}

pub(super) fn unexported_key(state: &State) -> Option<Warning> {
    if state.unexported_keys().is_empty() {
        return None;
    }
    Some(Warning::new(
        "secrets and OpenTofu states cannot be restored without the cluster key",
        "run 'blixard cluster key export --out FILE', and keep that file at another site",
    ))
}

/// Each node takes an address of an overlay pool.
pub(super) fn full_overlay(state: &State) -> Option<Warning> {
    let mut full = Vec::new();
    for pool in state.ipam.pools() {
        let is_overlay = pool.node_addresses().len() > 0;
        if is_overlay && pool.leases().len() as u128 >= pool.leasable() {
            full.push(pool.name().to_owned());
        }
    }
    if full.is_empty() {
        return None;
    }
    Some(Warning::new(
        format!("no address is free in {}, so no node can join, not even in place of a dead one", the("pool", full)),
        "move a VM to another pool",
    ))
}

pub(super) fn partly_shared_storage(state: &State) -> Option<Warning> {
    let mut is_shared = false;
    let mut lacking = Vec::new();
    for node in state.nodes.iter().filter(|node| runs_vms(node)) {
        let has_reported = !node.platform.accelerator.is_empty();
        if node.platform.shared_storage.is_some() {
            is_shared = true;
        } else if has_reported {
            lacking.push(node.name.clone());
        }
    }
    if !is_shared || lacking.is_empty() {
        return None;
    }
    Some(Warning::new(
        format!("new disks go to the shared storage by default, so their VMs cannot run on {}", the("node", lacking)),
        "set shared under [storage] in each node's blixard.toml",
    ))
}

pub(super) fn full_ceph_pool(state: &State) -> Option<Warning> {
    let mut full = Vec::new();
    for storage in state.storages.iter() {
        let Some(usage) = storage.usage else { continue };
        let (used, free) = (u128::from(usage.used_bytes), u128::from(usage.free_bytes));
        if used * 100 > (used + free) * CEPH_FULL_PERCENT {
            full.push(storage.name.to_string());
        }
    }
    if full.is_empty() {
        return None;
    }
    Some(Warning::new(
        format!(
            "over {CEPH_FULL_PERCENT}% of {} is used, and a full Ceph pool blocks the writes of all its guests",
            the("storage", full)
        ),
        "delete snapshots or disks, or add capacity to Ceph",
    ))
}
