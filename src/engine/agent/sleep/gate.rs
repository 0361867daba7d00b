//! Orders a VM's clients and its sleep: a client either prevents the sleep, or sees it in the state and ends it.

use crate::AgentShared;
use blixard_engine::local::Awake;
use blixard_engine_state::vm::check_wake;
use blixard_engine_state::{Command, Principal, Vm, VmId, VmReport};
use blixard_text::{Code, Refusal, message};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use tokio::sync::{OwnedRwLockReadGuard, RwLock, RwLockWriteGuard};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ClientKind {
    /// This VM names the other in `after=`.
    Dependant(VmId),
    Job,
    User,
    Port,
}

impl fmt::Display for ClientKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ClientKind::Dependant(vm) => write!(f, "after= of vms/{vm}"),
            ClientKind::Job => f.write_str("a job with vm="),
            ClientKind::User => f.write_str("a request to its name, a command or its console"),
            ClientKind::Port => f.write_str("a client of a published port"),
        }
    }
}

#[derive(Default)]
pub(crate) struct Gate {
    /// Clients share it. The report that begins a sleep has it alone.
    open: Arc<RwLock<()>>,
    /// The number of clients of each kind. A kind stays until the first look after its last client has left.
    clients: Mutex<BTreeMap<ClientKind, usize>>,
    /// Makes one report of the wakes of many clients.
    waking: tokio::sync::Mutex<()>,
    /// The number of failed wakes, and why the last has failed.
    failures: Mutex<(u64, Option<Refusal>)>,
}

impl Gate {
    /// The kinds of clients that there are, or have been since the last call.
    pub(super) fn take_clients(&self) -> Vec<ClientKind> {
        let mut clients = self.clients.lock();
        let kinds = clients.keys().copied().collect();
        clients.retain(|_, count| *count > 0);
        kinds
    }

    /// Holds off new clients. None if there has been one since the last look.
    pub(super) fn close_if_unused(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        let closed = self.open.try_write().ok()?;
        self.clients.lock().is_empty().then_some(closed)
    }

    /// Runs one client's `wake` at a time. The clients that are waiting share a failure: each would otherwise wait
    /// for its own, which without a quorum takes seconds.
    async fn in_turn(&self, wake: impl Future<Output = Result<(), Refusal>>) -> Result<(), Refusal> {
        let failures_before = self.failures.lock().0;
        let _turn = self.waking.lock().await;
        let (failures, last) = self.failures.lock().clone();
        if let Some(refusal) = last.filter(|_| failures > failures_before) {
            return Err(refusal);
        }
        wake.await.inspect_err(|refusal| *self.failures.lock() = (failures + 1, Some(refusal.clone())))
    }
}

struct Client {
    gate: Arc<Gate>,
    kind: ClientKind,
    _open: OwnedRwLockReadGuard<()>,
}

impl Client {
    async fn enter(gate: Arc<Gate>, kind: ClientKind) -> Client {
        let open = gate.open.clone().read_owned().await;
        *gate.clients.lock().entry(kind).or_default() += 1;
        Client { gate, kind, _open: open }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.gate.clients.lock().entry(self.kind).and_modify(|count| *count -= 1);
    }
}

/// See [`GuestAccess::keep_awake`](blixard_engine::local::GuestAccess::keep_awake).
pub(crate) async fn keep_awake(shared: &AgentShared, id: VmId) -> Result<Awake, Refusal> {
    admit(shared, id, ClientKind::User).await
}

/// Like [`keep_awake`], for any kind of client.
pub(super) async fn admit(shared: &AgentShared, id: VmId, kind: ClientKind) -> Result<Awake, Refusal> {
    let client = Client::enter(shared.gates.of(id), kind).await;
    client.gate.in_turn(wake(shared, id)).await?;
    Ok(Box::new(client))
}

async fn wake(shared: &AgentShared, id: VmId) -> Result<(), Refusal> {
    let mut changes = shared.engine.changes();
    loop {
        let state = shared.engine.state();
        match state.vms.get(id) {
            Some(vm) if vm.power.is_asleep() => {
                let possible = check_wake(vm, &state);
                // Requests that keep failing must not fill the log.
                let is_recorded =
                    possible.as_ref().is_err_and(|refusal| vm.power.error() == Some(refusal.message.as_str()));
                if !is_recorded {
                    submit(shared, vm, VmReport::Wake).await?;
                }
                possible?;
            }
            Some(vm) if vm.is_falling_asleep() || vm.power.is_waking() => {
                if state.is_on_lost_node(vm) {
                    return Err(Refusal::new(Code::HostDown, message!("the node of VM ", id, " is lost")));
                }
                changes.changed().await.map_err(|_| Refusal::new(Code::HostDown, "the node is shutting down"))?;
            }
            _ => return Ok(()),
        }
    }
}

/// Unlike other reports, these are not repeated: clients are waiting.
pub(super) async fn submit(shared: &AgentShared, vm: &Vm, report: VmReport) -> Result<(), Refusal> {
    let command = Command::VmReport { vm: vm.id, generation: vm.power.generation(), report };
    shared.engine.submit(Principal::Agent, vec![command]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use std::sync::atomic::{AtomicU32, Ordering};

    #[tokio::test]
    async fn waiting_clients_share_one_failed_wake() {
        let gate = Gate::default();
        let attempts = AtomicU32::new(0);
        let fail = || async {
            attempts.fetch_add(1, Ordering::Relaxed);
            tokio::task::yield_now().await;
            Err(Refusal::again("no quorum"))
        };
        let outcomes = join_all((0..4).map(|_| gate.in_turn(fail()))).await;
        assert_eq!(outcomes, vec![Err(Refusal::again("no quorum")); 4]);
        assert_eq!(attempts.load(Ordering::Relaxed), 1);
        assert_eq!(gate.in_turn(async { Ok(()) }).await, Ok(()), "a later client tries again");
    }

    #[tokio::test]
    async fn a_client_that_has_left_is_seen_once() {
        let gate = Arc::new(Gate::default());
        let job = Client::enter(gate.clone(), ClientKind::Job).await;
        drop(Client::enter(gate.clone(), ClientKind::User).await);
        assert_eq!(gate.take_clients(), [ClientKind::Job, ClientKind::User]);
        drop(job);
        assert!(gate.close_if_unused().is_none());
        assert_eq!(gate.take_clients(), [ClientKind::Job]);
        assert!(gate.close_if_unused().is_some());
    }
}
