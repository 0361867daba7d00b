//! The VM actor's decision function: a pure mapping from desired and observed state to the next step.

use crate::condition::Condition;
use blixard_engine_hypervisor::{VcpuState, VmExit};
use blixard_engine_state::vm::device::{DeviceChange, Plug, PlugPhase};
use blixard_engine_state::volume::named::VolumeState;
use blixard_engine_state::{ActualState, DesiredState, DiskJob, Migration, RestartPolicy, State, Vm, VmReport};
use blixard_util::mutants::{Mutant, injected};

/// The state of the VM's process, as the actor observes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ObservedVm {
    /// No process.
    Absent,
    /// A live process.
    Alive { generation: u64, running: VcpuState, stop_phase: StopPhase },
    /// The process has exited, and the exit has not been reported yet.
    Exited { generation: u64, exit: VmExit },
}

/// How far a stop has progressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopPhase {
    NotRequested,
    /// Power-off was requested, and the grace period is running.
    PowerDown,
    /// The grace period, or the wait after a kill, has expired.
    Overdue,
    /// A kill was sent.
    Kill,
}

/// The actor's next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum VmStep {
    /// Start this generation.
    Start,
    /// Ask the guest to power off.
    PowerDown,
    /// Kill the process.
    Kill,
    /// Pause the vCPUs.
    Pause,
    /// Resume the vCPUs.
    Resume,
    /// Release the exited process's resources. There is a report only if the VM is still at that generation.
    Release(Option<VmReport>),
    Report(VmReport),
    /// Remove all of the VM's files and resources, then report it.
    Remove,
    /// Fetch the VM's disk from another node, then report it.
    FetchDisk,
    /// Grow the root disk of the running VM to this size, then report it.
    GrowDisk(u64),
    /// Do the disk job, then report its outcome.
    DiskJob(DiskJob),
    /// Change a device of the running VM, then report it. None restores the devices that it should have.
    Devices(Option<DeviceChange>),
    /// Send the running VM to another node, until the log has decided.
    Send(Migration),
    /// Receive the running VM from another node, until the log has decided.
    Receive(Migration),
    /// Nothing to do until something changes.
    Wait,
    /// Nothing to do until the node holds its lease.
    AwaitLease,
    /// Nothing to do until the retry is due.
    Retry,
    /// Nothing to do or watch: the actor exits.
    Finish,
    /// The VM no longer belongs to this node: clean it up here.
    Abandon,
}

/// Chooses the next step. `pid` is the owned process, if any. `is_local` is whether the VM is placed on this node,
/// and the process is not a copy that a migration has left behind.
pub(crate) fn decide(vm: &Vm, observed: &ObservedVm, pid: u32, is_local: bool, has_lease: bool) -> VmStep {
    match observed {
        ObservedVm::Absent if !is_local => VmStep::Abandon,
        ObservedVm::Exited { .. } if !is_local => VmStep::Release(None),
        // The VM may already be running elsewhere.
        ObservedVm::Alive { stop_phase, .. } if !is_local => stop_step(*stop_phase, true),
        ObservedVm::Exited { generation, exit } => {
            VmStep::Release((*generation == vm.generation).then(|| exit_report(vm, exit)))
        }
        ObservedVm::Alive { generation, .. } if *generation != vm.generation && injected(Mutant::OldMachine) => {
            VmStep::Wait
        }
        ObservedVm::Alive { generation, stop_phase, .. } if *generation != vm.generation => {
            stop_step(*stop_phase, grace_ms(vm, *generation) == 0)
        }
        ObservedVm::Alive { running, stop_phase, .. } => decide_with_process(vm, *running, *stop_phase, pid),
        ObservedVm::Absent => decide_without_process(vm, has_lease),
    }
}

/// The next change to a running VM's devices that waits neither for a volume nor for an image.
pub(crate) fn next_device_change(state: &State, vm: &Vm, awaits_image: bool) -> Option<DeviceChange> {
    let is_due = |plug: &&Plug| {
        plug.volume().and_then(|id| state.volumes.get(id)).is_none_or(|volume| match plug.phase {
            PlugPhase::Adding => !state.is_volume_changing(volume, Some(vm)),
            PlugPhase::Present | PlugPhase::Removing { .. } => {
                volume.state() != VolumeState::Merging || volume.node != vm.node
            }
        })
    };
    let is_idle = !awaits_image
        && vm.operations.disk_job().is_none()
        && state.volumes.plugged_into(vm).all(|volume| volume.work.is_none());
    let settings = vm.run.device_round.filter(|_| is_idle).map(|round| DeviceChange::Settings { round });
    vm.plugs.iter().filter(is_due).find_map(Plug::pending_change).or(settings)
}

/// The grace period for stopping this generation. A generation that is being replaced gets the spec's grace period,
/// unless a user stops the VM.
pub(crate) fn grace_ms(vm: &Vm, generation: u64) -> u64 {
    if vm.resume.is_some() {
        // A shutdown would change the disks under the saved memory.
        0
    } else if vm.generation == generation || vm.actual == ActualState::Stopping {
        vm.run.stop_grace_ms
    } else {
        vm.spec.grace_ms
    }
}

