//! The host's client for the guest agent. Every response is bounded in size, and the guest is trusted only for its own
//! commands' output and exit status.

use super::exec_protocol::{GuestCommandSpec, GuestExit};
use super::service::{ServiceOutput, Supervisor};
use super::session::{SessionSpec, WindowSize};
use super::usage::{self, GuestUsage};
use super::{MSIZE, handshake};
pub use blixard_ninep::client::ClientError;
use blixard_ninep::client::{Client, ClientFile, Follow};
use blixard_ninep::linux::open;
use blixard_text::Code;
use bytes::Bytes;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// The timeout for non-blocking requests. It allows for an emulated guest on a busy host.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between liveness probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// This many consecutive failed probes mean that the guest hangs. A working guest can miss a few if its CPUs and memory
/// are exhausted and the host is busy.
const FAILED_PROBES_MAX: u32 = 5;
/// The longest line accepted from a guest.
const LINE_BYTES_MAX: u32 = 4_096;

/// A connection to a guest agent.
pub struct GuestClient(Client);

impl std::fmt::Debug for GuestClient {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Guest")
    }
}

/// A command running in a guest.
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

/// True if the request failed because the agent is too old to have the file.
pub fn is_unsupported(error: &ClientError) -> bool {
    error.is_refused_with(Code::NotFound)
}

/// Whether the guest agent refused a command because it already has as many as it allows.
pub fn is_at_capacity(error: &ClientError) -> bool {
    error.is_refused_with(Code::NoSpace)
}

impl GuestClient {
    /// Waits for the guest agent, without a timeout: the caller sets the deadline. Set `resumes` if the channel may
    /// have carried an earlier connection.
    ///
    /// # Errors
    /// The channel closed, or the peer is not a guest agent.
    pub async fn connect(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        resumes: bool,
    ) -> Result<GuestClient, ClientError> {
        let handshake_result = handshake::connect(stream, resumes).await;
        let stream = handshake_result.map_err(|error| ClientError::Closed(error.to_string()))?;
        Client::from_stream(stream, MSIZE).await.map(GuestClient)
    }

    /// Resolves when the channel has closed.
    pub async fn closed(&self) {
        self.0.closed().await;
    }

    /// Resolves when the guest has failed its liveness probes for several minutes. The hypervisor cannot distinguish a
    /// hung guest from a working one.
    pub async fn wait_until_unresponsive(&self) {
        let mut failed_probes = 0;
        while failed_probes < FAILED_PROBES_MAX {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let response = tokio::time::timeout(REQUEST_TIMEOUT, self.ping()).await;
            failed_probes = if matches!(response, Ok(Ok(()))) { 0 } else { failed_probes + 1 };
        }
    }

    /// Makes a round trip to the guest agent.
    pub async fn ping(&self) -> Result<(), ClientError> {
        self.0.stat("ctl", Follow::Last).await.map(drop)
    }

    /// Writes a verb to the guest's `ctl`.
    pub async fn write_ctl(&self, verb: &str) -> Result<(), ClientError> {
        self.0.open("ctl", open::WRITE_ONLY).await?.write_with_timeout(Some(REQUEST_TIMEOUT), 0, verb.as_bytes()).await
    }

    pub async fn has(&self, feature: crate::Feature) -> Result<bool, ClientError> {
        match self.write_ctl(&format!("has {}", feature.name())).await {
            Err(error) if error.is_refused_with(Code::Invalid) => Ok(false),
            written => written.map(|()| true),
        }
    }

    /// Gives a guest that was loaded from saved memory new random numbers.
    ///
    /// # Errors
    /// EINVAL if the agent is too old for that.
    pub async fn reseed(&self) -> Result<(), ClientError> {
        let seed = handshake::random_hex::<32>().map_err(|error| ClientError::Closed(error.to_string()))?;
        self.write_ctl(&format!("reseed {seed}")).await
    }

    /// Flushes and freezes the guest's writable file systems. The guest thaws them by itself when `deadline` has passed
    /// since the request, or when this connection closes. Call [`GuestClient::thaw`] even if this fails. A file system
    /// that has no freeze operation, such as the FAT of an EFI partition, is only flushed.
    ///
    /// # Errors
    /// ENOENT if the agent is too old to freeze ([`is_unsupported`]), EBUSY if a file system is frozen already,
    /// EINVAL if `deadline` exceeds ten minutes. After a refusal, this request has left nothing frozen.
    pub async fn freeze(&self, deadline: Duration) -> Result<(), ClientError> {
        self.write_freeze(&format!("freeze {}", deadline.as_millis()), deadline).await
    }

