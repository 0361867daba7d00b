//! The last save before a host's shutdown.
//!
//! A shutdown that outlasts `restore-after=` would take a VM with `ha=restore` back to its last backup. So the node
//! stays up while its guests power off, and until the plans have saved the stopped disks of such VMs.
//! It also stays up for guests with shares, whose services save their files as they stop.

use super::{Agent, HOST_SHUTDOWN_TIMEOUT};
use blixard_engine::{Engine, report};
use blixard_engine_state::recovery::needs_final_save;
use blixard_engine_state::{Command, State, Vm, VmId};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};

/// Without a quorum, nothing can be saved.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// The loss of the quorum has no event.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Agent {
    /// Call it while the actors still run. If any VM can be saved or has a share, it powers all guests off. It takes at
    /// most [`HOST_SHUTDOWN_TIMEOUT`], and warns of each VM that was not saved.
    pub async fn save_before_shutdown(&self, has_shares: bool) {
        let engine = &self.0.engine;
        let deadline = Instant::now() + HOST_SHUTDOWN_TIMEOUT;
        let vms = self.guests_to_save(&engine.state());
        let can_save = can_save_any(&engine.state(), &vms);
        let is_announced = (can_save || has_shares) && announce(engine).await;
        if is_announced || has_shares {
            self.0.host_shutdown.cancel();
            self.power_off_in_order(|| ()).await;
        }
        if is_announced {
            let _too_late = timeout_at(deadline, await_saves(engine, &vms)).await;
        }
        let state = engine.state();
        for vm in vms.iter().filter_map(|id| state.vms.get(*id)) {
            if state.has_unsaved_writes(vm) {
                blixard_util::warn!(
                    vm = %vm.id,
                    cause = vm.recovery.backup_error().unwrap_or("no plan on another node has saved it in time"),
                    "its stopped disks are not saved; if this host stays off for longer than its restore-after=, it \
                     loses the writes since its last backup"
                );
            }
        }
    }

    fn guests_to_save(&self, state: &State) -> Vec<VmId> {
        // One that is asleep or suspended has unsaved writes too.
        let own = state.vms.on_node(self.0.options.node);
        own.filter(|vm| needs_final_save(vm) && state.has_unsaved_writes(vm)).map(|vm| vm.id).collect()
    }
}

fn can_save_any(state: &State, vms: &[VmId]) -> bool {
    let mut vms = vms.iter().filter_map(|id| state.vms.get(*id));
    vms.any(|vm| state.plans_for_final_save(vm).next().is_some())
}

async fn announce(engine: &Engine) -> bool {
    timeout(ANNOUNCE_TIMEOUT, report(engine, &[Command::NodeShuttingDown])).await == Ok(Ok(()))
}

async fn await_saves(engine: &Engine, vms: &[VmId]) {
    let mut changes = engine.coalesced_changes();
    while engine.health().quorum {
        let state = engine.state();
        if !vms.iter().filter_map(|id| state.vms.get(*id)).any(|vm| awaits_save(&state, vm)) {
            return;
        }
        drop(state);
        if let Ok(Err(_engine_ended)) = timeout(QUORUM_CHECK_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

/// The report of its exit asks for the save.
fn awaits_save(state: &State, vm: &Vm) -> bool {
    state.plans_for_final_save(vm).any(|plan| vm.power.is_active() || plan.owes_final_save(vm.id))
}
