//! `idle=`: a sleep is a suspend that the VM's node begins, and that any node ends for a client.
//!
//! ```text
//!   running ──Idle──▶ falling asleep ──▶ asleep ──Wake──▶ waking ──GuestReady──▶ running
//!                                          └──stop, suspend──▶ suspended
//! ```

use super::change::check_quota;
use super::{CloudInitStatus, VmTransition};
use crate::hostdev::usage::hostdev_obstacle;
use crate::network::Protocol;
use crate::scheduler::vm_placement::{VmPlacement, place, place_on_current_node};
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::transaction::Transaction;
use crate::volume::snapshot;
use crate::volume::snapshot::memory::memory_being_saved;
use crate::{
    ActualState, DesiredState, EventKind, Feature, HaPolicy, Power, Reply, State, Vm, VmDraft, VmError, VmId, VmSpec,
};
use blixard_text::Refusal;
use std::sync::Arc;

impl Vm {
    pub fn is_falling_asleep(&self) -> bool {
        match self.power.actual {
            ActualState::Running => memory_being_saved(self).is_some_and(|memory| memory.is_sleep),
            ActualState::Stopping => self.power.has_memory_of_sleep(),
            _ => false,
        }
    }

    /// True from the beginning of a sleep until its guest answers again.
    pub fn is_in_sleep(&self) -> bool {
        self.is_falling_asleep() || self.power.is_asleep() || self.power.is_waking()
    }

    /// True if it keeps the memory and CPUs of its last run.
    pub(crate) fn sleeps_reserved(&self) -> bool {
        self.power.is_asleep()
            && self.spec.serving.reserve != Some(false)
            && self.power.run.allocated_bytes > 0
            && !self.volume.is_missing()
    }
}

impl Power {
    fn has_memory_of_sleep(&self) -> bool {
        self.resume.as_ref().is_some_and(|resume| resume.memory.is_sleep)
    }

    pub fn is_asleep(&self) -> bool {
        self.actual == ActualState::Stopped && self.has_memory_of_sleep()
    }

    pub fn is_waking(&self) -> bool {
        match self.actual {
            ActualState::Starting => self.has_memory_of_sleep(),
            ActualState::Running => self.run.resumed.as_ref().is_some_and(|resumed| resumed.memory.is_sleep),
            _ => false,
        }
    }

    fn record_trouble(&mut self, message: &str) -> VmTransition {
        let error = VmError::new(message);
        if self.error.replace(error.clone()) == Some(error) {
            return VmTransition::Unchanged;
        }
        VmTransition::Changed(EventKind::trouble(message))
    }
}

impl VmSpec {
    pub fn publishes_tcp(&self) -> bool {
        self.publish.iter().any(|forward| forward.protocol == Protocol::Tcp)
    }
}

impl VmDraft {
    /// Turns a sleep into a suspend, which no client ends. Returns false if there was none.
    pub(crate) fn forbid_wake(&mut self) -> bool {
        let vm: &mut Vm = self;
        let saved = vm.volume.snapshots.iter_mut().filter_map(|snapshot| snapshot.memory.as_mut());
        let mut was_sleep = false;
        for memory in saved.chain(vm.power.resume.as_mut().map(|resume| &mut resume.memory)) {
            if memory.is_sleep {
                Arc::make_mut(memory).is_sleep = false;
                was_sleep = true;
            }
        }
        was_sleep
    }
}

/// True if a sleeper must not wait on a lost node for its next client: its ports or its reservation were there.
pub(super) fn wakes_to_fail_over(vm: &Vm) -> bool {
    let needs_node = vm.spec.serving.reserve != Some(false) || vm.spec.publishes_tcp();
    // With a local disk, a recovery starts it.
    let fails_over = vm.spec.ha != HaPolicy::Stay && !vm.has_local_disk();
    vm.power.is_asleep() && fails_over && needs_node && vm.operations.disk_move().is_none()
}

/// True if it runs, and the cluster has no work for it.
pub fn is_at_rest(vm: &Vm, state: &State) -> bool {
    (vm.power.desired, vm.power.actual) == (DesiredState::Running, ActualState::Running)
        && vm.operations.is_empty()
        && !vm.power.is_resuming()
        && !vm.power.is_preparing_service()
        && vm.power.run.cloud_init.as_ref().is_none_or(|report| report.status != CloudInitStatus::Running)
        && state.jobs.count_for_vm(vm.id) == 0
}

