//! `undrain return=yes`: migrates the VMs of a node's last drain back to it.
//!
//! The node's lease renewals drive it, so it costs other entries nothing. No VM is restarted for its return.

use crate::node::LastDrain;
use crate::operation::migration::apply::migrate;
use crate::transaction::Transaction;
use crate::{EventKind, Node, NodeId, OperationKind, State, Vm, VmId};
use blixard_text::Refusal;

/// The most VMs that are on their way at once. They share the node's link.
const RETURNS_MAX: usize = 4;
/// The most VMs that a message names.
const VMS_NAMED_MAX: usize = 8;

pub(crate) fn record_vms(tx: &mut Transaction<'_>, id: NodeId) {
    if tx.rules().records_drained_vms() {
        let vms = tx.state.vms.on_node(id).map(|vm| vm.id).collect();
        tx.state.nodes.set_last_drain(id, LastDrain { vms, turns: None });
    }
}

pub(crate) fn begin(tx: &mut Transaction<'_>, id: NodeId) -> Result<(), Refusal> {
    let node = tx.state.nodes.existing(id)?;
    if let Err(reason) = node.check_schedulable() {
        return Err(Refusal::busy(format!("node '{}' is busy: it is {reason}; start its daemon first", node.name)));
    }
    tx.state.nodes.set_last_drain(id, LastDrain { vms: node.last_drain.vms.clone(), turns: Some(0) });
    advance(tx, id);
    Ok(())
}

/// Gives the next VMs their turn, or ends the return.
pub(crate) fn advance(tx: &mut Transaction<'_>, id: NodeId) {
    let Some(node) = tx.state.nodes.get(id).filter(|node| node.is_taking_vms_back()).cloned() else { return };
    let vms = node.last_drain.vms.clone();
    let mut turns = node.last_drain.turns.unwrap_or_default();
    let is_open = node.check_schedulable().is_ok();
    let is_on_its_way = |state: &State, vm: VmId| state.vms.get(vm).is_some_and(|vm| is_moving(vm));
    let mut moving = vms.iter().take(turns).filter(|vm| is_on_its_way(tx.state, **vm)).count();
    while let Some(vm) = vms.get(turns).filter(|_| is_open && moving < RETURNS_MAX) {
        turns += 1;
        if tx.state.vms.get(*vm).is_some_and(|vm| is_away(vm, id)) {
            send_back(tx, *vm, &node);
            moving += usize::from(is_on_its_way(tx.state, *vm));
        }
    }
    let is_over = !is_open || moving == 0;
    tx.state.nodes.set_last_drain(id, LastDrain { vms, turns: (!is_over).then_some(turns) });
}

fn send_back(tx: &mut Transaction<'_>, id: VmId, node: &Node) {
    let Err(refusal) = tx.edit_vm(id, |tx, vm| migrate(tx, vm, Some(&node.name), None)) else { return };
    let reason = format!("it cannot return to node '{}': {}", node.name, refusal.message);
    tx.update_vm(id, |_, _| crate::VmTransition::Changed(EventKind::trouble(&reason)));
}

fn is_moving(vm: &Vm) -> bool {
    vm.operations.has(OperationKind::Migrate) || vm.operations.has(OperationKind::MoveDisk)
}

/// A stopped VM without a disk has no node, and needs none.
fn is_away(vm: &Vm, home: NodeId) -> bool {
    vm.power.node.is_some_and(|node| node != home)
}

impl Node {
    pub fn is_taking_vms_back(&self) -> bool {
        self.last_drain.turns.is_some()
    }
}

impl State {
    /// The VMs of the node's last drain that are on other nodes.
    pub fn drained_vms(&self, node: &Node) -> Vec<&Vm> {
        let vms = node.last_drain.vms.iter().filter_map(|id| self.vms.get(*id));
        vms.map(AsRef::as_ref).filter(|vm| is_away(vm, node.id)).collect()
    }

    /// Fails if a return has left VMs on other nodes.
    pub(crate) fn check_vms_are_back(&self, node: &Node) -> Result<(), Refusal> {
        let away = self.drained_vms(node);
        if away.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(away.iter().take(VMS_NAMED_MAX).map(|vm| vm.label())).join(", ");
        Err(Refusal::busy(format!(
            "node '{0}' is undrained, but {1} of its VMs have not returned: {names}; their events say why, and \
             'blixard migrate VM {0}' tries again",
            node.name,
            away.len()
        )))
    }
}
