//! The two kinds of connection to a guest's server. Both fail when they are cut, because a response without a length
//! would otherwise pass for whole.

use super::protocol::SILENCE_TIMEOUT;
use crate::link::Call;
use crate::socket::{Socket, Stream};
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse, FusedFuture};
use rustix::net::{RecvFlags, recv};
use std::io::{self, ErrorKind, IoSlice};
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{Instant, Sleep, sleep};

const RELAY_CUT: &str = "a daemon on its way has ended, the VM has stopped or moved, or it was silent for too long";

/// A connection that passes through the daemon.
pub(super) fn relayed(socket: OwnedFd, call: Call) -> io::Result<Box<dyn Stream>> {
    let (input, output) = UnixStream::from_std(socket.into())?.into_split();
    Ok(Box::new(tokio::io::join(input.chain(Ending(call)), output)))
}

/// Reads as empty after a clean close, and else fails.
struct Ending(Call);

impl AsyncRead for Ending {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Ending(Call(socket)) = &*self;
        loop {
            ready!(socket.poll_read_ready(cx))?;
            match socket.try_io(Interest::READABLE, || Ok(recv(socket, &mut [0], RecvFlags::PEEK)?.0)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                Ok(1..) => return Poll::Ready(Ok(())),
                _ => return Poll::Ready(Err(io::Error::new(ErrorKind::ConnectionAborted, RELAY_CUT))),
            }
        }
    }
}

/// A TCP connection to a guest of this node, which needs no daemon. One task must do both its reads and its writes.
pub(super) struct Direct {
    socket: Socket,
    /// A guest that is killed or migrated closes nothing.
    guest_left: Fuse<BoxFuture<'static, ()>>,
    silence: Pin<Box<Sleep>>,
    last_data: Instant,
    /// A server that refuses an upload stops reading, and its answer is still to come. So this error waits.
    write_error: Option<ErrorKind>,
    is_input_over: bool,
}

impl Direct {
    pub(super) fn new(socket: OwnedFd, guest_left: impl Future<Output = ()> + Send + 'static) -> io::Result<Direct> {
        Ok(Direct {
            socket: Socket::new(TcpStream::from_std(socket.into())?)?,
            guest_left: guest_left.boxed().fuse(),
            silence: Box::pin(sleep(SILENCE_TIMEOUT)),
            last_data: Instant::now(),
            write_error: None,
            is_input_over: false,
        })
    }

    fn check_alive(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.guest_left.is_terminated() || self.guest_left.poll_unpin(cx).is_ready() {
            return Err(io::Error::new(ErrorKind::ConnectionAborted, "the VM has stopped or moved"));
        }
        // Moving the timer at each read would cost more.
        while self.silence.poll_unpin(cx).is_ready() {
            let deadline = self.last_data + SILENCE_TIMEOUT;
            if deadline <= Instant::now() {
                let message = format!("there was no data for {} seconds", SILENCE_TIMEOUT.as_secs());
                return Err(io::Error::new(ErrorKind::TimedOut, message));
            }
            self.silence.as_mut().reset(deadline);
        }
        Ok(())
    }
}

impl AsyncRead for Direct {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_alive(cx)?;
        let before = buffer.filled().len();
        let read = ready!(Pin::new(&mut self.socket).poll_read(cx, buffer));
        if read.is_ok() && buffer.filled().len() > before {
            self.last_data = Instant::now();
            return Poll::Ready(Ok(()));
        }
        self.is_input_over = true;
        let Some(write_error) = self.write_error else { return Poll::Ready(read) };
        // The write that waits can fail now.
        cx.waker().wake_by_ref();
        // The kernel reports a reset only once, and the write has got it.
        Poll::Ready(if write_error == ErrorKind::BrokenPipe { read } else { Err(write_error.into()) })
    }
}

impl AsyncWrite for Direct {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_alive(cx)?;
        if self.write_error.is_none() {
            match ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, data)) {
                Ok(count) => {
                    self.last_data = Instant::now();
                    return Poll::Ready(Ok(count));
                }
                Err(error) => self.write_error = Some(error.kind()),
            }
        }
        match self.write_error {
            Some(kind) if self.is_input_over => Poll::Ready(Err(kind.into())),
            _ => Poll::Pending,
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}
