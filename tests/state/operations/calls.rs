//! Calls: each caller gets the outcome of its own work, and verbs wait for a VM that sleeps or stops.

use super::sleep::{idle, ready, sleepy, wake};
use super::volumes::{attach, detach, fork, forkable, next_report, protect, run, settle, tell_volume};
use super::*;
use crate::cluster::{VM_MEMORY_BYTES, node_verb, spec, verb};
use blixard::engine::state::vm::device::DeviceChange;
use proptest::prelude::*;

const SHUT_DOWN: VmVerb = VmVerb::ShutDown { grace_ms: None };
const FORCE_DELETE: VmVerb = VmVerb::ForceDelete { with_volumes: false };

fn call_all(cluster: &mut Cluster, by: &str, mut commands: Vec<Command>) -> Result<CallId, Code> {
    commands.push(Command::Call);
    match cluster.submit_all(user(by), commands).map_err(|refusal| refusal.code)?.last() {
        Some(Reply::Created(id)) => Ok(CallId(*id)),
        reply => panic!("{reply:?}"),
    }
}

fn try_call(cluster: &mut Cluster, vm_verb: VmVerb) -> Result<CallId, Code> {
    call_all(cluster, "root", vec![verb(1, vm_verb)])
}

fn call(cluster: &mut Cluster, vm_verb: VmVerb) -> CallId {
    try_call(cluster, vm_verb).unwrap()
}

/// The first words of the reply's last line.
fn answer(cluster: &Cluster, id: CallId) -> &'static str {
    match cluster.state.answer_to_call(id) {
        None => "pending",
        Some(Ok(())) => "done",
        Some(Err(refusal)) if refusal.code == Code::TimedOut => "unknown",
        Some(Err(refusal)) => refusal.code.errno_name(),
    }
}

fn step(cluster: &mut Cluster) {
    if let Some(report) = cluster.find_vm(1).and_then(next_report) {
        node_report(cluster, 1, report).unwrap();
    }
}

fn asleep_with_volume() -> Cluster {
    let mut cluster = forkable();
    assert!(run(&mut cluster, 1, sleepy(true)));
    assert_eq!(idle(&mut cluster), "asleep");
    cluster
}

#[test]
fn a_stop_waits_for_a_dependent_that_wakes_to_shut_down() {
    let mut cluster = ready(true);
    let Reply::Created(db) = cluster.submit_ok(user("root"), crate::cluster::new_vm(Some("db"), spec())) else {
        panic!("nothing was created")
    };
    assert!(run(&mut cluster, 1, set(crate::services::changes("after=db"))));
    assert_eq!(idle(&mut cluster), "asleep");
    let waits = |cluster: &Cluster| vm::stopping_dependent(&cluster.state, cluster.expect_vm(db)).is_some();
    assert!(!waits(&cluster));
    let stop = call(&mut cluster, SHUT_DOWN);
    assert!(cluster.expect_vm(1).power.is_waking() && waits(&cluster));
    settle(&mut cluster);
    assert_eq!((answer(&cluster, stop), waits(&cluster)), ("done", false));
}

#[test]
fn a_second_snapshot_does_not_hide_the_failure_of_the_first() {
    let mut cluster = running();
    let first = call(&mut cluster, SNAPSHOT);
    end_job(&mut cluster, DiskJobOutcome::Failed("no space".to_owned()));
    let second = call(&mut cluster, SNAPSHOT);
    assert_eq!([first, second].map(|id| answer(&cluster, id)), ["EIO", "pending"]);
    finish_job(&mut cluster);
    assert_eq!([first, second].map(|id| answer(&cluster, id)), ["EIO", "done"]);
}

#[test]
fn settings_that_fail_twice_with_the_same_text_fail_both_callers() {
    let mut cluster = running();
    for (error, expected) in [(Some("refused"), "EIO"), (Some("refused"), "EIO"), (None, "done")] {
        let id = call(&mut cluster, set(SpecChanges { iops: Some(500), ..SpecChanges::default() }));
        let change = DeviceChange::Settings { round: cluster.expect_vm(1).power.run().device_round.unwrap() };
        node_report(&mut cluster, 1, VmReport::Device { change, error: error.map(str::to_owned) }).unwrap();
        assert_eq!(answer(&cluster, id), expected);
    }
}

