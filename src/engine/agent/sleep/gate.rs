//! Orders a VM's clients and its sleep: a client either prevents the sleep, or sees it in the state and ends it.

use crate::AgentShared;
use blixard_engine::local::Awake;
use blixard_engine_state::{Command, Principal, Vm, VmId, VmReport};
use blixard_text::{Code, Refusal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Mutex, OwnedRwLockReadGuard, RwLock, RwLockWriteGuard};

#[derive(Default)]
pub(crate) struct Gate {
    /// Clients share it. The report that begins a sleep has it alone.
    clients: Arc<RwLock<()>>,
    /// A client has left since the last look.
    was_used: AtomicBool,
    /// Makes one report of the wakes of many clients.
    waking: Mutex<()>,
}

impl Gate {
    /// Holds off new clients. None if there has been one since the last call.
    pub(super) fn close_if_unused(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        let closed = self.clients.try_write().ok()?;
        (!self.was_used.swap(false, Ordering::SeqCst)).then_some(closed)
    }
}

struct Client {
    gate: Arc<Gate>,
    _shared: OwnedRwLockReadGuard<()>,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.gate.was_used.store(true, Ordering::SeqCst);
    }
}

/// See [`GuestAccess::keep_awake`](blixard_engine::local::GuestAccess::keep_awake).
pub(crate) async fn keep_awake(shared: &AgentShared, id: VmId) -> Result<Awake, Refusal> {
    let gate = shared.gates.of(id);
    let client = Client { _shared: gate.clients.clone().read_owned().await, gate: gate.clone() };
    let _turn = gate.waking.lock().await;
    let mut changes = shared.engine.changes();
    loop {
        let state = shared.engine.state();
        match state.vms.get(id) {
            Some(vm) if vm.is_asleep() => {
                let possible = vm.check_wake(&state);
                // Requests that keep failing must not fill the log.
                let is_recorded = possible.as_ref().is_err_and(|refusal| vm.error.as_deref() == Some(&refusal.message));
                if !is_recorded {
                    submit(shared, vm, VmReport::Wake).await?;
                }
                possible?;
            }
            Some(vm) if vm.is_falling_asleep() || vm.is_waking() => {
                if state.is_on_lost_node(vm) {
                    return Err(Refusal::new(Code::HostDown, format!("the node of VM {id} is lost")));
                }
                changes.changed().await.map_err(|_| Refusal::new(Code::HostDown, "the node is shutting down"))?;
            }
            _ => return Ok(Box::new(client)),
        }
    }
}

/// Unlike other reports, these are not repeated: clients are waiting.
pub(super) async fn submit(shared: &AgentShared, vm: &Vm, report: VmReport) -> Result<(), Refusal> {
    let command = Command::VmReport { vm: vm.id, generation: vm.generation, report };
    shared.engine.submit(Principal::Agent, vec![command]).await.map(drop)
}
