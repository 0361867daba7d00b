//! The job's folder, which is in its guest: what is there at the end comes out, by tar(1) on both sides of the channel, in the sandbox of the job.

use super::GUEST_WORK_DIR;
use crate::guest::client::{GuestClient, GuestCommandHandle};
use crate::guest::exec_protocol::{GuestCommandSpec, GuestExitReason};
use crate::ninep::client::ClientError;
use std::io;
use std::process::Stdio;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, ChildStdin, Command};

/// What an archive may have beside the bytes of its files: a header and a filled block for each of the 65,536 that a job may have.
const HEADERS_BYTES_MAX: u64 = 64 << 20;
/// So much of what tar(1) says here is kept, in bytes: it says something of each file.
const STDERR_BYTES_MAX: usize = 1 << 10;

/// What is in the guest's folder is in the sandbox's when this returns, and nothing else.
///
/// # Errors
/// Not all of it: a sentence.
pub(super) async fn fetch(guest: &GuestClient, job: &GuestCommandSpec) -> Result<(), String> {
    let failure = |reason: String| format!("the job's files can't be taken out of its machine: {reason}");
    clear_work_dir().map_err(|error| failure(error.to_string()))?;
    let request =
        GuestCommandSpec { argv: to_argv(&["tar", "-c", "."]), has_stdin: false, env: Vec::new(), ..job.clone() };
    let running = guest.start(&request).await.map_err(|error| failure(error.to_string()))?;
    // Whoever they belong to in there, here they are the job's.
    let mut tar =
        spawn_tar(&["-x", "-C", GUEST_WORK_DIR, "--no-same-owner"]).map_err(|error| failure(error.to_string()))?;
    let bytes_max = job.disk_bytes.unwrap_or(u64::MAX).saturating_add(HEADERS_BYTES_MAX);
    // All at the same time: neither tar(1) goes on when nobody reads what it says.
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

/// Gives tar(1) the archive that is printed in the guest, which may be without an end: there a hole takes no room, and here it is read.
async fn unpack(running: &GuestCommandHandle, into: Option<ChildStdin>, bytes_max: u64) -> Result<(), ClientError> {
    let Some(mut into) = into else { return Ok(()) };
    let mut offset = 0_u64;
    while let chunk @ [_, ..] = &*running.read_stdout(offset).await? {
        offset = offset.saturating_add(chunk.len() as u64);
        if offset > bytes_max {
            return Err(ClientError::Protocol("they are larger than disk=, holes included".to_owned()));
        }
        into.write_all(chunk).await.map_err(closed_error)?;
    }
    Ok(())
}

/// The beginning of what it says in the guest, when it has said all.
async fn guest_stderr(running: &GuestCommandHandle) -> Result<String, ClientError> {
    let (mut offset, mut stderr_text) = (0_u64, Vec::new());
    while let chunk @ [_, ..] = &*running.read_stderr(offset).await? {
        offset = offset.saturating_add(chunk.len() as u64);
        stderr_text.extend(chunk.iter().take(STDERR_BYTES_MAX - stderr_text.len()));
    }
    Ok(String::from_utf8_lossy(&stderr_text).trim().to_owned())
}

/// The beginning of what it says, when it has said all.
async fn local_stderr(stderr: Option<ChildStderr>) -> String {
    let (Some(mut stderr), mut stderr_text) = (stderr, Vec::new()) else { return String::new() };
    // What can't be read is not told.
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
