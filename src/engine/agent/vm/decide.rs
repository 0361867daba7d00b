//! Which step an actor takes: a pure function of what is desired and of what it sees.

use crate::engine::hypervisor::{VcpuState, VmExit};
use crate::engine::state::{ActualState, DesiredState, Vm, VmReport};
use crate::util::mutants::{Mutant, injected};

/// What the actor holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ObservedVm {
    /// No process.
    Absent,
    /// The process of a start.
    Alive {
        /// Which start.
        generation: u64,
        /// Its CPUs.
        running: VcpuState,
        /// Whether it has been asked to power off.
        stop_phase: StopPhase,
    },
    /// The process of a start has ended, and this was not reported yet.
    Exited {
        /// Which start.
        generation: u64,
        /// How.
        exit: VmExit,
    },
}

/// How far an end has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopPhase {
    /// Not asked.
    NotRequested,
    /// Asked, and there is still time.
    PowerDown,
    /// Asked, and its time is over.
    Overdue,
    /// Killed.
    Kill,
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum VmStep {
    /// Start this generation.
    Start,
    /// Ask the guest to power off.
    PowerDown,
    /// End the process.
    Kill,
    /// Stop the CPUs.
    Pause,
    /// Let the CPUs run.
    Resume,
    /// Give back what the ended machine held, and report this of its generation, if the VM is still at it.
    Release(Option<VmReport>),
    /// Report.
    Report(VmReport),
    /// Remove everything of the VM, then report it.
    Remove,
    /// Bring its disk here, then report it.
    FetchDisk,
    /// Grow the root disk of the running VM to this size, then report it.
    GrowDisk(u64),
    /// Nothing to do until something changes.
    Wait,
    /// Nothing to do until the retry is due.
    Retry,
    /// Nothing to do, and nothing to watch: the actor ends.
    Finish,
    /// It is not this node's any more: nothing of it may stay here.
    Abandon,
}

/// The step. `pid` is the process that is held, if one is; `is_local`: is the VM placed on this node? `has_lease`: does this node have its lease?
pub(crate) fn decide(vm: &Vm, observed: &ObservedVm, pid: u32, is_local: bool, has_lease: bool) -> VmStep {
    match observed {
        ObservedVm::Absent if !is_local => VmStep::Abandon,
        ObservedVm::Exited { .. } if !is_local => VmStep::Release(None),
        // It may run elsewhere by now.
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

/// How long the end of this generation's machine may take: one that has to make way for the next has the spec's, until a user says otherwise.
pub(crate) fn grace_ms(vm: &Vm, generation: u64) -> u64 {
    if vm.generation == generation || vm.actual == ActualState::Stopping { vm.stop_grace_ms } else { vm.spec.grace_ms }
}

fn exit_report(vm: &Vm, exit: &VmExit) -> VmReport {
    match exit {
        VmExit::PoweredOff => VmReport::PoweredOff,
        VmExit::Killed => VmReport::Ended,
        VmExit::Fenced | VmExit::Crashed(_) | VmExit::Unbootable(_) if vm.actual == ActualState::Stopping => {
            VmReport::Ended
        }
        VmExit::Fenced => VmReport::Fenced,
        VmExit::Crashed(message) => VmReport::Failed { message: message.clone(), may_retry: true },
        VmExit::Unbootable(message) => VmReport::Failed { message: message.clone(), may_retry: false },
    }
}

/// The way to an end: ask, wait, kill.
fn stop_step(stop_phase: StopPhase, force: bool) -> VmStep {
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
        ActualState::Stopping => stop_step(stop_phase, vm.stop_grace_ms == 0),
        // It did not obey.
        _ if matches!(stop_phase, StopPhase::Kill | StopPhase::Overdue) => stop_step(stop_phase, true),
        ActualState::Starting => VmStep::Report(VmReport::Started { pid }),
        ActualState::Running | ActualState::Paused => match (vm.desired, running, vm.actual) {
            (DesiredState::Paused, VcpuState::Running, _) => VmStep::Pause,
            (DesiredState::Running, VcpuState::Paused, _) => VmStep::Resume,
            (DesiredState::Paused, VcpuState::Paused, ActualState::Running) => VmStep::Report(VmReport::Paused),
            (DesiredState::Running, VcpuState::Running, ActualState::Paused) => VmStep::Report(VmReport::Resumed),
            _ => vm.disk_to_grow().map_or(VmStep::Wait, VmStep::GrowDisk),
        },
        // A process for which there should be none.
        ActualState::Defined
        | ActualState::Stopped
        | ActualState::Failed
        | ActualState::Deleting
        | ActualState::Waiting => stop_step(stop_phase, true),
    }
}

fn decide_without_process(vm: &Vm, has_lease: bool) -> VmStep {
    match vm.actual {
        // It needs it to begin, and is to have it also if it rests.
        ActualState::Starting | ActualState::Stopped | ActualState::Failed if vm.disk_move.is_some() => {
            VmStep::FetchDisk
        }
        ActualState::Starting | ActualState::Deleting if vm.is_disk_being_written() => VmStep::Wait,
        // Its fence would not let it begin, and that is nobody's failure.
        ActualState::Starting if vm.fenced && !has_lease => VmStep::Wait,
        ActualState::Starting => VmStep::Start,
        ActualState::Running | ActualState::Paused => VmStep::Report(VmReport::Failed {
            message: "its process is gone, and nobody saw it end: the host's log may say more; start it".to_owned(),
            may_retry: true,
        }),
        ActualState::Stopping => VmStep::Report(VmReport::Ended),
        ActualState::Deleting => VmStep::Remove,
        ActualState::Failed if vm.retry_at_ms.is_some() => VmStep::Retry,
        ActualState::Defined | ActualState::Stopped | ActualState::Failed | ActualState::Waiting => VmStep::Finish,
    }
}
