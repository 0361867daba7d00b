//! Decides when one run of a VM has been unused for long enough.

use super::activity::{self, STARTING};
use super::connections::{HostConnections, VmConnections};
use super::gate::{ClientKind, Gate, admit, submit};
use super::reason::Reporter;
use crate::AgentShared;
use blixard_engine::until;
use blixard_engine_state::vm::{is_at_rest, sleep_obstacle};
use blixard_engine_state::{ActualState, State, Vm, VmId, VmReport};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// It misses neither a row of `usage` nor a closed connection.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// A save that fails has paused the guest for nothing, so each failure doubles the wait, up to this multiple.
const PATIENCE_MAX: u32 = 16;
/// A guest without an agent never says that it has booted.
const BOOT_TIME_MAX: Duration = Duration::from_secs(300);

/// Returns when the run has ended.
pub(super) async fn watch(shared: &AgentShared, host: &HostConnections, id: VmId, idle_ms: u64) {
    let current = || shared.engine.state().vms.get(id).cloned();
    let gate = shared.gates.of(id);
    let mut connections = VmConnections::new(uptime(shared, id));
    let mut reporter = Reporter::new();
    let began = Instant::now();
    let mut last_use = began;
    let mut patience = 1;
    loop {
        sleep(SAMPLE_INTERVAL).await;
        let sample = host.sample(shared, SAMPLE_INTERVAL / 2).await;
        let Some(vm) = current().filter(|vm| vm.power.is_active()) else { return };
        let connected = connections.update(&shared.engine.state(), &vm, &sample);
        let mut reasons = uses(shared, &gate, &vm, began, connected);
        if !reasons.is_empty() {
            last_use = Instant::now();
        }
        reasons.extend(hindrance(&shared.engine.state(), &vm));
        let is_due = last_use.elapsed() >= Duration::from_millis(idle_ms) * patience;
        let should_sleep = is_due && reasons.is_empty() && shared.engine.health().quorum;
        if should_sleep {
            last_use = Instant::now();
            reasons.extend(activity::open_file(shared, &vm).await.map(str::to_owned));
        }
        if !should_sleep || !reasons.is_empty() {
            reporter.update(shared, &vm, &reasons).await;
            continue;
        }
        let Some(closed) = gate.close_if_unused() else { continue };
        // The state shows the outcome.
        let _submitted = submit(shared, &vm, VmReport::Idle).await;
        drop(closed);
        until(&shared.engine, || !current().is_some_and(|vm| vm.is_falling_asleep())).await;
        // A connection may have begun just before the pause, and be waiting for an answer.
        let sample = host.sample(shared, Duration::ZERO).await;
        if !connections.update(&shared.engine.state(), &vm, &sample).is_empty() {
            drop(admit(shared, id, ClientKind::Port).await);
        }
        last_use = Instant::now();
        patience = PATIENCE_MAX.min(2 * patience);
    }
}

/// How long the VM has been running. Zero while it starts.
fn uptime(shared: &AgentShared, id: VmId) -> Duration {
    let state = shared.engine.state();
    let Some(started) = state.vms.get(id).and_then(|vm| vm.power.run().started) else { return Duration::ZERO };
    let now = shared.engine.time().unwrap_or(state.now());
    Duration::from_millis(now.millis().saturating_sub(started.millis()))
}

/// Describes everything that starts the idle time again.
fn uses(shared: &AgentShared, gate: &Gate, vm: &Vm, began: Instant, connected: Vec<String>) -> Vec<String> {
    let mut uses = Vec::from_iter(gate.take_clients().iter().map(ToString::to_string));
    uses.extend(activity::child_jobs(&shared.engine.state(), vm));
    uses.extend(connected);
    let is_up = vm.power.is_running() && (vm.is_ready() || began.elapsed() > BOOT_TIME_MAX);
    if !is_up {
        uses.push(if vm.power.actual() == ActualState::Paused { "a pause" } else { STARTING }.to_owned());
    }
    uses.extend(activity::load(shared, vm));
    uses
}

/// Describes what delays a sleep, although the idle time goes on.
fn hindrance(state: &State, vm: &Vm) -> Option<String> {
    if sleep_obstacle(vm, state).is_some() {
        return Some("the obstacle in its warning".to_owned());
    }
    (!is_at_rest(vm, state)).then(|| "an operation, a job, or the setup of its guest".to_owned())
}
