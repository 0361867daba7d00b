//! The kernel's table of connections.

use super::netlink::{self, DATAGRAM_BYTES, NFGENMSG_BYTES, NLM_F_REQUEST, attribute, request};
use rustix::net::netlink::NETFILTER;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, recv};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

// From linux/netlink.h and linux/netfilter/nfnetlink_conntrack.h.
const NLMSG_DONE: u16 = 3;
const NLM_F_DUMP: u16 = 0x300;
const CT_GET: u16 = 0x101;
const CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_UDP: u8 = 17;

/// Published UDP ports, as pairs of a host port and its target in a guest.
pub(super) type UdpForwards = BTreeSet<(u16, SocketAddr)>;

/// One direction of a flow.
struct Tuple {
    source: SocketAddr,
    destination: SocketAddr,
}

/// Deletes the UDP flows that depend on the difference between `old` and `new`. Blocks.
///
/// NAT rules apply only to the first packet of a flow, and a UDP flow lasts as long as its sender keeps sending.
/// Without this, a steady sender would never notice that a port was published, withdrawn or moved.
pub(super) fn delete_stale(old: &UdpForwards, new: &UdpForwards) -> io::Result<()> {
    let added: BTreeSet<u16> = new.difference(old).map(|(port, _)| *port).collect();
    let is_stale = |entry: &[u8]| {
        let (original, reply) =
            (tuple(entry, IPPROTO_UDP, CTA_TUPLE_ORIG)?, tuple(entry, IPPROTO_UDP, CTA_TUPLE_REPLY)?);
        let forward = (original.destination.port(), reply.source);
        Some(if reply.source == original.destination {
            // Deleting an entry without NAT is harmless: the next packet recreates it.
            reply.destination == original.source && added.contains(&forward.0)
        } else {
            old.contains(&forward) && !new.contains(&forward)
        })
    };
    let socket = netlink::socket(Some(NETFILTER))?;
    let stale = dump(&socket, |entry| is_stale(entry)?.then(|| entry.to_vec()))?;
    // An entry as it was dumped identifies itself. The only expected error, that it has expired, is not read.
    stale.iter().try_for_each(|entry| request(&socket, CT_DELETE, NLM_F_REQUEST, entry))
}

/// The kernel remembers a closed one for at least ten seconds.
pub struct Connection {
    pub client: SocketAddr,
    pub server: SocketAddr,
    /// The client has connected to a published port.
    pub is_forwarded: bool,
    pub is_open: bool,
}

/// Those that were established. Blocks.
pub fn tcp_connections() -> io::Result<Vec<Connection>> {
    dump(&netlink::socket(Some(NETFILTER))?, |entry| {
        let (original, reply) =
            (tuple(entry, IPPROTO_TCP, CTA_TUPLE_ORIG)?, tuple(entry, IPPROTO_TCP, CTA_TUPLE_REPLY)?);
        let tcp = attribute(attribute(entry.get(NFGENMSG_BYTES..)?, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
        let state = *attribute(tcp, CTA_PROTOINFO_TCP_STATE)?.first()?;
        (state >= TCP_CONNTRACK_ESTABLISHED).then_some(Connection {
            client: original.source,
            server: reply.source,
            is_forwarded: reply.source != original.destination,
            is_open: state == TCP_CONNTRACK_ESTABLISHED,
        })
    })
}

/// The selected entries of the conntrack table.
fn dump<T>(socket: &OwnedFd, select: impl Fn(&[u8]) -> Option<T>) -> io::Result<Vec<T>> {
    set_socket_timeout(socket, Timeout::Recv, Some(RECEIVE_TIMEOUT))?;
    request(socket, CT_GET, NLM_F_REQUEST | NLM_F_DUMP, &[0; NFGENMSG_BYTES])?;
    let (mut buffer, mut entries) = (vec![0; DATAGRAM_BYTES], Vec::new());
    loop {
        let (length, _) = recv(socket, buffer.as_mut_slice(), RecvFlags::empty())?;
        for message in netlink::messages(buffer.get(..length).unwrap_or_default()) {
            if let Some(error) = message.error() {
                return Err(error);
            }
            if message.kind == NLMSG_DONE {
                return Ok(entries);
            }
            entries.extend(select(message.payload));
        }
    }
}

/// One direction of an entry, or None if the entry has another protocol.
fn tuple(entry: &[u8], protocol: u8, direction: u16) -> Option<Tuple> {
    let tuple = attribute(entry.get(NFGENMSG_BYTES..)?, direction)?;
    let (addresses, ports) = (attribute(tuple, CTA_TUPLE_IP)?, attribute(tuple, CTA_TUPLE_PROTO)?);
    if attribute(ports, CTA_PROTO_NUM)? != [protocol] {
        return None;
    }
    let endpoint = |v4, v6, port| {
        let address = match attribute(addresses, v4) {
            Some(bytes) => IpAddr::from(*bytes.first_chunk::<4>()?),
            None => IpAddr::from(*attribute(addresses, v6)?.first_chunk::<16>()?),
        };
        Some(SocketAddr::new(address, u16::from_be_bytes(*attribute(ports, port)?.first_chunk()?)))
    };
    Some(Tuple {
        source: endpoint(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT)?,
        destination: endpoint(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT)?,
    })
}
