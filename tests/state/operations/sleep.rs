//! `idle=`: a model of a VM that sleeps and wakes, and what becomes of its reservation.

use super::volumes::{next_report, run, settle};
use super::*;
use crate::cluster::VM_MEMORY_BYTES;
use blixard::engine::state::vm::kept_awake_by;
use proptest::prelude::*;

pub(super) fn sleepy(is_reserved: bool) -> VmVerb {
    let mut changes = SpecChanges::default();
    changes.serving.idle_ms = Some(10_000);
    changes.serving.reserve = Some(is_reserved);
    set(changes)
}

pub(super) fn ready(is_reserved: bool) -> Cluster {
    let mut cluster = running();
    assert!(run(&mut cluster, 1, sleepy(is_reserved)));
    cluster
}

pub(super) fn idle(cluster: &mut Cluster) -> String {
    node_report(cluster, 1, VmReport::Idle).unwrap();
    settle(cluster);
    cluster.expect_vm(1).power.state_name()
}

/// The report comes from alpha, which does not have the VM.
pub(super) fn wake(cluster: &mut Cluster) -> String {
    cluster.report(1, VmReport::Wake).unwrap();
    settle(cluster);
    cluster.expect_vm(1).power.state_name()
}

#[test]
fn its_use_is_shown_only_while_it_is_awake_and_changes_no_version() {
    let mut cluster = ready(true);
    let version = cluster.expect_vm(1).version;
    node_report(&mut cluster, 1, VmReport::KeptAwake { by: "a client".into() }).unwrap();
    assert_eq!((kept_awake_by(cluster.expect_vm(1)), cluster.expect_vm(1).version), (Some("a client"), version));
    idle(&mut cluster);
    assert_eq!(kept_awake_by(cluster.expect_vm(1)), None);
    wake(&mut cluster);
    assert_eq!(kept_awake_by(cluster.expect_vm(1)), None);
}

#[test]
fn a_node_attends_only_to_the_vms_that_may_sleep() {
    let is_attended = |cluster: &Cluster| {
        let node = cluster.expect_vm(1).power.node().unwrap();
        cluster.state.vms.attended_on(node).any(|vm| vm.id == VmId(1))
    };
    assert!(is_attended(&ready(true)), "it has idle=");

    let mut cluster = running();
    assert!(!is_attended(&cluster));
    assert!(run(&mut cluster, 1, VmVerb::Suspend));
    assert!(is_attended(&cluster), "it has suspended memory");
    assert!(run(&mut cluster, 1, VmVerb::Start));
    assert!(!is_attended(&cluster), "it has resumed");
}

proptest! {
    #[test]
    fn it_follows_the_model(actions in prop::collection::vec(0..10_u8, 1..20)) {
        let mut cluster = ready(true);
        let (mut state, mut wants_memory, mut has_memory) = ("running", true, true);
        for action in actions {
            match action {
                0 | 1 => drop(idle(&mut cluster)),
                2 => drop(wake(&mut cluster)),
                3 => drop(run(&mut cluster, 1, VmVerb::Start)),
                4 => drop(run(&mut cluster, 1, VmVerb::Suspend)),
                5 => drop(run(&mut cluster, 1, VmVerb::Stop { grace_ms: None })),
                6 => drop(run(&mut cluster, 1, VmVerb::Kill)),
                9 => drop(run(&mut cluster, 1, VmVerb::ShutDown { grace_ms: None })),
                _ => {
                    wants_memory = action == 7;
                    assert!(run(&mut cluster, 1, sleepy(wants_memory)));
                }
            }
            state = match (state, action) {
                ("running", 0 | 1) => "asleep",
                ("asleep", 2) | (_, 3) => "running",
                ("running", 4) | ("asleep", 4 | 5) => "suspended",
                ("running", 5 | 9) | ("asleep", 9) | (_, 6) => "stopped",
                (same, _) => same,
            };
            has_memory = state == "running" || state == "asleep" && has_memory && wants_memory;
            assert_eq!(cluster.expect_vm(1).power.state_name(), state);
            assert_eq!(allocated(&cluster, BETA).0 > 0, has_memory);
            assert_eq!(cluster.state.usage_of(&cluster.expect_vm(1).owner).memory_bytes > 0, has_memory);
        }
    }
}

#[test]
fn a_suspend_at_any_step_of_the_save_forbids_the_wake() {
    for steps in 0..4 {
        let mut cluster = ready(true);
        node_report(&mut cluster, 1, VmReport::Idle).unwrap();
        for _ in 0..steps {
            let report = next_report(cluster.expect_vm(1)).unwrap_or(VmReport::Idle);
            node_report(&mut cluster, 1, report).unwrap();
        }
        assert!(run(&mut cluster, 1, VmVerb::Suspend));
        assert_eq!(wake(&mut cluster), "suspended");
    }
}

#[test]
fn without_a_reservation_a_wake_may_find_no_room() {
    let mut cluster = ready(false);
    idle(&mut cluster);
    let large = run_on_beta(&mut cluster, VmSpec { memory_bytes: VM_MEMORY_BYTES, ..with_disk() });
    assert_eq!(wake(&mut cluster), "asleep");
    assert!(cluster.expect_vm(1).power.error().unwrap().starts_with("it cannot wake: no capacity"));
    kill(&mut cluster, large);
    tell_node(&mut cluster, BETA, NodeVerb::Cordon);
    assert_eq!(wake(&mut cluster), "running");
    assert_eq!(cluster.expect_vm(1).power.error(), None);
}

#[test]
fn a_drain_moves_the_reservation_and_a_lost_disk_ends_it() {
    let mut cluster = ready(true);
    idle(&mut cluster);
    assert_refused(&mut cluster, 1, VmVerb::Delete, Code::Busy, "asleep");
    let reserved = allocated(&cluster, BETA).0;
    tell_node(&mut cluster, BETA, NodeVerb::Drain);
    assert!(cluster.expect_vm(1).power.is_asleep());
    assert_eq!([allocated(&cluster, BETA).0, allocated(&cluster, GAMMA).0], [0, reserved]);
    lose_disk(&mut cluster);
    assert_eq!(allocated(&cluster, GAMMA).0, 0);
}
