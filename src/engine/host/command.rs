//! Runs a host program to completion, with a timeout and a bounded error message.

use super::HostError;
use std::fmt;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// The timeout for programs such as `nft` and `qemu-img`.
pub const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20);
/// How much of a program's stderr goes into an error.
const STDERR_BYTES_MAX: usize = 512;

/// Why a program has not run to success.
#[derive(Debug)]
pub struct ProgramError {
    pub cause: String,
    pub remedy: Option<String>,
}

impl ProgramError {
    pub fn new(cause: String) -> ProgramError {
        ProgramError { cause, remedy: None }
    }
}

impl fmt::Display for ProgramError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}: {remedy}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

impl std::error::Error for ProgramError {}

impl From<ProgramError> for HostError {
    fn from(error: ProgramError) -> HostError {
        HostError(error.to_string())
    }
}

/// Runs a program and returns its stdout. If it fails, the error includes its stderr. If it times out, it is killed.
pub async fn run(program: &str, arguments: &[&str]) -> Result<Vec<u8>, HostError> {
    try_run(program, arguments).await.map_err(HostError::from)
}

/// Like [`run`], with the cause and the remedy of an error apart.
pub async fn try_run(program: &str, arguments: &[&str]) -> Result<Vec<u8>, ProgramError> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let command_line = format!("{program} {}", arguments.join(" "));
    let output = match tokio::time::timeout(PROGRAM_TIMEOUT, command.output()).await {
        Ok(Ok(output)) => output,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => {
            let remedy = format!("apt-get install {}", package(program));
            return Err(ProgramError { cause: format!("{program} was not found"), remedy: Some(remedy) });
        }
        Ok(Err(error)) => return Err(ProgramError::new(format!("{command_line}: {error}"))),
        Err(_elapsed) => {
            return Err(ProgramError::new(format!("{command_line}: timed out after {}s", PROGRAM_TIMEOUT.as_secs())));
        }
    };
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr: Vec<u8> = output.stderr.into_iter().take(STDERR_BYTES_MAX).collect();
    Err(ProgramError::new(format!("{command_line}: {}", String::from_utf8_lossy(&stderr).trim())))
}

/// The Debian package that provides a program.
pub fn package(program: &str) -> &str {
    match program {
        "bsdtar" => "libarchive-tools",
        "dnsmasq" => "dnsmasq-base",
        "nft" => "nftables",
        "qemu-img" => "qemu-utils",
        "qemu-system-x86_64" => "qemu-system-x86",
        "setpriv" | "setsid" => "util-linux",
        "xz" => "xz-utils",
        other => other,
    }
}
