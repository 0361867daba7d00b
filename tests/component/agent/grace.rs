//! What a VM's status and events show when its guest ignores a request to power off.

use super::fixture::{Fixture, advance, spec};
use blixard::engine::hypervisor::simulated::Behaviour;
use blixard::engine::state::{ActualState, VmId, VmVerb};
use std::time::Duration;

const KILLED: &str = "killed after the grace period of 5s: the guest did not power off";

async fn running_vm(hangs: bool) -> (Fixture, VmId) {
    let fixture = Fixture::new().await;
    fixture.host.simulated.set_behaviour(Behaviour { hangs, ..Behaviour::default() });
    let vm = fixture.new_vm(spec()).await;
    fixture.start(vm).await;
    fixture.wait_for_state(vm, ActualState::Running).await;
    (fixture, vm)
}

fn events(fixture: &Fixture, vm: VmId) -> Vec<String> {
    fixture.vm(vm).events().map(|event| event.kind.to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn an_ignored_stop_is_shown_until_the_next_start() {
    let (fixture, vm) = running_vm(true).await;
    fixture.stop(vm).await;
    assert_eq!(fixture.wait_for_state(vm, ActualState::Stopped).await.power.error(), Some(KILLED));
    let expected = ["stopping".to_owned(), format!("trouble {KILLED}"), "stopped".to_owned()];
    assert!(events(&fixture, vm).ends_with(&expected), "{:?}", events(&fixture, vm));
    fixture.start(vm).await;
    assert_eq!(fixture.vm(vm).power.error(), None);
}

#[tokio::test(start_paused = true)]
async fn an_ignored_restart_is_shown() {
    let (fixture, vm) = running_vm(true).await;
    fixture.send(vm, VmVerb::Restart).await.unwrap();
    assert_eq!(fixture.wait_for_state(vm, ActualState::Running).await.power.generation(), 2);
    assert!(events(&fixture, vm).contains(&format!("trouble {KILLED}")), "{:?}", events(&fixture, vm));
}

#[tokio::test(start_paused = true)]
async fn a_clean_stop_and_a_requested_kill_have_no_error() {
    for hangs in [false, true] {
        let (fixture, vm) = running_vm(hangs).await;
        fixture.stop(vm).await;
        advance(Duration::from_secs(1)).await;
        fixture.send(vm, VmVerb::Kill).await.unwrap();
        assert_eq!(fixture.wait_for_state(vm, ActualState::Stopped).await.power.error(), None);
    }
}
