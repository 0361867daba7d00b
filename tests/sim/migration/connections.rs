//! TCP connections between daemons. Bytes arrive in order after the network's delay, and wait while a link is cut.

use crate::operator::id_of;
use crate::world::World;
use blixard::engine::agent::{Agent, ConnectForMigration};
use blixard::engine::hypervisor::Channel;
use futures::FutureExt;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::sync::mpsc;

/// More than a simulated migration sends, so a delivery never has to wait.
const BUFFER_BYTES: usize = 1 << 16;
/// Small, so that messages arrive in parts.
const SEGMENT_BYTES: usize = 96;
const BACKLOG: usize = 64;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRANSMIT_DELAY_MS: u64 = 200;
/// How long it takes to notice that the other host has lost power.
const KEEPALIVE_MS: u64 = 30_000;

#[derive(Default)]
pub struct Connections {
    listeners: BTreeMap<usize, mpsc::Sender<(usize, Channel)>>,
    open: Vec<Connection>,
}

struct Connection {
    ends: [End; 2],
    stalled_until: u64,
    reset_at: Option<u64>,
}

struct End {
    host: usize,
    /// The host's count when the connection was opened.
    reboots: u64,
    /// The other half of the daemon's channel.
    socket: DuplexStream,
    /// The segments from this end, each with its earliest arrival. An empty one ends the stream.
    in_flight: VecDeque<(u64, Vec<u8>)>,
    is_closed: bool,
}

impl End {
    fn new(world: &World, host: usize) -> (End, Channel) {
        let (socket, channel) = duplex(BUFFER_BYTES);
        let reboots = world.hosts[host].reboots.load(Ordering::Relaxed);
        // Like TLS, the channel holds writes back until it is flushed.
        let channel = Box::new(tokio::io::BufWriter::new(channel));
        (End { host, reboots, socket, in_flight: VecDeque::new(), is_closed: false }, channel)
    }

    fn transmit(&mut self, world: &World, to: &mut End) {
        let mut segment = [0; SEGMENT_BYTES];
        while !self.is_closed
            && let Some(Ok(length)) = self.socket.read(&mut segment).now_or_never()
        {
            let delay = world.raft().network.transmit(self.host, to.host, &mut world.random());
            self.in_flight.push_back((world.now() + delay.unwrap_or(RETRANSMIT_DELAY_MS), segment[..length].to_vec()));
            self.is_closed = length == 0;
        }
        let due = self.in_flight.iter().take_while(|(at, _)| *at <= world.now()).count();
        for (_, bytes) in self.in_flight.drain(..due) {
            // This fails if the receiver has closed its end.
            let _ = match bytes.is_empty() {
                true => to.socket.shutdown().now_or_never(),
                false => to.socket.write_all(&bytes).now_or_never(),
            };
        }
    }
}

impl Connection {
    /// Returns false once the connection has ended.
    fn step(&mut self, world: &World) -> bool {
        if self.ends.iter().any(|end| end.reboots != world.hosts[end.host].reboots.load(Ordering::Relaxed)) {
            self.reset_at.get_or_insert(world.now() + KEEPALIVE_MS);
        }
        if let Some(at) = self.reset_at {
            return world.now() < at;
        }
        let [one, other] = &mut self.ends;
        if self.stalled_until <= world.now() && is_reachable(world, one.host, other.host) {
            one.transmit(world, other);
            other.transmit(world, one);
        }
        !(one.is_closed && other.is_closed)
    }
}

impl Connections {
    pub fn step(&mut self, world: &World) {
        self.open.retain_mut(|connection| connection.step(world));
    }

    /// Closes some of a host's connections, and loses their bytes in flight.
    pub fn reset(&mut self, world: &World, host: usize) {
        self.some_of(world, host).for_each(|connection| connection.reset_at = Some(0));
    }

    pub fn stall(&mut self, world: &World, host: usize, duration_ms: u64) {
        self.some_of(world, host).for_each(|connection| connection.stalled_until = world.now() + duration_ms);
    }

    fn some_of(&mut self, world: &World, host: usize) -> impl Iterator<Item = &mut Connection> {
        let of_host = self.open.iter_mut().filter(move |connection| connection.ends.iter().any(|end| end.host == host));
        of_host.filter(|_| world.random().percent(70))
    }

    fn connect(&mut self, world: &World, from: usize, to: usize) -> Option<Channel> {
        let ((near, channel), (far, accepted)) = (End::new(world, from), End::new(world, to));
        self.listeners.get(&to)?.try_send((from, accepted)).ok()?;
        self.open.push(Connection { ends: [near, far], stalled_until: 0, reset_at: None });
        Some(channel)
    }
}

fn is_reachable(world: &World, one: usize, other: usize) -> bool {
    let is_frozen = [one, other].iter().any(|host| world.vms().is_frozen(*host));
    !is_frozen && world.raft().network.is_connected(one, other)
}

pub fn connector(world: &Arc<World>, from: usize) -> ConnectForMigration {
    let world = world.clone();
    Arc::new(move |node| {
        let (world, to) = (world.clone(), node.0 as usize - 1);
        Box::pin(async move {
            let delay = world.raft().network.transmit(from, to, &mut world.random());
            tokio::time::sleep(Duration::from_millis(delay.unwrap_or(RETRANSMIT_DELAY_MS))).await;
            if !is_reachable(&world, from, to) {
                tokio::time::sleep(CONNECT_TIMEOUT).await;
                return Err("connection timed out".to_owned());
            }
            world.connections().connect(&world, from, to).ok_or_else(|| "connection refused".to_owned())
        })
    })
}

/// Passes connections to the agent until its daemon ends.
pub async fn listen(world: Arc<World>, host: usize, agent: Agent) {
    let (listener, mut backlog) = mpsc::channel(BACKLOG);
    world.connections().listeners.insert(host, listener);
    while let Some((from, channel)) = backlog.recv().await {
        let agent = agent.clone();
        tokio::spawn(async move { agent.accept_migration(id_of(from), channel).await });
    }
}
