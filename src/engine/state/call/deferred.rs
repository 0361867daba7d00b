//! Verbs that wait for their VM: until it has woken, or for a deletion until it has stopped.

use crate::operation::admit::check_not_read;
use crate::transaction::Transaction;
use crate::vm::device::DeviceVerb;
use crate::{ActualState, CallId, DesiredState, OperationKind, State, Vm, VmId, VmOperations, VmVerb};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};

const QUEUE_MAX: usize = 16;
/// After this long a verb runs although the guest has not woken, so that a stop always takes effect.
const WAKE_TIMEOUT_MS: u64 = 300_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Deferred {
    pub(super) verb: VmVerb,
    /// It runs with the rights that this user has by then.
    pub(super) user: String,
    pub(super) call: Option<CallId>,
    pub(super) requested_ms: u64,
    /// A verb wakes its VM only once, because an expiry may stop that again at once.
    pub(super) has_woken: bool,
}

impl Deferred {
    pub(super) fn is_deletion(&self) -> bool {
        matches!(self.verb, VmVerb::Delete | VmVerb::DeleteWithVolumes)
    }

    pub(super) fn is_due(&self, state: &State, vm: &Vm) -> bool {
        if self.is_deletion() {
            let is_stopping = vm.power.is_active() && vm.power.desired == DesiredState::Stopped;
            return !is_stopping
                && !vm.operations.has(OperationKind::MoveStorage)
                && check_not_read(state, vm, None).is_ok();
        }
        if state.now().millis() >= self.requested_ms.saturating_add(WAKE_TIMEOUT_MS) {
            return true;
        }
        if vm.is_falling_asleep() || vm.power.is_resuming() {
            return false;
        }
        // The layers of the sleep are merged away next, which only a stop need not wait for.
        matches!(self.verb, VmVerb::Stop { .. })
            || vm.power.actual != ActualState::Running
            || !vm.operations.is_cleaning_up()
    }
}

impl VmOperations {
    /// True while it removes a snapshot, or waits for its volumes.
    pub(super) fn is_cleaning_up(&self) -> bool {
        self.has(OperationKind::RemoveSnapshot) || self.has(OperationKind::Devices)
    }
}

pub(super) fn queue(state: &State, vm: VmId) -> &[Deferred] {
    state.calls.deferred.get(&vm).map_or(&[], Vec::as_slice)
}

pub(super) fn set_queue(state: &mut State, vm: VmId, queue: Vec<Deferred>) {
    if queue.is_empty() {
        state.calls.deferred.remove(&vm);
    } else {
        state.calls.deferred.insert(vm, queue);
    }
}

pub(crate) fn defer(tx: &mut Transaction<'_>, vm: &Vm, verb: VmVerb) -> Result<(), Refusal> {
    if queue(tx.state, vm.id).len() >= QUEUE_MAX {
        let vm = vm.display_name();
        return Err(Refusal::busy(format!("{vm} is busy: {QUEUE_MAX} verbs wait for it to wake; wait, or kill it")));
    }
    let deferred = Deferred {
        verb,
        user: tx.user().to_owned(),
        call: tx.cx.call,
        requested_ms: tx.cx.now.millis(),
        has_woken: false,
    };
    tx.state.calls.deferred.entry(vm.id).or_default().push(deferred);
    Ok(())
}

pub(crate) fn pending_deletion(state: &State, vm: VmId) -> Option<&VmVerb> {
    queue(state, vm).iter().find(|deferred| deferred.is_deletion()).map(|deferred| &deferred.verb)
}

/// True if its guest is shut down as soon as it has woken.
pub(crate) fn has_deferred_shutdown(state: &State, vm: VmId) -> bool {
    queue(state, vm).iter().any(|deferred| matches!(deferred.verb, VmVerb::Stop { .. } | VmVerb::Restart))
}

pub(crate) fn check_no_deletion(state: &State, vm: &Vm) -> Result<(), Refusal> {
    if pending_deletion(state, vm.id).is_none() {
        return Ok(());
    }
    let vm = vm.display_name();
    Err(Refusal::busy(format!("{vm} is busy: it is deleted once it has stopped; 'set protect=yes' keeps it")))
}

/// Refuses a change that would overtake a verb which was accepted before it.
pub(crate) fn check_nothing_deferred(state: &State, vm: &Vm) -> Result<(), Refusal> {
    check_no_deletion(state, vm)?;
    if queue(state, vm.id).is_empty() {
        return Ok(());
    }
    Err(Refusal::busy(format!("{} is busy: it is waking for an earlier verb; wait for that", vm.display_name())))
}

pub(crate) fn not_flushed(vm: &Vm) -> Refusal {
    Refusal::busy(format!(
        "{} is busy: it cannot wake to flush its volumes; 'start' says why, and 'kill' gives up its unwritten data",
        vm.display_name()
    ))
}

/// Keeps a new verb in order with those that wait. Returns true if it has been deferred too.
pub(crate) fn line_up(tx: &mut Transaction<'_>, vm: &Vm, verb: &VmVerb) -> Result<bool, Refusal> {
    match verb {
        VmVerb::Stop { .. } | VmVerb::ShutDown { .. } | VmVerb::Kill | VmVerb::Suspend | VmVerb::ForceDelete { .. } => {
            let starts = |waiting: &Deferred| matches!(waiting.verb, VmVerb::Start | VmVerb::Resume | VmVerb::Restart);
            cancel(tx, vm, starts, "was stopped first")?;
        }
        VmVerb::Set { changes, .. } if changes.protect == Some(true) => {
            cancel(tx, vm, Deferred::is_deletion, "was protected first")?;
        }
        // They do not depend on the order of other verbs.
        VmVerb::AwaitShare { .. } | VmVerb::ForgetShare { .. } => {}
        // It rescues a volume from a deletion.
        VmVerb::Device(DeviceVerb::Detach { .. }) if pending_deletion(tx.state, vm.id).is_some() => {}
        VmVerb::Start | VmVerb::Resume => check_no_deletion(tx.state, vm)?,
        _ => check_nothing_deferred(tx.state, vm)?,
    }
    let halts = |waiting: &Deferred| matches!(waiting.verb, VmVerb::Stop { .. } | VmVerb::Pause);
    if matches!(verb, VmVerb::Start | VmVerb::Resume) && queue(tx.state, vm.id).iter().any(halts) {
        defer(tx, vm, verb.clone())?;
        return Ok(true);
    }
    Ok(false)
}

fn cancel(
    tx: &mut Transaction<'_>,
    vm: &Vm,
    is_cancelled: impl Fn(&Deferred) -> bool,
    reason: &str,
) -> Result<(), Refusal> {
    let Some(mut queue) = tx.state.calls.deferred.get(&vm.id).cloned() else { return Ok(()) };
    for cancelled in queue.extract_if(.., |waiting| is_cancelled(waiting)) {
        if cancelled.call.is_some() && cancelled.call == tx.cx.call {
            return Err(Refusal::invalid("invalid verb: it cancels an earlier line of the same write"));
        }
        if let Some(id) = cancelled.call
            && let Some(mut call) = tx.state.calls.unfinished(id)
        {
            call.fail(Refusal::busy(format!("{} {reason}", vm.display_name())));
            tx.state.calls.store(id, call);
        }
    }
    set_queue(tx.state, vm.id, queue);
    tx.cx.changed_vms.insert(vm.id);
    Ok(())
}
