//! Runs a short command in a guest, through an exec session.

use super::client::GuestClient;
use super::exec_protocol::GuestExitReason;
use super::session::SessionSpec;
use blixard_ninep::client::ClientError;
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
    let spec = SessionSpec { argv: argv.iter().map(|word| (*word).to_owned()).collect(), ..SessionSpec::default() };
    let run = async {
        let (command, _lease) = guest.start_session(&spec).await?;
        command.write_stdin(0, input.as_ref()).await?;
        command.close_stdin().await?;
        match command.wait().await?.reason {
            GuestExitReason::Code(0) => Ok(()),
            _ => Err(ScriptError::Script(String::from_utf8_lossy(&command.read_stderr(0).await?).trim().to_owned())),
        }
    };
    tokio::time::timeout(timeout, run).await.unwrap_or(Err(ClientError::TimedOut(timeout).into()))
}