#[test]
fn changes_of_devices_in_one_operation_have_their_own_outcomes() {
    let mut cluster = forkable();
    let limits = set(SpecChanges { iops: Some(500), ..SpecChanges::default() });
    let calls = [detach("a"), limits, detach("a")].map(|verb| call(&mut cluster, verb));
    let change = cluster.expect_vm(1).devices.plugs()[0].pending_change().unwrap();
    node_report(&mut cluster, 1, VmReport::Device { change, error: Some("it is mounted".to_owned()) }).unwrap();
    settle(&mut cluster);
    assert_eq!(calls.map(|id| answer(&cluster, id)), ["EIO", "done", "EIO"]);
}

#[test]
fn a_growth_that_qemu_refuses_fails_also_when_it_is_repeated() {
    let mut cluster = crate::boot::add_images(Cluster::new());
    cluster.running_vm(VmSpec { image: "debian".to_owned(), ..spec() });
    let bytes = 200 * MIB;
    let failure = (VmReport::GrowFailed { bytes }, "EIO");
    for (report, expected) in [failure.clone(), failure, (VmReport::DiskGrown { bytes }, "done")] {
        let id = call(&mut cluster, set(SpecChanges { disk_bytes: Some(bytes), ..SpecChanges::default() }));
        assert_eq!(answer(&cluster, id), "pending");
        cluster.report(1, report).unwrap();
        assert_eq!(answer(&cluster, id), expected);
    }
}

#[test]
fn a_start_that_is_overtaken_fails_although_the_vm_runs_later() {
    let mut cluster = running();
    kill(&mut cluster, 1);
    let calls = [VmVerb::Start, VmVerb::Kill, VmVerb::Start].map(|verb| call(&mut cluster, verb));
    settle(&mut cluster);
    assert_eq!(calls.map(|id| answer(&cluster, id)), ["EBUSY", "done", "done"]);
}

#[test]
fn a_key_leads_to_the_same_work_also_after_a_lost_node() {
    let keyed = |key: &str, verb| {
        vec![Command::Vm { vm: VmId(1), verb, conditions: Conditions { version: None, key: Some(key.to_owned()) } }]
    };
    let mut cluster = running();
    cluster.submit_all(user("root"), keyed("by-ctl", VmVerb::Start)).unwrap();
    let unrecorded = call_all(&mut cluster, "root", keyed("by-ctl", VmVerb::Start)).unwrap();
    assert_eq!(answer(&cluster, unrecorded), "unknown");

    let calls = [(); 2].map(|()| call_all(&mut cluster, "root", keyed("a", VmVerb::Restart)).unwrap());
    assert_eq!(calls.map(|id| answer(&cluster, id)), ["pending"; 2]);
    expire_lease(&mut cluster, BETA);
    assert_eq!(calls.map(|id| answer(&cluster, id)), ["unknown"; 2]);
    settle(&mut cluster);
    assert_eq!((calls.map(|id| answer(&cluster, id)), cluster.expect_vm(1).power.generation()), (["done"; 2], 2));
}

#[test]
fn calls_that_wait_are_bounded_and_never_keep_a_later_one_out() {
    let mut cluster = running();
    let calls = [(); 65].map(|()| call(&mut cluster, VmVerb::Kill));
    settle(&mut cluster);
    assert_eq!([0, 1, 64].map(|index| answer(&cluster, calls[index])), ["unknown", "done", "done"]);
}

#[test]
fn a_scheduled_snapshot_waits_for_a_move() {
    let mut cluster = running();
    share_storage(&mut cluster);
    cluster.verb(1, set(SpecChanges { snapshot_every_ms: Some(60_000), ..SpecChanges::default() })).unwrap();
    let due = VmReport::SnapshotDue { due_ms: cluster.expect_vm(1).next_snapshot_ms(Default::default()).unwrap() };
    let to_shared = VmVerb::Move { storage: "shared".to_owned(), volume: None };
    let id = call(&mut cluster, to_shared.clone());
    cluster.now_ms += 61_000;
    for node in 2..=4 {
        submit_from(&mut cluster, node, Command::JobsDue).unwrap();
    }
    node_report(&mut cluster, 1, due.clone()).unwrap();
    let copy = cluster.expect_vm(1).operations.storage_move().unwrap().copy;
    for report in [MoveReport::Copied { uses_image: false }, MoveReport::Cleaned] {
        node_report(&mut cluster, 1, VmReport::StorageMove { copy, report }).unwrap();
    }
    assert_eq!(
        (answer(&cluster, id), &cluster.expect_vm(1).operations.last_outcomes().disk_job_error),
        ("done", &None)
    );
    node_report(&mut cluster, 1, due).unwrap();
    assert_eq!(cluster.expect_vm(1).volume.snapshots().len(), 1);
    finish_job(&mut cluster);
    let repeated = call(&mut cluster, to_shared);
    assert_eq!(answer(&cluster, repeated), "done");
}

