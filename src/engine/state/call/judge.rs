//! Decides whether a goal has been reached, right after the command that may have changed that.
//!
//! A node's failure is EIO. Work that another request has overtaken is EBUSY, or ENOENT if its object is gone.

use super::deferred::{pending_deletion, queue};
use super::{Goal, VmGoal, forgotten};
use crate::backup::Task;
use crate::vm::device::{DeviceChange, Plug, PlugPhase};
use crate::volume::named::{Layer, VolumeState};
use crate::{
    ActualState, CallId, Command, DesiredState, NodeId, NodeScheduleState, OperationId, OperationKind, PlanId,
    PlanVerb, SnapshotId, SnapshotPhase, State, Vm, VmId, VmReport, VolumeId,
};
use blixard_text::{Refusal, message};

pub(super) enum Progress {
    Pending,
    Reached,
    ReachedWithWarnings(Vec<String>),
    /// It is reached, and the call goes on with this goal.
    Next(VmId, VmGoal),
}

type Verdict = Result<Progress, Refusal>;

pub(super) struct Judge<'a> {
    pub(super) state: &'a State,
    pub(super) call: CallId,
    /// The command that has just taken effect, if the change is not the cluster's own.
    pub(super) cause: Option<&'a Command>,
}

impl Judge<'_> {
    pub(super) fn judge(&self, goal: &Goal) -> Verdict {
        match *goal {
            Goal::Vm(vm, ref goal) => self.vm_goal(vm, goal),
            Goal::Merged(volume, vm, layer) => self.merged(volume, vm, layer),
            Goal::Found(volume) => self.volume_ready(volume, None),
            Goal::Drained(node) => self.drained(node, false),
            Goal::NodeRemoved(node) => self.drained(node, true),
            Goal::VmsReturned(node) => self.vms_returned(node),
            Goal::Run(plan, task, run) => self.run(plan, task, run),
        }
    }

    fn vm_goal(&self, id: VmId, goal: &VmGoal) -> Verdict {
        let found = self.state.vms.get(id);
        let Some(vm) = found.filter(|vm| vm.power.actual != ActualState::Deleting) else {
            return match goal {
                VmGoal::Gone => reached_if(found.is_none()),
                VmGoal::Stopped { .. } | VmGoal::Quiet | VmGoal::Restarted | VmGoal::SnapshotReleased(_) => {
                    Ok(Progress::Reached)
                }
                _ => Err(Refusal::not_found(message!("vm ", id, " was deleted first"))),
            };
        };
        match goal {
            VmGoal::Running { generation } => running(vm, *generation),
            VmGoal::Paused => paused(vm),
            VmGoal::SafetySnapshot(id) => Ok(self.safety_snapshot(vm, *id)),
            VmGoal::Stopped { generation, earlier_error } => Ok(stopped(vm, *generation, earlier_error.as_deref())),
            VmGoal::Suspended { .. } if vm.is_suspending() => Ok(Progress::Pending),
            VmGoal::Suspended { .. } if !vm.power.has_suspended_memory() => overtaken(vm, "stopped without its memory"),
            VmGoal::Suspended { generation } => reached_if(has_ended(vm, *generation)),
            VmGoal::Gone if pending_deletion(self.state, id).is_some() => Ok(Progress::Pending),
            VmGoal::Gone if vm.expires_at_ms.is_some_and(|due| due <= self.state.now().millis()) => {
                Ok(Progress::Pending)
            }
            VmGoal::Gone => overtaken(vm, "was not deleted; see its events"),
            VmGoal::ForkReady => check_starting(vm).and_then(|()| reached_if(vm.is_ready() && !vm.power.is_resuming())),
            VmGoal::Restarted => restarted(vm),
            VmGoal::Operation(operation) => self.operation(vm, *operation),
            VmGoal::SnapshotRemoved(snapshot) => snapshot_removed(vm, *snapshot),
            VmGoal::SnapshotReleased(snapshot) => match vm.volume.snapshot(*snapshot) {
                Some(snapshot) if snapshot.is_temporary && !vm.volume.is_missing() => Ok(Progress::Pending),
                _ => Ok(Progress::Next(id, VmGoal::Quiet)),
            },
            VmGoal::Plugged(plug) => self.plugged(vm, plug),
            VmGoal::DeviceSettings => match self.report(vm) {
                Some(VmReport::Device { change: DeviceChange::Settings { .. }, error: Some(_) }) => {
                    failed(vm, "has the change recorded, but not applied", vm.operations.last.device_error.as_deref())
                }
                _ => reached_if(vm.power.run.device_round.is_none()),
            },
            VmGoal::Grown { bytes } => match self.report(vm) {
                _ if vm.effective_spec().disk_bytes >= Some(*bytes) => Ok(Progress::Reached),
                Some(VmReport::GrowFailed { bytes: tried }) if tried >= bytes => {
                    failed(vm, "has the size recorded, but not applied", vm.power.error.as_deref())
                }
                _ => Ok(Progress::Pending),
            },
            VmGoal::SshKeys => ssh_keys(vm),
            VmGoal::VolumeReady(volume) if vm.devices.plug_of(*volume).is_none() => {
                overtaken(vm, "has lost the volume again")
            }
            VmGoal::VolumeReady(volume) => self.volume_ready(*volume, Some(vm)),
            VmGoal::Quiet => reached_if(!vm.operations.is_cleaning_up()),
            VmGoal::Deferred => reached_if(queue(self.state, id).iter().all(|verb| verb.call != Some(self.call))),
        }
    }

    fn report(&self, about: &Vm) -> Option<&VmReport> {
        match self.cause? {
            Command::VmReport { vm, report, .. } if *vm == about.id => Some(report),
            _ => None,
        }
    }

    fn operation(&self, vm: &Vm, id: OperationId) -> Verdict {
        let record = self.state.operations.get(id).ok_or_else(forgotten)?;
        if record.ended.is_none() {
            return Ok(Progress::Pending);
        }
        if let Some(error) = &record.error {
            return Err(Refusal::fault(format!("{}: {} failed: {error}", vm.display_name(), record.description)));
        }
        let restarts = record.kind == OperationKind::Revert && vm.power.is_active();
        Ok(Progress::Next(vm.id, if restarts { VmGoal::Restarted } else { VmGoal::Quiet }))
    }

    fn safety_snapshot(&self, vm: &Vm, id: OperationId) -> Progress {
        let Some(record) = self.state.operations.get(id) else { return Progress::Reached };
        match (&record.ended, &record.error) {
            (None, _) => Progress::Pending,
            (Some(_), None) => Progress::Reached,
            (Some(_), Some(error)) => {
                let warning = format!("the snapshot before the revert of {} has failed: {error}", vm.label());
                Progress::ReachedWithWarnings(vec![warning])
            }
        }
    }

    fn plugged(&self, vm: &Vm, requested: &Plug) -> Verdict {
        if let Some(VmReport::Device { change, error: Some(_) }) = self.report(vm)
            && requested.pending_change() == Some(*change)
        {
            return failed(vm, "keeps its devices", vm.operations.last.device_error.as_deref());
        }
        let current =
            vm.devices.plugs.iter().find(|plug| plug.slot == requested.slot && plug.name() == requested.name());
        match (requested.phase, current.map(|plug| plug.phase)) {
            (PlugPhase::Adding, Some(PlugPhase::Present)) | (PlugPhase::Removing { .. }, None) => Ok(Progress::Reached),
            (PlugPhase::Adding, Some(PlugPhase::Adding))
            | (PlugPhase::Removing { .. }, Some(PlugPhase::Removing { .. })) => Ok(Progress::Pending),
            _ => overtaken(vm, &format!("got the opposite request for '{}' first", requested.name())),
        }
    }

    fn volume_ready(&self, id: VolumeId, vm: Option<&Vm>) -> Verdict {
        let volume = self.state.volumes.get(id).ok_or_else(|| Refusal::not_found("the volume was deleted first"))?;
        if self.state.is_volume_changing(volume, vm) {
            return Ok(Progress::Pending);
        }
        match (volume.problem(), &volume.error) {
            (Some(problem), Some(error)) => Err(Refusal::fault(format!("{problem} ({error})"))),
            (Some(problem), None) => Err(Refusal::fault(problem)),
            (None, _) => Ok(Progress::Reached),
        }
    }

    fn merged(&self, id: VolumeId, vm: VmId, snapshot: SnapshotId) -> Verdict {
        let Some(volume) = self.state.volumes.get(id) else { return Ok(Progress::Reached) };
        match volume.layers.iter().find(|layer| layer.id == snapshot) {
            None => Ok(Progress::Reached),
            Some(Layer { is_stuck: true, .. }) => Err(Refusal::fault(format!(
                "the snapshot is removed, but volume '{}' keeps its layer: {}",
                volume.name,
                volume.error.as_deref().unwrap_or("its merge has failed")
            ))),
            Some(Layer { vm: None, .. }) => reached_if(volume.state() == VolumeState::Missing),
            // If the snapshot stays, the goal of its removal has the reason.
            Some(_) => {
                let held = self.state.vms.get(vm).and_then(|vm| vm.volume.snapshot(snapshot));
                reached_if(held.is_none_or(|held| held.phase != SnapshotPhase::Removing))
            }
        }
    }

    fn drained(&self, id: NodeId, leaves: bool) -> Verdict {
        let Some(node) = self.state.nodes.get(id) else {
            if matches!(self.cause, Some(Command::Node { verb: crate::NodeVerb::Forget, .. })) {
                return Err(Refusal::not_found("the node was forgotten before its drain had ended"));
            }
            return Ok(Progress::Reached);
        };
        match node.schedule {
            NodeScheduleState::Draining | NodeScheduleState::Leaving => Ok(Progress::Pending),
            NodeScheduleState::Drained if !leaves => Ok(Progress::Reached),
            _ => Err(Refusal::busy(format!("the drain of node '{}' was cancelled", node.name))),
        }
    }

    fn vms_returned(&self, id: NodeId) -> Verdict {
        let node = self.state.nodes.get(id).ok_or_else(|| Refusal::not_found("the node was removed first"))?;
        if node.is_taking_vms_back() {
            return Ok(Progress::Pending);
        }
        self.state.check_vms_are_back(node).map(|()| Progress::Reached)
    }

    fn run(&self, id: PlanId, task: Task, run: u64) -> Verdict {
        let plan = self.state.plans.get(id).ok_or_else(|| Refusal::not_found("the plan was deleted first"))?;
        if plan.task(task).run.is_some_and(|current| current.id == run) {
            return Ok(Progress::Pending);
        }
        // A cancelled verification leaves the error of the one before.
        if !matches!(self.cause, Some(Command::Plan { verb: PlanVerb::Report { .. }, .. })) {
            plan.check_has_node(self.state)?;
            return Err(Refusal::busy(format!("plan '{}': it was cancelled", plan.name)));
        }
        match (task, plan.task(task).error.as_deref()) {
            (_, Some(error)) => Err(Refusal::fault(error)),
            (Task::Backup, None) => {
                Ok(Progress::ReachedWithWarnings(plan.warnings.iter().map(ToString::to_string).collect()))
            }
            (Task::Verify, None) => Ok(Progress::Reached),
        }
    }
}

