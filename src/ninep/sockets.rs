//! TCP connection setup, and the socket options that both ends use.

use rustix::net::sockopt;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The TCP keepalive idle time, probe count and probe interval. A dead peer is detected within a minute, which frees
/// its connection slot.
const KEEPALIVE: (Duration, u32, Duration) = (Duration::from_secs(30), 3, Duration::from_secs(10));

/// TCP_USER_TIMEOUT. Keepalive probes are not sent while data is unacknowledged, so this bounds that case.
#[cfg(target_os = "linux")]
const USER_TIMEOUT_MS: u32 = 60_000;

/// The connect timeout for each address of a host but the last. A link that is down drops packets silently.
const PER_ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects to the first address of `host` that accepts. The last address is limited only by the caller's timeout. If
/// all fail, returns the last error.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut addresses = tokio::net::lookup_host((host, port)).await?.peekable();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    while let Some(address) = addresses.next() {
        let connecting = TcpStream::connect(address);
        let connected = match addresses.peek() {
            Some(_) => {
                timeout(PER_ADDRESS_TIMEOUT, connecting).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            }
            None => connecting.await,
        };
        match connected {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Enables keepalive and disables Nagle's algorithm, which would only add delay because writes are already batched.
pub fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (idle, probes, interval) = KEEPALIVE;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, idle)?;
    sockopt::set_tcp_keepcnt(stream, probes)?;
    sockopt::set_tcp_keepintvl(stream, interval)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT_MS)?;
    Ok(())
}
