//! Copies a job's working directory out of its guest when the job ends. tar(1) runs in the guest and in the job's
//! sandbox on the host.

use super::GUEST_WORK_DIR;
use blixard_guest::client::{GuestClient, GuestCommandHandle};
use blixard_guest::exec_protocol::{GuestCommandSpec, GuestExitReason};
use blixard_ninep::client::ClientError;
use std::io;
use std::process::Stdio;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, ChildStdin, Command};

/// The allowance for tar overhead: a header and a padding block for each of a job's 65,536 files.
const HEADERS_BYTES_MAX: u64 = 64 << 20;
/// How much of tar's stderr is kept. It may print a message for every file.
const STDERR_BYTES_MAX: usize = 1 << 10;

/// Replaces the contents of the sandbox's working directory with those of the guest's. Fails if the copy is incomplete.
pub(super) async fn fetch(guest: &GuestClient, job: &GuestCommandSpec) -> Result<(), String> {
    let failure = |reason: String| format!("cannot copy the job's files out of its VM: {reason}");
    clear_work_dir().map_err(|error| failure(error.to_string()))?;
    let request =
        GuestCommandSpec { argv: to_argv(&["tar", "-c", "."]), has_stdin: false, env: Vec::new(), ..job.clone() };
    let running = guest.start(&request).await.map_err(|error| failure(error.to_string()))?;
    // The files belong to the job's user here, whoever owns them in the guest.
    let mut tar = spawn_tar(&["-x", "-C", GUEST_WORK_DIR, "--no-same-owner", "--same-permissions"])
        .map_err(|error| failure(error.to_string()))?;
    let bytes_max = job.disk_bytes.unwrap_or(u64::MAX).saturating_add(HEADERS_BYTES_MAX);
    // Read all streams concurrently: either tar blocks if its stderr is not drained.
    let transfer = async { tokio::try_join!(unpack(&running, tar.stdin.take(), bytes_max), guest_stderr(&running)) };
    let (transferred, stderr_text) = tokio::join!(transfer, local_stderr(tar.stderr.take()));
    let status = tar.wait().await.map_err(|error| failure(error.to_string()))?;
    match transferred {
        Err(ClientError::Protocol(reason)) => Err(failure(reason)),
        _ if !status.success() => Err(failure(stderr_text)),
        Err(error) => Err(failure(error.to_string())),
        Ok(((), guest_errors)) => match running.wait().await.map_err(|error| failure(error.to_string()))?.reason {
            GuestExitReason::Code(0) => Ok(()),
            GuestExitReason::SpawnFailed(reason) => Err(failure(reason)),
            _ => Err(failure(guest_errors)),
        },
    }
}

/// Pipes the guest's archive into the local tar. The size is limited, because holes take no space in the guest but are
/// archived as zeros.
async fn unpack(running: &GuestCommandHandle, into: Option<ChildStdin>, bytes_max: u64) -> Result<(), ClientError> {
    let Some(mut into) = into else { return Ok(()) };
    let mut offset = 0_u64;
    while let chunk @ [_, ..] = &*running.read_stdout(offset).await? {
        offset = offset.saturating_add(chunk.len() as u64);
        if offset > bytes_max {
            return Err(ClientError::Protocol("they exceed disk=, including holes".to_owned()));
        }
        into.write_all(chunk).await.map_err(closed_error)?;
    }
    Ok(())
}

/// Drains the stderr of the guest's tar and returns its start.
async fn guest_stderr(running: &GuestCommandHandle) -> Result<String, ClientError> {
    let (mut offset, mut stderr_text) = (0_u64, Vec::new());
    while let chunk @ [_, ..] = &*running.read_stderr(offset).await? {
        offset = offset.saturating_add(chunk.len() as u64);
        stderr_text.extend(chunk.iter().take(STDERR_BYTES_MAX - stderr_text.len()));
    }
    Ok(String::from_utf8_lossy(&stderr_text).trim().to_owned())
}

/// Drains the stderr of the local tar and returns its start.
async fn local_stderr(stderr: Option<ChildStderr>) -> String {
    let (Some(mut stderr), mut stderr_text) = (stderr, Vec::new()) else { return String::new() };
    // A read error only shortens the message.
    let _ = (&mut stderr).take(STDERR_BYTES_MAX as u64).read_to_end(&mut stderr_text).await;
    let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
    String::from_utf8_lossy(&stderr_text).trim().to_owned()
}

fn clear_work_dir() -> io::Result<()> {
    for entry in std::fs::read_dir(GUEST_WORK_DIR)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        } else {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn to_argv(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn spawn_tar(arguments: &[&str]) -> io::Result<Child> {
    let mut tar = Command::new("tar");
    tar.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    tar.spawn()
}

fn closed_error(error: io::Error) -> ClientError {
    ClientError::Closed(error.to_string())
}
