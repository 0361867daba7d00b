//! Published ports, and their reservation on the host.
//!
//! Destination NAT takes a port away from a host program without any error. So the daemon binds a socket to each
//! published port: the bind fails if a program has the port, and a later program's bind fails in turn.

use super::Guest;
use rustix::io::Errno;
use rustix::net::sockopt::{set_ipv6_v6only, set_socket_reuseaddr};
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with};
use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

/// A transport protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    Tcp,
    Udp,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Transport::Tcp => "tcp",
            Transport::Udp => "udp",
        })
    }
}

/// A host port that is forwarded to a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The host side. The unspecified address stands for all of the host's addresses in that family.
    pub host: SocketAddr,
    pub guest_port: u16,
    pub transport: Transport,
}

/// Why a port cannot be published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    /// Another socket is bound to it.
    #[error("a listener on {0} exists already on this host; choose another host port")]
    InUse(Port),
    /// Its address is not local.
    #[error("invalid address {0}: it is not an address of this host")]
    NotLocal(IpAddr),
    /// Its address is not of the guest's family, or is `::1`, which the kernel does not route to a bridge.
    #[error(
        "invalid address {0}: it cannot be forwarded to this guest; use an address of the pool's family other than ::1"
    )]
    Unroutable(IpAddr),
    /// It is privileged.
    #[error("no permission to bind {0}; choose a host port of 1024 or above")]
    Denied(Port),
    /// Any other failure.
    #[error("cannot bind {0}: {1}")]
    Other(Port, Errno),
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.ip().is_unspecified() {
            write!(f, "port {}/{}", self.host.port(), self.transport)
        } else {
            write!(f, "{}/{}", self.host, self.transport)
        }
    }
}

impl Port {
    /// The unspecified address in the family of `address`.
    pub fn any_address_like(address: IpAddr) -> IpAddr {
        if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }
    }

    /// Checks that the port can be forwarded to an address like `guest`. Pure.
    pub fn check_family(&self, guest: IpAddr) -> Result<(), PortError> {
        let address = self.host.ip();
        if address.is_ipv4() != guest.is_ipv4() || address == Ipv6Addr::LOCALHOST {
            return Err(PortError::Unroutable(address));
        }
        Ok(())
    }

    /// Matches the packets to it, among those to this host.
    pub(super) fn nft_match(&self) -> String {
        let destination = match self.host.ip() {
            any if any.is_unspecified() => format!("meta nfproto {}", if any.is_ipv4() { "ipv4" } else { "ipv6" }),
            host => format!("{} daddr {host}", super::nft_syntax::family(host)),
        };
        format!("{destination} {} dport {}", self.transport, self.host.port())
    }

    /// Binds a socket that keeps other programs off the port until it is closed. It never accepts a connection.
    pub fn reserve(&self) -> Result<OwnedFd, PortError> {
        self.bind().map_err(|errno| match errno {
            Errno::ADDRINUSE => PortError::InUse(*self),
            Errno::ADDRNOTAVAIL => PortError::NotLocal(self.host.ip()),
            Errno::ACCESS => PortError::Denied(*self),
            other => PortError::Other(*self, other),
        })
    }

    fn bind(&self) -> Result<OwnedFd, Errno> {
        let family = if self.host.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let tcp = self.transport == Transport::Tcp;
        let kind = if tcp { SocketType::STREAM } else { SocketType::DGRAM };
        let socket = socket_with(family, kind, SocketFlags::CLOEXEC, None)?;
        if self.host.is_ipv6() {
            set_ipv6_v6only(&socket, true)?;
        }
        // Connections in TIME_WAIT must not block the bind. Afterwards the option would let others share the port.
        set_socket_reuseaddr(&socket, tcp)?;
        bind(&socket, &self.host)?;
        set_socket_reuseaddr(&socket, false)?;
        Ok(socket)
    }
}

/// The reserved ports of this host's guests.
#[derive(Debug, Default)]
pub(super) struct Reservations(BTreeMap<(SocketAddr, Transport), OwnedFd>);

impl Reservations {
    /// Reserves exactly the ports of these guests. A port that cannot be reserved is removed from its guest, and
    /// reported with the VM's id.
    pub(super) fn update<'g>(
        &mut self,
        guests: impl IntoIterator<Item = (&'g u64, &'g mut Guest)>,
    ) -> Vec<(u64, PortError)> {
        let guests = Vec::from_iter(guests);
        let wanted = guests.iter().flat_map(|(_, guest)| &guest.ports).map(|port| (port.host, port.transport));
        // Release first: a new port may overlap an old one.
        self.0 = wanted.filter_map(|key| self.0.remove_entry(&key)).collect();
        let mut failures = Vec::new();
        for (vm, Guest { address, ports, .. }) in guests {
            ports.retain(|port| self.hold(port, *address).map_err(|error| failures.push((*vm, error))).is_ok());
        }
        failures
    }

    fn hold(&mut self, port: &Port, guest: IpAddr) -> Result<(), PortError> {
        port.check_family(guest)?;
        if let std::collections::btree_map::Entry::Vacant(entry) = self.0.entry((port.host, port.transport)) {
            entry.insert(port.reserve()?);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, UdpSocket};

    #[test]
    fn a_reservation_and_a_listener_exclude_each_other() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = Port { host: listener.local_addr().unwrap(), guest_port: 80, transport: Transport::Tcp };
        assert_eq!(port.reserve().unwrap_err(), PortError::InUse(port));
        // The kernel chooses another port: if the listener released its own, a concurrent test could take it.
        let reservation = Port { host: "127.0.0.1:0".parse().unwrap(), ..port }.reserve().unwrap();
        let reservation = TcpListener::from(reservation);
        TcpListener::bind(reservation.local_addr().unwrap()).unwrap_err();

        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let port = Port { host: socket.local_addr().unwrap(), guest_port: 53, transport: Transport::Udp };
        assert_eq!(port.reserve().unwrap_err(), PortError::InUse(port));
    }

    #[test]
    fn the_host_address_must_be_routable_to_the_guest() {
        let check = |host: &str, guest: &str| {
            let port = Port { host: host.parse().unwrap(), guest_port: 80, transport: Transport::Tcp };
            port.check_family(guest.parse().unwrap()).is_ok()
        };
        assert!(check("127.0.0.1:80", "10.42.0.2") && check("[::]:80", "fd00::2"));
        assert!(!check("[2001:db8::1]:80", "10.42.0.2") && !check("[::1]:80", "fd00::2"));
    }
}
