//! A job's input from the command line: standard input, or a directory as a tar archive.

use super::{cancel_one, read_key_values};
use crate::cli::failure::{Failure, at};
use crate::ninep::client::{Client, ClientError, ClientFile};
use crate::ninep::linux::open;
use crate::text::Code;
use futures::FutureExt;
use futures::future::BoxFuture;
use std::io;
use std::path::Path;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::unix::pipe;

/// The size of one read of the job's input.
const INPUT_BYTES: usize = 64 << 10;

/// A job's input, and a future to await at EOF, which fails if the input was truncated.
pub(super) type InputSource = (Box<dyn AsyncRead + Send + Unpin>, BoxFuture<'static, io::Result<()>>);

/// Streams the contents of a directory as a tar archive.
pub(super) fn archive(dir: &Path) -> io::Result<InputSource> {
    // Fail early, before the job is submitted.
    std::fs::read_dir(dir)?;
    let (sender, receiver) = pipe::pipe()?;
    let (mut tar, dir) = (tar::Builder::new(std::fs::File::from(sender.into_blocking_fd()?)), dir.to_owned());
    tar.follow_symlinks(false);
    let archiver = tokio::task::spawn_blocking(move || tar.append_dir_all(".", dir).and_then(|()| tar.finish()));
    Ok((Box::new(receiver), async move { archiver.await.map_err(io::Error::other)? }.boxed()))
}

/// True if the job's input has been closed as complete.
async fn is_input_complete(client: &Client, job: &str) -> Result<bool, Failure> {
    let status = read_key_values(client, &format!("jobs/{job}/status")).await?;
    Ok(status.get("input").is_some_and(|input| !input.ends_with(" so far")))
}

/// Skips the input that the job already has, and fails if it differs. With `id=` the job may be from an earlier
/// submission. Returns false if its input is already complete.
pub(super) async fn skip_sent_input(client: &Client, job: &str, (input, _): &mut InputSource) -> Result<bool, Failure> {
    let path = format!("jobs/{job}/in");
    let has = client.read_all(&path).await.map_err(at(&path))?;
    let is_open = !is_input_complete(client, job).await?;
    // If the input is closed, read one more byte to detect longer input.
    let count = has.len() as u64 + u64::from(!is_open);
    let mut prefix = Vec::new();
    input.take(count).read_to_end(&mut prefix).await.map_err(Failure::Input)?;
    if prefix == has { Ok(is_open) } else { Err(Failure::InputMismatch { job: job.to_owned() }) }
}

/// Sends the input until it ends or the job ends. On a failure, cancels the job, so that it does not take partial input
/// for complete.
pub(super) async fn feed_or_cancel(client: &Client, job: &str, source: InputSource) -> Result<(), Failure> {
    let path = format!("jobs/{job}/in");
    // Closing the file ends the input, so it stays open until after any cancellation.
    let file = client.open(&path, open::WRITE_ONLY).await.map_err(at(&path))?;
    match feed(&file, &path, source).await {
        Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == Code::Busy.errno() => {
            // Either the job has ended without the rest, or another client has closed its input.
            if is_input_complete(client, job).await? {
                Err(Failure::InputMismatch { job: job.to_owned() })
            } else {
                Ok(())
            }
        }
        Err(failure) => {
            cancel_one(client, job).await?;
            Err(failure)
        }
        fed => fed,
    }
}

async fn feed(file: &ClientFile, path: &str, (mut input, whole): InputSource) -> Result<(), Failure> {
    let mut buffer = vec![0; INPUT_BYTES.min(file.write_max())];
    loop {
        let count = input.read(&mut buffer).await.map_err(Failure::Input)?;
        match buffer.get(..count) {
            None | Some([]) => return whole.await.map_err(Failure::Input),
            Some(bytes) => file.write(0, bytes).await.map_err(at(path))?,
        }
    }
}
