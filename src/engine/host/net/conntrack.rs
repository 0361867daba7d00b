//! The kernel's table of connections.

use super::netlink::{self, DATAGRAM_BYTES, NFGENMSG_BYTES, NLM_F_REQUEST, attribute, request};
use super::sysctl;
use rustix::net::netlink::NETFILTER;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, recv};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);
const IPV4_HEADER_BYTES: i128 = 20;
const IPV6_HEADER_BYTES: i128 = 40;
/// With the timestamp option.
const TCP_HEADER_BYTES: i128 = 32;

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
const CTA_TIMEOUT: u16 = 7;
const CTA_COUNTERS_ORIG: u16 = 9;
const CTA_COUNTERS_REPLY: u16 = 10;
const CTA_COUNTERS_PACKETS: u16 = 1;
const CTA_COUNTERS_BYTES: u16 = 2;
const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
const TCP_CONNTRACK_FIN_WAIT: u8 = 4;
const TCP_CONNTRACK_CLOSE_WAIT: u8 = 5;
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

/// A TCP connection. The kernel remembers a closed one for at least ten seconds, and one whose ends have vanished for
/// five days.
#[derive(Debug, Clone, Copy)]
pub struct Connection {
    pub client: SocketAddr,
    /// What the client has asked for. It differs from `server` for a published port and for the gateway.
    pub destination: SocketAddr,
    pub server: SocketAddr,
    pub state: ConnectionState,
    /// The time since its last packet, rounded down. Zero for a closed one.
    pub silence: Duration,
    /// A measure that grows with data, and not with acknowledgements or keepalives. None if the kernel did not count
    /// when the connection began.
    pub payload: Option<i128>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionState {
    Open,
    /// One end has finished sending, as some clients do after their request.
    HalfClosed,
    Closed,
}

/// The seconds for which the kernel keeps an entry after its last packet. It reports only how many are left.
struct Timeouts {
    established: u32,
    unacknowledged: u32,
    fin_wait: u32,
    close_wait: u32,
}

impl Timeouts {
    fn read() -> Timeouts {
        let seconds = |state: &str, default: u32| {
            let value = sysctl::read(&format!("netfilter/nf_conntrack_tcp_timeout_{state}"));
            value.and_then(|value| value.parse().ok()).unwrap_or(default)
        };
        Timeouts {
            established: seconds("established", 432_000),
            unacknowledged: seconds("unacknowledged", 300),
            fin_wait: seconds("fin_wait", 120),
            close_wait: seconds("close_wait", 60),
        }
    }

    fn silence(&self, state: u8, seconds_left: u32) -> Duration {
        let timeout = match state {
            // The kernel uses the shorter timeout while data is in flight.
            TCP_CONNTRACK_ESTABLISHED if seconds_left <= self.unacknowledged => {
                self.unacknowledged.min(self.established)
            }
            TCP_CONNTRACK_ESTABLISHED => self.established,
            TCP_CONNTRACK_FIN_WAIT => self.fin_wait,
            TCP_CONNTRACK_CLOSE_WAIT => self.close_wait,
            _ => 0,
        };
        // The kernel has rounded down.
        Duration::from_secs(timeout.saturating_sub(seconds_left).saturating_sub(1).into())
    }
}

/// Those that were established. Blocks.
pub fn tcp_connections() -> io::Result<Vec<Connection>> {
    let timeouts = Timeouts::read();
    dump(&netlink::socket(Some(NETFILTER))?, |entry| {
        let original = tuple(entry, IPPROTO_TCP, CTA_TUPLE_ORIG)?;
        let reply = tuple(entry, IPPROTO_TCP, CTA_TUPLE_REPLY)?;
        let attributes = entry.get(NFGENMSG_BYTES..)?;
        let tcp = attribute(attribute(attributes, CTA_PROTOINFO)?, CTA_PROTOINFO_TCP)?;
        let tcp_state = *attribute(tcp, CTA_PROTOINFO_TCP_STATE)?.first()?;
        let state = match tcp_state {
            ..TCP_CONNTRACK_ESTABLISHED => return None,
            TCP_CONNTRACK_ESTABLISHED => ConnectionState::Open,
            TCP_CONNTRACK_FIN_WAIT | TCP_CONNTRACK_CLOSE_WAIT => ConnectionState::HalfClosed,
            _ => ConnectionState::Closed,
        };
        let seconds_left = u32::from_be_bytes(*attribute(attributes, CTA_TIMEOUT)?.first_chunk()?);
        Some(Connection {
            client: original.source,
            destination: original.destination,
            server: reply.source,
            state,
            silence: timeouts.silence(tcp_state, seconds_left),
            payload: payload(attributes, original.source.is_ipv4()),
        })
    })
}

/// The bytes of an entry's packets in both directions, less their headers.
fn payload(attributes: &[u8], is_ipv4: bool) -> Option<i128> {
    let header_bytes = if is_ipv4 { IPV4_HEADER_BYTES } else { IPV6_HEADER_BYTES } + TCP_HEADER_BYTES;
    let mut total = 0;
    for direction in [CTA_COUNTERS_ORIG, CTA_COUNTERS_REPLY] {
        let counters = attribute(attributes, direction)?;
        let packets = u64::from_be_bytes(*attribute(counters, CTA_COUNTERS_PACKETS)?.first_chunk()?);
        let bytes = u64::from_be_bytes(*attribute(counters, CTA_COUNTERS_BYTES)?.first_chunk()?);
        total += i128::from(bytes) - i128::from(packets) * header_bytes;
    }
    Some(total)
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
