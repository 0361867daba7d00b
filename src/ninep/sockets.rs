//! How TCP connections are made, and what they are told from their beginning, on both ends.

use rustix::net::sockopt;
use std::io;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// After how long without a sign of life the other end is asked for one, how often it is asked, and in what intervals: a machine that has gone
/// without a word is missed within a minute, and takes nobody's place for longer.
const KEEPALIVE: (Duration, u32, Duration) = (Duration::from_secs(30), 3, Duration::from_secs(10));

/// While something that was sent is not acknowledged nobody is asked for a sign of life: after so long the connection is over, in milliseconds.
const USER_TIMEOUT_MS: u32 = 60_000;

/// How long one address of a host may take to answer when it has others: a line that is down swallows what is sent to it.
const PER_ADDRESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects to the first address of a host that answers. The last one has all the time that the caller has.
///
/// # Errors
/// None does: what the last one said.
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut addresses = tokio::net::lookup_host((host, port)).await?.peekable();
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "its name has no address");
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

/// What is sent goes at once: it was gathered before, and there is nothing for Nagle's algorithm to wait for. And the other end is asked whether
/// it is still there.
///
/// # Errors
/// The kernel does not do that.
pub fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (idle, probes, interval) = KEEPALIVE;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, idle)?;
    sockopt::set_tcp_keepcnt(stream, probes)?;
    sockopt::set_tcp_keepintvl(stream, interval)?;
    sockopt::set_tcp_user_timeout(stream, USER_TIMEOUT_MS)?;
    Ok(())
}
