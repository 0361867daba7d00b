//! The host's side of the channel: commands in the guest. Whatever the guest answers is bounded, and nothing of it is believed beyond its own
//! commands' output and ends.

use super::exec_protocol::{Ask, Ended};
use super::session::{SessionSpec, WindowSize};
use super::{MSIZE, handshake};
use crate::ninep::client::{Client, ClientError, File, Follow};
use crate::ninep::linux::open;
use bytes::Bytes;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// How long a guest may take to answer what it knows: an emulated one on a busy host.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// How often a guest is asked whether it is still there.
const ASKED_EVERY: Duration = Duration::from_secs(60);
/// So many questions in a row a guest that works may leave unanswered: one whose processors and memory are all taken, on a busy host.
const UNANSWERED_MAX: u32 = 5;
/// The longest line that a guest says, in bytes.
const LINE_BYTES_MAX: u32 = 4_096;

/// A guest that answers.
pub struct Guest(Client);

impl std::fmt::Debug for Guest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Guest")
    }
}

/// A command in it.
pub struct Running {
    number: u64,
    ctl: File,
    input: File,
    out: File,
    err: File,
    wait: File,
}

/// Keeps an exec session in the guest. When it is dropped, the agent hangs up the session and forgets it.
pub struct SessionLease {
    _file: File,
}

impl Guest {
    /// Waits until the guest is there, however long that takes: the caller sets the deadline. `resumes`: somebody may have talked with it
    /// over this channel before.
    ///
    /// # Errors
    /// The channel has ended, or what is at its other end is no agent.
    pub async fn meet(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        resumes: bool,
    ) -> Result<Guest, ClientError> {
        let greeted = handshake::greet(stream, resumes).await;
        let stream = greeted.map_err(|error| ClientError::Closed(error.to_string()))?;
        Client::over(stream, MSIZE).await.map(Guest)
    }

    /// Resolves when the channel has ended.
    pub async fn ended(&self) {
        self.0.ended().await;
    }

    /// Resolves when the guest has answered nothing for some minutes, not even that it is there. To its machine one that hangs is one that works.
    pub async fn fell_silent(&self) {
        let mut unanswered = 0;
        while unanswered < UNANSWERED_MAX {
            tokio::time::sleep(ASKED_EVERY).await;
            let answered = tokio::time::timeout(ANSWER_WITHIN, self.0.stat("ctl", Follow::Last)).await;
            unanswered = if matches!(answered, Ok(Ok(_))) { 0 } else { unanswered + 1 };
        }
    }

    /// A verb of its `ctl`.
    ///
    /// # Errors
    /// It refuses, or does not answer.
    pub async fn tell(&self, verb: &str) -> Result<(), ClientError> {
        self.0.open("ctl", open::WRITE_ONLY).await?.write_within(Some(ANSWER_WITHIN), 0, verb.as_bytes()).await
    }

    /// Starts a command. It ends with this conversation at the latest.
    ///
    /// # Errors
    /// It refuses, or does not answer.
    pub async fn start(&self, ask: &Ask) -> Result<Running, ClientError> {
        let new = self.0.open("exec/new", open::READ_WRITE).await?;
        self.start_with(&new, &ask.print()).await
    }

    /// Starts an exec session.
    ///
    /// # Errors
    /// ENOENT if the agent is too old to have sessions; otherwise as [`Guest::start`].
    pub async fn start_session(&self, spec: &SessionSpec) -> Result<(Running, SessionLease), ClientError> {
        let file = self.0.open("exec/session", open::READ_WRITE).await?;
        Ok((self.start_with(&file, &spec.print()).await?, SessionLease { _file: file }))
    }

    async fn start_with(&self, new: &File, line: &str) -> Result<Running, ClientError> {
        new.write_within(Some(ANSWER_WITHIN), 0, line.as_bytes()).await?;
        let said = new.read_some(0, LINE_BYTES_MAX, Some(ANSWER_WITHIN)).await?;
        let number = std::str::from_utf8(&said).ok().and_then(|said| said.trim_end().parse().ok());
        let number = number.ok_or_else(|| ClientError::Protocol("a guest's command has no number".to_owned()))?;
        let open = async |name: &str, how: u32| self.0.open(&format!("exec/{number}/{name}"), how).await;
        Ok(Running {
            number,
            ctl: open("ctl", open::WRITE_ONLY).await?,
            input: open("in", open::WRITE_ONLY).await?,
            out: open("out", open::READ_ONLY).await?,
            err: open("err", open::READ_ONLY).await?,
            wait: open("wait", open::READ_ONLY).await?,
        })
    }
}

impl Running {
    /// Its number in its guest.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// A signal to all of it.
    ///
    /// # Errors
    /// The guest does not answer.
    pub async fn signal(&self, signal: u8) -> Result<(), ClientError> {
        self.tell(&format!("signal {signal}")).await
    }

    /// Changes the size of a session's terminal.
    ///
    /// # Errors
    /// It has no terminal, or the guest does not answer.
    pub async fn resize(&self, size: WindowSize) -> Result<(), ClientError> {
        self.tell(&format!("resize {size}")).await
    }

    /// Its input is complete.
    ///
    /// # Errors
    /// The guest does not answer.
    pub async fn end_input(&self) -> Result<(), ClientError> {
        self.tell("end").await
    }

    async fn tell(&self, verb: &str) -> Result<(), ClientError> {
        self.ctl.write_within(Some(ANSWER_WITHIN), 0, verb.as_bytes()).await
    }

    /// Gives it what belongs at this offset of its input, and waits until it has all of it, however long that takes.
    ///
    /// # Errors
    /// It reads no more (EPIPE), or the guest is gone.
    pub async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        let mut at = offset;
        for piece in bytes.chunks(self.input.write_max().max(1)) {
            self.input.write_within(None, at, piece).await?;
            at = at.saturating_add(piece.len() as u64);
        }
        Ok(())
    }

    /// What it prints from this offset on, when there is something. Nothing: that was all. What came before is not there any more.
    ///
    /// # Errors
    /// The guest is gone.
    pub async fn out(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.out.read(offset).await
    }

    /// The same of its standard error.
    ///
    /// # Errors
    /// The guest is gone.
    pub async fn err(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.err.read(offset).await
    }

    /// Waits for its end.
    ///
    /// # Errors
    /// The guest is gone, or what it says makes no sense.
    pub async fn wait(&self) -> Result<Ended, ClientError> {
        let said = self.wait.read_some(0, LINE_BYTES_MAX, None).await?;
        let ended = std::str::from_utf8(&said).ok().and_then(|said| Ended::parse(said.trim_end()));
        ended.ok_or_else(|| ClientError::Protocol("how a guest's command has ended makes no sense".to_owned()))
    }
}
