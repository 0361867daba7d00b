//! Crashing guests, and hypervisors that hang, fail or report false results.

use super::fake_host::Fault;
use super::fixture::{Fixture, advance, root, spec};
use blixard::engine::hypervisor::VmExit;
use blixard::engine::hypervisor::simulated::Behaviour;
use blixard::engine::state::vm::{EARLY_POWER_OFF_MS, FAILURES_MAX, RETRY_FIRST_MS, RETRY_MAX_MS, STABLE_UPTIME_MS};
use blixard::engine::state::{
    ActualState, Command, DesiredState, Principal, RestartPolicy, VmId, VmReport, VmSpec, VmVerb,
};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// Timers have 1 ms resolution, and several may run in sequence.
const SLACK: Duration = Duration::from_millis(20);

fn spec_with_restart(restart: RestartPolicy) -> VmSpec {
    VmSpec { restart, ..spec() }
}

async fn start_vm(fixture: &Fixture, spec: VmSpec) -> VmId {
    let vm = fixture.new_vm(spec).await;
    fixture.start(vm).await;
    fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
    vm
}

fn simulate_exit(fixture: &Fixture, vm: VmId, exit: VmExit) {
    let machines = fixture.host.run_dirs(vm.0);
    assert_eq!(machines.len(), 1, "{machines:?}");
    assert!(fixture.host.simulated.end(&machines[0], exit));
}

fn crash(fixture: &Fixture, vm: VmId) {
    simulate_exit(fixture, vm, VmExit::Crashed("the guest's kernel has panicked; start it".to_owned()));
}

/// Asserts that `future` takes `expected` in simulated time, within `SLACK`.
async fn assert_duration(future: impl Future, expected: Duration, of: &str) {
    let started = Instant::now();
    future.await;
    let elapsed = started.elapsed();
    assert!(elapsed >= expected && elapsed <= expected + SLACK, "{of}: {elapsed:?}, not {expected:?}");
}

