//! Decides whether the verb of a call has to wait until its VM is awake.

use super::deferred::{pending_deletion, queue, set_queue};
use crate::transaction::Transaction;
use crate::vm::sleep::check_wake;
use crate::volume::snapshot::memory::is_finishing_resume;
use crate::{Reply, Vm, VmTransition, VmVerb};
use blixard_text::{Code, Refusal};

/// `attempt` runs the verb. A refusal that the sleep has not caused is returned, so that no mistake wakes the VM.
pub(super) fn must_wait(
    tx: &Transaction<'_>,
    vm: &Vm,
    verb: &VmVerb,
    attempt: impl Fn(&mut Transaction<'_>) -> Result<Reply, Refusal>,
) -> Result<bool, Refusal> {
    let has_queue = !queue(tx.state, vm.id).is_empty();
    let is_awake = !has_queue && !vm.is_in_sleep() && !vm.power.is_resuming() && !is_finishing_resume(vm);
    if is_awake || !can_wait(vm, verb) || pending_deletion(tx.state, vm.id).is_some() {
        return Ok(false);
    }
    let alone = tx.rehearse(|tx| {
        set_queue(tx.state, vm.id, Vec::new());
        attempt(tx)
    });
    match alone {
        // A restart would now load the saved memory again, instead of booting.
        Ok(_) => return Ok(has_queue || *verb == VmVerb::Restart && vm.power.resume.is_some()),
        Err(refusal) if refusal.code != Code::Busy => return Err(refusal),
        Err(_) if has_queue || !vm.power.is_asleep() => return Ok(true),
        Err(refusal) if !vm.operations.is_empty() => return Err(refusal),
        Err(_) => {}
    }
    if matches!(verb, VmVerb::Set { .. } | VmVerb::Device(_)) {
        tx.rehearse(|tx| {
            tx.update_vm(vm.id, |_, vm| {
                vm.power.resume = None;
                VmTransition::Bookkeeping
            });
            attempt(tx)
        })?;
    }
    check_wake(vm, tx.state).map(|()| true)
}

fn can_wait(vm: &Vm, verb: &VmVerb) -> bool {
    match verb {
        VmVerb::Start | VmVerb::Resume | VmVerb::Restart | VmVerb::Pause => true,
        VmVerb::Revert { .. } | VmVerb::Device(_) | VmVerb::Update { .. } | VmVerb::Rollback => true,
        // A running VM would refuse these too.
        VmVerb::SnapshotMemory { .. } => vm.resuming_spec().is_none(),
        // A VM that sleeps cannot have a hostdev, so waking it for one would be in vain.
        VmVerb::Set { changes, .. } => changes.mac.is_none() && changes.hostdevs.as_ref().is_none_or(Vec::is_empty),
        // A VM that is fully asleep takes these as it is.
        VmVerb::Snapshot { .. } | VmVerb::CloneCurrent { .. } | VmVerb::Migrate { .. } => !vm.power.is_asleep(),
        _ => false,
    }
}
