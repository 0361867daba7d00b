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
pub mod placeholder;
pub mod policy;
mod resolver;

use self::denials::Denials;
use self::guest::Guest;
use self::policy::Policy;
use crate::link::Link;
use crate::socket;
use blixard_util::task::{TaskKind, TaskSet};
use futures::FutureExt;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{ClientConfig, RootCertStore};
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::AbortHandle;

static GUEST: TaskKind = TaskKind::new("egress-guest");
static CONNECTION: TaskKind = TaskKind::new("egress-connection");

/// For each guest. Further ones wait in its own backlog.
const CONNECTIONS_MAX: usize = 256;

pub(crate) struct Guests {
    link: Arc<Link>,
    tls: ClientConfig,
    served: HashMap<String, (Arc<Guest>, AbortHandle)>,
    tasks: TaskSet,
}

impl Guests {
    pub(crate) fn new(link: Arc<Link>, roots: RootCertStore) -> io::Result<Guests> {
        let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
        let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
        let tls = builder.with_root_certificates(roots).with_no_client_auth();
        Ok(Guests { link, tls, served: HashMap::new(), tasks: TaskSet::new(&GUEST) })
    }

    pub(crate) fn serve(&mut self, id: String, policy: Policy, sockets: Vec<OwnedFd>) -> io::Result<()> {
        if let Some((guest, _)) = self.served.get(&id) {
            guest.set_policy(policy);
            return Ok(());
        }
        let [tcp, udp]: [OwnedFd; 2] = sockets.try_into().map_err(|_| io::Error::other("out of file descriptors"))?;
        let guest = Arc::new(Guest::new(id.clone(), policy, self.link.clone(), self.tls.clone()));
        let connections = accept_all(guest.clone(), TcpListener::from_std(tcp.into())?);
        let queries = dns::serve_udp(guest.clone(), UdpSocket::from_std(udp.into())?);
        let task = self.tasks.spawn(futures::future::join(connections, queries).map(drop));
        self.served.insert(id, (guest, task));
        Ok(())
    }

    pub(crate) fn collect(&self, id: &str) -> Denials {
        self.served.get(id).map(|(guest, _)| guest.take_denials()).unwrap_or_default()
    }

    pub(crate) fn dismiss(&mut self, id: &str) {
        if let Some((_, task)) = self.served.remove(id) {
            task.abort();
        }
    }

    /// Resolves if a guest's task panics. Cancel safe.
    pub(crate) async fn failed(&mut self) -> String {
        while let Some((_, ended)) = self.tasks.join_next().await {
            if let Err(failure) = ended {
                return failure;
            }
        }
        std::future::pending().await
    }
}

async fn accept_all(guest: Arc<Guest>, listener: TcpListener) {
    let mut connections = TaskSet::new(&CONNECTION);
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