#[tokio::test(start_paused = true)]
async fn crash_loop_backs_off_and_gives_up() {
    let fixture = Fixture::new().await;
    let vm = start_vm(&fixture, spec_with_restart(RestartPolicy::OnFailure)).await;
    for failures in 1..FAILURES_MAX {
        crash(&fixture, vm);
        let observed = fixture.wait_for_state(vm, ActualState::Failed).await;
        assert_eq!(
            (observed.power.retries().failures, observed.power.error().unwrap().contains("panicked")),
            (failures, true)
        );
        let pause_ms = (RETRY_FIRST_MS << (failures - 1)).min(RETRY_MAX_MS);
        let again = fixture.wait_until(vm, "ready after the restart", |vm| vm.power.is_guest_ready());
        assert_duration(again, Duration::from_millis(pause_ms), &format!("after {failures} failures")).await;
    }
    crash(&fixture, vm);
    let observed = fixture
        .wait_until(vm, "permanently failed", |vm| vm.is_settled() && vm.power.actual() == ActualState::Failed)
        .await;
    assert_eq!((observed.power.retries().failures, observed.power.desired()), (FAILURES_MAX, DesiredState::Running));
    advance(Duration::from_secs(3600)).await;
    assert_eq!(fixture.host.launches(vm.0), usize::try_from(FAILURES_MAX).unwrap());
    assert_eq!((fixture.host.resources(vm.0).len(), fixture.leftovers().len()), (0, 0));
    // A manual start resets the failure count, and so does a long stable run.
    fixture.start(vm).await;
    fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready() && vm.power.retries().failures == 0).await;
    crash(&fixture, vm);
    fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready() && vm.power.retries().failures == 1).await;
    advance(Duration::from_millis(STABLE_UPTIME_MS)).await;
    crash(&fixture, vm);
    assert_eq!(fixture.wait_for_state(vm, ActualState::Failed).await.power.retries().failures, 1);
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn exited_vm_follows_its_restart_policy() {
    let fixture = Fixture::new().await;
    for (restart, exit, long, expected) in [
        (RestartPolicy::Never, VmExit::Crashed("x".into()), false, ActualState::Failed),
        (RestartPolicy::Never, VmExit::PoweredOff, false, ActualState::Stopped),
        (RestartPolicy::OnFailure, VmExit::PoweredOff, true, ActualState::Stopped),
        (RestartPolicy::OnFailure, VmExit::Killed, false, ActualState::Running),
        (RestartPolicy::Always, VmExit::PoweredOff, true, ActualState::Running),
        (RestartPolicy::Always, VmExit::PoweredOff, false, ActualState::Running),
        (RestartPolicy::Always, VmExit::Crashed("x".into()), true, ActualState::Running),
    ] {
        let of = format!("{restart:?} {exit:?} {long}");
        let vm = start_vm(&fixture, spec_with_restart(restart)).await;
        if long {
            advance(Duration::from_millis(EARLY_POWER_OFF_MS)).await;
        }
        simulate_exit(&fixture, vm, exit.clone());
        let pause_ms = match (exit, long) {
            _ if expected != ActualState::Running => 0,
            (VmExit::PoweredOff, true) => 0,
            _ => RETRY_FIRST_MS,
        };
        let generation = 1 + u64::from(expected == ActualState::Running);
        let settled = fixture.wait_until(vm, "in the expected state", |vm| {
            vm.power.actual() == expected
                && vm.power.generation() == generation
                && (vm.is_settled() || expected != ActualState::Running)
        });
        assert_duration(settled, Duration::from_millis(pause_ms), &of).await;
        advance(Duration::from_secs(600)).await;
        assert_eq!(fixture.host.launches(vm.0), usize::try_from(generation).unwrap(), "{of}");
        assert_eq!(fixture.host.run_dirs(vm.0).len(), usize::from(expected == ActualState::Running), "{of}");
    }
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn guest_ignoring_power_off_is_killed_after_the_grace_period() {
    let fixture = Fixture::new().await;
    let grace = Duration::from_millis(spec().grace_ms);
    for (hangs, victim, fault) in [
        (true, "", Fault::FailBefore),
        // The hypervisor hangs, or falsely reports success.
        (true, "power down", Fault::Hang),
        (true, "power down", Fault::FalseSuccess),
        // The guest channel breaks before and during the request.
        (true, "guest ready", Fault::FailBefore),
    ] {
        fixture.host.simulated.set_behaviour(Behaviour { hangs, ..Behaviour::default() });
        fixture.host.set_rule(move |_, name| (name == victim).then_some(fault));
        let vm = fixture.new_vm(spec()).await;
        fixture.start(vm).await;
        fixture.wait_for_state(vm, ActualState::Running).await;
        fixture.stop(vm).await;
        let of = format!("'{victim}' {fault:?}");
        assert_duration(fixture.wait_for_state(vm, ActualState::Stopped), grace, &of).await;
        assert_eq!(fixture.host.resources(vm.0).len(), 0, "{of}");
        // A kill is immediate, even during a stop.
        fixture.start(vm).await;
        fixture.wait_for_state(vm, ActualState::Running).await;
        fixture.stop(vm).await;
        advance(grace / 2).await;
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        assert_duration(fixture.wait_for_state(vm, ActualState::Stopped), Duration::ZERO, &of).await;
        assert_eq!(fixture.host.resources(vm.0).len(), 0, "{of}");
    }
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn hung_launch_times_out_and_can_be_stopped() {
    let fixture = Fixture::new().await;
    for fault in [Fault::Hang, Fault::SlowReply(Duration::from_secs(7200))] {
        fixture.host.set_rule(move |_, name| (name == "launch").then_some(fault));
        let vm = fixture.new_vm(spec()).await;
        fixture.start(vm).await;
        let observed = fixture.wait_for_state(vm, ActualState::Failed).await;
        assert!(observed.power.error().unwrap().contains("did not start within"), "{observed:?}");
        assert_eq!((fixture.host.resources(vm.0).len(), fixture.leftovers().len()), (0, 0));
        fixture.start(vm).await;
        advance(Duration::from_secs(1)).await;
        fixture.stop(vm).await;
        assert_duration(fixture.wait_for_state(vm, ActualState::Stopped), Duration::ZERO, "a stop").await;
        assert_eq!((fixture.host.resources(vm.0).len(), fixture.leftovers().len()), (0, 0));
        // A restart during the launch starts over.
        fixture.start(vm).await;
        advance(Duration::from_secs(1)).await;
        fixture.host.heal();
        fixture.send(vm, VmVerb::Restart).await.unwrap();
        assert_duration(fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()), Duration::ZERO, "a restart")
            .await;
        assert_eq!(fixture.host.run_dirs(vm.0).len(), 1);
    }
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn failed_kill_is_retried_and_blocks_the_next_start() {
    let fixture = Fixture::new().await;
    for fault in [Fault::FailBefore, Fault::Hang, Fault::FalseSuccess] {
        let of = format!("{fault:?}");
        // The kill fails through the hypervisor but succeeds through the host.
        fixture.host.set_rule(move |_, name| (name == "kill").then_some(fault));
        let vm = start_vm(&fixture, spec_with_restart(RestartPolicy::OnFailure)).await;
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        fixture.wait_for_state(vm, ActualState::Stopped).await;
        assert_eq!((fixture.host.resources(vm.0).len(), fixture.leftovers().len()), (0, 0), "{of}");
        // Both ways fail.
        fixture.start(vm).await;
        fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
        fixture.host.set_rule(move |_, name| match name {
            "kill" => Some(fault),
            "power down" => Some(Fault::FalseSuccess),
            "end process" => Some(Fault::FailBefore),
            _ => None,
        });
        fixture.send(vm, VmVerb::Restart).await.unwrap();
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        let observed = fixture.wait_until(vm, "reporting an error", |vm| vm.power.error().is_some()).await;
        assert!(observed.power.error().unwrap().contains("cannot be killed: injected"), "{of}: {observed:?}");
        // A start supersedes the kill and waits for the old process.
        fixture.start(vm).await;
        advance(Duration::from_secs(3600)).await;
        assert_eq!(
            (fixture.host.run_dirs(vm.0).len(), fixture.vm(vm).power.actual()),
            (1, ActualState::Stopping),
            "{of}"
        );
        fixture.host.heal();
        fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready() && vm.power.is_running()).await;
        assert_eq!((fixture.host.run_dirs(vm.0).len(), fixture.leftovers().len()), (1, 0), "{of}");
    }
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn a_pause_or_stop_continues_on_a_new_connection() {
    let fixture = Fixture::new().await;
    for (verb, goal) in [(VmVerb::Pause, ActualState::Paused), (VmVerb::Stop { grace_ms: None }, ActualState::Stopped)]
    {
        let vm = start_vm(&fixture, spec()).await;
        let mut is_connected = false;
        fixture.host.set_rule(move |_, name| {
            is_connected |= name == "adopt";
            (!is_connected && matches!(name, "pause" | "power down")).then_some(Fault::FailBefore)
        });
        fixture.send(vm, verb).await.unwrap();
        advance(Duration::from_secs(1)).await;
        fixture.host.break_connections();
        assert_eq!(fixture.wait_for_state(vm, goal).await.power.error(), None);
        assert!(!fixture.host.calls().contains(&"kill".to_owned()));
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        fixture.wait_for_state(vm, ActualState::Stopped).await;
    }
}

#[tokio::test(start_paused = true)]
async fn failed_pause_is_retried_and_the_vm_survives() {
    let fixture = Fixture::new().await;
    // A call that fails or times out may or may not have taken effect.
    for fault in [Fault::FailBefore, Fault::FailAfter, Fault::Hang] {
        let of = format!("{fault:?}");
        let vm = start_vm(&fixture, spec_with_restart(RestartPolicy::OnFailure)).await;
        let pause_fault = move |_: usize, name: &str| (name == "pause").then_some(fault);
        fixture.host.set_rule(pause_fault);
        fixture.send(vm, VmVerb::Pause).await.unwrap();
        let observed = fixture.wait_until(vm, "reporting an error", |vm| vm.power.error().is_some()).await;
        assert!(observed.power.error().unwrap().contains("cannot be paused yet"), "{of}: {observed:?}");
        advance(Duration::from_secs(3600)).await;
        assert_eq!(fixture.vm(vm).power.actual(), ActualState::Running, "{of}");
        // The pause may have taken effect, so the agent must resume the VM although it never reported it paused.
        fixture.send(vm, VmVerb::Resume).await.unwrap();
        let observed = fixture.wait_until(vm, "free of errors", |vm| vm.power.error().is_none()).await;
        assert_eq!(observed.power.actual(), ActualState::Running, "{of}");
        assert!(!fixture.host.is_paused(observed.power.run().pid.unwrap()), "{of}");
        fixture.send(vm, VmVerb::Pause).await.unwrap();
        fixture.wait_until(vm, "reporting an error", |vm| vm.power.error().is_some()).await;
        fixture.host.heal();
        let observed = fixture.wait_for_state(vm, ActualState::Paused).await;
        assert_eq!(
            (observed.power.error(), observed.power.generation(), fixture.host.launches(vm.0)),
            (None, 1, 1),
            "{of}"
        );
        // A kill does not wait for the pending pause.
        fixture.send(vm, VmVerb::Resume).await.unwrap();
        fixture.wait_for_state(vm, ActualState::Running).await;
        fixture.host.set_rule(pause_fault);
        fixture.send(vm, VmVerb::Pause).await.unwrap();
        advance(Duration::from_secs(1)).await;
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        assert_duration(fixture.wait_for_state(vm, ActualState::Stopped), Duration::ZERO, &of).await;
        fixture.host.heal();
    }
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn failed_power_off_request_is_retried() {
    let fixture = Fixture::new().await;
    let mut fails = 2;
    fixture.host.set_rule(move |_, name| {
        let hit = name == "power down" && fails > 0;
        fails -= usize::from(hit);
        hit.then_some(Fault::FailBefore)
    });
    let vm = start_vm(&fixture, VmSpec { grace_ms: 60_000, ..spec() }).await;
    fixture.stop(vm).await;
    let stopped = fixture.wait_for_state(vm, ActualState::Stopped);
    assert_duration(stopped, Duration::from_secs(10), "two more requests").await;
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

/// A false report that a running VM has exited or vanished must not make the agent start a second process.
#[tokio::test(start_paused = true)]
async fn false_exit_report_never_starts_a_second_process() {
    let mut fixture = Fixture::new().await;
    fixture.host.simulated.set_behaviour(Behaviour { kill_delay: Duration::from_secs(3), ..Behaviour::default() });
    for (victim, times) in [("exited", 1), ("launch", 1), ("exited", 3), ("adopt", 1), ("record the process", 1)] {
        let vm = start_vm(&fixture, spec_with_restart(RestartPolicy::OnFailure)).await;
        let mut remaining = times;
        fixture.host.set_rule(move |_, name| {
            let lies = name == victim && remaining > 0;
            remaining -= usize::from(lies);
            lies.then_some(Fault::FalseSuccess)
        });
        fixture.send(vm, VmVerb::Restart).await.unwrap();
        advance(Duration::from_secs(60)).await;
        fixture.crash_agent().await;
        fixture.start_agent().await;
        fixture.wait_until(vm, "eventually running", |vm| vm.is_settled() && vm.power.is_running()).await;
        advance(Duration::from_secs(600)).await;
        assert_eq!((fixture.host.run_dirs(vm.0).len(), fixture.leftovers().len()), (1, 0), "{victim}");
        assert_eq!(fixture.vm(vm).power.actual(), ActualState::Running, "{victim}");
        fixture.host.heal();
    }
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

/// A failed launch leaves an unkillable process, recorded or not. The next start must wait for it to exit.
#[tokio::test(start_paused = true)]
async fn process_left_by_a_failed_launch_blocks_the_next_start() {
    let mut fixture = Fixture::new().await;
    for recorded in [true, false] {
        let vm = fixture.new_vm(spec()).await;
        fixture.host.set_rule(move |_, name| match name {
            "launch" => Some(Fault::FailAfter),
            "record the process" if !recorded => Some(Fault::FalseSuccess),
            "end process" => Some(Fault::FailBefore),
            _ => None,
        });
        fixture.start(vm).await;
        fixture.wait_for_state(vm, ActualState::Failed).await;
        let process = format!("process of vm {vm}");
        assert!(fixture.leftovers().contains(&process), "{:?}", fixture.leftovers());
        for run in 0..3 {
            fixture.start(vm).await;
            let observed = fixture
                .wait_until(vm, "failed", |vm| vm.is_settled() && vm.power.actual() == ActualState::Failed)
                .await;
            assert!(observed.power.error().unwrap().contains("cannot be killed"), "{run}: {observed:?}");
            assert!(fixture.leftovers().contains(&process), "{run}: {:?}", fixture.leftovers());
            // The leftover list survives an agent restart.
            fixture.stop_agent().await;
            fixture.start_agent().await;
        }
        fixture.send(vm, VmVerb::Delete).await.unwrap();
        advance(Duration::from_secs(600)).await;
        assert_eq!((fixture.vm(vm).power.actual(), fixture.host.run_dirs(vm.0).len()), (ActualState::Deleting, 1));
        fixture.host.heal();
        fixture.wait_until_deleted(vm).await;
        fixture.assert_clean(vm, "at the end");
    }
}

#[tokio::test(start_paused = true)]
async fn cleanup_of_a_departed_vm_is_repeated_if_it_fails_at_startup() {
    let mut fixture = Fixture::new().await;
    let vm = fixture.new_vm(spec()).await;
    fixture.start(vm).await;
    let generation = fixture.wait_for_state(vm, ActualState::Running).await.power.generation();
    fixture.crash_agent().await;
    // The cluster goes on without this agent, whose process of the VM still runs.
    for (verb, report) in [(VmVerb::Kill, VmReport::Ended), (VmVerb::Delete, VmReport::Removed)] {
        fixture.send(vm, verb).await.unwrap();
        fixture.engine.submit(Principal::Agent, vec![Command::VmReport { vm, generation, report }]).await.unwrap();
    }
    fixture.wait_until_deleted(vm).await;
    fixture.host.set_rule(|_, name| (name == "end process").then_some(Fault::FailBefore));
    fixture.start_agent().await;
    advance(Duration::from_secs(60)).await;
    assert_eq!(fixture.host.run_dirs(vm.0).len(), 1);
    fixture.host.heal();
    advance(Duration::from_secs(600)).await;
    assert_eq!(fixture.host.resources(vm.0), BTreeSet::new());
    assert!(!fixture.dir.path().join(format!("data/vms/{vm}/{generation}")).exists());
}

/// A VM that can be rescheduled must not be reported failed while a process of it may run here.
#[tokio::test(start_paused = true)]
async fn movable_vm_is_not_failed_while_its_process_may_run() {
    let fixture = Fixture::new().await;
    let vm = fixture.new_vm(VmSpec { disk_bytes: None, ..spec() }).await;
    fixture.host.set_rule(move |_, name| match name {
        "launch" => Some(Fault::FailAfter),
        "end process" => Some(Fault::FailBefore),
        _ => None,
    });
    fixture.start(vm).await;
    let observed = fixture.wait_until(vm, "reporting an error", |vm| vm.power.error().is_some()).await;
    assert!(observed.power.error().unwrap().contains("cannot be killed"), "{observed:?}");
    advance(Duration::from_secs(600)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.run_dirs(vm.0).len()), (ActualState::Starting, 1));
    fixture.host.heal();
    fixture.wait_for_state(vm, ActualState::Failed).await;
    assert_eq!(fixture.host.run_dirs(vm.0).len(), 0);
}

/// A VM whose start was interrupted by a stop is not reported stopped while its process cannot be killed.
#[tokio::test(start_paused = true)]
async fn interrupted_start_is_not_stopped_while_its_process_may_run() {
    let mut fixture = Fixture::new().await;
    let vm = fixture.new_vm(VmSpec { disk_bytes: None, ..spec() }).await;
    fixture.host.set_rule(move |_, name| match name {
        "launch" => Some(Fault::SlowReply(Duration::from_secs(100))),
        "end process" => Some(Fault::FailBefore),
        _ => None,
    });
    fixture.start(vm).await;
    advance(Duration::from_secs(1)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.run_dirs(vm.0).len()), (ActualState::Starting, 1));
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    let observed = fixture.wait_until(vm, "reporting an error", |vm| vm.power.error().is_some()).await;
    assert!(observed.power.error().unwrap().contains("cannot be killed"), "{observed:?}");
    advance(Duration::from_secs(600)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.run_dirs(vm.0).len()), (ActualState::Stopping, 1));
    // The same holds after an agent restart.
    fixture.crash_agent().await;
    fixture.start_agent().await;
    advance(Duration::from_secs(600)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.run_dirs(vm.0).len()), (ActualState::Stopping, 1));
    fixture.host.heal();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
    assert_eq!(fixture.host.run_dirs(vm.0).len(), 0);
}

/// A recreated pool gets a new bridge, so the old one, which has the same addresses, must be removed.
#[tokio::test(start_paused = true)]
async fn deleting_a_pool_removes_its_bridge() {
    let fixture = Fixture::new().await;
    let new = |network: &str| Command::PoolNew {
        name: "lab".into(),
        network: network.parse().unwrap(),
        gateway: None,
        reserved: Vec::new(),
        settings: Default::default(),
    };
    let delete = Command::PoolDelete { name: "lab".into() };
    fixture.engine.submit(root(), vec![new("10.7.0.0/24")]).await.unwrap();
    let vm = start_vm(&fixture, VmSpec { pool: Some("lab".into()), ..spec() }).await;
    let used = fixture.host.bridges();
    assert_eq!(used.len(), 1);
    fixture.stop(vm).await;
    fixture.wait_for_state(vm, ActualState::Stopped).await;
    fixture.send(vm, VmVerb::Delete).await.unwrap();
    fixture.wait_until_deleted(vm).await;
    assert_eq!(fixture.host.bridges(), used, "the bridge stays for the pool's next vm");
    // The first removal fails: the bridge becomes a leftover and is retried.
    let mut refuses = 1;
    fixture.host.set_rule(move |_, name| {
        let refused = name == "remove bridge" && refuses > 0;
        refuses -= i32::from(refused);
        refused.then_some(Fault::FailBefore)
    });
    fixture.engine.submit(root(), vec![delete, new("10.7.0.0/24")]).await.unwrap();
    advance(Duration::from_secs(1)).await;
    assert_eq!((fixture.host.bridges(), fixture.leftovers().len()), (used, 1));
    advance(super::fixture::CLEANUP_RETRY_WAIT).await;
    assert_eq!((fixture.host.bridges().len(), fixture.leftovers().len()), (0, 0));
}

/// A removed image is forgotten unless a VM uses it. In that case it is recorded as missing from this node.
#[tokio::test(start_paused = true)]
async fn removed_images_are_forgotten_or_marked_missing() {
    let mut fixture = Fixture::new().await;
    let of = |fixture: &Fixture| fixture.dir.path().join("images");
    let copy = |from: &std::path::Path, to: &std::path::Path| {
        std::fs::create_dir(to).unwrap();
        for file in ["image.toml", "kernel", "initrd"] {
            std::fs::copy(from.join(file), to.join(file)).unwrap();
        }
    };
    for name in ["used", "unused", "Not-A-Name"] {
        copy(&of(&fixture).join("tiny"), &of(&fixture).join(name));
    }
    fixture.stop_agent().await;
    fixture.start_agent().await;
    let known =
        |fixture: &Fixture| fixture.engine.state().images.iter().map(|image| image.name.clone()).collect::<Vec<_>>();
    assert_eq!(known(&fixture), ["tiny", "unused", "used"]);
    fixture.new_vm(VmSpec { image: "used".into(), ..spec() }).await;
    for name in ["used", "unused"] {
        std::fs::remove_dir_all(of(&fixture).join(name)).unwrap();
    }
    fixture.stop_agent().await;
    fixture.start_agent().await;
    assert_eq!(known(&fixture), ["tiny", "used"]);
    let missing: Vec<_> =
        fixture.status().into_iter().filter(|(key, _)| key == "missing").map(|(_, reason)| reason).collect();
    let has = |name: &str| fixture.engine.state().images.named(name).unwrap().nodes.len();
    assert_eq!((has("used"), has("tiny")), (0, 1));
    assert!(missing.iter().any(|reason| reason.contains("Not-A-Name")), "{missing:?}");
}

/// A slow response during adoption is no reason to kill the guest.
#[tokio::test(start_paused = true)]
async fn vm_survives_slow_adoption() {
    let mut fixture = Fixture::new().await;
    let vm = start_vm(&fixture, spec()).await;
    fixture.crash_agent().await;
    let mut times = 3;
    fixture.host.set_rule(move |_, name| {
        times -= i32::from(name == "adopt");
        (name == "adopt" && times > 0).then_some(Fault::FailBefore)
    });
    fixture.start_agent().await;
    advance(Duration::from_secs(600)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.launches(vm.0)), (ActualState::Running, 1));
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
}

