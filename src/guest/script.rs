//! Runs a short command in a guest, through an exec session.

use super::client::GuestClient;
use super::exec_protocol::GuestExitReason;
use super::session::SessionSpec;
use blixard_ninep::client::ClientError;
use bytes::Bytes;
use std::time::Duration;

#[derive(Debug, thiserror::Error)]
pub enum ScriptError {
    #[error("the guest agent failed: {0}")]
    Agent(#[from] ClientError),
    #[error("in the guest: {0}")]
    Script(String),
}

/// Fails with its standard error unless it exits with 0.
pub async fn run(
    guest: &GuestClient,
    argv: &[&str],
    input: impl AsRef<[u8]>,
    timeout: Duration,
) -> Result<(), ScriptError> {
    execute(guest, argv, input.as_ref(), timeout, false).await.map(drop)
}

/// Like [`run`], and returns the start of its standard output. No process that it leaves behind may keep that open.
pub async fn output(guest: &GuestClient, argv: &[&str], input: &str, timeout: Duration) -> Result<Bytes, ScriptError> {
    execute(guest, argv, input.as_bytes(), timeout, true).await
}

async fn execute(
    guest: &GuestClient,
    argv: &[&str],
    input: &[u8],
    timeout: Duration,
    reads_output: bool,
) -> Result<Bytes, ScriptError> {
    let spec = SessionSpec { argv: argv.iter().map(|word| (*word).to_owned()).collect(), ..SessionSpec::default() };
    let run = async {
        let (command, _lease) = guest.start_session(&spec).await?;
        command.write_stdin(0, input).await?;
        command.close_stdin().await?;
        match command.wait().await?.reason {
            GuestExitReason::Code(0) if reads_output => Ok(command.read_stdout(0).await?),
            GuestExitReason::Code(0) => Ok(Bytes::new()),
            _ => Err(ScriptError::Script(String::from_utf8_lossy(&command.read_stderr(0).await?).trim().to_owned())),
        }
    };
    tokio::time::timeout(timeout, run).await.unwrap_or(Err(ClientError::TimedOut(timeout).into()))
}
