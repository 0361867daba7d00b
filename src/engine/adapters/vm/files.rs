//! The job's folder, which is in its guest: what is there at the end comes out, by tar(1) on both sides of the channel, in the sandbox of the job.

use super::WORK;
use crate::guest::client::{Guest, Running};
use crate::guest::exec_protocol::{Ask, End};
use crate::ninep::client::ClientError;
use std::io;
use std::process::Stdio;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, ChildStdin, Command};

/// What an archive may have beside the bytes of its files: a header and a filled block for each of the 65,536 that a job may have.
const HEADERS_BYTES_MAX: u64 = 64 << 20;
/// So much of what tar(1) says here is kept, in bytes: it says something of each file.
const SAID_BYTES_MAX: usize = 1 << 10;

/// What is in the guest's folder is in the sandbox's when this returns, and nothing else.
///
/// # Errors
/// Not all of it: a sentence.
pub(super) async fn get(guest: &Guest, job: &Ask) -> Result<(), String> {
    let lost = |why: String| format!("the job's files can't be taken out of its machine: {why}");
    empty().map_err(|error| lost(error.to_string()))?;
    let ask = Ask { argv: words(&["tar", "-c", "."]), input: false, env: Vec::new(), ..job.clone() };
    let running = guest.start(&ask).await.map_err(|error| lost(error.to_string()))?;
    // Whoever they belong to in there, here they are the job's.
    let mut tar = tar(&["-x", "-C", WORK, "--no-same-owner"]).map_err(|error| lost(error.to_string()))?;
    let bytes_max = job.disk_bytes.unwrap_or(u64::MAX).saturating_add(HEADERS_BYTES_MAX);
    // All at the same time: neither tar(1) goes on when nobody reads what it says.
    let moving = async { tokio::try_join!(unpack(&running, tar.stdin.take(), bytes_max), complaints(&running)) };
    let (moved, said) = tokio::join!(moving, first_of(tar.stderr.take()));
    let status = tar.wait().await.map_err(|error| lost(error.to_string()))?;
    match moved {
        Err(ClientError::Protocol(why)) => Err(lost(why)),
        _ if !status.success() => Err(lost(said)),
        Err(error) => Err(lost(error.to_string())),
        Ok(((), complained)) => match running.wait().await.map_err(|error| lost(error.to_string()))?.how {
            End::Code(0) => Ok(()),
            End::Refused(why) => Err(lost(why)),
            _ => Err(lost(complained)),
        },
    }
}

/// Gives tar(1) the archive that is printed in the guest, which may be without an end: there a hole takes no room, and here it is read.
async fn unpack(running: &Running, into: Option<ChildStdin>, bytes_max: u64) -> Result<(), ClientError> {
    let Some(mut into) = into else { return Ok(()) };
    let mut offset = 0_u64;
    while let piece @ [_, ..] = &*running.out(offset).await? {
        offset = offset.saturating_add(piece.len() as u64);
        if offset > bytes_max {
            return Err(ClientError::Protocol("they are larger than disk=, holes included".to_owned()));
        }
        into.write_all(piece).await.map_err(failed)?;
    }
    Ok(())
}

/// The beginning of what it says in the guest, when it has said all.
async fn complaints(running: &Running) -> Result<String, ClientError> {
    let (mut offset, mut said) = (0_u64, Vec::new());
    while let piece @ [_, ..] = &*running.err(offset).await? {
        offset = offset.saturating_add(piece.len() as u64);
        said.extend(piece.iter().take(SAID_BYTES_MAX - said.len()));
    }
    Ok(String::from_utf8_lossy(&said).trim().to_owned())
}

/// The beginning of what it says, when it has said all.
async fn first_of(stderr: Option<ChildStderr>) -> String {
    let (Some(mut stderr), mut said) = (stderr, Vec::new()) else { return String::new() };
    // What can't be read is not told.
    let _ = (&mut stderr).take(SAID_BYTES_MAX as u64).read_to_end(&mut said).await;
    let _ = tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await;
    String::from_utf8_lossy(&said).trim().to_owned()
}

fn empty() -> io::Result<()> {
    for entry in std::fs::read_dir(WORK)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            std::fs::remove_dir_all(entry.path())?;
        } else {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}

fn tar(arguments: &[&str]) -> io::Result<Child> {
    let mut tar = Command::new("tar");
    tar.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    tar.spawn()
}

fn failed(error: io::Error) -> ClientError {
    ClientError::Closed(error.to_string())
}