/// A read error is retried. Only a corrupt record is treated as absent.
#[tokio::test(start_paused = true)]
async fn transient_record_read_error_does_not_kill_the_vm() {
    let mut fixture = Fixture::new().await;
    let vm = start_vm(&fixture, spec()).await;
    fixture.crash_agent().await;
    let record = fixture.dir.path().join(format!("data/vms/{vm}/record"));
    let aside = record.with_extension("aside");
    // EISDIR stands in for any disk error.
    std::fs::rename(&record, &aside).unwrap();
    std::fs::create_dir(&record).unwrap();
    fixture.start_agent().await;
    advance(Duration::from_secs(120)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.launches(vm.0)), (ActualState::Running, 1));
    assert!(fixture.vm(vm).power.error().is_some_and(|error| error.contains("its record cannot be read")));
    std::fs::remove_dir(&record).unwrap();
    std::fs::rename(&aside, &record).unwrap();
    advance(Duration::from_secs(120)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.launches(vm.0)), (ActualState::Running, 1));
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
}

/// The exit cause survives an agent crash that comes before it is reported.
#[tokio::test(start_paused = true)]
async fn unreported_power_off_is_reported_after_agent_restart() {
    let mut fixture = Fixture::new().await;
    let vm = start_vm(&fixture, spec()).await;
    fixture.host.set_rule(|_, name| (name == "remove tap").then_some(Fault::Hang));
    simulate_exit(&fixture, vm, VmExit::PoweredOff);
    advance(Duration::from_secs(1)).await;
    assert_eq!(fixture.vm(vm).power.actual(), ActualState::Running, "not reported yet");
    fixture.crash_agent().await;
    fixture.host.heal();
    fixture.start_agent().await;
    fixture.wait_for_state(vm, ActualState::Stopped).await;
    assert_eq!((fixture.vm(vm).power.desired(), fixture.host.launches(vm.0)), (DesiredState::Stopped, 1));
}

