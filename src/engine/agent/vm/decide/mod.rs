//! The VM actor's decision function: a pure mapping from desired and observed state to the next step.

#[cfg(test)]
mod tests;

use blixard_engine::condition::Condition;
use blixard_engine_hypervisor::{HypervisorError, VcpuState, VmExit};
use blixard_engine_state::operation::is_paused_for_move;
use blixard_engine_state::vm::device::{DeviceChange, Plug, PlugPhase};
use blixard_engine_state::vm::stopping_dependent;
use blixard_engine_state::volume::named::VolumeState;
use blixard_engine_state::{ActualState, DesiredState, DiskJob, Migration, NodeId, RestartPolicy, State, Vm, VmReport};
use blixard_util::mutants::{Mutant, injected};

/// What the actor knows besides the replicated state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Observed {
    /// The actor's node.
    pub(crate) node: NodeId,
    pub(crate) has_lease: bool,
    /// The last generation that has waited in vain for `after=`.
    pub(crate) overdue_generation: u64,
    /// The migration epoch of the process that the actor owns, if any.
    pub(crate) migration_epoch: Option<u64>,
    pub(crate) process: ObservedVm,
}

/// The state of the VM's process, as the actor observes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ObservedVm {
    /// No process.
    Absent,
    Alive(LiveProcess),
    /// The process has exited, and the exit has not been reported yet.
    Exited {
        generation: u64,
        exit: VmExit,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LiveProcess {
    pub(crate) generation: u64,
    pub(crate) pid: u32,
    pub(crate) running: VcpuState,
    pub(crate) stop_phase: StopPhase,
    pub(crate) tap: TapState,
    /// The process is known to have all its plugged devices and their limits.
    pub(crate) has_devices: bool,
    /// A change of devices has failed, and its retry is not due yet.
    pub(crate) awaits_device_retry: bool,
    /// A change of CD-ROM media waits for the image.
    pub(crate) awaits_image: bool,
}

/// The condition of a process's tap. QEMU cannot be given another, so only a new process restores the guest's network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TapState {
    Intact,
    Lost,
    /// The process is being stopped because of the loss.
    Replacing,
}

/// The commands that bring the vCPUs to their desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VcpuChange {
    Resume,
    Pause,
    /// A paused guest needs active disks too, because QEMU aborts when an inactive one is resized.
    ResumeBeforePause,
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
    /// Wait until this node has the images for the start.
    AwaitImages,
    /// Wait until the start can open all of the VM's volumes.
    AwaitVolumes,
    /// Wait for the VMs of `after=`.
    AwaitPredecessors,
    /// Wait for the stopping VMs that have this one in `after=`, then ask the guest to power off.
    AwaitDependents,
    /// Report that the process which a restart replaces has exited.
    ReportEarlierExit,
    /// Give up the process that has lost its tap, so that its exit counts as a crash.
    ReplaceTap,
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
    /// Make this condition the VM's error.
    ReportCondition(Condition),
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

/// Chooses the next step.
pub(crate) fn decide(state: &State, vm: &Vm, observed: &Observed) -> VmStep {
    // A copy that a migration has left behind is not the VM's process, even if the VM has returned to this node.
    let is_copy = observed.migration_epoch.is_some_and(|epoch| epoch != vm.power.run().migration_epoch);
    let is_local = if is_copy { injected(Mutant::SourceKeepsCopy) } else { vm.power.is_on(observed.node) };
    match &observed.process {
        ObservedVm::Absent => match vm.operations.migration() {
            Some(migration) if migration.target == observed.node => VmStep::Receive(migration),
            _ if !is_local => VmStep::Abandon,
            _ => decide_without_process(state, vm, observed),
        },
        ObservedVm::Exited { .. } if !is_local => VmStep::Release(None),
        ObservedVm::Exited { generation, exit } => {
            VmStep::Release((*generation == vm.power.generation()).then(|| exit_report(vm, exit)))
        }
        // The VM may already be running elsewhere.
        ObservedVm::Alive(process) if !is_local => kill_step(process.stop_phase),
        ObservedVm::Alive(process) => match decide_with_process(state, vm, process) {
            // Dependent VMs stop first, unless the guest has lost its tap and is of no use to them.
            VmStep::PowerDown if process.tap == TapState::Intact && stopping_dependent(state, vm).is_some() => {
                VmStep::AwaitDependents
            }
            step => step,
        },
    }
}