pub(crate) fn exit_report(vm: &Vm, exit: &VmExit) -> VmReport {
    match exit {
        VmExit::PoweredOff => VmReport::PoweredOff,
        VmExit::Killed | VmExit::GraceExpired { .. } => VmReport::Ended,
        VmExit::Fenced | VmExit::Crashed(_) | VmExit::Unbootable(_) if vm.actual == ActualState::Stopping => {
            VmReport::Ended
        }
        VmExit::Fenced => VmReport::Fenced,
        VmExit::Crashed(message) => VmReport::Failed { message: message.clone(), may_retry: true },
        VmExit::Unbootable(message) => VmReport::Failed { message: message.clone(), may_retry: false },
    }
}

/// Whether a process that has lost its tap is shut down, for the restart policy to replace it. A VM that would not be
/// restarted keeps running without a network, and a paused one keeps its memory until it is resumed.
pub(crate) fn replaces_lost_tap(vm: &Vm, generation: u64) -> bool {
    (vm.generation, vm.actual, vm.desired) == (generation, ActualState::Running, DesiredState::Running)
        && vm.spec.restart != RestartPolicy::Never
}

/// The stop sequence: request power-off, wait, kill.
pub(crate) fn stop_step(stop_phase: StopPhase, force: bool) -> VmStep {
    match stop_phase {
        StopPhase::Kill => VmStep::Wait,
        _ if force => VmStep::Kill,
        StopPhase::NotRequested => VmStep::PowerDown,
        StopPhase::PowerDown => VmStep::Wait,
        StopPhase::Overdue => VmStep::Kill,
    }
}

fn decide_with_process(vm: &Vm, running: VcpuState, stop_phase: StopPhase, pid: u32) -> VmStep {
    match vm.actual {
        ActualState::Stopping => {
            match (stop_step(stop_phase, grace_ms(vm, vm.generation) == 0), vm.operations.disk_job()) {
                // A merge holds the guest's I/O just before its end, and would keep it from shutting down.
                (VmStep::Wait, Some(job @ DiskJob::Remove(_))) if stop_phase == StopPhase::PowerDown => {
                    VmStep::DiskJob(job)
                }
                (step, _) => step,
            }
        }
        // A forced stop is already in progress.
        _ if matches!(stop_phase, StopPhase::Kill | StopPhase::Overdue) => stop_step(stop_phase, true),
        ActualState::Starting => VmStep::Report(VmReport::Started { pid }),
        ActualState::Running | ActualState::Paused => match (vm.desired, running, vm.actual) {
            (DesiredState::Paused, VcpuState::Running | VcpuState::Inactive | VcpuState::Blocked(_), _) => {
                VmStep::Pause
            }
            (_, VcpuState::Blocked(fault), _)
                if vm.error.as_deref() != Some(&Condition::WriteFailed(fault).to_string()) =>
            {
                VmStep::Report(VmReport::Trouble { message: Condition::WriteFailed(fault).to_string() })
            }
            (_, VcpuState::Blocked(_), ActualState::Running) => VmStep::Report(VmReport::Paused),
            (DesiredState::Running, VcpuState::Paused | VcpuState::Inactive, _) => VmStep::Resume,
            (DesiredState::Paused, VcpuState::Paused, ActualState::Running) => VmStep::Report(VmReport::Paused),
            (DesiredState::Running, VcpuState::Running, ActualState::Paused) => VmStep::Report(VmReport::Resumed),
            _ => match (vm.operations.disk_job(), vm.operations.migration()) {
                (_, Some(migration)) => VmStep::Send(migration),
                (Some(job @ (DiskJob::Take(_) | DiskJob::Remove(_) | DiskJob::Revert(_))), _) => VmStep::DiskJob(job),
                _ => vm.disk_to_grow().map_or(VmStep::Wait, VmStep::GrowDisk),
            },
        },
        // No process should exist in these states.
        ActualState::Defined
        | ActualState::Stopped
        | ActualState::Failed
        | ActualState::Deleting
        | ActualState::Waiting => stop_step(stop_phase, true),
    }
}

fn decide_without_process(vm: &Vm, has_lease: bool) -> VmStep {
    match (vm.operations.disk_job(), vm.actual) {
        // The exit is reported first.
        (None, _) | (_, ActualState::Running | ActualState::Paused | ActualState::Stopping) => {}
        // A merge can be long, and continues in the running VM.
        (Some(DiskJob::Remove(_)), ActualState::Starting) => {}
        (Some(job), _) => return VmStep::DiskJob(job),
    }
    match vm.actual {
        // The disk is needed for a start, and is also moved while the VM is stopped.
        ActualState::Starting | ActualState::Stopped | ActualState::Failed if vm.operations.disk_move().is_some() => {
            VmStep::FetchDisk
        }
        ActualState::Starting | ActualState::Deleting if vm.is_disk_being_written() => VmStep::Wait,
        // The fence would prevent the start. Waiting for the lease does not count as a failure.
        ActualState::Starting if vm.run.fenced && !has_lease => VmStep::AwaitLease,
        ActualState::Starting => VmStep::Start,
        ActualState::Running | ActualState::Paused => VmStep::Report(VmReport::Failed {
            message: "its process is gone and no exit status was recorded: check the host's log, then start it"
                .to_owned(),
            may_retry: true,
        }),
        ActualState::Stopping => VmStep::Report(VmReport::Ended),
        ActualState::Deleting => VmStep::Remove,
        ActualState::Failed if vm.retries.due_ms.is_some() => VmStep::Retry,
        ActualState::Defined | ActualState::Stopped | ActualState::Failed | ActualState::Waiting => VmStep::Finish,
    }
}
