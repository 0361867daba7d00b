//! Keeps a monitor running for each VM of this node that has checks. Other VMs have no timer and no record here.

use super::monitor::Monitors;
use blixard_engine_state::vm::is_checked;
use blixard_engine_state::{State, Vm, VmId};
use futures::StreamExt;
use futures::future::{AbortHandle, abortable};
use futures::stream::FuturesUnordered;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// Runs until the engine stops.
pub(super) async fn run(monitors: Arc<Monitors>) -> Result<(), String> {
    let (mut running, mut handles) = (FuturesUnordered::new(), HashMap::<VmId, AbortHandle>::new());
    let (mut changes, mut known) = (monitors.engine.coalesced_changes(), Arc::new(State::new()));
    let is_monitored = |vm: &Vm| is_checked(vm) && vm.power.is_on(monitors.node);
    loop {
        changes.mark_seen();
        let state = monitors.engine.state();
        for (before, now) in state.vms.changed_since(&known.vms) {
            let (old, new) = (before.filter(|vm| is_monitored(vm)), now.filter(|vm| is_monitored(vm)));
            if old.zip(new).is_some_and(|(old, new)| can_continue(old, new)) {
                continue;
            }
            if let Some(handle) = old.and_then(|vm| handles.remove(&vm.id)) {
                handle.abort();
            }
            if let Some(vm) = new {
                let grace = remaining_grace(&state, before.map(|vm| &**vm), vm);
                let (monitor, handle) = abortable(monitors.run(vm.clone(), grace));
                running.push(monitor);
                handles.insert(vm.id, handle);
            }
        }
        known = state;
        loop {
            tokio::select! {
                changed = changes.changed() => break changed?,
                Some(_aborted) = running.next() => {}
            }
        }
    }
}

fn can_continue(old: &Vm, new: &Vm) -> bool {
    !has_booted_or_resumed(old, new) && old.spec.health_policy() == new.spec.health_policy()
}

fn has_booted_or_resumed(old: &Vm, new: &Vm) -> bool {
    (old.power.generation(), old.power.actual()) != (new.power.generation(), new.power.actual())
        // Copying a new image can take longer than the grace period.
        || old.power.is_preparing_service()
        || (old.power.run().has_any_agent() && !new.power.run().has_any_agent())
}

/// The grace period starts when the guest boots or resumes. A new policy or a new run of the daemon does not renew it.
fn remaining_grace(state: &State, before: Option<&Vm>, vm: &Vm) -> Duration {
    let started = vm.power.run().started.filter(|_| !before.is_some_and(|before| has_booted_or_resumed(before, vm)));
    let used_ms = started.map_or(0, |started| state.now().millis().saturating_sub(started.millis()));
    Duration::from_millis(vm.spec.health_policy().grace_ms.saturating_sub(used_ms))
}
