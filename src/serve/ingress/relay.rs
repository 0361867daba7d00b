//! Carries a connection to a web server in a guest, on this node or through the node that has it.
//!
//! Between nodes, a channel begins with the sender's position in the log, the VM's number and the port. The answer is
//! one byte.

use super::wait_limit;
use blixard_engine::local::{Awake, GuestAccess};
use blixard_engine::{Engine, until};
use blixard_engine_agent::{Agent, GuestConnection};
use blixard_engine_hypervisor::Channel;
use blixard_engine_state::vm::visitors::{holds_visitors, startup_deadline_ms};
use blixard_engine_state::{NodeId, Vm, VmId};
use blixard_gateway::fair_share::{FairShare, Slot};
use blixard_gateway::ingress::protocol::{Obstacle, SILENCE_TIMEOUT};
use blixard_ninep::identity::Identity;
use blixard_peers::Service;
use blixard_peers::connect::open_channel;
use blixard_text::Code;
use blixard_util::backoff::Backoff;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Half of what the port for nodes accepts, so that Raft always finds room.
const CONNECTIONS_MAX: usize = 2_048;
/// For a connection to a running guest, and for another node's request.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The daemon of the VM's node may be restarting. No event says when it listens again.
const NODE_RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// Nor does one say when the server in a guest that has just started listens.
const SERVER_RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
const BUFFER_BYTES: usize = 32 << 10;
/// By their bytes between nodes, which may run different releases.
const ANSWERS: [Option<Obstacle>; 7] = [
    None,
    Some(Obstacle::NotRunning),
    Some(Obstacle::NoRoom),
    Some(Obstacle::CannotWake),
    Some(Obstacle::NodeUnreachable),
    Some(Obstacle::TooBusy),
    Some(Obstacle::NoAnswer),
];

pub(crate) struct Relay {
    pub(super) engine: Engine,
    pub(super) node: NodeId,
    pub(super) agent: Agent,
    identity: Arc<Identity>,
    connections: FairShare<VmId>,
    /// For each VM, the last generation whose server has accepted a connection.
    answered: Mutex<BTreeMap<VmId, u64>>,
}

pub(super) struct Opened {
    pub(super) guest: GuestConnection,
    pub(super) claim: Claim,
}

/// A connection's share of the limit. It keeps the VM awake.
pub(super) struct Claim {
    /// As it was when the connection was made.
    pub(super) vm: Arc<Vm>,
    _held: (Slot<VmId>, Awake),
}

impl Relay {
    pub(crate) fn new(engine: Engine, node: NodeId, agent: Agent, identity: Arc<Identity>) -> Relay {
        Relay {
            engine,
            node,
            agent,
            identity,
            connections: FairShare::new(CONNECTIONS_MAX),
            answered: Mutex::default(),
        }
    }

    pub(crate) async fn serve_peer(&self, mut peer: Channel) -> io::Result<()> {
        let request = async {
            // With an older state, this node might send the connection back.
            self.catch_up(peer.read_u64().await?).await;
            io::Result::Ok((VmId(peer.read_u64().await?), peer.read_u16().await?))
        };
        let (vm, port) = timeout(STEP_TIMEOUT, request).await??;
        let opened = self.open(vm, port).await;
        let answer = (0..).zip(ANSWERS).find(|(_, answer)| answer.as_ref() == opened.as_ref().err());
        peer.write_u8(answer.map_or(u8::MAX, |(byte, _)| byte)).await?;
        peer.flush().await?;
        self.copy(&mut peer, opened.map_err(io::Error::other)?).await?;
        timeout(SILENCE_TIMEOUT, peer.shutdown()).await?
    }

    async fn catch_up(&self, seq: u64) {
        until(&self.engine, || self.engine.state().seq() >= seq).await;
    }

