//! Copies bytes between QEMU's sockets and the channels.
//!
//! Only a channel's failure is an error here. When QEMU closes a socket, its monitor reports the outcome.

use crate::HypervisorError;
use crate::migration::channel_error;
use futures::FutureExt;
use std::convert::Infallible;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::task::yield_now;

/// More than a Unix socket holds by default, so that one read empties it. A relay yields after each buffer, because
/// on a slow host it would otherwise delay the renewals of the lease.
const BUFFER_BYTES: usize = 256 << 10;

/// Returns when QEMU has closed the socket. Calls `on_data` before each write, so before any response to it.
pub(super) async fn from_qemu(
    mut socket: impl AsyncRead + Unpin,
    mut channel: impl AsyncWrite + Unpin,
    on_data: impl Fn(),
) -> Result<(), HypervisorError> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while let Ok(1..) = socket.read_buf(&mut buffer).await {
        on_data();
        channel.write_all(&buffer).await.map_err(channel_error)?;
        channel.flush().await.map_err(channel_error)?;
        buffer.clear();
        yield_now().await;
    }
    Ok(())
}

/// Runs until the channel fails or closes.
pub(super) async fn to_qemu(
    mut channel: impl AsyncRead + Unpin,
    mut socket: impl AsyncWrite + Unpin,
    on_data: impl Fn(),
) -> Result<Infallible, HypervisorError> {
    let (mut buffer, mut is_open) = (Vec::with_capacity(BUFFER_BYTES), true);
    while channel.read_buf(&mut buffer).await.map_err(channel_error)? > 0 {
        on_data();
        // Batch the 16 KiB records of TLS, because each write wakes QEMU. The outer read reports EOF or an error.
        while buffer.len() < BUFFER_BYTES && matches!(channel.read_buf(&mut buffer).now_or_never(), Some(Ok(1..))) {}
        is_open = is_open && socket.write_all(&buffer).await.is_ok();
        buffer.clear();
        yield_now().await;
    }
    Err(channel_error(io::ErrorKind::UnexpectedEof.into()))
}