fn running(vm: &Vm, generation: u64) -> Verdict {
    if vm.power.actual == ActualState::Running && vm.power.generation >= generation && !vm.power.is_resuming() {
        return Ok(Progress::Next(vm.id, VmGoal::Quiet));
    }
    if (vm.power.desired, vm.power.actual) == (DesiredState::Paused, ActualState::Paused) {
        return overtaken(vm, "was paused first");
    }
    check_starting(vm).map(|()| Progress::Pending)
}

fn paused(vm: &Vm) -> Verdict {
    check_starting(vm)?;
    if vm.power.desired != DesiredState::Paused {
        return overtaken(vm, "was resumed first");
    }
    reached_if(vm.power.actual == ActualState::Paused)
}

fn restarted(vm: &Vm) -> Verdict {
    match (vm.power.desired, vm.power.actual) {
        (_, ActualState::Failed) => failed(vm, "is reverted, but did not start again", vm.power.error.as_deref()),
        (DesiredState::Stopped, _) | (DesiredState::Paused, ActualState::Paused) => Ok(Progress::Reached),
        (DesiredState::Running, ActualState::Running) if !vm.power.is_resuming() => {
            Ok(Progress::Next(vm.id, VmGoal::Quiet))
        }
        _ => Ok(Progress::Pending),
    }
}

