//! Actor panics. A panicking actor is restarted without affecting others. After repeated panics it is abandoned, and
//! its VM reports the error.

use super::fake_host::Fault;
use super::fixture::{CLEANUP_RETRY_WAIT, Fixture, advance, spec};
use blixard::engine::hypervisor::VmExit;
use blixard::engine::state::{ActualState, VmVerb};
use blixard::util::supervisor::RestartPolicy;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

fn task_lines(fixture: &Fixture) -> Vec<String> {
    fixture.status().into_iter().filter(|(key, _)| key == "task").map(|(_, line)| line).collect()
}

/// Starts another VM, which must not be affected.
async fn neighbour(fixture: &Fixture) -> (blixard::engine::state::VmId, u32) {
    let vm = fixture.new_vm(spec()).await;
    fixture.start(vm).await;
    let observed = fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
    (vm, observed.power.run().pid.unwrap())
}

#[tokio::test(start_paused = true)]
async fn vm_survives_a_panic_at_any_step() {
    let fixture = Fixture::new().await;
    let (other, pid) = neighbour(&fixture).await;
    for n in 1.. {
        let vm = fixture.new_vm(spec()).await;
        fixture.host.set_rule(move |number, _| (number == n).then_some(Fault::Panic));
        fixture.start(vm).await;
        fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
        assert_eq!(fixture.host.launches(vm.0), 1, "call {n}");
        fixture.send(vm, VmVerb::Pause).await.unwrap();
        fixture.wait_for_state(vm, ActualState::Paused).await;
        fixture.stop(vm).await;
        fixture.wait_for_state(vm, ActualState::Stopped).await;
        fixture.send(vm, VmVerb::Delete).await.unwrap();
        fixture.wait_until_deleted(vm).await;
        let calls = fixture.host.calls().len();
        fixture.host.heal();
        fixture.assert_clean(vm, &format!("call {n}"));
        if n > calls {
            break;
        }
        // Leave the restart window, so that earlier panics do not count against the next actor.
        advance(RestartPolicy::ACTOR.window).await;
    }
    let observed = fixture.vm(other);
    assert_eq!(
        (observed.power.actual(), observed.power.generation(), observed.power.run().pid),
        (ActualState::Running, 1, Some(pid))
    );
    assert_eq!(fixture.host.launches(other.0), 1);
}

#[tokio::test(start_paused = true)]
async fn repeatedly_panicking_actor_is_abandoned_and_reported() {
    let fixture = Fixture::new().await;
    let (other, pid) = neighbour(&fixture).await;
    // Panic in the first call, both with and without a running VM.
    for (victim, verb) in [("launch", VmVerb::Start), ("pause", VmVerb::Pause), ("power down", VmVerb::Restart)] {
        let vm = fixture.new_vm(spec()).await;
        if victim != "launch" {
            fixture.start(vm).await;
            fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
        }
        fixture.host.set_rule(move |_, name| (name == victim).then_some(Fault::Panic));
        fixture.send(vm, verb).await.unwrap();
        let observed = fixture.wait_until(vm, "given up", |vm| vm.power.error().is_some()).await;
        let error = observed.power.error().unwrap();
        assert!(error.contains("given up: it panicked: injected into") && error.contains("kill"), "{error}");
        let hits = fixture.host.calls().iter().filter(|name| *name == victim).count();
        assert_eq!(hits, RestartPolicy::ACTOR.restarts_max + 1, "{victim}");
        let lines = task_lines(&fixture).join("\n");
        assert!(lines.contains("given up: it panicked: injected into"), "{lines}");
        // The actor stays down until the desired state changes.
        advance(CLEANUP_RETRY_WAIT).await;
        assert_eq!(fixture.host.calls().iter().filter(|name| *name == victim).count(), hits, "{victim}");
        fixture.host.heal();
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        fixture.wait_for_state(vm, ActualState::Stopped).await;
        fixture.start(vm).await;
        fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready() && vm.power.error().is_none()).await;
        let lines = task_lines(&fixture).join("\n");
        assert!(!lines.contains("given up"), "{lines}");
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        fixture.wait_for_state(vm, ActualState::Stopped).await;
        fixture.send(vm, VmVerb::Delete).await.unwrap();
        fixture.wait_until_deleted(vm).await;
        fixture.assert_clean(vm, victim);
    }
    let observed = fixture.vm(other);
    assert_eq!(
        (observed.power.actual(), observed.power.generation(), observed.power.run().pid),
        (ActualState::Running, 1, Some(pid))
    );
}

