//! The first stage of a drain: live migration of every VM that allows it.

use super::vm_placement::{is_placed_like, place_migration};
use crate::operation::migration::apply::{DRAIN_FAILURES_MAX, check_migratable};
use crate::transaction::Transaction;
use crate::{Node, NodeId, State, Vm, VmTransition};

/// The most concurrent migrations from a draining node. They share its link, so more would converge worse.
const MIGRATIONS_MAX: usize = 4;
/// The most differing VMs that one search tries to place.
const PLACEMENTS_MAX: usize = 256;

/// Starts migrations from the node, up to the limit.
pub(super) fn start_migrations(tx: &mut Transaction<'_>, id: NodeId) {
    while tx.state.nodes.get(id).is_some_and(Node::is_live)
        && tx.state.vms.migrating_from(id).count() < MIGRATIONS_MAX
        && let Some((vm, target)) = next_to_migrate(tx.state, id)
    {
        let (vm, target) = (vm.id, target.clone());
        tx.update_vm(vm, |tx, vm| VmTransition::Changed(vm.operations.begin_migration(&target, None, tx.cx.seq)));
    }
}

/// True while a migration from the node is running, or will start once its daemon is back.
pub(super) fn has_migrations_left(state: &State, id: NodeId) -> bool {
    state.vms.migrating_from(id).next().is_some() || next_to_migrate(state, id).is_some()
}

fn next_to_migrate(state: &State, id: NodeId) -> Option<(&Vm, &Node)> {
    let is_candidate = |vm: &&Vm| {
        vm.power.run.hardware.is_some()
            && vm.power.retries.failed_targets.len() < DRAIN_FAILURES_MAX
            && check_migratable(state, vm).is_ok()
    };
    let mut no_fit: Vec<&Vm> = Vec::new();
    for vm in state.vms.on_node(id).map(|vm| &**vm).filter(is_candidate) {
        if no_fit
            .iter()
            .any(|other| is_placed_like(other, vm) && other.power.run.started_spec == vm.power.run.started_spec)
        {
            continue;
        }
        match place_migration(state, vm, None) {
            Ok(target) => return Some((vm, target)),
            Err(_) if no_fit.len() < PLACEMENTS_MAX => no_fit.push(vm),
            Err(_) => break,
        }
    }
    None
}
