//! Outgoing traffic: the DNS queries and TCP connections of guests whose `egress=` has names.
//!
//! Each guest has its own sockets, to which the kernel diverts its packets. DNS gives each listed name a stand-in
//! address. The gateway finds a connection's name in its SNI, its Host or that address, and resolves the name itself.

mod connection;
pub mod denials;
mod dialer;
mod dns;
pub mod guard;
mod guest;
mod hello;
mod http;
mod masking;
pub mod placeholder;
pub mod policy;
mod resolver;
mod tunnel;
mod url;
mod verifier;

use self::denials::Denials;
use self::guest::Guest;
use self::policy::Policy;
use crate::link::Link;
use crate::socket;
use crate::uplink::{ABSENCE_MAX, Uplink, WAIT_MAX, until};
use blixard_util::task::{TaskKind, TaskSet};
use futures::FutureExt;
use futures::future::join;
use rustls::{ClientConfig, RootCertStore};
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

static GUEST: TaskKind = TaskKind::new("egress-guest");
static NAME_SERVER: TaskKind = TaskKind::new("egress-names");
static CONNECTION: TaskKind = TaskKind::new("egress-connection");

/// For each guest. Further ones wait in its own backlog.
const CONNECTIONS_MAX: usize = 256;

pub(crate) struct Guests {
    daemon: Arc<Uplink>,
    tls: ClientConfig,
    served: HashMap<String, Served>,
    tasks: TaskSet,
    /// They answer for the VMs in guests' rules from the end of the first daemon until the next one needs the ports.
    name_servers: TaskSet,
    /// False once the first daemon is gone. The next one binds the guests' ports itself, for a new gateway.
    is_accepting: watch::Sender<bool>,
}

struct Served {
    guest: Arc<Guest>,
    task: AbortHandle,
    /// Its socket for DNS, until the first daemon is gone.
    udp: Option<Arc<UdpSocket>>,
    /// When its connections end, unless a daemon has confirmed its policy by then.
    expiry: Option<Instant>,
}

impl Guests {
    pub(crate) fn new(roots: RootCertStore) -> io::Result<Guests> {
        let tls = verifier::client_config(roots)?;
        Ok(Guests {
            daemon: Arc::default(),
            tls,
            served: HashMap::new(),
            tasks: TaskSet::new(&GUEST),
            name_servers: TaskSet::new(&NAME_SERVER),
            is_accepting: watch::Sender::new(true),
        })
    }

    pub(crate) fn attach(&self, link: Arc<Link>) {
        self.daemon.attach(link);
    }

    pub(crate) fn detach(&mut self) {
        self.daemon.detach();
        self.is_accepting.send_replace(false);
        for served in self.served.values_mut() {
            served.expiry.get_or_insert(Instant::now() + ABSENCE_MAX);
            let policy = served.guest.policy();
            if let Some(udp) = served.udp.take()
                && !policy.vm_addresses.is_empty()
            {
                self.name_servers.spawn(async move {
                    let _expired = timeout(WAIT_MAX, dns::serve_without_daemon(&policy.vm_addresses, &udp)).await;
                });
            }
        }
    }

    /// Closes the guests' ports, which the next daemon is about to bind.
    pub(crate) async fn surrender(&mut self) {
        self.name_servers.shutdown().await;
    }

    pub(crate) fn serve(&mut self, id: String, policy: Policy, sockets: Vec<OwnedFd>) -> io::Result<()> {
        if let Some(served) = self.served.get_mut(&id) {
            served.guest.set_policy(policy);
            served.expiry = None;
            return Ok(());
        }
        if !*self.is_accepting.borrow() {
            // A newer gateway has this guest.
            return Ok(());
        }
        let [tcp, udp]: [OwnedFd; 2] = sockets.try_into().map_err(|_| io::Error::other("out of file descriptors"))?;
        let (tcp, udp) = (TcpListener::from_std(tcp.into())?, Arc::new(UdpSocket::from_std(udp.into())?));
        let guest = Arc::new(Guest::new(id.clone(), policy, self.daemon.clone(), self.tls.clone()));
        let task = self.tasks.spawn(serve_guest(guest.clone(), tcp, udp.clone(), self.is_accepting.subscribe()));
        self.served.insert(id, Served { guest, task, udp: Some(udp), expiry: None });
        Ok(())
    }

    pub(crate) fn collect(&self, id: &str) -> Denials {
        self.served.get(id).map(|served| served.guest.take_denials()).unwrap_or_default()
    }

    pub(crate) fn dismiss(&mut self, id: &str) {
        if let Some(served) = self.served.remove(id) {
            served.task.abort();
        }
    }

    pub(crate) fn is_drained(&self) -> bool {
        self.tasks.is_empty() && self.name_servers.is_empty()
    }

    /// Waits until a guest's task has ended or its policy has expired. Fails if a task panics. Cancel safe.
    pub(crate) async fn advance(&mut self) -> Result<(), String> {
        let first_expiry = self.served.values().filter_map(|served| served.expiry).min();
        tokio::select! {
            Some((_, ended)) = self.tasks.join_next() => return ended,
            Some((_, ended)) = self.name_servers.join_next() => return ended,
            () = until(first_expiry) => {}
        }
        for (_, expired) in self.served.extract_if(|_, served| served.expiry == first_expiry) {
            expired.task.abort();
        }
        Ok(())
    }
}

async fn serve_guest(
    guest: Arc<Guest>,
    tcp: TcpListener,
    udp: Arc<UdpSocket>,
    mut is_accepting: watch::Receiver<bool>,
) {
    let mut connections = TaskSet::new(&CONNECTION);
    let serving = join(accept_all(&guest, tcp, &mut connections), dns::serve_udp(guest.clone(), udp));
    tokio::select! {
        _ = serving => {}
        _ = is_accepting.changed() => {}
    }
    while connections.join_next().await.is_some() {}
}

async fn accept_all(guest: &Arc<Guest>, listener: TcpListener, connections: &mut TaskSet) {
    loop {
        tokio::select! {
            Some(_ended) = connections.join_next() => {}
            stream = socket::accept(&listener), if connections.len() < CONNECTIONS_MAX => {
                // The guest learns of a failure by the reset.
                connections.spawn(connection::serve(guest.clone(), stream).map(drop));
            }
        }
    }
}