#[test]
fn a_sleeper_shuts_down_at_any_step_of_its_sleep() {
    for steps in 0..5 {
        for (later, expected) in
            [(vec![], "stopped"), (vec![VmVerb::Start], "running"), (vec![VmVerb::Start, VmVerb::Kill], "stopped")]
        {
            let mut cluster = ready(true);
            node_report(&mut cluster, 1, VmReport::Idle).unwrap();
            (0..steps).for_each(|_| step(&mut cluster));
            let id = call(&mut cluster, SHUT_DOWN);
            for verb in later {
                cluster.verb(1, verb).unwrap();
            }
            settle(&mut cluster);
            assert_eq!(
                (answer(&cluster, id), &*cluster.expect_vm(1).power.state_name()),
                ("done", expected),
                "{steps}"
            );
        }
    }
}

#[test]
fn a_sleeper_without_room_keeps_its_memory_at_a_stop_and_refuses_a_restart() {
    let mut cluster = ready(false);
    idle(&mut cluster);
    run_on_beta(&mut cluster, VmSpec { memory_bytes: VM_MEMORY_BYTES, ..with_disk() });
    assert_eq!(try_call(&mut cluster, VmVerb::Restart), Err(Code::NoSpace));
    let id = call(&mut cluster, SHUT_DOWN);
    assert_eq!((answer(&cluster, id), &*cluster.expect_vm(1).power.state_name()), ("done", "suspended"));
    assert!(matches!(cluster.state.calls.get(id).unwrap().notes[..], [call::Note::Warning(_)]));
}

#[test]
fn only_a_verb_that_needs_the_guest_wakes_it() {
    let mut cluster = asleep_with_volume();
    let memory = cluster.expect_vm(1).spec.memory_bytes;
    assert_eq!(
        try_call(&mut cluster, VmVerb::Revert { name: "none".to_owned(), with_image: false }),
        Err(Code::NotFound)
    );
    assert_eq!(call_all(&mut cluster, "nobody", vec![verb(1, VmVerb::Restart)]), Err(Code::Denied));
    let id = call(&mut cluster, set(SpecChanges { memory_bytes: Some(2 * memory), ..SpecChanges::default() }));
    assert_eq!((answer(&cluster, id), cluster.expect_vm(1).power.is_asleep()), ("done", true));

    let id = call(&mut cluster, detach("a"));
    settle(&mut cluster);
    assert_eq!((answer(&cluster, id), cluster.expect_vm(1).devices.plugs().len()), ("done", 0));
    assert_eq!([cluster.expect_vm(1).effective_spec().memory_bytes, allocated(&cluster, BETA).0], [memory; 2]);
    assert!(run(&mut cluster, 1, VmVerb::Restart));
    assert_eq!(allocated(&cluster, BETA).0, 2 * memory);
}

#[test]
fn a_forced_deletion_lets_a_sleeper_flush_its_volume() {
    let mut cluster = asleep_with_volume();
    let id = call(&mut cluster, FORCE_DELETE);
    (0..4).for_each(|_| step(&mut cluster));
    let vm = cluster.expect_vm(1);
    assert_eq!(
        (vm.power.actual(), vm.power.is_guest_ready(), vm.power.run().stop_grace_ms),
        (ActualState::Stopping, true, 10_000)
    );
    assert_refused(&mut cluster, 1, VmVerb::Start, Code::Busy, "deleted");
    settle(&mut cluster);
    assert_eq!((answer(&cluster, id), cluster.find_vm(1), cluster.state.volumes.iter().count()), ("done", None, 1));
}

#[test]
fn protection_keeps_a_vm_before_and_during_a_forced_deletion() {
    let mut cluster = forkable();
    tell_volume(&mut cluster, "a", protect(true)).unwrap();
    assert_eq!(try_call(&mut cluster, VmVerb::ForceDelete { with_volumes: true }), Err(Code::Busy));
    let id = call(&mut cluster, FORCE_DELETE);
    assert!(run(&mut cluster, 1, set(SpecChanges { protect: Some(true), ..SpecChanges::default() })));
    assert_eq!(answer(&cluster, id), "EBUSY");
    assert!(run(&mut cluster, 1, VmVerb::Start));
    assert_eq!(try_call(&mut cluster, FORCE_DELETE), Err(Code::Busy));
}