/// What keeps a VM with `idle=` awake until a user acts.
pub fn sleep_obstacle(vm: &Vm, state: &State) -> Option<String> {
    vm.spec.serving.sleeps_after_ms()?;
    let node = vm.power.node.and_then(|id| state.nodes.get(id));
    let reason = if let Some(reason) = hostdev_obstacle(vm) {
        reason
    } else if vm.spec.is_diskless() {
        "it has no disk to keep its memory with; set disk=".to_owned()
    } else if vm.expires_at_ms.is_some() && state.volumes.attached_to(vm).any(|volume| !volume.expires_with(vm)) {
        "at its expiry, it must shut down for the volumes that stay".to_owned()
    } else if vm.spec.publishes_tcp() && node.is_some_and(|node| node.platform.lacks.contains(&Feature::Gateway)) {
        "its node cannot watch published ports (that needs root and nftables)".to_owned()
    } else {
        format!("it needs a restart for {}", vm.effective_spec().pending_changes(&vm.spec, state.rules())?)
    };
    Some(format!("it cannot sleep: {reason}"))
}

/// The current or last use of a running VM with `idle=`.
pub fn kept_awake_by(vm: &Vm) -> Option<&str> {
    let is_awake = vm.power.actual == ActualState::Running && !vm.is_falling_asleep();
    if !is_awake || vm.spec.serving.sleeps_after_ms().is_none() {
        return None;
    }
    vm.power.run.kept_awake_by.as_deref()
}

/// Whether a wake would succeed now. The message is the one that a failed wake records.
pub fn check_wake(vm: &Vm, state: &State) -> Result<(), Refusal> {
    plan_wake(state, &mut VmDraft::of(vm)).map(drop)
}

/// The report `KeptAwake`. It has no event and leaves the version alone, because no user has changed anything.
pub(super) fn record_use(vm: &mut VmDraft, by: &str) -> VmTransition {
    let by = Some(truncate_message(by, ERROR_BYTES_MAX));
    if vm.power.run.kept_awake_by == by {
        return VmTransition::Unchanged;
    }
    vm.power.run.kept_awake_by = by;
    VmTransition::Observed
}

/// The report `Idle`.
pub(super) fn fall_asleep(tx: &Transaction<'_>, vm: &mut VmDraft) -> VmTransition {
    let state = &*tx.state;
    if vm.spec.serving.sleeps_after_ms().is_none() || !is_at_rest(vm, state) || sleep_obstacle(vm, state).is_some() {
        return VmTransition::Unchanged;
    }
    let mut saving = vm.clone();
    saving.power.error = None;
    let begun = snapshot::suspend(tx, &mut saving, true);
    match check_quota(state, &saving, saving.usage()).and(begun) {
        Ok(change) => {
            *vm = saving;
            change
        }
        Err(refusal) => vm.power.record_trouble(&format!("it cannot sleep: {refusal}")),
    }
}

/// The report `Wake`.
pub(crate) fn wake(tx: &mut Transaction<'_>, id: VmId) -> Result<Reply, Refusal> {
    tx.edit_vm(id, |tx, vm| {
        if !vm.power.is_asleep() {
            return Ok(VmTransition::Unchanged);
        }
        let mut waking = vm.clone();
        let transition = match plan_wake(tx.state, &mut waking) {
            Ok(None) => VmTransition::StartOrRefuse,
            Ok(Some(here)) => VmTransition::Changed(waking.start_generation(here.node, &here.reason, false, tx.cx.seq)),
            Err(refusal) => return Ok(vm.power.record_trouble(&refusal.message)),
        };
        *vm = waking;
        Ok(transition)
    })
}

/// None stands for an ordinary start. Unlike that, a wake stays on its node wherever a running VM would have stayed,
/// as after a cordon: its client may be waiting there.
fn plan_wake(state: &State, vm: &mut VmDraft) -> Result<Option<VmPlacement>, Refusal> {
    let failed = |refusal: Refusal| {
        Refusal::new(refusal.code, &*truncate_message(&format!("it cannot wake: {refusal}"), ERROR_BYTES_MAX))
    };
    vm.start().map_err(failed)?;
    check_quota(state, vm, vm.running_usage()).map_err(failed)?;
    let ordinary = place(state, vm, None);
    let may_stay = !vm.volume.is_missing() && (vm.sleeps_reserved() || vm.spec.constraints.anti_affinity.is_none());
    match place_on_current_node(state, vm) {
        Ok(here) if may_stay && !ordinary.as_ref().is_ok_and(|placed| placed.node == here.node) => Ok(Some(here)),
        _ => ordinary.map(|_| None).map_err(failed),
    }
}
