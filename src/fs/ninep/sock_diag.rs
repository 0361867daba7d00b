//! Finds the uid at the other end of a loopback connection with sock_diag(7), which can query one connection without
//! listing all.

use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use rustix::fd::OwnedFd;
use rustix::net::netlink::{SOCK_DIAG, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, recv, sendto, socket_with};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// A safety limit: the kernel normally responds during the send.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Buffer size for the response about one socket, with room to spare.
const RESPONSE_BYTES_MAX: usize = 4096;
/// INET_DIAG_NOCOOKIE: match any socket with these addresses.
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// The uid of the socket bound to `local` and connected to `remote`, if there is one. The remnant of a closed socket
/// has uid 0 and no inode, and has no owner.
pub(super) fn owner(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    let netlink = socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(SOCK_DIAG))?;
    set_socket_timeout(&netlink, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    sendto(&netlink, &encode_request(local, remote)?, SendFlags::empty(), &SocketAddrNetlink::new(0, 0))?;
    let response = receive(&netlink)?;
    match response.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(found)) => {
            let header = found.header;
            // A half-closed socket still has an inode, and may still read replies.
            Ok((header.inode != 0).then_some(header.uid))
        }
        NetlinkPayload::Error(error) => match error.to_io() {
            error if error.kind() == io::ErrorKind::NotFound => Ok(None),
            error => Err(error),
        },
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected sock_diag response from the kernel")),
    }
}

/// Encodes the request. An IPv6 socket may carry an IPv4 connection; the kernel finds both kinds by their IPv4
/// addresses.
fn encode_request(local: SocketAddr, remote: SocketAddr) -> io::Result<Vec<u8>> {
    let (source_address, destination_address) = (local.ip().to_canonical(), remote.ip().to_canonical());
    let family = match (source_address, destination_address) {
        (IpAddr::V4(_), IpAddr::V4(_)) => AF_INET,
        (IpAddr::V6(_), IpAddr::V6(_)) => AF_INET6,
        _ => return Err(io::Error::new(io::ErrorKind::InvalidInput, "the two addresses are of different families")),
    };
    let socket_id = SocketId {
        source_port: local.port(),
        destination_port: remote.port(),
        source_address,
        destination_address,
        interface_id: 0,
        cookie: NO_COOKIE,
    };
    let (extensions, states) = (ExtensionFlags::empty(), StateFlags::all());
    let request = InetRequest { family, protocol: IPPROTO_TCP, extensions, states, socket_id };
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    Ok(bytes)
}

fn receive(netlink: &OwnedFd) -> io::Result<NetlinkMessage<SockDiagMessage>> {
    let mut bytes = vec![0; RESPONSE_BYTES_MAX];
    let (length, _) = recv(netlink, &mut bytes[..], RecvFlags::empty())?;
    bytes.truncate(length);
    NetlinkMessage::deserialize(&bytes).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    fn own_uid() -> u32 {
        rustix::process::getuid().as_raw()
    }

    #[test]
    fn the_owner_of_a_connection_is_found() {
        // The last one is an IPv4 connection between IPv6 sockets.
        for (bound, target) in [("127.0.0.1:0", "127.0.0.1"), ("[::1]:0", "::1"), ("[::]:0", "::ffff:127.0.0.1")] {
            let Ok(listener) = TcpListener::bind(bound) else { continue };
            let target: IpAddr = target.parse().unwrap();
            let client = TcpStream::connect((target, listener.local_addr().unwrap().port())).unwrap();
            let (accepted, peer) = listener.accept().unwrap();
            assert_eq!(owner(peer, accepted.local_addr().unwrap()).unwrap(), Some(own_uid()), "{bound}");
            // From the other side it is the same connection.
            assert_eq!(owner(client.peer_addr().unwrap(), client.local_addr().unwrap()).unwrap(), Some(own_uid()));
        }
    }

    #[test]
    fn closed_and_nonexistent_sockets_have_no_owner() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (accepted, peer) = listener.accept().unwrap();
        let server = accepted.local_addr().unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(owner(peer, server).unwrap(), Some(own_uid()), "a half-closed socket still has an owner");
        drop(client);
        assert_eq!(owner(peer, server).unwrap(), None, "the client has closed it");
        assert_eq!(owner("127.0.0.1:1".parse().unwrap(), server).unwrap(), None);
        assert!(owner("[::1]:1".parse().unwrap(), server).is_err());
    }
}
