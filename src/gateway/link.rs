//! Calls between the daemon and the gateway, in both directions.
//!
//! A call is a socket pair of its own, of which the caller passes one end over the link. Calls therefore need no tags,
//! none holds up another, and one that is dropped is cancelled. Messages are MessagePack with named fields, because the
//! two sides may be of different releases.

use blixard_util::msgpack;
use rustix::cmsg_space;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use socket2::{Domain, SockAddr, Socket, Type};
use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// The call's own socket, and those of the largest order.
const DESCRIPTORS_MAX: usize = 4;
const MESSAGE_BYTES_MAX: u32 = 1 << 20;
/// Longer than the daemon's wait for a secret that is being written.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The stream only supplies the readiness of a SEQPACKET socket, for which tokio has no type.
pub struct Link(UnixStream);

impl Link {
    /// Returns one end, and the descriptor of the other.
    pub fn pair() -> io::Result<(Link, OwnedFd)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (near, far) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Link::new(near)?, far))
    }

    pub fn new(socket: OwnedFd) -> io::Result<Link> {
        UnixStream::from_std(socket.into()).map(Link)
    }

    /// Creates the socket on which a gateway waits for the next daemon.
    pub fn listen(path: &Path) -> io::Result<OwnedFd> {
        let socket = Socket::new(Domain::UNIX, Type::SEQPACKET.nonblocking(), None)?;
        socket.bind(&SockAddr::unix(path)?)?;
        socket.listen(1)?;
        Ok(socket.into())
    }

    pub fn connect(path: &Path) -> io::Result<Link> {
        let socket = Socket::new(Domain::UNIX, Type::SEQPACKET.nonblocking(), None)?;
        socket.connect(&SockAddr::unix(path)?)?;
        Link::new(socket.into())
    }

    /// Fails also if the other side answers with an error.
    pub async fn call<T: DeserializeOwned>(&self, request: &impl Serialize, with: &[BorrowedFd<'_>]) -> io::Result<T> {
        timeout(CALL_TIMEOUT, async { self.begin(request, with).await?.answer().await }).await?
    }

    /// Sends a request. The caller sets the deadline.
    pub async fn begin(&self, request: &impl Serialize, with: &[BorrowedFd<'_>]) -> io::Result<Call> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (near, far) = socketpair(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        let descriptors = [&[far.as_fd()], with].concat();
        self.0.async_io(Interest::WRITABLE, || send_descriptors(&self.0, &descriptors)).await?;
        drop(far);
        let mut call = Call(UnixStream::from_std(near.into())?);
        call.send(request).await?;
        Ok(call)
    }

    /// The next call and its descriptors. Fails once the other side is gone. Cancel safe.
    pub async fn accept(&self) -> io::Result<(Call, Vec<OwnedFd>)> {
        loop {
            let mut descriptors =
                self.0.async_io(Interest::READABLE, || receive_descriptors(&self.0)).await?.into_iter();
            // Without a free descriptor, the kernel closes the call.
            if let Some(socket) = descriptors.next() {
                rustix::io::ioctl_fionbio(&socket, true)?;
                return Ok((Call(UnixStream::from_std(socket.into())?), descriptors.collect()));
            }
        }
    }
}

/// One end of a call.
pub struct Call(pub UnixStream);

impl Call {
    pub async fn request<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        timeout(CALL_TIMEOUT, self.receive()).await?
    }

    pub async fn reply<T: Serialize>(&mut self, answer: Result<T, impl ToString>) -> io::Result<()> {
        timeout(CALL_TIMEOUT, self.send(&answer.map_err(|error| error.to_string()))).await?
    }

    pub async fn answer<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        self.receive::<Result<T, String>>().await?.map_err(io::Error::other)
    }

    /// Sends descriptors after a reply.
    pub async fn pass(&self, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
        timeout(CALL_TIMEOUT, self.0.async_io(Interest::WRITABLE, || send_descriptors(&self.0, descriptors))).await?
    }

    /// Receives the descriptors of [`Call::pass`].
    pub async fn take(&self) -> io::Result<Vec<OwnedFd>> {
        timeout(CALL_TIMEOUT, self.0.async_io(Interest::READABLE, || receive_descriptors(&self.0))).await?
    }

    /// Resolves when the other side hangs up. Only for a call in which it has no more to say.
    pub async fn ended(&self) {
        let is_silent = || self.0.try_read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        while self.0.readable().await.is_ok() && is_silent() {}
    }

    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let body = encode(message)?;
        let length = u32::try_from(body.len()).map_err(io::Error::other)?;
        self.0.write_all(&[&length.to_be_bytes()[..], &body].concat()).await
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let length = self.0.read_u32().await?;
        if length > MESSAGE_BYTES_MAX {
            return Err(io::Error::other("the message is too long"));
        }
        let mut body = vec![0; length as usize];
        self.0.read_exact(&mut body).await?;
        Ok(msgpack::take_from_bytes(&body).map_err(io::Error::other)?.0)
    }
}

/// True if a call has failed because the other side is gone, and not because that has refused it.
pub(crate) fn is_cut(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut serializer = rmp_serde::Serializer::new(&mut bytes).with_struct_map().with_human_readable();
    message.serialize(&mut serializer).map_err(io::Error::other)?;
    Ok(bytes)
}

fn send_descriptors(link: &UnixStream, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(descriptors));
    // An empty packet would look like the end of the link.
    sendmsg(link, &[IoSlice::new(&[0])], &mut control, SendFlags::NOSIGNAL)?;
    Ok(())
}

fn receive_descriptors(link: &UnixStream) -> io::Result<Vec<OwnedFd>> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    if recvmsg(link, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
        return Err(io::Error::new(ErrorKind::UnexpectedEof, "its process has ended"));
    }
    match control.drain().next() {
        Some(RecvAncillaryMessage::ScmRights(descriptors)) => Ok(descriptors.collect()),
        _ => Ok(Vec::new()),
    }
}