#[test]
fn forks_go_together_if_one_fails_but_not_if_a_user_deletes_one() {
    for (has_failed, expected) in [(true, ("EIO", 1, 1)), (false, ("EBUSY", 2, 3))] {
        let mut cluster = forkable();
        let id = call_all(&mut cluster, "root", vec![verb(1, fork(false)); 2]).unwrap();
        if has_failed {
            node_report(&mut cluster, 3, VmReport::Failed { message: "no".to_owned(), may_retry: true }).unwrap();
        } else {
            cluster.verb(3, FORCE_DELETE).unwrap();
        }
        settle(&mut cluster);
        assert_eq!(
            (answer(&cluster, id), cluster.state.vms.iter().len(), cluster.state.volumes.iter().count()),
            expected
        );
    }
}

#[test]
fn a_drain_is_done_when_its_node_is_empty() {
    let mut cluster = running();
    let [empty, busy] =
        [GAMMA, BETA].map(|node| call_all(&mut cluster, "root", vec![node_verb(node, NodeVerb::Drain)]).unwrap());
    tell_node(&mut cluster, BETA, NodeVerb::Undrain);
    assert_eq!([empty, busy].map(|id| answer(&cluster, id)), ["done", "EBUSY"]);
}

#[test]
fn no_verb_overtakes_one_that_waits_for_the_wake() {
    let mut cluster = asleep_with_volume();
    let revert = call(&mut cluster, VmVerb::Revert { name: "warm".to_owned(), with_image: false });
    assert_refused(&mut cluster, 1, VmVerb::RemoveSnapshot { name: "warm".to_owned() }, Code::Busy, "earlier verb");
    settle(&mut cluster);
    assert_eq!(answer(&cluster, revert), "done");
}

#[test]
fn a_restart_during_a_wake_boots_with_the_new_size_which_needs_quota() {
    let mut cluster = ready(true);
    idle(&mut cluster);
    let memory = 2 * cluster.expect_vm(1).spec.memory_bytes;
    call(&mut cluster, set(SpecChanges { memory_bytes: Some(memory), ..SpecChanges::default() }));
    cluster.report(1, VmReport::Wake).unwrap();
    assert_eq!(cluster.state.usage_of(&cluster.expect_vm(1).owner).memory_bytes, memory);
    let id = call(&mut cluster, VmVerb::Restart);
    settle(&mut cluster);
    assert_eq!((answer(&cluster, id), allocated(&cluster, BETA).0), ("done", memory));
}

#[test]
fn a_sleeper_that_fails_to_wake_keeps_its_unwritten_data_at_a_forced_deletion() {
    let mut cluster = asleep_with_volume();
    let id = call(&mut cluster, FORCE_DELETE);
    node_report(&mut cluster, 1, VmReport::Failed { message: "no".to_owned(), may_retry: false }).unwrap();
    assert_eq!((answer(&cluster, id), &*cluster.expect_vm(1).power.state_name()), ("EBUSY", "suspended"));
}

proptest! {
    #[test]
    fn every_call_ends_in_any_order_of_verbs_and_reports(actions in prop::collection::vec(0..26_usize, 1..25)) {
        let warm = || "warm".to_owned();
        let verbs = [
            VmVerb::Start, VmVerb::Restart, VmVerb::Suspend, VmVerb::Kill, VmVerb::Stop { grace_ms: None }, SHUT_DOWN,
            FORCE_DELETE, SNAPSHOT, VmVerb::Revert { name: warm(), with_image: false },
            VmVerb::RemoveSnapshot { name: warm() },
            VmVerb::CloneCurrent { name: None }, fork(true), attach("a"), detach("a"),
        ];
        let mut cluster = asleep_with_volume();
        let mut calls = Vec::new();
        for action in actions {
            match verbs.get(action) {
                _ if cluster.find_vm(1).is_none() => break,
                Some(verb) => calls.extend(try_call(&mut cluster, verb.clone())),
                None if action == 14 && cluster.expect_vm(1).power.is_asleep() => drop(wake(&mut cluster)),
                None if action == 15 => drop(node_report(&mut cluster, 1, VmReport::Idle)),
                None if action == 16 => settle(&mut cluster),
                None => step(&mut cluster),
            }
        }
        settle(&mut cluster);
        for id in calls {
            let call = cluster.state.calls.get(id).unwrap();
            assert!(call.outcome().is_some_and(|outcome| outcome.err().is_none_or(|error| error.code != Code::Fault)), "{call:?}");
        }
    }
}
