//! The timer for `snapshot-every=`.

use super::fixture::{Fixture, advance, spec};
use blixard::engine::state::{ActualState, VmId, VmSpec};
use std::time::Duration;

const EVERY: Duration = Duration::from_secs(60);

fn start_timer(fixture: &Fixture) {
    fixture.agent.as_ref().unwrap().start_snapshot_timer(&fixture.supervisor).unwrap();
}

fn requested(fixture: &Fixture, vm: VmId) -> u32 {
    fixture.vm(vm).volume.last_snapshot_number()
}

#[tokio::test(start_paused = true)]
async fn one_snapshot_is_requested_per_interval_and_one_after_an_outage() {
    let mut fixture = Fixture::new().await;
    start_timer(&fixture);
    let vm = fixture.new_vm(VmSpec { snapshot_every_ms: Some(60_000), ..spec() }).await;
    fixture.start(vm).await;
    fixture.wait_for_state(vm, ActualState::Running).await;
    advance(EVERY * 3 + EVERY / 2).await;
    assert_eq!(requested(&fixture, vm), 3, "{:?}", fixture.vm(vm));

    fixture.crash_agent().await;
    advance(EVERY * 10).await;
    fixture.start_agent().await;
    start_timer(&fixture);
    advance(EVERY / 2).await;
    assert_eq!(requested(&fixture, vm), 4, "{:?}", fixture.vm(vm));
}
