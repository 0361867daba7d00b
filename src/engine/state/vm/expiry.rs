//! `expires=`: stops and deletes a VM at its deadline. Deadlines are checked at every log entry, and a node's timer
//! appends an entry when one is due.

use super::{VmTransition, ids};
use crate::call::deferred::pending_deletion;
use crate::clocks::Step;
use crate::operation::admit::check_not_read;
use crate::transaction::Transaction;
use crate::volume::named::attach::delete_with_volumes;
use crate::{DesiredState, OperationKind, Vm, VmSpec};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;

impl VmSpec {
    /// The deadline of a VM that gets this spec now.
    pub(super) fn expiry_ms(&self, now: HybridTime) -> Option<u64> {
        self.expires_ms.filter(|ms| *ms > 0).map(|ms| now.millis().saturating_add(ms))
    }

    pub(super) fn check_expiry(&self) -> Result<(), Refusal> {
        if self.expires_ms > Some(0) && self.is_protected() {
            return Err(Refusal::invalid(
                "invalid expires=: protect=yes forbids the deletion; set protect=no or expires=0",
            ));
        }
        Ok(())
    }
}

pub(crate) fn expire_vms(tx: &mut Transaction<'_>) -> Result<(), Refusal> {
    let is_stopping = |vm: &Vm| vm.power.is_active() && vm.power.desired == DesiredState::Stopped;
    // A forced deletion may be waking it, so that its guest can flush its volumes.
    let is_leaving = |vm: &Vm| is_stopping(vm) || pending_deletion(tx.state, vm.id).is_some();
    let due = tx.state.vms.expired_at(tx.cx.now.millis()).filter(|vm| !is_leaving(vm));
    for id in ids(due) {
        tx.edit_vm(id, |tx, vm| {
            // The guest gets the time to unmount the volumes that outlive it.
            let leaves_volumes = tx.state.volumes.attached_to(vm).any(|volume| !volume.expires_with(vm));
            vm.stop(if leaves_volumes { vm.spec.grace_ms } else { 0 })
        })?;
        tx.update_vm(id, |tx, vm| {
            let is_in_use =
                vm.operations.has(OperationKind::MoveStorage) || check_not_read(tx.state, vm, None).is_err();
            if is_in_use {
                return VmTransition::Unchanged;
            }
            // A later entry tries again, as when the guest has stopped.
            delete_with_volumes(tx, vm).unwrap_or(VmTransition::Unchanged)
        });
    }
    Ok(())
}

pub(crate) fn postpone_expiries(tx: &mut Transaction<'_>, step: Step) {
    for id in tx.state.vms.ids_where(|vm| vm.expires_at_ms.is_some()) {
        tx.update_vm(id, |_, vm| {
            if let (Some(due_ms), Some(lifetime_ms)) = (vm.expires_at_ms, vm.spec.expires_ms)
                && step.was_held_at(due_ms.saturating_sub(lifetime_ms))
            {
                vm.expires_at_ms = Some(due_ms.saturating_add(step.by_ms));
                return VmTransition::Observed;
            }
            VmTransition::Unchanged
        });
    }
}
