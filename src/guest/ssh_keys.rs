//! Changes the SSH keys of a cloud image's default user. It takes only an exec session, so older agents can do it.

use super::client::GuestClient;
use super::exec_protocol::GuestExitReason;
use super::session::SessionSpec;
use blixard_ninep::client::ClientError;
use blixard_text::ssh_key::blob;
use std::time::Duration;

/// A shell script that prints the default user's name.
pub const DEFAULT_USER_SCRIPT: &str = include_str!("default-user.sh");

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    #[error("the guest agent failed: {0}")]
    Agent(#[from] ClientError),
    #[error("in the guest: {0}")]
    Script(String),
}

/// Authorises `keys` and revokes `removed`. All other keys stay.
pub async fn apply(guest: &GuestClient, keys: &[String], removed: &[String]) -> Result<(), KeyError> {
    // A key that stays may have other options now.
    let removals = removed.iter().chain(keys).filter_map(|key| Some(format!("- {}\n", blob(key)?)));
    let edits: String = removals.chain(keys.iter().map(|key| format!("+ {key}\n"))).collect();
    let argv = ["/bin/sh", "-c", include_str!("set-keys.sh"), "sh", DEFAULT_USER_SCRIPT, include_str!("edit-keys.sh")];
    let spec = SessionSpec { argv: argv.map(str::to_owned).into(), ..SessionSpec::default() };
    let run = async {
        let (command, _lease) = guest.start_session(&spec).await?;
        command.write_stdin(0, edits.as_bytes()).await?;
        command.close_stdin().await?;
        match command.wait().await?.reason {
            GuestExitReason::Code(0) => Ok(()),
            _ => Err(KeyError::Script(String::from_utf8_lossy(&command.read_stderr(0).await?).trim().to_owned())),
        }
    };
    tokio::time::timeout(TIMEOUT, run).await.unwrap_or(Err(ClientError::TimedOut(TIMEOUT).into()))
}
