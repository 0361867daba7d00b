//! Chooses the next step of an update. It changes nothing.

use super::predecessors::{self, Progress};
use super::{Phase, Update, Verification};
use crate::operation::admit::holder;
use crate::vm::ServiceStatus;
use crate::{ActualState, DesiredState, HealthState, OperationKind, SnapshotId, SnapshotPhase, State, Vm, VmId};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Step {
    Stop,
    TakeSnapshot,
    /// The snapshot of the old version is ready, and this VM of `after=` has none yet.
    SavePredecessor(SnapshotId, VmId),
    /// All snapshots of the old version are ready.
    SwitchImage(SnapshotId),
    /// The snapshot of the failed state is ready.
    Revert(SnapshotId),
    /// The disks are reverted. It has the snapshot of the failed state.
    StartOldVersion(SnapshotId),
    /// The service runs, so the time for its checks begins.
    AwaitChecks,
    /// The version that was started works.
    Accept,
    /// It does not, for this reason.
    Reject(String),
    /// The update cannot go on, for this reason.
    Abort(String),
    /// Start the VM if the update has stopped it, and fail.
    End(String),
}

/// None if the update has to wait.
pub(super) fn next_step(state: &State, vm: &Vm, update: &Update) -> Option<Step> {
    if let Phase::Ending(reason) = &update.phase {
        return Some(Step::End(reason.to_string()));
    }
    if vm.power.actual == ActualState::Deleting {
        return Some(Step::Abort("the VM was deleted".to_owned()));
    }
    // A failover or a recovery must find a VM that should run.
    let Some(node) = vm.power.node.and_then(|id| state.nodes.get(id)).filter(|node| !node.lease.expired) else {
        return Some(Step::Abort("its node was lost".to_owned()));
    };
    // Its daemon is restarting. A snapshot or a start would be refused until it is back.
    if !node.is_live() {
        return None;
    }
    // A backup may begin at any time, and merges its snapshot afterwards.
    let are_disks_free = holder(state, vm, OperationKind::Snapshot).is_none();
    match update.phase {
        Phase::Waiting => are_disks_free.then_some(Step::Stop),
        Phase::Stopping if vm.power.desired != DesiredState::Stopped => Some(Step::Stop),
        Phase::Stopping => (!vm.power.is_active() && are_disks_free).then_some(Step::TakeSnapshot),
        Phase::Saving(id) => match vm.volume.snapshot(id).map(|snapshot| snapshot.phase) {
            Some(SnapshotPhase::Taking) => None,
            Some(SnapshotPhase::Ready) if update.is_going_back() => are_disks_free.then_some(Step::Revert(id)),
            Some(SnapshotPhase::Ready) => match predecessors::progress(state, &update.predecessors) {
                Progress::Done => Some(Step::SwitchImage(id)),
                Progress::Waiting => None,
                Progress::Due(other) => Some(Step::SavePredecessor(id, other)),
                Progress::Failed(reason) => Some(Step::Abort(reason)),
            },
            _ => Some(Step::Abort(disk_job_error(vm).unwrap_or("its snapshot is gone").to_owned())),
        },
        Phase::Reverting(_) if vm.operations.has(OperationKind::Revert) => None,
        Phase::Reverting(failed_state) => match disk_job_error(vm) {
            Some(error) => Some(Step::Abort(error.to_owned())),
            None => Some(Step::StartOldVersion(failed_state)),
        },
        Phase::Verifying(verification) => verify(state, vm, verification),
        Phase::Ending(_) => None,
    }
}

fn disk_job_error(vm: &Vm) -> Option<&str> {
    vm.operations.last.disk_job_error.as_deref()
}

fn verify(state: &State, vm: &Vm, verification: Verification) -> Option<Step> {
    if let Some(reason) = failure_of_start(vm, verification) {
        return Some(Step::Reject(reason));
    }
    let service = vm.power.run.service.as_deref().filter(|_| vm.power.run.guest_ready);
    let is_steady = matches!(service, Some(ServiceStatus::Running { is_steady: true, .. }));
    let check_failure = vm.power.health.as_ref().map_or("", |health| &health.reason);
    match vm.health() {
        None | Some(HealthState::Healthy) if is_steady => return Some(Step::Accept),
        Some(HealthState::Unhealthy) => return Some(Step::Reject(format!("its check fails: {check_failure}"))),
        _ => {}
    }
    if is_steady && !verification.has_service {
        return Some(Step::AwaitChecks);
    }
    if state.now().millis() < verification.deadline_ms {
        return None;
    }
    let reason = if !verification.has_service {
        "its service has not started in time".to_owned()
    } else if check_failure.is_empty() {
        "its check has not passed in time".to_owned()
    } else {
        format!("its check has not passed in time: {check_failure}")
    };
    Some(Step::Reject(reason))
}

/// Why the start is over. The first failure counts, even if `restart=` tries again.
fn failure_of_start(vm: &Vm, verification: Verification) -> Option<String> {
    if vm.power.actual == ActualState::Waiting {
        let reason = vm.power.placement_reason.as_deref().unwrap_or_default();
        return Some(format!("it cannot start: {reason}"));
    }
    if vm.power.actual == ActualState::Failed {
        return Some(vm.power.error.as_deref().unwrap_or("it has failed").to_owned());
    }
    let has_started_again = vm.power.generation > verification.after_generation + 1;
    if has_started_again || vm.power.desired == DesiredState::Stopped {
        return Some("its entry point has ended, or its guest was shut down".to_owned());
    }
    None
}