/// Fails unless the VM runs, or is on its way there.
fn check_starting(vm: &Vm) -> Result<(), Refusal> {
    if vm.power.actual == ActualState::Failed {
        let what =
            if vm.power.retries.due_ms.is_some() { "failed, and is retried until it is stopped" } else { "failed" };
        failed(vm, what, vm.power.error.as_deref())?;
    }
    if vm.power.desired == DesiredState::Stopped {
        if vm.volume.is_unfinished_clone && !vm.operations.has(OperationKind::Clone) {
            failed(vm, "has no disk", vm.power.error.as_deref())?;
        }
        overtaken(vm, "was stopped first")?;
    }
    Ok(())
}

fn stopped(vm: &Vm, generation: u64, earlier_error: Option<&str>) -> Progress {
    if !has_ended(vm, generation) {
        return Progress::Pending;
    }
    match vm.power.error.as_deref() {
        Some(error) if Some(error) != earlier_error => {
            Progress::ReachedWithWarnings(vec![format!("{}: {error}", vm.display_name())])
        }
        _ => Progress::Next(vm.id, VmGoal::Quiet),
    }
}

fn has_ended(vm: &Vm, generation: u64) -> bool {
    !vm.power.is_active() || vm.power.generation > generation
}

fn snapshot_removed(vm: &Vm, id: SnapshotId) -> Verdict {
    match vm.volume.snapshot(id) {
        // The snapshot returns if the disk is found.
        None if vm.volume.is_missing() => failed(vm, "has lost its disk", vm.power.error.as_deref()),
        None => Ok(Progress::Next(vm.id, VmGoal::Quiet)),
        Some(snapshot) if snapshot.phase == SnapshotPhase::Removing => Ok(Progress::Pending),
        Some(_) => failed(vm, "keeps the snapshot", vm.operations.last.disk_job_error.as_deref()),
    }
}

