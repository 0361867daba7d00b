//! Decides when one run of a VM has been unused for long enough.

use super::activity::{self, Clients, Connections, SAMPLE_INTERVAL};
use super::gate::{keep_awake, submit};
use crate::{AgentShared, until};
use blixard_engine_state::{ActualState, VmId, VmReport};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A save that fails has paused the guest for nothing, so each failure doubles the wait, up to this multiple.
const PATIENCE_MAX: u32 = 16;
/// A guest without an agent never says that it has booted.
const BOOT_TIME_MAX: Duration = Duration::from_secs(300);

/// Returns when the run has ended.
pub(super) async fn watch(shared: &AgentShared, connections: &Connections, id: VmId, idle_ms: u64) {
    let current = || shared.engine.state().vms.get(id).cloned();
    let gate = shared.gates.of(id);
    let mut clients = Clients::default();
    let began = Instant::now();
    let mut last_use = began;
    let mut patience = 1;
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let Some(vm) = current().filter(|vm| vm.is_active()) else { return };
        let has_clients = clients.update(&vm, &connections.sample(shared, SAMPLE_INTERVAL / 2).await);
        let is_up = vm.actual == ActualState::Running && (vm.is_ready() || began.elapsed() > BOOT_TIME_MAX);
        // The gate reopens at once, because the guard is dropped.
        let is_kept_awake = gate.close_if_unused().is_none();
        if is_kept_awake || !is_up || has_clients || activity::is_busy(shared, &vm) {
            last_use = Instant::now();
        }
        let is_possible = {
            let state = shared.engine.state();
            vm.is_at_rest(&state) && vm.sleep_obstacle(&state).is_none() && shared.engine.health().quorum
        };
        let is_due = last_use.elapsed() >= Duration::from_millis(idle_ms) * patience;
        if !is_possible || !is_due {
            continue;
        }
        last_use = Instant::now();
        if activity::holds_awake_file(shared, &vm).await {
            continue;
        }
        let Some(closed) = gate.close_if_unused() else { continue };
        // The state shows the outcome.
        let _submitted = submit(shared, &vm, VmReport::Idle).await;
        drop(closed);
        until(&shared.engine, || !current().is_some_and(|vm| vm.is_falling_asleep())).await;
        // One may have connected just before the pause, and be waiting for an answer.
        if clients.update(&vm, &connections.sample(shared, Duration::ZERO).await) {
            drop(keep_awake(shared, id).await);
        }
        last_use = Instant::now();
        patience = PATIENCE_MAX.min(2 * patience);
    }
}
