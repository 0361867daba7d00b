//! The sampler behind the `usage` files.

use super::fixture::{Fixture, advance, spec};
use blixard::engine::state::ActualState;
use blixard::engine::{LocalNode, LocalVms};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn the_host_gets_a_row_per_interval_and_a_simulated_vm_none() {
    let fixture = Fixture::new().await;
    let vm = fixture.new_vm(spec()).await;
    fixture.start(vm).await;
    fixture.wait_for_state(vm, ActualState::Running).await;
    let agent = fixture.agent.as_ref().unwrap();
    agent.start_usage_sampler(&fixture.supervisor).unwrap();
    advance(Duration::from_secs(1)).await;
    let [memory, memory_total, disk, disk_total] = agent.node_usage()[0].amounts().map(Option::unwrap);
    assert!(0 < memory && memory < memory_total && disk < disk_total);

    advance(Duration::from_secs(60)).await;
    assert_eq!(agent.node_usage().len(), 7);
    assert!(agent.vm_usage(vm).is_empty() && agent.newest_vm_usage().is_empty());
}