fn ssh_keys(vm: &Vm) -> Verdict {
    let Some(changes) = &vm.boot.ssh_key_changes else { return Ok(Progress::Reached) };
    match changes.outcome.as_deref() {
        Some("") => Ok(Progress::Reached),
        Some(error) => failed(vm, "did not get ssh-key=, which is retried", Some(error)),
        None if vm.power.run.has_qemu_ga => Ok(Progress::ReachedWithWarnings(vec![format!(
            "{} has only qemu-guest-agent, so it does not get the keys; add them in the guest",
            vm.label()
        )])),
        None if vm.power.actual == ActualState::Running && vm.boot.has_firmware() && vm.is_ready() => {
            Ok(Progress::Pending)
        }
        None => {
            Ok(Progress::ReachedWithWarnings(vec![format!("{} gets the keys when its guest is ready", vm.label())]))
        }
    }
}

fn reached_if(is_reached: bool) -> Verdict {
    Ok(if is_reached { Progress::Reached } else { Progress::Pending })
}

fn overtaken(vm: &Vm, what: &str) -> Verdict {
    Err(Refusal::busy(format!("{} {what}", vm.display_name())))
}

fn failed(vm: &Vm, what: &str, reason: Option<&str>) -> Verdict {
    Err(Refusal::fault(format!("{} {what}: {}", vm.display_name(), reason.unwrap_or("see its events"))))
}
