//! Keeps pools consistent with the nodes and VMs: node addresses on overlays, and the limits of a host's bridge.

use crate::transaction::Transaction;
use crate::{Nodes, ObjectKind, State, Vm, VmId, VmSpec, Vms};
use blixard_ipam::{Attachment, ETHERNET_MTU, Pool, Underlay};
use blixard_text::{Refusal, message};
use std::sync::Arc;

/// A pool with fewer addresses is host-local by default: its nodes would take too many of them.
const OVERLAY_ADDRESSES_MIN: u128 = 32;

impl Nodes {
    pub(crate) fn underlay(&self) -> Underlay {
        Underlay {
            nodes: self.iter().map(|node| node.id.0).collect(),
            has_ipv6: self.iter().any(|node| node.address.contains(':')),
        }
    }
}

impl Vms {
    fn in_pool<'s>(&'s self, pool: &'s Pool) -> impl Iterator<Item = &'s Arc<Vm>> {
        pool.leases().filter_map(|(_, lease)| self.get(VmId(lease.holder)))
    }
}

/// Updates the pools after a change of a pool's attachment, of the set of nodes, or of a node's address.
pub(crate) fn follow_nodes(tx: &mut Transaction<'_>) -> Result<(), Refusal> {
    let underlay = tx.state.nodes.underlay();
    if tx.state.ipam.follow(&underlay, tx.cx.now, tx.cx.seq)? {
        tx.cx.touch(ObjectKind::Pool);
    }
    Ok(())
}

/// Whether a new pool spans the cluster unless its creator decides.
pub(super) fn is_overlay_by_default(state: &State, pool: &Pool) -> bool {
    let needed = OVERLAY_ADDRESSES_MIN.max(2 * state.nodes.iter().len() as u128);
    state.settings.overlay_pools && pool.attachment() == Attachment::Local && pool.leasable() >= needed
}

/// Refuses a change from `old` to `new` that the pool's VMs cannot follow.
pub(super) fn check_change(state: &State, old: &Pool, new: &Pool) -> Result<(), Refusal> {
    if let Attachment::Bridge(bridge) = new.attachment()
        && let Some(vm) = state.vms.in_pool(new).find(|vm| !vm.spec.publish.is_empty() && vm.spec.pool() == new.name())
    {
        return Err(Refusal::invalid(message!(
            "invalid bridge={bridge}: vm ",
            vm.id,
            " publishes ports, which guests on a host's bridge cannot; clear its publish= first"
        )));
    }
    let [old_mtu, new_mtu] = [old, new].map(|pool| pool.mtu().unwrap_or(ETHERNET_MTU));
    let reason = if old.settings().bridge() != new.settings().bridge() || old.settings().vlan != new.settings().vlan {
        "cannot move to another bridge or VLAN; stop the pool's VMs first".to_owned()
    } else if old_mtu != new_mtu {
        format!(
            "cannot change its MTU from {old_mtu} to {new_mtu}; stop the pool's VMs first, or keep mtu={old_mtu} if \
             the network carries it"
        )
    } else {
        return Ok(());
    };
    match state.vms.in_pool(new).find(|vm| vm.power.is_active()) {
        Some(vm) => {
            Err(Refusal::busy(message!(format!("the pool '{}' is busy: vm ", new.name()), vm.id, " runs and {reason}")))
        }
        None => Ok(()),
    }
}

/// Refuses published ports on a host's bridge: the guest's replies would go to the LAN's router and bypass the host.
pub(crate) fn check_publishable(state: &State, spec: &VmSpec) -> Result<(), Refusal> {
    match (spec.publish.first(), state.ipam.pool(spec.pool()).map(Pool::attachment)) {
        (Some(forward), Some(Attachment::Bridge(bridge))) => Err(Refusal::invalid(format!(
            "invalid publish={forward}: the pool '{}' is on the bridge {bridge}; connect to the guest's own address",
            spec.pool()
        ))),
        _ => Ok(()),
    }
}