/// A verb that arrives just before the final panic was never attempted, and must not be treated as the one that failed.
#[tokio::test(start_paused = true)]
async fn verb_sent_during_the_final_panic_is_executed() {
    let fixture = Fixture::new().await;
    let vm = fixture.new_vm(spec()).await;
    fixture.start(vm).await;
    fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
    let hits = Arc::new(AtomicUsize::new(0));
    let count = hits.clone();
    fixture.host.set_rule(move |_, name| match name {
        "pause" if count.fetch_add(1, Ordering::Relaxed) < RestartPolicy::ACTOR.restarts_max => Some(Fault::Panic),
        "pause" => Some(Fault::LatePanic(Duration::from_secs(5))),
        _ => None,
    });
    fixture.send(vm, VmVerb::Pause).await.unwrap();
    while hits.load(Ordering::Relaxed) <= RestartPolicy::ACTOR.restarts_max {
        advance(Duration::from_millis(10)).await;
    }
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
}

/// The next actor cleans up a start that a panic interrupted, even if it has nothing to start.
#[tokio::test(start_paused = true)]
async fn resources_left_by_a_panic_are_released() {
    let fixture = Fixture::new().await;
    for victim in ["make cgroup", "make tap", "make disk", "launch", "running"] {
        let vm = fixture.new_vm(spec()).await;
        fixture.host.set_rule(move |_, name| (name == victim).then_some(Fault::Panic));
        fixture.start(vm).await;
        fixture.wait_until(vm, "given up", |vm| vm.power.error().is_some()).await;
        fixture.host.heal();
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        fixture.wait_for_state(vm, ActualState::Stopped).await;
        assert_eq!((fixture.host.resources(vm.0).len(), fixture.leftovers().len()), (0, 0), "{victim}");
        fixture.send(vm, VmVerb::Delete).await.unwrap();
        fixture.wait_until_deleted(vm).await;
        fixture.assert_clean(vm, victim);
    }
}

/// A VM process that exits while its actor is down is no longer tracked.
#[tokio::test(start_paused = true)]
async fn vm_exiting_while_its_actor_is_down_is_forgotten() {
    let fixture = Fixture::new().await;
    let vm = fixture.new_vm(spec()).await;
    fixture.start(vm).await;
    fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready()).await;
    fixture.host.set_rule(|_, name| (name == "pause").then_some(Fault::Panic));
    fixture.send(vm, VmVerb::Pause).await.unwrap();
    fixture.wait_until(vm, "given up", |vm| vm.power.error().is_some()).await;
    fixture.host.heal();
    fixture.host.simulated.end(&fixture.host.run_dirs(vm.0)[0], VmExit::PoweredOff);
    fixture.send(vm, VmVerb::Kill).await.unwrap();
    fixture.wait_for_state(vm, ActualState::Stopped).await;
    fixture.send(vm, VmVerb::Delete).await.unwrap();
    fixture.wait_until_deleted(vm).await;
    fixture.assert_clean(vm, "at the end");
}

#[tokio::test(start_paused = true)]
async fn agent_restart_recreates_an_abandoned_actor() {
    let mut fixture = Fixture::new().await;
    let vm = fixture.new_vm(spec()).await;
    fixture.host.set_rule(|_, name| (name == "launch").then_some(Fault::Panic));
    fixture.start(vm).await;
    fixture.wait_until(vm, "given up", |vm| vm.power.error().is_some()).await;
    fixture.host.heal();
    fixture.stop_agent().await;
    fixture.start_agent().await;
    fixture.wait_until(vm, "ready", |vm| vm.power.is_guest_ready() && vm.power.error().is_none()).await;
    assert_eq!(fixture.host.violations(), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn failure_of_a_vital_task_escalates() {
    let fixture = Fixture::new().await;
    let always = |_| async { Err("it can't".to_owned()) };
    fixture.supervisor.start("vital", RestartPolicy::VITAL, always).unwrap();
    let reason = fixture.supervisor.escalated().await;
    assert!(reason.contains("the task vital failed more than 5 times: it can't"), "{reason}");
    assert!(task_lines(&fixture).join("\n").contains("vital given up: it can't"));
}
