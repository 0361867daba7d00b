//! The host's side of the channel: commands in the guest. Whatever the guest answers is bounded, and nothing of it is believed beyond its own
//! commands' output and ends.

use super::exec_protocol::{GuestCommandSpec, GuestExit};
use super::session::{SessionSpec, WindowSize};
use super::{MSIZE, handshake};
use crate::ninep::client::{Client, ClientError, ClientFile, Follow};
use crate::ninep::linux::open;
use bytes::Bytes;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// How long a guest may take to answer what it knows: an emulated one on a busy host.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a guest is asked whether it is still there.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// So many questions in a row a guest that works may leave unanswered: one whose processors and memory are all taken, on a busy host.
const FAILED_PROBES_MAX: u32 = 5;
/// The longest line that a guest says, in bytes.
const LINE_BYTES_MAX: u32 = 4_096;

/// A guest that answers.
pub struct GuestClient(Client);

impl std::fmt::Debug for GuestClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Guest")
    }
}

/// A command in it.
pub struct GuestCommandHandle {
    number: u64,
    ctl: ClientFile,
    input: ClientFile,
    read_stdout: ClientFile,
    read_stderr: ClientFile,
    wait: ClientFile,
}

/// Keeps an exec session in the guest. When it is dropped, the agent hangs up the session and forgets it.
pub struct SessionLease {
    _file: ClientFile,
}

impl GuestClient {
    /// Waits until the guest is there, however long that takes: the caller sets the deadline. `resumes`: somebody may have talked with it
    /// over this channel before.
    ///
    /// # Errors
    /// The channel has ended, or what is at its other end is no agent.
    pub async fn connect(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        resumes: bool,
    ) -> Result<GuestClient, ClientError> {
        let handshake_result = handshake::connect(stream, resumes).await;
        let stream = handshake_result.map_err(|error| ClientError::Closed(error.to_string()))?;
        Client::from_stream(stream, MSIZE).await.map(GuestClient)
    }

    /// Resolves when the channel has ended.
    pub async fn closed(&self) {
        self.0.closed().await;
    }

    /// Resolves when the guest has answered nothing for some minutes, not even that it is there. To its machine one that hangs is one that works.
    pub async fn wait_until_unresponsive(&self) {
        let mut failed_probes = 0;
        while failed_probes < FAILED_PROBES_MAX {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let response = tokio::time::timeout(REQUEST_TIMEOUT, self.0.stat("ctl", Follow::Last)).await;
            failed_probes = if matches!(response, Ok(Ok(_))) { 0 } else { failed_probes + 1 };
        }
    }

    /// A verb of its `ctl`.
    ///
    /// # Errors
    /// It refuses, or does not answer.
    pub async fn write_ctl(&self, verb: &str) -> Result<(), ClientError> {
        self.0.open("ctl", open::WRITE_ONLY).await?.write_with_timeout(Some(REQUEST_TIMEOUT), 0, verb.as_bytes()).await
    }

    /// Starts a command. It ends with this conversation at the latest.
    ///
    /// # Errors
    /// It refuses, or does not answer.
    pub async fn start(&self, spec: &GuestCommandSpec) -> Result<GuestCommandHandle, ClientError> {
        let new = self.0.open("exec/new", open::READ_WRITE).await?;
        self.start_with(&new, &spec.print()).await
    }

    /// Starts an exec session.
    ///
    /// # Errors
    /// ENOENT if the agent is too old to have sessions; otherwise as [`GuestClient::start`].
    pub async fn start_session(&self, spec: &SessionSpec) -> Result<(GuestCommandHandle, SessionLease), ClientError> {
        let file = self.0.open("exec/session", open::READ_WRITE).await?;
        Ok((self.start_with(&file, &spec.print()).await?, SessionLease { _file: file }))
    }

    async fn start_with(&self, new: &ClientFile, line: &str) -> Result<GuestCommandHandle, ClientError> {
        new.write_with_timeout(Some(REQUEST_TIMEOUT), 0, line.as_bytes()).await?;
        let reply = new.read_some(0, LINE_BYTES_MAX, Some(REQUEST_TIMEOUT)).await?;
        let number = std::str::from_utf8(&reply).ok().and_then(|reply| reply.trim_end().parse().ok());
        let number = number.ok_or_else(|| ClientError::Protocol("a guest's command has no number".to_owned()))?;
        let open = async |name: &str, flags: u32| self.0.open(&format!("exec/{number}/{name}"), flags).await;
        Ok(GuestCommandHandle {
            number,
            ctl: open("ctl", open::WRITE_ONLY).await?,
            input: open("in", open::WRITE_ONLY).await?,
            read_stdout: open("out", open::READ_ONLY).await?,
            read_stderr: open("err", open::READ_ONLY).await?,
            wait: open("wait", open::READ_ONLY).await?,
        })
    }
}

impl GuestCommandHandle {
    /// Its number in its guest.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// A signal to all of it.
    ///
    /// # Errors
    /// The guest does not answer.
    pub async fn signal(&self, signal: u8) -> Result<(), ClientError> {
        self.write_ctl(&format!("signal {signal}")).await
    }

    /// Changes the size of a session's terminal.
    ///
    /// # Errors
    /// It has no terminal, or the guest does not answer.
    pub async fn resize(&self, size: WindowSize) -> Result<(), ClientError> {
        self.write_ctl(&format!("resize {size}")).await
    }

    /// Its input is complete.
    ///
    /// # Errors
    /// The guest does not answer.
    pub async fn close_stdin(&self) -> Result<(), ClientError> {
        self.write_ctl("end").await
    }

    async fn write_ctl(&self, verb: &str) -> Result<(), ClientError> {
        self.ctl.write_with_timeout(Some(REQUEST_TIMEOUT), 0, verb.as_bytes()).await
    }

    /// Gives it what belongs at this offset of its input, and waits until it has all of it, however long that takes.
    ///
    /// # Errors
    /// It reads no more (EPIPE), or the guest is gone.
    pub async fn write_stdin(&self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        let mut position = offset;
        for chunk in bytes.chunks(self.input.write_max().max(1)) {
            self.input.write_with_timeout(None, position, chunk).await?;
            position = position.saturating_add(chunk.len() as u64);
        }
        Ok(())
    }

    /// What it prints from this offset on, when there is something. Nothing: that was all. What came before is not there any more.
    ///
    /// # Errors
    /// The guest is gone.
    pub async fn read_stdout(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.read_stdout.read(offset).await
    }

    /// The same of its standard error.
    ///
    /// # Errors
    /// The guest is gone.
    pub async fn read_stderr(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.read_stderr.read(offset).await
    }

    /// Waits for its end.
    ///
    /// # Errors
    /// The guest is gone, or what it says makes no sense.
    pub async fn wait(&self) -> Result<GuestExit, ClientError> {
        let reply = self.wait.read_some(0, LINE_BYTES_MAX, None).await?;
        let ended = std::str::from_utf8(&reply).ok().and_then(|reply| GuestExit::parse(reply.trim_end()));
        ended.ok_or_else(|| ClientError::Protocol("how a guest's command has ended makes no sense".to_owned()))
    }
}
