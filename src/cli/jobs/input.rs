//! Sends a job its input from the command line: standard input, or the archive of `--files`.

use super::{cancel_one, read_job, stdin};
use blixard_client::Cluster;
use blixard_client::view::JobState;
use blixard_command::failure::{Failure, at};
use blixard_command::output::warn;
use blixard_ninep::client::{ClientError, ClientFile};
use blixard_ninep::linux::open;
use blixard_text::{Code, size};
use futures::FutureExt;
use futures::future::BoxFuture;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};

/// The limit of a job's input (`engine::state::job::stored_input`).
pub(super) const INPUT_BYTES_MAX: u64 = 1 << 30;
/// Input up to this size goes into the log.
const SMALL_INPUT_BYTES_MAX: usize = 1 << 20;
/// The size of a write until then. Later ones are as large as possible, because those bypass the log.
const SMALL_WRITE_BYTES: usize = 64 << 10;
/// How long a large write waits for more input to fill it.
const FILL_TIMEOUT: Duration = Duration::from_millis(50);

/// The timeout for reading the job's input back, which may come from other nodes.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A job's input, and a future to await at EOF, which fails if the input was truncated.
pub(super) type InputSource = (Box<dyn AsyncRead + Send + Unpin>, BoxFuture<'static, io::Result<()>>);

/// The node would refuse such a file only after the upload.
pub(super) fn check_stdin_size() -> Result<(), Failure> {
    let Some(bytes) = stdin::known_bytes().filter(|bytes| *bytes > INPUT_BYTES_MAX) else { return Ok(()) };
    let (has, limit) = (size::print(bytes), size::print(INPUT_BYTES_MAX));
    Err(Failure::Object(format!("the input is too long: it has {has}, and a job takes at most {limit}")))
}

/// True if the job's input has been closed as complete.
async fn is_input_complete(client: &Cluster, job: &str) -> Result<bool, Failure> {
    let status = read_job(client, job).await?;
    Ok(status.input.is_some_and(|input| input.whole))
}

/// Skips the input that the job already has, and fails if it differs. With `id=` the job may be from an earlier
/// submission. Returns false if its input is already complete.
pub(super) async fn skip_sent_input(
    client: &Cluster,
    job: &str,
    (input, _): &mut InputSource,
) -> Result<bool, Failure> {
    let path = format!("jobs/{job}/in");
    let file = client.ninep().open(&path, open::READ_ONLY).await.map_err(at(&path))?;
    let mismatch = || Failure::InputMismatch { job: job.to_owned() };
    let mut offset = 0;
    loop {
        let has = file.read_some(offset, u32::MAX, Some(READ_TIMEOUT)).await.map_err(at(&path))?;
        if has.is_empty() {
            break;
        }
        let mut expected = Vec::new();
        (&mut *input).take(has.len() as u64).read_to_end(&mut expected).await.map_err(Failure::Input)?;
        if expected != has {
            return Err(mismatch());
        }
        offset += has.len() as u64;
    }
    if !is_input_complete(client, job).await? {
        return Ok(true);
    }
    // The input is closed, so one more byte means that this one is longer.
    if input.read(&mut [0]).await.map_err(Failure::Input)? == 0 { Ok(false) } else { Err(mismatch()) }
}

/// Sends the input until it ends or the job ends. On a failure, cancels the job, so that it does not take partial input
/// for complete.
pub(super) async fn feed_or_cancel(client: &Cluster, job: &str, source: InputSource) -> Result<(), Failure> {
    let path = format!("jobs/{job}/in");
    // Closing the file ends the input, so it stays open until after any cancellation.
    let file = client.ninep().open(&path, open::WRITE_ONLY | open::APPEND).await.map_err(at(&path))?;
    match feed(&file, &path, source).await {
        Err(Failure::At { error: ClientError::Refused { errno }, .. }) if errno == Code::Busy.errno() => {
            // Either the job has ended without the rest, or another client has closed its input.
            if is_input_complete(client, job).await? {
                return Err(Failure::InputMismatch { job: job.to_owned() });
            }
            if read_job(client, job).await?.state == JobState::Cancelled {
                warn(format!(
                    "job {job} was cancelled before it had all its input; submit a new job instead of retrying it"
                ));
            }
            Ok(())
        }
        Err(failure) => {
            cancel_one(client, job).await?;
            Err(failure)
        }
        Ok(()) => file.close().await.map_err(at(&path)),
    }
}

/// The job whose `in` file this path names.
pub(crate) fn input_of(path: &str) -> Option<&str> {
    let job = path.trim_start_matches('/').strip_prefix("jobs/")?.strip_suffix("/in")?;
    job.parse::<u64>().is_ok().then_some(job)
}

/// `blixard write jobs/ID/in`: streams standard input, which need not fit in one write.
pub(crate) async fn write_input(client: &Cluster, path: &str, append: bool) -> Result<(), Failure> {
    check_stdin_size()?;
    let flags = if append { open::WRITE_ONLY | open::APPEND } else { open::WRITE_ONLY };
    let file = client.ninep().open(path, flags).await.map_err(at(path))?;
    let fed = feed(&file, path, (Box::new(tokio::io::stdin()), async { Ok(()) }.boxed())).await;
    // The node knows of its own failures, but would take the close after this one for the end of the input.
    if let (Err(Failure::Input(_)), Some(job)) = (&fed, input_of(path)) {
        cancel_one(client, job).await?;
    }
    fed?;
    file.close().await.map_err(at(path))
}

async fn feed(file: &ClientFile, path: &str, (mut input, whole): InputSource) -> Result<(), Failure> {
    let (mut buffer, mut sent_bytes) = (vec![0; file.write_max()], 0_usize);
    loop {
        let count = match sent_bytes > SMALL_INPUT_BYTES_MAX {
            true => fill(&mut input, &mut buffer).await,
            false => (&mut input).take(SMALL_WRITE_BYTES as u64).read(&mut buffer).await,
        };
        match buffer.get(..count.map_err(Failure::Input)?) {
            None | Some([]) => return whole.await.map_err(Failure::Input),
            Some(bytes) => {
                file.write(0, bytes).await.map_err(at(path))?;
                sent_bytes = sent_bytes.saturating_add(bytes.len());
            }
        }
    }
}

/// Waits for input, and then reads until the buffer is full or [`FILL_TIMEOUT`] has passed.
async fn fill(input: &mut (impl AsyncRead + Unpin), buffer: &mut [u8]) -> io::Result<usize> {
    let mut filled = input.read(buffer).await?;
    let deadline = Instant::now() + FILL_TIMEOUT;
    while let Some(rest) = buffer.get_mut(filled..).filter(|rest| filled > 0 && !rest.is_empty()) {
        match timeout_at(deadline, input.read(rest)).await {
            Ok(Ok(0)) | Err(_) => break,
            Ok(count) => filled += count?,
        }
    }
    Ok(filled)
}
