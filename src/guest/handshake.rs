//! How two ends find each other over a channel that knows no connections: a virtio-serial port, on which the bytes of an earlier
//! conversation may still lie, in both directions, and on which neither hears for sure that the other one has begun anew.
//!
//! ```text
//!   guest                                   host
//!     │ ◀──────────────── so many zeros that they end any message   (only if there was a conversation before)
//!     │ ◀───────────────────── "\nanybody?\n" │  lost with what lay there, if the guest was in a conversation; then it comes by itself
//!     │ "\nblixard guest 1\n" ─────────────▶ │  until this line comes, nothing counts; the number is the version of what follows
//!     │ ◀──────────────── "\nhello MARKER\n" │  until this line comes, nothing counts
//!     │ "\nhello MARKER\n" ────────────────▶ │  until this very line comes, nothing counts
//!     │ ◀─────────────── 9P ───────────────▶ │
//! ```

use super::MSIZE;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};

/// What the guest says whenever it is ready for a conversation, before its version.
const BANNER: &str = "blixard guest";
/// The version of the tree and of the lines in it: another one is needed when a host and a guest would misunderstand each other.
const VERSION: &str = "1";
/// What the host asks of one that has said so to somebody else.
const PROBE: &str = "anybody?";
/// What both say to begin one.
const HELLO: &str = "hello ";
/// The end of a line that is looked at, in bytes: longer ones are none of ours.
const LINE_BYTES_MAX: usize = 128;
/// What is passed over at most before the other end is given up, in bytes: far more than channels hold.
const SKIPPED_BYTES_MAX: usize = 16 << 20;
/// How long a guest that has invited may take to greet back. One that has begun anew in between has lost the greeting, and never does.
const ECHO_TIMEOUT: Duration = Duration::from_secs(45);

/// The host's side. `resumes`: there may have been a conversation before. The caller says how long a guest may take to come.
///
/// # Errors
/// The channel has ended, nothing on it makes sense, or the guest falls silent half-way.
pub async fn connect<S: AsyncRead + AsyncWrite + Unpin>(stream: S, resumes: bool) -> io::Result<BufReader<S>> {
    let mut nonce = [0_u8; 16];
    rustix::rand::getrandom(&mut nonce, rustix::rand::GetRandomFlags::empty())?;
    let nonce: String = nonce.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut stream = BufReader::new(stream);
    if resumes {
        stream.write_all(&vec![0; MSIZE as usize]).await?;
    }
    stream.write_all(format!("\n{PROBE}\n").as_bytes()).await?;
    let banner = skip_to_line(&mut stream, |line| line.starts_with(BANNER)).await?;
    let version = banner.trim_start_matches(BANNER).trim_start();
    if version != VERSION {
        let message = format!(
            "the agent in its image has version '{version}', and this blixard knows {VERSION}: make the image anew"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }
    let hello = format!("{HELLO}{nonce}");
    stream.write_all(format!("\n{hello}\n").as_bytes()).await?;
    let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "its agent was there, and does not greet back");
    tokio::time::timeout(ECHO_TIMEOUT, skip_to_line(&mut stream, |line| line == hello)).await.map_err(timed_out)??;
    Ok(stream)
}

/// The guest's side: resolves when a host has greeted.
///
/// # Errors
/// The channel has ended.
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

/// Passes over everything up to such a line.
async fn skip_to_line(stream: &mut (impl AsyncBufRead + Unpin), wanted: impl Fn(&str) -> bool) -> io::Result<String> {
    let (mut line, mut skipped) = (Vec::new(), 0_usize);
    while skipped < SKIPPED_BYTES_MAX {
        let buffered = stream.fill_buf().await?;
        if buffered.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let end = buffered.iter().position(|byte| *byte == b'\n');
        let part = buffered.get(..end.unwrap_or(buffered.len())).unwrap_or_default();
        // One byte more than a line may have says that it is none.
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
    Err(io::Error::new(io::ErrorKind::InvalidData, "nothing that comes from the other end makes sense"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, duplex};

    #[tokio::test]
    async fn the_handshake_skips_stale_bytes() {
        let (mut host, mut guest) = duplex(1 << 20);
        // Half a message each way, and an old greeting.
        host.write_all(b"\x20\0\0\0half\nhello 0123\n").await.unwrap();
        guest.write_all(b"old\nblixard guest 1\nhello 99\n").await.unwrap();
        let handshake = async {
            // As a session that was in the middle of a message, and finds zeros in the place of the next one.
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
            // What it has said at first was heard by a host that is gone.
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
        assert!(message.contains("version '7', and this blixard knows 1"), "{message}");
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