fn decide_with_process(state: &State, vm: &Vm, process: &LiveProcess) -> VmStep {
    if process.generation != vm.power.generation() {
        if injected(Mutant::OldMachine) {
            return VmStep::Wait;
        }
        return stop_step(vm, process);
    }
    match process.tap {
        TapState::Lost if replaces_lost_tap(vm) => return VmStep::ReplaceTap,
        TapState::Replacing if replaces_lost_tap(vm) => return shutdown_step(process.stop_phase),
        _ => {}
    }
    let step = lifecycle_step(vm, process);
    let is_steady = matches!(step, VmStep::Wait | VmStep::DiskJob(_) | VmStep::Send(_))
        && process.stop_phase == StopPhase::NotRequested;
    if !is_steady || process.awaits_device_retry {
        return step;
    }
    let change = next_device_change(state, vm, process.awaits_image);
    if change.is_none() && process.has_devices { step } else { VmStep::Devices(change) }
}

/// The vCPU state to assume after the hypervisor has given this answer.
pub(crate) fn assumed_vcpu_state(vm: Option<&Vm>, answer: Result<VcpuState, HypervisorError>) -> VcpuState {
    let counts_as_running = vm.is_some_and(|vm| vm.power.is_running());
    let should_pause = vm.is_some_and(|vm| vm.power.desired() == DesiredState::Paused);
    match answer {
        // The exit will be observed next.
        Err(HypervisorError::Gone) => VcpuState::Running,
        // No pause was reported, so something else may have stopped the guest.
        Ok(VcpuState::Paused) | Err(_) if counts_as_running => VcpuState::Inactive,
        Ok(running) => running,
        // The state is unknown: assume the opposite of the desired one, so that the command is always sent.
        Err(_) if should_pause => VcpuState::Running,
        Err(_) => VcpuState::Paused,
    }
}

/// What the steps `Pause` and `Resume` send, or None if this generation should not keep running. There is a command
/// even if the vCPUs seem to be as desired, because an interrupted command may still take effect.
pub(crate) fn vcpu_change(vm: &Vm, generation: u64, running: VcpuState) -> Option<VcpuChange> {
    if vm.power.generation() != generation || !matches!(vm.power.actual(), ActualState::Running | ActualState::Paused) {
        return None;
    }
    match vm.power.desired() {
        DesiredState::Running => Some(VcpuChange::Resume),
        DesiredState::Paused if running == VcpuState::Inactive => Some(VcpuChange::ResumeBeforePause),
        DesiredState::Paused => Some(VcpuChange::Pause),
        _ => None,
    }
}

/// The next change to a running VM's devices that waits neither for a volume nor for an image.
fn next_device_change(state: &State, vm: &Vm, awaits_image: bool) -> Option<DeviceChange> {
    for plug in vm.devices.plugs() {
        if let Some(change) = plug.pending_change()
            && !awaits_volume(state, vm, plug)
        {
            return Some(change);
        }
    }
    let round = vm.power.run().device_round?;
    let has_disk_work =
        vm.operations.disk_job().is_some() || state.volumes.plugged_into(vm).any(|volume| volume.work.is_some());
    if awaits_image || has_disk_work {
        return None;
    }
    Some(DeviceChange::Settings { round })
}

/// Whether work on the plug's volume must end before the plug can change.
fn awaits_volume(state: &State, vm: &Vm, plug: &Plug) -> bool {
    let Some(volume) = plug.volume().and_then(|id| state.volumes.get(id)) else { return false };
    match plug.phase {
        PlugPhase::Adding => state.is_volume_changing(volume, Some(vm)),
        PlugPhase::Present | PlugPhase::Removing { .. } => {
            volume.state() == VolumeState::Merging && volume.node == vm.power.node()
        }
    }
}

