//! What both Blixard's own guest agent and qemu-guest-agent can do.

use crate::client::{ClientError, GuestClient, GuestCommandHandle};
use crate::exec_protocol::GuestExit;
use crate::qemu_ga::{QemuGa, QemuGaCommand};
use crate::session::{SessionSpec, WindowSize};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

#[derive(Debug)]
pub enum AnyAgent {
    Own(Arc<GuestClient>),
    QemuGa(QemuGa),
}

/// A command that one of them runs. Its methods are those of [`GuestCommandHandle`].
pub enum AnyCommand {
    Own(Box<GuestCommandHandle>),
    QemuGa(QemuGaCommand),
}

/// When it is dropped, the command is hung up.
pub type AnyLease = Box<dyn Send + Sync>;

impl AnyAgent {
    pub async fn ping(&self) -> Result<(), ClientError> {
        match self {
            AnyAgent::Own(guest) => guest.ping().await,
            AnyAgent::QemuGa(guest) => Ok(guest.ping().await?),
        }
    }

    /// Sets the time, in milliseconds since 1970.
    pub async fn set_clock(&self, wall_ms: u64) -> Result<(), ClientError> {
        match self {
            AnyAgent::Own(guest) => guest.write_ctl(&format!("clock {wall_ms}")).await,
            AnyAgent::QemuGa(guest) => Ok(guest.set_clock(wall_ms).await?),
        }
    }

    /// Runs `work`, with the guest's file systems frozen for at most `limit` if that is possible. Also returns whether
    /// they were frozen throughout.
    pub async fn while_frozen<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> (T, Result<bool, ClientError>) {
        match self {
            AnyAgent::Own(guest) => {
                let frozen = guest.freeze(limit).await;
                let done = work.await;
                (done, frozen.and(guest.thaw().await))
            }
            AnyAgent::QemuGa(guest) => match guest.freeze(limit).await {
                Ok(frozen) => (work.await, frozen.thaw().await.map_err(Into::into)),
                Err(error) => (work.await, Err(error.into())),
            },
        }
    }

    pub async fn start_session(&self, spec: &SessionSpec) -> Result<(AnyCommand, AnyLease), ClientError> {
        match self {
            AnyAgent::Own(guest) => {
                let (command, lease) = guest.start_session(spec).await?;
                Ok((AnyCommand::Own(Box::new(command)), Box::new(lease)))
            }
            AnyAgent::QemuGa(guest) => {
                let (command, lease) = QemuGaCommand::start(guest, spec)?;
                Ok((AnyCommand::QemuGa(command), Box::new(lease)))
            }
        }
    }
}

impl AnyCommand {
    /// None under qemu-guest-agent.
    pub fn number(&self) -> Option<u64> {
        match self {
            AnyCommand::Own(command) => Some(command.number()),
            AnyCommand::QemuGa(_) => None,
        }
    }

    pub async fn signal(&self, signal: u8) -> Result<(), ClientError> {
        match self {
            AnyCommand::Own(command) => command.signal(signal).await,
            AnyCommand::QemuGa(command) => Ok(command.signal(signal).await?),
        }
    }

    pub async fn resize(&self, size: WindowSize) -> Result<(), ClientError> {
        match self {
            AnyCommand::Own(command) => command.resize(size).await,
            // It has no terminal.
            AnyCommand::QemuGa(_) => Ok(()),
        }
    }

    pub async fn close_stdin(&self) -> Result<(), ClientError> {
        match self {
            AnyCommand::Own(command) => command.close_stdin().await,
            AnyCommand::QemuGa(command) => Ok(command.close_stdin().await?),
        }
    }

    pub async fn write_stdin(&self, offset: u64, bytes: &[u8]) -> Result<(), ClientError> {
        match self {
            AnyCommand::Own(command) => command.write_stdin(offset, bytes).await,
            AnyCommand::QemuGa(command) => Ok(command.append_stdin(bytes).await?),
        }
    }

    pub async fn read_stdout(&self, offset: u64) -> Result<Bytes, ClientError> {
        match self {
            AnyCommand::Own(command) => command.read_stdout(offset).await,
            AnyCommand::QemuGa(command) => Ok(rest(&command.finished().await?.stdout, offset)),
        }
    }

    pub async fn read_stderr(&self, offset: u64) -> Result<Bytes, ClientError> {
        match self {
            AnyCommand::Own(command) => command.read_stderr(offset).await,
            AnyCommand::QemuGa(command) => Ok(rest(&command.finished().await?.stderr, offset)),
        }
    }

    pub async fn wait(&self) -> Result<GuestExit, ClientError> {
        match self {
            AnyCommand::Own(command) => command.wait().await,
            AnyCommand::QemuGa(command) => Ok(command.finished().await?.reason.into()),
        }
    }
}

fn rest(output: &Bytes, offset: u64) -> Bytes {
    output.slice(usize::try_from(offset).unwrap_or(usize::MAX).min(output.len())..)
}
