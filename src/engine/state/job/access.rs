//! The permission checks of the commands that change an existing job.

use crate::transaction::Transaction;
use crate::{AccessTarget, JobId, Permission, VmId};
use blixard_text::Refusal;

pub(super) fn check_control(tx: &Transaction<'_>, id: JobId) -> Result<(), Refusal> {
    tx.check_permission(AccessTarget::Job(id), Permission::Control, format_args!("job {id}"))
}

/// Controlling a job that runs inside an existing VM also controls that VM, so the user must still have that right.
pub(super) fn check_target_vm_access(tx: &Transaction<'_>, vm: Option<VmId>) -> Result<(), Refusal> {
    match vm.filter(|vm| tx.state.vms.get(*vm).is_some()) {
        Some(vm) => tx.check_vm_permission(vm, Permission::Control),
        None => Ok(()),
    }
}
