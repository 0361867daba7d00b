//! Deletes the conntrack entries that a change of published UDP ports has made stale.
//!
//! NAT rules apply only to the first packet of a flow, and a UDP flow lasts as long as its sender keeps sending.
//! Without this, a steady sender would never notice that a port was published, withdrawn or moved.

use super::netlink::{self, DATAGRAM_BYTES, HEADER_BYTES, attribute};
use rustix::net::netlink::NETFILTER;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, recv, send};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

// From linux/netlink.h and linux/netfilter/nfnetlink_conntrack.h.
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
const NLM_F_REQUEST: u16 = 0x001;
const NLM_F_DUMP: u16 = 0x300;
const CT_GET: u16 = 0x101;
const CT_DELETE: u16 = 0x102;
const NFGENMSG_BYTES: usize = 4;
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
const IPPROTO_UDP: u8 = 17;

/// Published UDP ports, as pairs of a host port and its target in a guest.
pub(super) type UdpForwards = BTreeSet<(u16, SocketAddr)>;

/// One direction of a UDP flow.
struct Tuple {
    source: SocketAddr,
    destination: SocketAddr,
}

/// Deletes the UDP flows that depend on the difference between `old` and `new`. Blocks.
pub(super) fn delete_stale(old: &UdpForwards, new: &UdpForwards) -> io::Result<()> {
    let added: BTreeSet<u16> = new.difference(old).map(|(port, _)| *port).collect();
    let is_stale = |entry: &[u8]| {
        let (original, reply) = (tuple(entry, CTA_TUPLE_ORIG)?, tuple(entry, CTA_TUPLE_REPLY)?);
        let forward = (original.destination.port(), reply.source);
        Some(if reply.source == original.destination {
            // Deleting an entry without NAT is harmless: the next packet recreates it.
            reply.destination == original.source && added.contains(&forward.0)
        } else {
            old.contains(&forward) && !new.contains(&forward)
        })
    };
    let socket = netlink::socket(Some(NETFILTER))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(RECEIVE_TIMEOUT))?;
    let stale = dump(&socket, |entry| is_stale(entry) == Some(true))?;
    // An entry as it was dumped identifies itself. The only expected error, that it has expired, is not read.
    stale.iter().try_for_each(|entry| request(&socket, CT_DELETE, NLM_F_REQUEST, entry))
}

fn request(socket: &OwnedFd, kind: u16, flags: u16, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(HEADER_BYTES + payload.len()).map_err(io::Error::other)?;
    let message = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], payload].concat();
    send(socket, &message, SendFlags::empty())?;
    Ok(())
}

/// The selected entries of the conntrack table.
fn dump(socket: &OwnedFd, select: impl Fn(&[u8]) -> bool) -> io::Result<Vec<Vec<u8>>> {
    request(socket, CT_GET, NLM_F_REQUEST | NLM_F_DUMP, &[0; NFGENMSG_BYTES])?;
    let (mut buffer, mut entries) = (vec![0; DATAGRAM_BYTES], Vec::new());
    loop {
        let (length, _) = recv(socket, buffer.as_mut_slice(), RecvFlags::empty())?;
        for message in netlink::messages(buffer.get(..length).unwrap_or_default()) {
            match message.kind {
                NLMSG_DONE => return Ok(entries),
                NLMSG_ERROR => {
                    let code = message.payload.first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
                    return Err(io::Error::from_raw_os_error(code.saturating_neg()));
                }
                _ if select(message.payload) => entries.push(message.payload.to_vec()),
                _ => {}
            }
        }
    }
}

/// One direction of an entry, or None if the entry is not UDP.
fn tuple(entry: &[u8], direction: u16) -> Option<Tuple> {
    let tuple = attribute(entry.get(NFGENMSG_BYTES..)?, direction)?;
    let (addresses, ports) = (attribute(tuple, CTA_TUPLE_IP)?, attribute(tuple, CTA_TUPLE_PROTO)?);
    if attribute(ports, CTA_PROTO_NUM)? != [IPPROTO_UDP] {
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
