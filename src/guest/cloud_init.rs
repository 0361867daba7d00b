//! The host's side of following cloud-init in a guest: it runs `blixard-guest wait-cloud-init` there.
//!
//! That command prints the line `running` if cloud-init has not finished, and cloud-init's `result.json` when it has.
//! Its standard error has the warnings from cloud-init's log, one per line.

use super::client::{GuestClient, GuestCommandHandle};
use super::exec_protocol::{GuestCommandSpec, GuestExitReason};
use blixard_ninep::client::ClientError;

/// The argument that makes `blixard-guest` wait for cloud-init.
pub const WAIT_ARGUMENT: &str = "wait-cloud-init";
/// The first line of its output, if it has to wait.
pub const RUNNING_LINE: &[u8] = b"running\n";
/// Where the seed's boothook installs the agent.
const AGENT_PATH: &str = "/run/blixard-guest/blixard-guest";
/// The maximum amount of output that is read.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

/// The state of cloud-init in a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CloudInitProgress {
    /// It has not finished.
    Running,
    /// It has finished.
    Finished { errors: Vec<String>, warnings: Vec<String> },
    /// The agent is part of the image and was not started by cloud-init.
    Absent,
}

/// A command that waits for cloud-init.
pub struct CloudInitWatch {
    command: GuestCommandHandle,
    output: Vec<u8>,
}

impl CloudInitWatch {
    /// Starts the command in the guest.
    pub async fn start(guest: &GuestClient) -> Result<CloudInitWatch, ClientError> {
        let argv = vec![AGENT_PATH.to_owned(), WAIT_ARGUMENT.to_owned()];
        let command =
            guest.start(&GuestCommandSpec { argv, dir: "/".to_owned(), ..GuestCommandSpec::default() }).await?;
        Ok(CloudInitWatch { command, output: Vec::new() })
    }

    /// Waits for the next change, without a deadline. [`CloudInitProgress::Running`] comes at most once, and is the
    /// only value that another one follows.
    ///
    /// # Errors
    /// The connection to the guest ended, or the command was killed.
    pub async fn progress(&mut self) -> Result<CloudInitProgress, ClientError> {
        loop {
            let chunk = self.command.read_stdout(self.output.len() as u64).await?;
            if chunk.is_empty() {
                break;
            }
            self.output.extend_from_slice(&chunk);
            if self.output == RUNNING_LINE {
                return Ok(CloudInitProgress::Running);
            }
            if self.output.len() > OUTPUT_BYTES_MAX {
                return Ok(CloudInitProgress::Finished { errors: errors(&self.output), warnings: Vec::new() });
            }
        }
        // They are written at once, and fit in one read.
        let warnings =
            String::from_utf8_lossy(&self.command.read_stderr(0).await?).lines().map(str::to_owned).collect();
        match self.command.wait().await?.reason {
            GuestExitReason::SpawnFailed(_) => Ok(CloudInitProgress::Absent),
            GuestExitReason::Code(_) => Ok(CloudInitProgress::Finished { errors: errors(&self.output), warnings }),
            GuestExitReason::Signal(signal) => {
                Err(ClientError::Lost(format!("{WAIT_ARGUMENT} was killed by signal {signal}")))
            }
        }
    }
}

/// The errors in the command's output.
fn errors(output: &[u8]) -> Vec<String> {
    let result = output.strip_prefix(RUNNING_LINE).unwrap_or(output);
    let parse = || {
        let mut result: serde_json::Value = serde_json::from_slice(result).ok()?;
        serde_json::from_value(result.pointer_mut("/v1/errors")?.take()).ok()
    };
    parse().unwrap_or_else(|| vec!["cannot read /run/cloud-init/result.json in the guest".to_owned()])
}

#[cfg(test)]
mod tests {
    use super::errors;

    #[test]
    fn only_a_well_formed_result_without_errors_is_a_success() {
        assert!(errors(br#"{"v1": {"datasource": "DataSourceNoCloud", "errors": []}}"#).is_empty());
        assert_eq!(errors(b"running\n{\"v1\": {\"errors\": [\"a\", \"b\"]}}"), ["a", "b"]);
        for malformed in [&b""[..], b"running\n", b"{}", br#"{"v1": {"errors": 3}}"#] {
            assert!(errors(malformed)[0].starts_with("cannot read"));
        }
    }
}
