//! Liveness leases of nodes, and what their expiry means for VMs and jobs.

use super::apply::change_node;
use crate::job::lifecycle::mark_jobs_lost;
use crate::operation::migration::apply::fail_migrations_of;
use crate::operation::storage_move::show_pauses_on;
use crate::scheduler::drain_return;
use crate::transaction::Transaction;
use crate::vm::lifecycle::{change_vms_on, forget_health_on};
use crate::volume::search;
use crate::{EventKind, NodeId, Reply, operation, recovery};
use blixard_text::{Refusal, duration};
use blixard_util::mutants::{Mutant, injected};
use serde::{Deserialize, Serialize};

/// A node's liveness lease.
///
/// A lease has a length and a counter, and does not depend on wall-clock time. The holder measures the length from
/// before it submitted the renewal. Another node may expire the lease after waiting longer than that since it applied
/// the renewal, provided that the counter has not changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The number of renewals; 0 if the node has never had a lease.
    pub counter: u64,
    pub length_ms: u64,
    /// Another node has waited out the lease and expired it.
    pub expired: bool,
}

impl Lease {
    /// The length of a lease that never expires. See [`State::may_hold_unbounded_lease`].
    ///
    /// [`State::may_hold_unbounded_lease`]: crate::State::may_hold_unbounded_lease
    pub const UNBOUNDED_MS: u64 = u64::MAX;

    pub fn is_unbounded(&self) -> bool {
        self.length_ms == Lease::UNBOUNDED_MS
    }

    /// A lease length as users see it.
    pub fn print_length(length_ms: u64) -> String {
        if length_ms == Lease::UNBOUNDED_MS { "unbounded".to_owned() } else { duration::print(length_ms) }
    }
}

/// A consistency checksum: how far a node has applied the log, and the result. Two nodes that report different digests
/// for the same entry have diverged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsistencyChecksum {
    /// The last applied entry.
    pub seq: u64,
    /// The first 8 bytes of the digest over all records up to `seq` and their outcomes.
    pub digest: u64,
}

pub(crate) fn renew_lease(tx: &mut Transaction<'_>, counter: u64, length_ms: u64) -> Result<Reply, Refusal> {
    let node = tx.state.nodes.existing(tx.cx.node)?;
    if counter != node.lease.counter + 1 {
        return Err(Refusal::stale(format!(
            "the lease of node '{}' is at renewal {}, so renewal {counter} is out of sequence",
            node.name, node.lease.counter
        )));
    }
    let lease = Lease { counter, length_ms, expired: false };
    if tx.rules().records_renewal_times()
        && let Some(node) = tx.state.nodes.all.get_mut(&tx.cx.node)
    {
        node.renewed_ms = tx.cx.now.millis();
    }
    // A daemon renews its lease even before its agent is up, and the agent may never come up. Such a node must not
    // be given VMs.
    let has_agent = node.up_run == tx.cx.boot;
    if node.lease.expired {
        let back = change_node(tx, tx.cx.node, EventKind::Back, |node| (node.lease, node.up) = (lease, has_agent));
        change_vms_on(tx, tx.cx.node, |vm| vm.power.node_back(&node.name))?;
        recovery::apply::node_back(tx, &node)?;
        return back;
    }
    if node.up && !has_agent {
        let down = change_node(tx, tx.cx.node, EventKind::Down, |node| (node.lease, node.up) = (lease, false));
        fail_migrations_of(tx, node.id, "was restarted");
        search::node_changed(tx, node.id);
        forget_health_on(tx, node.id);
        show_pauses_on(tx, node.id);
        return down;
    }
    // A plain renewal emits no event and leaves the version alone, because there are many per second.
    if let Some(node) = tx.state.nodes.all.get_mut(&tx.cx.node) {
        node.lease = lease;
    }
    recovery::automatic::lease_renewed(tx);
    drain_return::advance(tx, tx.cx.node);
    Ok(Reply::Done)
}

pub(crate) fn expire_lease(tx: &mut Transaction<'_>, id: NodeId, counter: u64) -> Result<Reply, Refusal> {
    let node = tx.state.nodes.existing(id)?;
    let renewed = node.lease.counter != counter && !injected(Mutant::LeaseCounter);
    if renewed || node.lease.expired || counter == 0 {
        return Ok(Reply::Unchanged);
    }
    change_node(tx, id, EventKind::Lost, |node| (node.lease.expired, node.up) = (true, false))?;
    fail_migrations_of(tx, id, "was lost");
    operation::apply::node_lost(tx, id)?;
    search::node_changed(tx, id);
    // VMs that its fence is guaranteed to have killed start elsewhere, or wait for capacity.
    change_vms_on(tx, id, |vm| vm.node_lost(&node.name))?;
    forget_health_on(tx, id);
    show_pauses_on(tx, id);
    recovery::apply::node_lost(tx, &node)?;
    recovery::automatic::settle(tx);
    mark_jobs_lost(tx, id, "its node was lost: the node's lease expired");
    Ok(Reply::Done)
}
