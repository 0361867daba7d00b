//! The sockets through which one guest reaches the gateway.
//!
//! The daemon keeps them open, so connections wait while the gateway starts. A VM's sockets take only packets with its
//! mark, which is given by its tap. No other guest or program can therefore use its names and secrets, even while the
//! firewall's rules are gone.

use super::topology::Topology;
use socket2::{Domain, SockFilter, Socket, Type};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;

/// Above Linux's ephemeral ports.
const FIRST_PORT: u16 = 61_000;
const PORTS: u16 = 4_096;
/// Its low bits are the index of the port. It avoids the bits of kube-proxy and Tailscale.
const FIRST_MARK: u32 = 0x4200_0000;
/// Follows `meta mark` or `ct mark` in a rule, and matches all those marks.
pub(super) const IS_GATEWAY_MARK: &str = "& 0xfffff000 == 0x42000000";
pub(super) const IS_NO_GATEWAY_MARK: &str = "& 0xfffff000 != 0x42000000";
/// The same marks for iptables. They are in the files that `blixard doctor --fix` has written, and must not change.
pub(super) const GATEWAY_MARKS: &str = "0x42000000/0xfffff000";
/// Match the kernel's answers to a query and to a SYN while no daemon has the sockets. They are dropped, so that the
/// guest repeats its packet and does not fail.
pub(super) const REFUSALS: [&str; 2] = ["ct state related", "tcp flags & rst == rst tcp sequence 0"];
const BACKLOG: i32 = 1_024;

// From linux/filter.h.
const LOAD_WORD: u16 = 0x20;
const JUMP_IF_EQUAL: u16 = 0x15;
const RETURN: u16 = 0x06;
const PACKET_MARK: u32 = 0xffff_f014;

/// By VM.
pub type Entrances = BTreeMap<u64, Arc<Entrance>>;

/// The address and the mark of each.
pub(super) type Targets = BTreeMap<u64, (SocketAddr, u32)>;

pub(super) fn targets(entrances: &Entrances) -> Targets {
    entrances.iter().map(|(vm, entrance)| (*vm, (entrance.address, entrance.mark))).collect()
}

#[derive(Debug)]
pub struct Entrance {
    tcp: Socket,
    udp: Socket,
    address: SocketAddr,
    mark: u32,
}

impl Entrance {
    pub(super) fn open(address: SocketAddr, mark: u32) -> io::Result<Entrance> {
        let udp = bind(Type::DGRAM, address, mark)?;
        let tcp = bind(Type::STREAM, address, mark)?;
        tcp.listen(BACKLOG)?;
        Ok(Entrance { tcp, udp, address, mark })
    }

    /// A VM prefers the same port in each run of the daemon, because the rules of the last run are still in place.
    fn open_for_vm(vm: u64, router: IpAddr) -> io::Result<Entrance> {
        let preferred = u16::try_from(vm % u64::from(PORTS)).unwrap_or_default();
        for index in (preferred..PORTS).chain(0..preferred) {
            match Entrance::open(SocketAddr::new(router, FIRST_PORT + index), FIRST_MARK + u32::from(index)) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
                opened => return opened,
            }
        }
        Err(io::ErrorKind::AddrInUse.into())
    }

    /// The TCP listener and the UDP socket.
    pub fn sockets(&self) -> [BorrowedFd<'_>; 2] {
        [self.tcp.as_fd(), self.udp.as_fd()]
    }
}

fn bind(kind: Type, address: SocketAddr, mark: u32) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind.nonblocking(), None)?;
    socket.set_mark(mark)?;
    socket.attach_filter(&[
        SockFilter::new(LOAD_WORD, 0, 0, PACKET_MARK),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, mark),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ])?;
    socket.set_reuse_address(kind == Type::STREAM)?;
    // A VM's bridge may not exist yet. The option holds for IPv6 too.
    socket.set_freebind_v4(mark != 0)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Opens and closes entrances to match the topology. Returns the VMs that have got none, and so reach no name.
pub(super) fn update(entrances: &mut Entrances, topology: &Topology) -> Vec<(u64, io::Error)> {
    let router_of = |vm: &u64| {
        let guest = topology.guests.get(vm).filter(|guest| guest.has_names)?;
        topology.pools.get(&guest.pool).filter(|pool| !pool.is_on_host_bridge)?.gateway
    };
    entrances.retain(|vm, entrance| router_of(vm) == Some(entrance.address.ip()));
    let mut failures = Vec::new();
    for vm in topology.guests.keys() {
        if let Some(router) = router_of(vm).filter(|_| !entrances.contains_key(vm)) {
            match Entrance::open_for_vm(*vm, router) {
                Ok(entrance) => drop(entrances.insert(*vm, Arc::new(entrance))),
                Err(error) => failures.push((*vm, error)),
            }
        }
    }
    failures
}
