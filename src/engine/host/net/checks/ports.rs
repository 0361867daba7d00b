//! Ports that another program has taken.

use super::finding::{Check, Finding};
use super::needs::Needs;
use std::io;
use std::net::SocketAddr;

const CHECK: Check = Check("ports");
/// The local address 0.0.0.0:53, no remote address, and the state LISTEN (proc_net(5)).
const DNS_LISTENER: &str = " 00000000:0035 00000000:0000 0A ";

pub(super) fn dns(needs: &Needs) -> Option<Finding> {
    if !needs.pools.iter().any(|pool| pool.dns && pool.router().is_some()) {
        return None;
    }
    let sockets = std::fs::read_to_string("/proc/net/tcp").ok()?;
    if !sockets.contains(DNS_LISTENER) {
        return None;
    }
    Some(CHECK.warning(
        "another program listens on port 53 of every address, so guests get no DHCP and DNS",
        "restrict the program that 'ss -ltnp sport = :53' shows to its own addresses; dnsmasq has bind-interfaces",
    ))
}

/// Explains the failure to bind an address of `[ingress]`. The node runs without it.
pub fn unavailable_ingress(address: SocketAddr, error: &io::Error) -> Finding {
    let remedy = match error.kind() {
        io::ErrorKind::AddrInUse => format!("stop the program that 'ss -ltnp sport {}' shows", address.port()),
        io::ErrorKind::PermissionDenied => "run the node as root".to_owned(),
        _ => "give this host the address".to_owned(),
    };
    let detail = format!("cannot listen on {address} for [ingress]: {error}");
    CHECK.warning(detail, format!("{remedy}, or change the setting"))
}
