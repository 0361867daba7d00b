//! The verb `delete`.

use super::sleep::check_wake;
use super::verbs::STOP_OR_FORCE;
use super::{VmTransition, check_unprotected};
use crate::call::deferred::{check_no_deletion, defer, not_flushed, pending_deletion};
use crate::operation::admit::check_not_read;
use crate::transaction::Transaction;
use crate::volume::named::attach::{check_volumes_deletable, delete_with_all_volumes, delete_with_volumes};
use crate::{ActualState, EventKind, OperationKind, VmDraft, VmVerb};
use blixard_text::Refusal;

/// The time in which a guest can flush the volumes that outlive it.
const FLUSH_GRACE_MS: u64 = 10_000;

pub(super) fn delete(tx: &mut Transaction<'_>, vm: &mut VmDraft, with_volumes: bool) -> Result<VmTransition, Refusal> {
    check_unprotected(vm)?;
    if vm.power.is_asleep() {
        return Err(Refusal::busy(format!("{} is busy: it is asleep; {STOP_OR_FORCE}", vm.display_name())));
    }
    vm.check_not_in(OperationKind::MoveStorage)?;
    check_not_read(tx.state, vm, None)?;
    if with_volumes { delete_with_all_volumes(tx, vm) } else { delete_with_volumes(tx, vm) }
}

/// `force=yes`: stops the VM, and deletes it afterwards. Whatever would refuse the deletion also spares the guest.
pub(super) fn force(tx: &mut Transaction<'_>, vm: &mut VmDraft, with_volumes: bool) -> Result<VmTransition, Refusal> {
    let deletion = if with_volumes { VmVerb::DeleteWithVolumes } else { VmVerb::Delete };
    if pending_deletion(tx.state, vm.id) == Some(&deletion) {
        return Ok(VmTransition::Unchanged);
    }
    check_no_deletion(tx.state, vm)?;
    if !vm.power.is_active() && !vm.power.is_asleep() && vm.power.actual != ActualState::Waiting {
        return delete(tx, vm, with_volumes);
    }
    check_unprotected(vm)?;
    check_not_read(tx.state, vm, None)?;
    if with_volumes {
        check_volumes_deletable(tx.state, vm)?;
    }
    let leaves_volumes = !with_volumes && tx.state.volumes.attached_to(vm).any(|volume| !volume.expires_with(vm));
    if !leaves_volumes {
        vm.kill()?;
    } else if vm.is_in_sleep() {
        if vm.power.is_asleep() {
            check_wake(vm, tx.state).map_err(|_| not_flushed(vm))?;
        }
        defer(tx, vm, VmVerb::Stop { grace_ms: Some(FLUSH_GRACE_MS) })?;
    } else {
        vm.stop(FLUSH_GRACE_MS)?;
    }
    defer(tx, vm, deletion)?;
    Ok(VmTransition::Changed(EventKind::Stopping))
}
