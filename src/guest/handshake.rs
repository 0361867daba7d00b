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
const INVITATION: &str = "blixard guest";
/// The version of the tree and of the lines in it: another one is needed when a host and a guest would misunderstand each other.
const VERSION: &str = "1";
/// What the host asks of one that has said so to somebody else.
const QUESTION: &str = "anybody?";
/// What both say to begin one.
const HELLO: &str = "hello ";
/// The end of a line that is looked at, in bytes: longer ones are none of ours.
const LINE_BYTES_MAX: usize = 128;
/// What is passed over at most before the other end is given up, in bytes: far more than channels hold.
const PASSED_BYTES_MAX: usize = 16 << 20;
/// How long a guest that has invited may take to greet back. One that has begun anew in between has lost the greeting, and never does.
const ECHO_WITHIN: Duration = Duration::from_secs(45);

/// The host's side. `resumes`: there may have been a conversation before. The caller says how long a guest may take to come.
///
/// # Errors
/// The channel has ended, nothing on it makes sense, or the guest falls silent half-way.
pub async fn greet<S: AsyncRead + AsyncWrite + Unpin>(stream: S, resumes: bool) -> io::Result<BufReader<S>> {
    let mut marker = [0_u8; 16];
    rustix::rand::getrandom(&mut marker, rustix::rand::GetRandomFlags::empty())?;
    let marker: String = marker.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut stream = BufReader::new(stream);
    if resumes {
        stream.write_all(&vec![0; MSIZE as usize]).await?;
    }
    stream.write_all(format!("\n{QUESTION}\n").as_bytes()).await?;
    let invitation = until(&mut stream, |line| line.starts_with(INVITATION)).await?;
    let version = invitation.trim_start_matches(INVITATION).trim_start();
    if version != VERSION {
        let why = format!(
            "the agent in its image has version '{version}', and this blixard knows {VERSION}: make the image anew"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    let hello = format!("{HELLO}{marker}");
    stream.write_all(format!("\n{hello}\n").as_bytes()).await?;
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, "its agent was there, and does not greet back");
    tokio::time::timeout(ECHO_WITHIN, until(&mut stream, |line| line == hello)).await.map_err(late)??;
    Ok(stream)
}

/// The guest's side: resolves when a host has greeted.
///
/// # Errors
/// The channel has ended.
pub async fn be_greeted<S: AsyncRead + AsyncWrite + Unpin>(stream: S) -> io::Result<BufReader<S>> {
    let mut stream = BufReader::new(stream);
    loop {
        stream.write_all(format!("\n{INVITATION} {VERSION}\n").as_bytes()).await?;
        let said = until(&mut stream, |line| line.starts_with(HELLO) || line == QUESTION).await?;
        if said != QUESTION {
            stream.write_all(format!("\n{said}\n").as_bytes()).await?;
            return Ok(stream);
        }
    }
}

/// Passes over everything up to such a line.
async fn until(stream: &mut (impl AsyncBufRead + Unpin), wanted: impl Fn(&str) -> bool) -> io::Result<String> {
    let (mut line, mut passed) = (Vec::new(), 0_usize);
    while passed < PASSED_BYTES_MAX {
        let found = stream.fill_buf().await?;
        if found.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let end = found.iter().position(|byte| *byte == b'\n');
        let part = found.get(..end.unwrap_or(found.len())).unwrap_or_default();
        // One byte more than a line may have says that it is none.
        let room = (LINE_BYTES_MAX + 1).saturating_sub(line.len());
        line.extend(part.iter().take(room));
        let taken = part.len() + usize::from(end.is_some());
        stream.consume(taken);
        passed += taken;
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
    async fn both_begin_at_the_same_place_whatever_lies_on_the_channel() {
        let (mut host, mut guest) = duplex(1 << 20);
        // Half a message each way, and an old greeting.
        host.write_all(b"\x20\0\0\0half\nhello 0123\n").await.unwrap();
        guest.write_all(b"old\nblixard guest 1\nhello 99\n").await.unwrap();
        let greeted = async {
            // As a session that was in the middle of a message, and finds zeros in the place of the next one.
            let mut rest = vec![0; MSIZE as usize + 10];
            guest.read_exact(&mut rest).await.unwrap();
            let mut stream = be_greeted(guest).await.unwrap();
            stream.write_all(b"9P").await.unwrap();
            stream
        };
        let (host, _guest) = tokio::join!(greet(host, true), greeted);
        let mut said = [0; 2];
        host.unwrap().read_exact(&mut said).await.unwrap();
        assert_eq!(&said, b"9P");
    }

    #[tokio::test]
    async fn one_that_has_invited_somebody_else_does_so_again() {
        let (host, mut guest) = duplex(1 << 20);
        let invited = async {
            // What it has said at first was heard by a host that is gone.
            let mut said = String::new();
            let question = format!("\n{QUESTION}\n");
            let mut heard = vec![0; MSIZE as usize + question.len()];
            guest.read_exact(&mut heard).await.unwrap();
            said.push_str(&String::from_utf8_lossy(&heard[MSIZE as usize..]));
            assert_eq!(said, question);
            be_greeted(guest).await.unwrap()
        };
        let (host, _guest) = tokio::join!(greet(host, true), invited);
        host.unwrap();
    }

    #[tokio::test]
    async fn one_of_another_version_is_told_apart() {
        let (host, mut guest) = duplex(1 << 16);
        guest.write_all(b"\nblixard guest 7\n").await.unwrap();
        let why = greet(host, false).await.map(drop).unwrap_err().to_string();
        assert!(why.contains("version '7', and this blixard knows 1"), "{why}");
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_has_lost_the_greeting_is_not_waited_for() {
        let (host, mut guest) = duplex(1 << 16);
        guest.write_all(b"\nblixard guest 1\n\nblixard guest 1\n").await.unwrap();
        assert_eq!(greet(host, false).await.map(drop).unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn who_only_talks_is_given_up() {
        let (host, mut guest) = duplex(1 << 16);
        let babble = async {
            let piece = vec![b'x'; 1 << 16];
            while guest.write_all(&piece).await.is_ok() {}
        };
        let (greeted, ()) = tokio::join!(async { greet(host, false).await.map(drop) }, babble);
        assert_eq!(greeted.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