/// A VM's resources are not released while a process of it may exist.
#[tokio::test(start_paused = true)]
async fn vm_is_not_released_before_its_process_exits() {
    let mut fixture = Fixture::new().await;
    let vm = start_vm(&fixture, spec()).await;
    fixture.crash_agent().await;
    // The VM can be neither adopted nor killed.
    fixture.host.set_rule(|_, name| matches!(name, "adopt" | "end process" | "kill").then_some(Fault::FailBefore));
    fixture.start_agent().await;
    let observed = fixture.wait_until(vm, "reporting an error", |vm| vm.power.error().is_some()).await;
    assert!(observed.power.error().unwrap().contains("cannot be adopted"), "{observed:?}");
    advance(Duration::from_secs(600)).await;
    assert_eq!(
        (fixture.vm(vm).power.actual(), fixture.host.run_dirs(vm.0).len()),
        (ActualState::Running, 1),
        "its guest is left alone"
    );
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    let kill_failed =
        |vm: &blixard::engine::state::Vm| vm.power.error().is_some_and(|error| error.contains("cannot be killed"));
    fixture.wait_until(vm, "reporting a failed kill", kill_failed).await;
    advance(Duration::from_secs(600)).await;
    assert_eq!((fixture.vm(vm).power.actual(), fixture.host.run_dirs(vm.0).len()), (ActualState::Stopping, 1));
    assert!(fixture.leftovers().contains(&format!("process of vm {vm}")));
    fixture.host.heal();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
    fixture.send(vm, VmVerb::Delete).await.unwrap();
    fixture.wait_until_deleted(vm).await;
    fixture.assert_clean(vm, "at the end");
}

/// As after an undone `forget`: the node still has the only copy of the disk.
#[tokio::test(start_paused = true)]
async fn deleting_an_unassigned_vm_sets_its_local_disk_aside() {
    let fixture = Fixture::new().await;
    let vm = fixture.new_vm(spec()).await;
    assert_eq!(fixture.vm(vm).power.node(), None);
    let dir = fixture.dir.path().join("data/vms").join(vm.to_string());
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("disk.qcow2"), "what its guest has written").unwrap();
    fixture.send(vm, VmVerb::Delete).await.unwrap();
    fixture.wait_until_deleted(vm).await;
    advance(Duration::from_secs(1)).await;
    fixture.assert_clean(vm, "an unassigned vm");
    assert!(dir.with_extension("removed-1").join("disk.qcow2").exists());
}