/// The grace period for stopping this generation. A generation that is being replaced gets the spec's grace period,
/// unless a user stops the VM.
pub(crate) fn grace_ms(vm: &Vm, generation: u64) -> u64 {
    if vm.power.resume().is_some() {
        // A shutdown would change the disks under the saved memory.
        0
    } else if vm.power.generation() == generation || vm.power.actual() == ActualState::Stopping {
        vm.power.run().stop_grace_ms
    } else {
        vm.spec.grace_ms
    }
}

pub(crate) fn exit_report(vm: &Vm, exit: &VmExit) -> VmReport {
    match exit {
        VmExit::PoweredOff => VmReport::PoweredOff,
        VmExit::Killed | VmExit::GraceExpired { .. } => VmReport::Ended,
        VmExit::Fenced | VmExit::Crashed(_) | VmExit::Unbootable(_) if vm.power.actual() == ActualState::Stopping => {
            VmReport::Ended
        }
        VmExit::Fenced => VmReport::Fenced,
        VmExit::Crashed(message) => VmReport::Failed { message: message.clone(), may_retry: true },
        VmExit::Unbootable(message) => VmReport::Failed { message: message.clone(), may_retry: false },
    }
}

/// Whether a process that has lost its tap is shut down, for the restart policy to replace it. A VM that would not be
/// restarted keeps running without a network, and a paused one keeps its memory until it is resumed.
fn replaces_lost_tap(vm: &Vm) -> bool {
    (vm.power.actual(), vm.power.desired()) == (ActualState::Running, DesiredState::Running)
        && vm.spec.restart != RestartPolicy::Never
}

/// The next step of a graceful stop: request power-off, wait, kill.
fn shutdown_step(stop_phase: StopPhase) -> VmStep {
    match stop_phase {
        StopPhase::NotRequested => VmStep::PowerDown,
        StopPhase::PowerDown | StopPhase::Kill => VmStep::Wait,
        StopPhase::Overdue => VmStep::Kill,
    }
}

/// The next step of a forced stop: kill, then wait for the exit.
fn kill_step(stop_phase: StopPhase) -> VmStep {
    if stop_phase == StopPhase::Kill { VmStep::Wait } else { VmStep::Kill }
}

/// The next step of a stop that is graceful if the process has a grace period.
fn stop_step(vm: &Vm, process: &LiveProcess) -> VmStep {
    if grace_ms(vm, process.generation) == 0 {
        kill_step(process.stop_phase)
    } else {
        shutdown_step(process.stop_phase)
    }
}

/// The step for the process of the current generation, apart from its tap and its devices.
fn lifecycle_step(vm: &Vm, process: &LiveProcess) -> VmStep {
    let LiveProcess { running, stop_phase, pid, .. } = *process;
    match vm.power.actual() {
        ActualState::Stopping => stopping_step(vm, process),
        // A forced stop is already in progress.
        _ if matches!(stop_phase, StopPhase::Kill | StopPhase::Overdue) => kill_step(stop_phase),
        ActualState::Starting => VmStep::Report(VmReport::Started { pid }),
        ActualState::Running | ActualState::Paused => vcpu_step(vm, running).unwrap_or_else(|| operation_step(vm)),
        // No process should exist in these states.
        ActualState::Defined
        | ActualState::Stopped
        | ActualState::Failed
        | ActualState::Deleting
        | ActualState::Waiting => kill_step(stop_phase),
    }
}

fn stopping_step(vm: &Vm, process: &LiveProcess) -> VmStep {
    let step = stop_step(vm, process);
    let awaits_power_off = step == VmStep::Wait && process.stop_phase == StopPhase::PowerDown;
    match vm.operations.disk_job() {
        // A merge holds the guest's I/O just before its end, and would keep the guest from shutting down.
        Some(merge @ DiskJob::Remove(_)) if awaits_power_off => VmStep::DiskJob(merge),
        _ => step,
    }
}

