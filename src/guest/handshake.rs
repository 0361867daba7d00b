//! The handshake that synchronizes host and guest on a connectionless channel.
//!
//! A virtio-serial port may still hold bytes of an earlier connection in both directions, and neither side reliably
//! learns that the other has restarted.
//!
//! ```text
//! guest                             host
//!   │ ◀──────────────────────── zeros │  on reconnect only: enough to end any partial message
//!   │ ◀────────────── "\nanybody?\n" ─│  probe; a guest that was connected loses it with the
//!   │                                 │  stale bytes, and then sends its banner unprompted
//!   │─ "\nblixard guest 1\n" ───────▶ │  banner with the protocol version; earlier input is skipped
//!   │ ◀─────────── "\nhello NONCE\n" ─│  earlier input is skipped
//!   │─ "\nhello NONCE\n" ───────────▶ │  input is skipped until this exact line
//!   │ ◀───────────── 9P ────────────▶ │
//! ```

use super::MSIZE;
use blixard_text::hex;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

/// The guest sends this, followed by its version, whenever it is ready for a connection.
const BANNER: &str = "blixard guest";
/// The version of the guest's tree and line formats. Change it when an old peer would misinterpret them.
const VERSION: &str = "1";
/// Asks the guest to resend a banner that an earlier host consumed.
const PROBE: &str = "anybody?";
/// The prefix of the line that the host sends and the guest echoes.
const HELLO: &str = "hello ";
/// Longer lines cannot be part of the handshake and are skipped.
const LINE_BYTES_MAX: usize = 128;
/// The handshake fails after skipping this much input, which is far more than a channel buffers.
const SKIPPED_BYTES_MAX: usize = 16 << 20;
/// How long a guest may take to echo the hello after its banner. A guest that restarted in between has lost the hello
/// and never replies.
const ECHO_TIMEOUT: Duration = Duration::from_secs(45);

/// Performs the host's side of the handshake. Set `resumes` if the channel may have carried an earlier connection. The
/// caller sets the deadline for the guest's banner.
///
/// # Errors
/// The channel closed, the peer sent only garbage or another version, or the guest stopped responding halfway.
pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(stream: S, resumes: bool) -> io::Result<BufReader<S>> {
    let nonce = random_hex::<16>()?;
    let mut stream = BufReader::new(stream);
    if resumes {
        stream.write_all(&vec![0; MSIZE as usize]).await?;
    }
    stream.write_all(format!("\n{PROBE}\n").as_bytes()).await?;
    let banner = skip_to_line(&mut stream, |line| line.starts_with(BANNER)).await?;
    let version = banner.trim_start_matches(BANNER).trim_start();
    if version != VERSION {
        let message = format!(
            "the guest agent in the image has version '{version}', but this blixard supports {VERSION}: rebuild the \
             image"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let hello = format!("{HELLO}{nonce}");
    stream.write_all(format!("\n{hello}\n").as_bytes()).await?;
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the guest agent did not complete the handshake");
    tokio::time::timeout(ECHO_TIMEOUT, skip_to_line(&mut stream, |line| line == hello)).await.map_err(timed_out)??;
    Ok(stream)
}

pub(crate) fn random_hex<const BYTES: usize>() -> io::Result<String> {
    blixard_util::random::bytes::<BYTES>().map(hex)
}

/// Performs the guest's side of the handshake. Resolves when a host has sent its hello.
pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(stream: S) -> io::Result<BufReader<S>> {
    let mut stream = BufReader::new(stream);
    loop {
        stream.write_all(format!("\n{BANNER} {VERSION}\n").as_bytes()).await?;
        let received = skip_to_line(&mut stream, |line| line.starts_with(HELLO) || line == PROBE).await?;
        if received != PROBE {
            stream.write_all(format!("\n{received}\n").as_bytes()).await?;
            return Ok(stream);
        }
    }
}

/// Skips input up to the first line that satisfies `wanted`, and returns that line.
async fn skip_to_line(stream: &mut (impl AsyncBufRead + Unpin), wanted: impl Fn(&str) -> bool) -> io::Result<String> {
    let (mut line, mut skipped) = (Vec::new(), 0_usize);
    while skipped < SKIPPED_BYTES_MAX {
        let buffered = stream.fill_buf().await?;
        if buffered.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let end = buffered.iter().position(|byte| *byte == b'\n');
        let part = buffered.get(..end.unwrap_or(buffered.len())).unwrap_or_default();
        // Keep one byte beyond the limit, to recognize an overlong line.
        let capacity = (LINE_BYTES_MAX + 1).saturating_sub(line.len());
        line.extend(part.iter().take(capacity));
        let consumed = part.len() + usize::from(end.is_some());
        stream.consume(consumed);
        skipped += consumed;
        if end.is_some() {
            if let Some(line) =
                std::str::from_utf8(&line).ok().filter(|line| line.len() <= LINE_BYTES_MAX && wanted(line))
            {
                return Ok(line.to_owned());
            }
            line.clear();
        }
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "the peer sent no valid handshake"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, duplex};

    #[tokio::test]
    async fn the_handshake_skips_stale_bytes() {
        let (mut host, mut guest) = duplex(1 << 20);
        // Half a message in each direction, and a stale handshake.
        host.write_all(b"\x20\0\0\0half\nhello 0123\n").await.unwrap();
        guest.write_all(b"old\nblixard guest 1\nhello 99\n").await.unwrap();
        let handshake = async {
            // Act as a 9P session that was in the middle of a message and reads zeros in place of the next one.
            let mut rest = vec![0; MSIZE as usize + 10];
            guest.read_exact(&mut rest).await.unwrap();
            let mut stream = accept(guest).await.unwrap();
            stream.write_all(b"9P").await.unwrap();
            stream
        };
        let (host, _guest) = tokio::join!(connect(host, true), handshake);
        let mut received = [0; 2];
        host.unwrap().read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"9P");
    }

    #[tokio::test]
    async fn a_probe_recovers_a_lost_banner() {
        let (host, mut guest) = duplex(1 << 20);
        let guest_side = async {
            // An earlier host consumed the guest's first banner.
            let mut received = String::new();
            let probe = format!("\n{PROBE}\n");
            let mut buffer = vec![0; MSIZE as usize + probe.len()];
            guest.read_exact(&mut buffer).await.unwrap();
            received.push_str(&String::from_utf8_lossy(&buffer[MSIZE as usize..]));
            assert_eq!(received, probe);
            accept(guest).await.unwrap()
        };
        let (host, _guest) = tokio::join!(connect(host, true), guest_side);
        host.unwrap();
    }

    #[tokio::test]
    async fn a_version_mismatch_is_reported() {
        let (host, mut guest) = duplex(1 << 16);
        guest.write_all(b"\nblixard guest 7\n").await.unwrap();
        let message = connect(host, false).await.map(drop).unwrap_err().to_string();
        assert!(message.contains("version '7', but this blixard supports 1"), "{message}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lost_hello_times_out() {
        let (host, mut guest) = duplex(1 << 16);
        guest.write_all(b"\nblixard guest 1\n\nblixard guest 1\n").await.unwrap();
        assert_eq!(connect(host, false).await.map(drop).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn endless_garbage_fails_the_handshake() {
        let (host, mut guest) = duplex(1 << 16);
        let garbage = async {
            let chunk = vec![b'x'; 1 << 16];
            while guest.write_all(&chunk).await.is_ok() {}
        };
        let (handshake, ()) = tokio::join!(async { connect(host, false).await.map(drop) }, garbage);
        assert_eq!(handshake.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