    /// Wakes the VM if it sleeps, and waits for it or its node if they are restarting. Visitors that wait
    /// count against the limit of connections.
    pub(super) async fn open(&self, id: VmId, port: u16) -> Result<Opened, Obstacle> {
        let slot = self.connections.take(id).ok_or(Obstacle::TooBusy)?;
        let (mut backoff, mut last_obstacle) = (NODE_RETRY_BACKOFF, Obstacle::NoAnswer);
        let wait_for_node = async {
            loop {
                match self.follow_vm(id, port).await {
                    Err(obstacle @ Obstacle::NodeUnreachable) if !self.is_lost(id) => last_obstacle = obstacle,
                    outcome => return outcome,
                }
                sleep(backoff.next_delay()).await;
            }
        };
        let until_updating = |wanted| until(&self.engine, move || self.is_updating(id) == wanted);
        let (guest, vm, awake) = tokio::select! {
            biased;
            followed = wait_for_node => followed?,
            () = wait_limit::reached(until_updating) => {
                return Err(if self.holds_visitors(id) { Obstacle::NotRunning } else { last_obstacle });
            }
        };
        Ok(Opened { guest, claim: Claim { vm, _held: (slot, awake) } })
    }

    async fn follow_vm(&self, id: VmId, port: u16) -> Result<(GuestConnection, Arc<Vm>, Awake), Obstacle> {
        let mut backoff = SERVER_RETRY_BACKOFF;
        loop {
            let awake = self.agent.keep_awake(id).await.map_err(|refusal| self.explain(id, refusal.code))?;
            let state = self.engine.state();
            let vm = state.vms.get(id).cloned().ok_or(Obstacle::NotRunning)?;
            if holds_visitors(&vm, &state) {
                until(&self.engine, || !self.holds_visitors(id)).await;
                continue;
            }
            let connected = tokio::select! {
                biased;
                connected = self.connect(&vm, port) => connected,
                () = self.left(&vm) => continue,
            };
            if self.has_left(&vm) || self.holds_visitors(id) {
                continue;
            }
            match connected {
                Ok(guest) => {
                    self.record_answer(&vm);
                    return Ok((guest, vm, awake));
                }
                Err(Obstacle::NoAnswer) if self.may_be_starting(&vm) => sleep(backoff.next_delay()).await,
                Err(obstacle) => return Err(obstacle),
            }
        }
    }

    fn holds_visitors(&self, id: VmId) -> bool {
        let state = self.engine.state();
        state.vms.get(id).is_some_and(|vm| holds_visitors(vm, &state))
    }

    fn is_updating(&self, id: VmId) -> bool {
        let state = self.engine.state();
        let update = state.vms.get(id).and_then(|vm| vm.operations.update());
        update.is_some_and(|update| update.has_interrupted_service())
    }

    /// True if the server in this node's guest has yet to listen. Another node has done that waiting itself.
    fn may_be_starting(&self, vm: &Vm) -> bool {
        if !vm.power.is_on(self.node) || self.answered.lock().get(&vm.id) == Some(&vm.power.generation()) {
            return false;
        }
        let Ok(now) = self.engine.time() else { return false };
        startup_deadline_ms(vm).is_some_and(|deadline_ms| now.millis() < deadline_ms)
    }

    fn record_answer(&self, vm: &Vm) {
        let mut answered = self.answered.lock();
        if answered.insert(vm.id, vm.power.generation()).is_none() {
            let state = self.engine.state();
            answered.retain(|id, _| state.vms.get(*id).is_some());
        }
    }

    /// For a connection that an earlier daemon has opened. None if that run of the VM is no longer on this node.
    pub(super) async fn reclaim(&self, id: VmId, generation: u64) -> Option<Claim> {
        let vm = self.engine.state().vms.get(id).cloned()?;
        if !vm.power.is_on(self.node) || vm.power.generation() != generation || !vm.power.is_active() {
            return None;
        }
        let slot = self.connections.take(id)?;
        Some(Claim { vm, _held: (slot, self.agent.keep_awake(id).await.ok()?) })
    }

    fn is_lost(&self, id: VmId) -> bool {
        let state = self.engine.state();
        let node = state.vms.get(id).and_then(|vm| state.nodes.get(vm.power.node()?));
        node.is_none_or(|node| node.lease.expired)
    }

    pub(super) async fn left(&self, before: &Vm) {
        until(&self.engine, || self.has_left(before)).await;
    }