    /// Thaws the guest's file systems. Returns whether they have been frozen ever since [`GuestClient::freeze`].
    pub async fn thaw(&self) -> Result<bool, ClientError> {
        match self.write_freeze("thaw", REQUEST_TIMEOUT).await {
            Err(error) if error.is_refused_with(Code::Stale) => Ok(false),
            written => written.map(|()| true),
        }
    }

    async fn write_freeze(&self, verb: &str, timeout: Duration) -> Result<(), ClientError> {
        let write =
            async { self.0.open("freeze", open::WRITE_ONLY).await?.write_with_timeout(None, 0, verb.as_bytes()).await };
        tokio::time::timeout(timeout, write).await.unwrap_or(Err(ClientError::TimedOut(timeout)))
    }

    /// # Errors
    /// ENOENT if the agent is too old to have the file.
    pub async fn usage(&self) -> Result<GuestUsage, ClientError> {
        let file = self.0.open("usage", open::READ_ONLY).await?;
        let text = file.read_some(0, usage::TEXT_BYTES_MAX, Some(REQUEST_TIMEOUT)).await?;
        GuestUsage::parse(&text).ok_or_else(|| ClientError::Protocol("the guest's usage is malformed".to_owned()))
    }

    /// Connects to the supervisor of a container's entry point.
    ///
    /// # Errors
    /// ENOENT if the agent is too old to have one.
    pub async fn supervisor(&self) -> Result<Supervisor, ClientError> {
        Ok(Supervisor { file: self.0.open("service", open::READ_WRITE).await?, received: Vec::new() })
    }

    /// # Errors
    /// ENOENT if the agent is too old to have the file.
    pub async fn service_output(&self) -> Result<ServiceOutput, ClientError> {
        self.0.open("output", open::READ_WRITE).await.map(ServiceOutput)
    }

    /// Starts a job. The guest kills it when this connection closes.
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
        let number =
            number.ok_or_else(|| ClientError::Protocol("the guest did not return a command number".to_owned()))?;
        let open = async |name: &str, flags: u32| self.0.open(&format!("exec/{number}/{name}"), flags).await;
        let (ctl, input, read_stdout, read_stderr, wait) = tokio::try_join!(
            open("ctl", open::WRITE_ONLY),
            open("in", open::WRITE_ONLY),
            open("out", open::READ_ONLY),
            open("err", open::READ_ONLY),
            open("wait", open::READ_ONLY),
        )?;
        Ok(GuestCommandHandle { number, ctl, input, read_stdout, read_stderr, wait })
    }
}

impl GuestCommandHandle {
    /// The command's number in the guest.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Signals all of the command's processes.
    pub async fn signal(&self, signal: u8) -> Result<(), ClientError> {
        self.write_ctl(&format!("signal {signal}")).await
    }

    /// Resizes a session's terminal. Fails if the session has none.
    pub async fn resize(&self, size: WindowSize) -> Result<(), ClientError> {
        self.write_ctl(&format!("resize {size}")).await
    }

    /// Closes stdin.
    pub async fn close_stdin(&self) -> Result<(), ClientError> {
        self.write_ctl("end").await
    }

    async fn write_ctl(&self, verb: &str) -> Result<(), ClientError> {
        self.ctl.write_with_timeout(Some(REQUEST_TIMEOUT), 0, verb.as_bytes()).await
    }

    /// Writes to stdin at `offset` and waits, without a timeout, until the command has accepted every byte.
    ///
    /// # Errors
    /// The command has closed its stdin, or the connection is lost.
    pub async fn write_stdin(&self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        let mut position = offset;
        for chunk in bytes.chunks(self.input.write_max().max(1)) {
            self.input.write_with_timeout(None, position, chunk).await?;
            position = position.saturating_add(chunk.len() as u64);
        }
        Ok(())
    }

    /// Waits for stdout at `offset`; empty means end of output. The guest discards everything before `offset`.
    pub async fn read_stdout(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.read_stdout.read(offset).await
    }

    /// Like [`GuestCommandHandle::read_stdout`], for stderr.
    pub async fn read_stderr(&self, offset: u64) -> Result<Bytes, ClientError> {
        self.read_stderr.read(offset).await
    }

    /// Waits for the command to exit.
    pub async fn wait(&self) -> Result<GuestExit, ClientError> {
        let reply = self.wait.read_some(0, LINE_BYTES_MAX, None).await?;
        let ended = std::str::from_utf8(&reply).ok().and_then(|reply| GuestExit::parse(reply.trim_end()));
        ended.ok_or_else(|| ClientError::Protocol("the guest returned a malformed exit status".to_owned()))
    }
}
