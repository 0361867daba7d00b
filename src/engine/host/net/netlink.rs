//! Raw netlink (netlink(7)), for the parts that the rtnetlink crate does not cover.

use rustix::io::Errno;
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType, bind, recv, socket_with};
use rustix::net::{SendFlags, send};
use std::io;
use std::os::fd::OwnedFd;
use tokio::io::unix::AsyncFd;

/// The size of `struct nlmsghdr`.
pub(super) const HEADER_BYTES: usize = 16;
/// The kernel sends no larger datagrams.
pub(super) const DATAGRAM_BYTES: usize = 32 << 10;
/// Room for the notifications about a ruleset with tens of thousands of guests.
const QUEUE_BYTES: usize = 16 << 20;
/// The bits of an attribute's type that are not flags.
const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff;

const NLMSG_ERROR: u16 = 2;
pub(super) const NLM_F_REQUEST: u16 = 0x001;
/// The size of `struct nfgenmsg`, with which netfilter's messages begin.
pub(super) const NFGENMSG_BYTES: usize = 4;

/// One message of a datagram.
pub(super) struct Message<'a> {
    pub(super) kind: u16,
    /// In a notification, the port id of the socket that made the change.
    pub(super) sender: u32,
    pub(super) payload: &'a [u8],
}

impl Message<'_> {
    pub(super) fn error(&self) -> Option<io::Error> {
        let code = field(self.payload, 0).map_or(0, i32::from_ne_bytes);
        (self.kind == NLMSG_ERROR).then(|| io::Error::from_raw_os_error(code.saturating_neg()))
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

/// Splits a datagram into its messages.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(field(bytes, 0)?) as usize;
        let (kind, sender) = (u16::from_ne_bytes(field(bytes, 4)?), u32::from_ne_bytes(field(bytes, 12)?));
        let payload = bytes.get(HEADER_BYTES..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, sender, payload })
    })
}

/// The value of the first attribute of this type.
pub(super) fn attribute(mut bytes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(field(bytes, 0)?));
        let value = bytes.get(4..length)?;
        if u16::from_ne_bytes(field(bytes, 2)?) & ATTRIBUTE_TYPE_MASK == kind {
            return Some(value);
        }
        bytes = bytes.get(length.next_multiple_of(4)..)?;
    }
}

/// Opens a socket. No protocol means NETLINK_ROUTE.
pub(super) fn socket(protocol: Option<Protocol>) -> io::Result<OwnedFd> {
    Ok(socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?)
}

pub(super) fn request(socket: &OwnedFd, kind: u16, flags: u16, payload: &[u8]) -> io::Result<()> {
    let length = u32::try_from(HEADER_BYTES + payload.len()).map_err(io::Error::other)?;
    let message = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &flags.to_ne_bytes(), &[0; 8], payload].concat();
    send(socket, &message, SendFlags::empty())?;
    Ok(())
}

/// A subscription to multicast groups.
#[derive(Debug)]
pub(crate) struct Subscription(AsyncFd<OwnedFd>);

impl Subscription {
    /// Subscribes to groups with numbers from 1 to 32.
    pub(crate) fn open(protocol: Option<Protocol>, groups: &[u32]) -> io::Result<Subscription> {
        let socket = socket(protocol)?;
        // A container may refuse this. The default size only overflows sooner.
        let _ = set_socket_recv_buffer_size_force(&socket, QUEUE_BYTES);
        bind(&socket, &SocketAddrNetlink::new(0, groups.iter().map(|group| 1 << (group - 1)).sum()))?;
        #[expect(deprecated, reason = "deprecated for borrowed descriptors; this one is owned")]
        let socket = AsyncFd::new(socket)?;
        Ok(Subscription(socket))
    }

    pub(crate) fn socket(&self) -> &OwnedFd {
        self.0.get_ref()
    }

    /// Waits for notifications. The caller must then drain them.
    pub(crate) async fn readable(&self) {
        match self.0.readable().await {
            Ok(mut ready) => ready.clear_ready(),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Visits all queued notifications. Returns false if some were lost.
    pub(super) fn drain(&self, mut visit: impl FnMut(Message<'_>)) -> bool {
        let (mut buffer, mut complete) = (vec![0; DATAGRAM_BYTES], true);
        loop {
            match recv(self.0.get_ref(), buffer.as_mut_slice(), RecvFlags::DONTWAIT) {
                Ok((length, _)) => messages(buffer.get(..length).unwrap_or_default()).for_each(&mut visit),
                Err(Errno::NOBUFS) => complete = false,
                Err(errno) => return complete && errno == Errno::AGAIN,
            }
        }
    }
}