/// The step that makes the vCPUs, the desired state and the reported state agree. None if there is nothing to correct.
fn vcpu_step(vm: &Vm, vcpus: VcpuState) -> Option<VmStep> {
    let step = match (vm.power.desired(), vcpus, vm.power.actual()) {
        (DesiredState::Paused, VcpuState::Running | VcpuState::Inactive | VcpuState::Blocked(_), _) => VmStep::Pause,
        // A failed write has stopped the guest. The cause is reported first, so that the pause never lacks one.
        (_, VcpuState::Blocked(fault), _) if vm.power.condition() != Some(Condition::WriteFailed(fault).kind()) => {
            VmStep::ReportCondition(Condition::WriteFailed(fault))
        }
        (_, VcpuState::Blocked(_), ActualState::Running) => VmStep::Report(VmReport::Paused),
        // The guest's I/O would hang until the storage move has switched disks.
        (DesiredState::Running, _, _) if is_paused_for_move(vm) => VmStep::Wait,
        (DesiredState::Running, VcpuState::Paused | VcpuState::Inactive, _) => VmStep::Resume,
        // The vCPUs are as desired, and the log does not know that yet.
        (DesiredState::Paused, VcpuState::Paused, ActualState::Running) => VmStep::Report(VmReport::Paused),
        (DesiredState::Running, VcpuState::Running, ActualState::Paused) => VmStep::Report(VmReport::Resumed),
        _ => return None,
    };
    Some(step)
}

/// The work on a running VM: its migration, else its disk job, else the growth of its disk.
fn operation_step(vm: &Vm) -> VmStep {
    if let Some(migration) = vm.operations.migration() {
        return VmStep::Send(migration);
    }
    if let Some(job @ (DiskJob::Take(_) | DiskJob::Remove(_) | DiskJob::Revert(_))) = vm.operations.disk_job() {
        return VmStep::DiskJob(job);
    }
    vm.disk_to_grow().map_or(VmStep::Wait, VmStep::GrowDisk)
}

fn decide_without_process(state: &State, vm: &Vm, observed: &Observed) -> VmStep {
    // Other VMs may be waiting for this report, so it precedes everything that can take long.
    if vm.power.actual() == ActualState::Starting && vm.power.run().has_earlier_process {
        return VmStep::ReportEarlierExit;
    }
    match (vm.operations.disk_job(), vm.power.actual()) {
        // The exit is reported first.
        (None, _) | (_, ActualState::Running | ActualState::Paused | ActualState::Stopping) => {}
        // A merge can be long, and continues in the running VM.
        (Some(DiskJob::Remove(_)), ActualState::Starting) => {}
        (Some(job), _) => return VmStep::DiskJob(job),
    }
    match vm.power.actual() {
        // The disk is needed for a start, and is also moved while the VM is stopped.
        ActualState::Starting | ActualState::Stopped | ActualState::Failed if vm.operations.disk_move().is_some() => {
            VmStep::FetchDisk
        }
        ActualState::Starting | ActualState::Deleting if vm.operations.is_disk_being_written() => VmStep::Wait,
        ActualState::Starting => start_step(state, vm, observed),
        ActualState::Running | ActualState::Paused => VmStep::Report(VmReport::Failed {
            message: "its process is gone and no exit status was recorded: check the host's log, then start it"
                .to_owned(),
            may_retry: true,
        }),
        ActualState::Stopping => VmStep::Report(VmReport::Ended),
        ActualState::Deleting => VmStep::Remove,
        ActualState::Failed if vm.power.retries().due_ms.is_some() => VmStep::Retry,
        ActualState::Defined | ActualState::Stopped | ActualState::Failed | ActualState::Waiting => VmStep::Finish,
    }
}

/// The start, or the first thing that it has to wait for.
fn start_step(state: &State, vm: &Vm, observed: &Observed) -> VmStep {
    if vm.power.run().fenced && !observed.has_lease {
        // The fence would prevent the start. Waiting for the lease does not count as a failure.
        VmStep::AwaitLease
    } else if state.image_missing_on(vm, observed.node).is_some() {
        VmStep::AwaitImages
    } else if !state.volumes.plugged_into(vm).all(|volume| volume.is_ready_on(observed.node)) {
        VmStep::AwaitVolumes
    } else if observed.overdue_generation != vm.power.generation() && vm.awaited_vm(state).is_some() {
        VmStep::AwaitPredecessors
    } else {
        VmStep::Start
    }
}