    /// Why a wake has failed.
    fn explain(&self, id: VmId, code: Code) -> Obstacle {
        let state = self.engine.state();
        let node = state.vms.get(id).and_then(|vm| state.nodes.get(vm.power.node()?));
        match code {
            _ if node.is_some_and(|node| !node.is_live()) => Obstacle::NodeUnreachable,
            Code::NoSpace => Obstacle::NoRoom,
            _ => Obstacle::CannotWake,
        }
    }

    /// True if the VM has stopped, moved or started again. Its end of a connection is then gone without a word.
    fn has_left(&self, before: &Vm) -> bool {
        let place = |vm: &Vm| (vm.power.node(), vm.power.generation(), vm.power.is_active());
        self.engine.state().vms.get(before.id).is_none_or(|vm| place(vm) != place(before))
    }

    async fn connect(&self, vm: &Vm, port: u16) -> Result<GuestConnection, Obstacle> {
        let is_listed = vm.spec.serving.http.iter().any(|listed| listed.get() == port);
        let Some(node) = vm.power.node().filter(|_| vm.power.is_running() && is_listed) else {
            return Err(Obstacle::NotRunning);
        };
        if node != self.node {
            let connected = self.connect_through(node, vm, port).await.map_err(|_| Obstacle::NodeUnreachable)?;
            return connected.map(GuestConnection::Dialed);
        }
        match timeout(STEP_TIMEOUT, self.agent.connect(vm, port)).await {
            Ok(Ok(guest)) => Ok(guest),
            Ok(Err(_)) | Err(_) => Err(Obstacle::NoAnswer),
        }
    }

    async fn connect_through(&self, node: NodeId, vm: &Vm, port: u16) -> io::Result<Result<Channel, Obstacle>> {
        let address = self.engine.state().nodes.get(node).ok_or(io::ErrorKind::NotFound)?.address.clone();
        let mut peer =
            open_channel(&self.identity, &address, node.0, Service::Guest).await.map_err(io::Error::other)?;
        peer.write_all(&[&vm.changed_seq.to_be_bytes()[..], &vm.id.0.to_be_bytes(), &port.to_be_bytes()].concat())
            .await?;
        peer.flush().await?;
        match ANSWERS.get(usize::from(peer.read_u8().await?)).ok_or(io::ErrorKind::InvalidData)? {
            None => Ok(Ok(Box::new(peer))),
            Some(obstacle) => Ok(Err(*obstacle)),
        }
    }

    /// Succeeds only if the guest has closed the connection, which may be how it ends a response.
    pub(super) async fn copy(&self, client: &mut Channel, opened: Opened) -> io::Result<()> {
        let (from_client, to_client) = tokio::io::split(client);
        let guest: Channel = match opened.guest {
            GuestConnection::Direct(stream) => Box::new(stream),
            GuestConnection::Dialed(channel) => channel,
        };
        let (from_guest, to_guest) = tokio::io::split(guest);
        let last_data = Mutex::new(Instant::now());
        let silence = async {
            let deadline = || *last_data.lock() + SILENCE_TIMEOUT;
            while Instant::now() < deadline() {
                sleep_until(deadline()).await;
            }
        };
        tokio::select! {
            copied = copy_one_way(from_guest, to_client, &last_data) => return copied?,
            // A server that refuses an upload stops reading, and its answer is still to come.
            Ok(_ended) = copy_one_way(from_client, to_guest, &last_data) => {}
            () = self.left(&opened.claim.vm) => {}
            () = silence => {}
        }
        Err(io::ErrorKind::ConnectionAborted.into())
    }
}

/// The outer error is from writing, and the inner from reading.
async fn copy_one_way(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    last_data: &Mutex<Instant>,
) -> io::Result<io::Result<()>> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    loop {
        if let ended @ (Ok(0) | Err(_)) = from.read_buf(&mut buffer).await {
            return Ok(ended.map(drop));
        }
        to.write_all(&buffer).await?;
        to.flush().await?;
        buffer.clear();
        *last_data.lock() = Instant::now();
    }
}
