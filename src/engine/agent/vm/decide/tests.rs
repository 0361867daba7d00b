//! The order of the steps that compete for one VM.

use super::*;
use blixard_engine_hypervisor::WriteFault;
use blixard_engine_state::{Command, ENTRY_FORMAT, Entry, EntryId, Principal, VmId, VmSpec};
use blixard_util::clock::HybridTime;

const HERE: NodeId = NodeId(1);
const STEADY: LiveProcess = LiveProcess {
    generation: 1,
    pid: 7,
    running: VcpuState::Running,
    stop_phase: StopPhase::NotRequested,
    tap: TapState::Intact,
    has_devices: true,
    awaits_device_retry: false,
    awaits_image: false,
};

fn vm(actual: ActualState, desired: DesiredState) -> Vm {
    let [cluster, node, admin] = ["c", "alpha", "root"].map(str::to_owned);
    let spec = VmSpec { memory_bytes: 64 << 20, ..VmSpec::default() };
    let commands = [
        (Principal::Agent, Command::Init { cluster, node, admin, admin_uid: 0, rules: Some(ENTRY_FORMAT) }),
        (Principal::Agent, Command::ImageRegister { name: "tiny".into(), size_bytes: 1, sha256: "0".repeat(64) }),
        (Principal::User("root".into()), Command::VmNew { name: None, spec, key: None }),
    ];
    let mut state = State::new();
    for (n, (by, command)) in (1..).zip(commands) {
        let id = EntryId { node: HERE, boot: 1, n };
        let (next, outcome, _) =
            state.apply(n, &Entry { id, at: HybridTime::from_millis(n), by, commands: vec![command] });
        outcome.unwrap();
        state = next;
    }
    let mut vm = Vm::clone(state.vms.get(VmId(1)).unwrap());
    (vm.power.node, vm.power.generation, vm.power.actual, vm.power.desired) = (Some(HERE), 1, actual, desired);
    vm
}

fn step(vm: &Vm, process: LiveProcess) -> VmStep {
    let process = ObservedVm::Alive(process);
    let observed = Observed { node: HERE, has_lease: true, overdue_generation: 0, migration_epoch: Some(0), process };
    decide(&State::new(), vm, &observed)
}

#[test]
fn a_lost_tap_replaces_only_a_process_that_should_run() {
    let running = vm(ActualState::Running, DesiredState::Running);
    let lost = LiveProcess { tap: TapState::Lost, ..STEADY };
    assert_eq!(step(&running, lost), VmStep::ReplaceTap);
    assert_eq!(step(&running, LiveProcess { tap: TapState::Replacing, ..STEADY }), VmStep::PowerDown);
    assert_eq!(step(&vm(ActualState::Running, DesiredState::Paused), lost), VmStep::Pause);
}

#[test]
fn devices_are_changed_only_in_a_steady_process() {
    let running = vm(ActualState::Running, DesiredState::Running);
    let adopted = LiveProcess { has_devices: false, ..STEADY };
    assert_eq!(step(&running, STEADY), VmStep::Wait);
    assert_eq!(step(&running, adopted), VmStep::Devices(None));
    assert_eq!(step(&running, LiveProcess { awaits_device_retry: true, ..adopted }), VmStep::Wait);
    assert_eq!(step(&running, LiveProcess { stop_phase: StopPhase::Kill, ..adopted }), VmStep::Wait);
    assert_eq!(step(&running, LiveProcess { running: VcpuState::Paused, ..adopted }), VmStep::Resume);
}

#[test]
fn the_copy_from_before_a_migration_is_killed() {
    let mut returned = vm(ActualState::Running, DesiredState::Running);
    returned.power.run.migration_epoch = 2;
    assert_eq!(step(&returned, STEADY), VmStep::Kill);
}

#[test]
fn a_guest_that_a_migration_may_have_stopped_is_resumed_before_its_pause() {
    let pausing = vm(ActualState::Running, DesiredState::Paused);
    let running = assumed_vcpu_state(Some(&pausing), Ok(VcpuState::Paused));
    assert_eq!(step(&pausing, LiveProcess { running, ..STEADY }), VmStep::Pause);
    assert_eq!(vcpu_change(&pausing, 1, running), Some(VcpuChange::ResumeBeforePause));
    assert_eq!(vcpu_change(&pausing, 1, VcpuState::Running), Some(VcpuChange::Pause));
    assert_eq!(vcpu_change(&pausing, 0, running), None);
}

#[test]
fn a_refused_write_is_explained_before_the_pause_is_reported() {
    let running = vm(ActualState::Running, DesiredState::Running);
    let blocked = LiveProcess { running: VcpuState::Blocked(WriteFault::NoSpace), ..STEADY };
    assert_eq!(step(&running, blocked), VmStep::ReportCondition(Condition::WriteFailed(WriteFault::NoSpace)));
}
