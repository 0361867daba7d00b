//! The wait for the VMs of `after=`.

use super::fixture::{Fixture, advance, spec};
use blixard::engine::state::{ActualState, SpecChanges, VmVerb};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn the_wait_ends_with_a_stop_at_its_deadline_or_when_the_other_vm_is_ready() {
    let fixture = Fixture::new().await;
    let db = fixture.new_vm(spec()).await;
    fixture.send(db, VmVerb::Set { name: Some("db".into()), changes: SpecChanges::default() }).await.unwrap();
    let mut waiting = spec();
    waiting.service.after = vec!["db".into()];
    let app = fixture.new_vm(waiting).await;
    let state_after = async |seconds| {
        advance(Duration::from_secs(seconds)).await;
        (fixture.vm(app).power.actual(), fixture.vm(app).power.error().is_some())
    };

    fixture.start(app).await;
    assert_eq!(state_after(200).await, (ActualState::Starting, true));
    fixture.stop(app).await;
    assert_eq!(state_after(60).await, (ActualState::Stopped, false));

    fixture.start(app).await;
    assert_eq!(state_after(290).await, (ActualState::Starting, true));
    assert_eq!(state_after(20).await, (ActualState::Running, false));

    fixture.send(app, VmVerb::Restart).await.unwrap();
    assert_eq!(state_after(100).await, (ActualState::Starting, true));
    fixture.start(db).await;
    assert_eq!(state_after(60).await, (ActualState::Running, false));
}
