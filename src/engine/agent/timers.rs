//! The timers for `snapshot-every=`, `expires=` and updates. They report to the log when a VM is due.

use super::Agent;
use blixard_engine::{Engine, report};
use blixard_engine_state::{Command, NodeId, State, Vm, VmId, VmReport};
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use futures::future::try_join;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The delay before a deadline is reported again. The cluster's time, which decides, may be behind this host's.
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl Agent {
    /// Starts the task that triggers scheduled snapshots and expiries.
    pub fn start_snapshot_timer(&self, supervisor: &Supervisor) -> Result<(), String> {
        let (engine, node) = (self.0.engine.clone(), self.0.options.node);
        let start = move |stop: CancellationToken| {
            let engine = engine.clone();
            async move {
                stop.run_until_cancelled(try_join(time_snapshots(&engine, node), time_expiries(&engine)))
                    .await
                    .transpose()
                    .map(drop)
            }
        };
        supervisor.start("snapshot-timer", RestartPolicy::VITAL, start)
    }
}

async fn time_snapshots(engine: &Engine, node: NodeId) -> Result<(), String> {
    let (mut changes, mut known) = (engine.coalesced_changes(), Arc::new(State::new()));
    let mut deadlines: BTreeSet<(u64, VmId)> = BTreeSet::new();
    loop {
        changes.mark_seen();
        let state = engine.state();
        let wall = state.clocks.wall();
        if wall != known.clocks.wall() {
            deadlines.clear();
            known = Arc::new(State::new());
        }
        let deadline_of = |vm: &Vm| Some((vm.next_snapshot_ms(wall).filter(|_| vm.power.is_on(node))?, vm.id));
        for (old, new) in state.vms.changed_since(&known.vms) {
            if let Some(deadline) = old.and_then(|vm| deadline_of(vm)) {
                deadlines.remove(&deadline);
            }
            deadlines.extend(new.and_then(|vm| deadline_of(vm)));
        }
        known = state;
        let Some(&(due_ms, vm)) = deadlines.first() else {
            changes.changed().await?;
            continue;
        };
        let now_ms = engine.time().map_err(|error| error.to_string())?.millis();
        if due_ms <= now_ms {
            report_due(engine, vm, due_ms).await;
        } else if let Ok(changed) = timeout(Duration::from_millis(due_ms - now_ms), changes.changed()).await {
            changed?;
        }
    }
}

async fn report_due(engine: &Engine, vm: VmId, due_ms: u64) {
    let generation_if_due = || {
        let state = engine.state();
        state
            .vms
            .get(vm)
            .filter(|vm| vm.next_snapshot_ms(state.clocks.wall()) == Some(due_ms))
            .map(|vm| vm.power.generation())
    };
    let Some(generation) = generation_if_due() else { return };
    let due = Command::VmReport { vm, generation, report: VmReport::SnapshotDue { due_ms } };
    if let Err(refusal) = report(engine, &[due]).await {
        blixard_util::debug!(%vm, %refusal, "cannot report that a snapshot is due");
    }
    if generation_if_due().is_some() {
        sleep(RETRY_DELAY).await;
    }
}

/// In a larger cluster, the renewals of leases keep its time moving.
async fn time_expiries(engine: &Engine) -> Result<(), String> {
    let mut changes = engine.coalesced_changes();
    loop {
        changes.mark_seen();
        let Some((due_ms, vm)) = next_deadline(&engine.state()) else {
            changes.changed().await?;
            continue;
        };
        let remaining =
            Duration::from_millis(due_ms.saturating_sub(engine.time().map_err(|error| error.to_string())?.millis()));
        if let Ok(changed) = timeout(remaining, changes.changed()).await {
            changed?;
        } else if report(engine, &[Command::VmReport { vm, generation: 0, report: VmReport::ExpiryDue }]).await.is_err()
        {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The next expiry or deadline of an update in a cluster of one node, with its VM.
fn next_deadline(state: &State) -> Option<(u64, VmId)> {
    if state.nodes.iter().len() != 1 {
        return None;
    }
    let of_updates = state.vms.updating().filter_map(|vm| Some((vm.operations.update()?.deadline_ms()?, vm.id)));
    of_updates.chain(state.vms.next_expiry(state.now().millis())).min()
}
