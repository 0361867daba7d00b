//! The order of the steps that compete for one VM.

use super::*;
use blixard_engine_hypervisor::WriteFault;
use blixard_engine_state::{Command, Conditions, ENTRY_FORMAT, Entry, EntryId, Principal, VmId, VmSpec, VmVerb};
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

/// A VM that has reported its first start, and has then been given this verb.
fn running_vm(last_verb: Option<VmVerb>) -> Vm {
    let [cluster, node, admin] = ["c", "alpha", "root"].map(str::to_owned);
    let spec = VmSpec { memory_bytes: 64 << 20, ..VmSpec::default() };
    let node_up = Command::NodeUp {
        host_boot: "boot".into(),
        hypervisor: "simulated".into(),
        memory_bytes: 1 << 30,
        cpus: 4,
        vcpus_max: None,
        arch: "x86_64".into(),
        disk_bytes: 0,
    };
    let by_user =
        |verb| (Principal::User("root".into()), Command::Vm { vm: VmId(1), verb, conditions: Conditions::default() });
    let mut commands = vec![
        (Principal::Agent, Command::Init { cluster, node, admin, admin_uid: 0, rules: Some(ENTRY_FORMAT) }),
        (Principal::Agent, node_up),
        (Principal::Agent, Command::ImageRegister { name: "tiny".into(), size_bytes: 1, sha256: "0".repeat(64) }),
        (Principal::User("root".into()), Command::VmNew { name: None, spec, key: None }),
        by_user(VmVerb::Start),
        (Principal::Agent, Command::VmReport { vm: VmId(1), generation: 1, report: VmReport::Started { pid: 7 } }),
    ];
    commands.extend(last_verb.map(by_user));
    let mut state = State::new();
    for (n, (by, command)) in (1..).zip(commands) {
        let id = EntryId { node: HERE, boot: 1, n };
        let (next, outcome, _) =
            state.apply(n, &Entry { id, at: HybridTime::from_millis(n), by, commands: vec![command] });
        outcome.unwrap();
        state = next;
    }
    Vm::clone(state.vms.get(VmId(1)).unwrap())
}

fn step(vm: &Vm, process: LiveProcess) -> VmStep {
    let process = ObservedVm::Alive(process);
    let observed = Observed { node: HERE, has_lease: true, overdue_generation: 0, migration_epoch: Some(0), process };
    decide(&State::new(), vm, &observed)
}

#[test]
fn a_lost_tap_replaces_only_a_process_that_should_run() {
    let running = running_vm(None);
    let lost = LiveProcess { tap: TapState::Lost, ..STEADY };
    assert_eq!(step(&running, lost), VmStep::ReplaceTap);
    assert_eq!(step(&running, LiveProcess { tap: TapState::Replacing, ..STEADY }), VmStep::PowerDown);
    assert_eq!(step(&running_vm(Some(VmVerb::Pause)), lost), VmStep::Pause);
}

#[test]
fn devices_are_changed_only_in_a_steady_process() {
    let running = running_vm(None);
    let adopted = LiveProcess { has_devices: false, ..STEADY };
    assert_eq!(step(&running, STEADY), VmStep::Wait);
    assert_eq!(step(&running, adopted), VmStep::Devices(None));
    assert_eq!(step(&running, LiveProcess { awaits_device_retry: true, ..adopted }), VmStep::Wait);
    assert_eq!(step(&running, LiveProcess { stop_phase: StopPhase::Kill, ..adopted }), VmStep::Wait);
    assert_eq!(step(&running, LiveProcess { running: VcpuState::Paused, ..adopted }), VmStep::Resume);
}

#[test]
fn a_process_of_another_migration_epoch_is_killed() {
    let vm = running_vm(None);
    let other_epoch = Some(vm.power.run().migration_epoch + 1);
    let process = ObservedVm::Alive(STEADY);
    let observed =
        Observed { node: HERE, has_lease: true, overdue_generation: 0, migration_epoch: other_epoch, process };
    assert_eq!(decide(&State::new(), &vm, &observed), VmStep::Kill);
}

#[test]
fn a_guest_that_a_migration_may_have_stopped_is_resumed_before_its_pause() {
    let pausing = running_vm(Some(VmVerb::Pause));
    let running = assumed_vcpu_state(Some(&pausing), Ok(VcpuState::Paused));
    assert_eq!(step(&pausing, LiveProcess { running, ..STEADY }), VmStep::Pause);
    assert_eq!(vcpu_change(&pausing, 1, running), Some(VcpuChange::ResumeBeforePause));
    assert_eq!(vcpu_change(&pausing, 1, VcpuState::Running), Some(VcpuChange::Pause));
    assert_eq!(vcpu_change(&pausing, 0, running), None);
}

#[test]
fn a_refused_write_is_explained_before_the_pause_is_reported() {
    let running = running_vm(None);
    let blocked = LiveProcess { running: VcpuState::Blocked(WriteFault::NoSpace), ..STEADY };
    assert_eq!(step(&running, blocked), VmStep::ReportCondition(Condition::WriteFailed(WriteFault::NoSpace)));
}
