//! The ports of `[ingress]`. A listener of the last gateway is used again, with the clients that wait in its backlog.

use blixard_engine_agent::Agent;
use blixard_engine_host::net::checks;
use blixard_util::backoff::Backoff;
use rustix::net::sockopt::{socket_acceptconn, socket_protocol};
use rustix::net::{getsockname, ipproto};
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpSocket;
use tokio::sync::watch;

/// It has room for all the clients that a gateway takes, which may arrive during a restart.
const BACKLOG: u32 = 4_096;
/// No event says that a port has become free.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));

/// `inherited` comes from a gateway, which visitors may have taken over.
pub(super) fn open(address: SocketAddr, inherited: &mut Vec<OwnedFd>) -> io::Result<OwnedFd> {
    if let Some(position) = inherited.iter().position(|socket| is_listener_at(socket, address)) {
        return Ok(inherited.swap_remove(position));
    }
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket.listen(BACKLOG)?.into_std()?.into())
}

pub(super) fn address_of(socket: &OwnedFd) -> Option<SocketAddr> {
    getsockname(socket).ok()?.try_into().ok()
}

fn is_listener_at(socket: &OwnedFd, address: SocketAddr) -> bool {
    let is_tcp_listener = socket_protocol(socket) == Ok(Some(ipproto::TCP)) && socket_acceptconn(socket) == Ok(true);
    is_tcp_listener && address_of(socket) == Some(address)
}

/// Returns once each address has its listener. Until then, the node says why one is missing.
pub(super) async fn retry(addresses: &[SocketAddr], listeners: &watch::Sender<Vec<Arc<OwnedFd>>>, agent: &Agent) {
    let mut backoff = RETRY_BACKOFF;
    let mut missing = addresses.to_vec();
    let mut reported = None;
    while !missing.is_empty() {
        let mut problem = None;
        missing.retain(|address| match open(*address, &mut Vec::new()) {
            Ok(listener) => {
                listeners.send_modify(|listeners| listeners.push(Arc::new(listener)));
                false
            }
            Err(error) => {
                problem.get_or_insert(explain(*address, &error));
                true
            }
        });
        if problem != reported {
            match &problem {
                Some(problem) => blixard_util::warn!("{problem}"),
                None => blixard_util::info!("listening for [ingress]"),
            }
            agent.set_listener_problem(problem.clone());
            reported = problem;
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

fn explain(address: SocketAddr, error: &io::Error) -> String {
    let finding = checks::unavailable_ingress(address, error);
    format!("{}; {}; the node retries", finding.detail, finding.remedy.unwrap_or_default())
}
