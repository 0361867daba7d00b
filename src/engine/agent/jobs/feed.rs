//! Feeds a job's input to an attempt: standard input as it arrives, and the archive of `in=files` once it is whole.

use super::JobsShared;
use super::input::{FeedError, JobInput};
use super::staging::stage;
use blixard_engine_adapters::{Attempt, CommandLimits};
use blixard_engine_state::{InputMode, Job, JobSpec};
use blixard_util::mutants::{Mutant, injected};
use std::io::SeekFrom;
use std::ops::Range;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncSeekExt};

/// The time to fetch and unpack a job's files, in addition to its `timeout=`. It needs a limit because the image's own
/// tar(1) does the unpacking, and may be any program.
const UNPACK_TIMEOUT_MS: u64 = 10 * 60 * 1_000;
const READ_BYTES: usize = 256 << 10;

/// The timeout with which an attempt starts.
pub(super) fn initial_timeout_ms(spec: &JobSpec) -> Option<u64> {
    let unpack_ms = if spec.input == InputMode::Files { UNPACK_TIMEOUT_MS } else { 0 };
    Some(spec.timeout_ms?.saturating_add(unpack_ms))
}

/// Delivers the rest of the input and closes it.
pub(super) async fn feed(shared: &JobsShared, job: &Job, attempt: &dyn Attempt) -> Result<(), FeedError> {
    let accepted = attempt.input_accepted().await?;
    // An adapter that only imitates commands has no directory.
    let run_dir = shared.adapters.run_dir(job.id.0, job.attempt);
    match run_dir.filter(|run_dir| job.spec.input == InputMode::Files && run_dir.is_dir()) {
        Some(run_dir) => feed_archive(shared, job, attempt, &run_dir, accepted).await?,
        None => feed_stream(&JobInput { shared, job }, attempt, accepted).await?,
    }
    Ok(attempt.end_input().await?)
}

async fn feed_stream(input: &JobInput<'_>, attempt: &dyn Attempt, mut accepted: u64) -> Result<(), FeedError> {
    let skipped = if injected(Mutant::JobInputAgain) { accepted } else { 0 };
    while let Some(bytes) = input.read(accepted - skipped).await? {
        accepted = attempt.feed(accepted, &bytes).await?;
    }
    Ok(())
}

/// `accepted` is what the attempt has received from a previous run of the daemon.
async fn feed_archive(
    shared: &JobsShared,
    job: &Job,
    attempt: &dyn Attempt,
    run_dir: &Path,
    accepted: u64,
) -> Result<(), FeedError> {
    let (archive, contents) = stage(shared, job, run_dir).await?;
    let mut archive = tokio::fs::File::from(archive);
    // The command cannot start before the end marker, so it never runs without its timeout.
    if accepted <= contents.end {
        feed_range(&mut archive, accepted..contents.end, attempt).await?;
        let JobSpec { timeout_ms, grace_ms, output_bytes, .. } = *job.spec;
        attempt.start_clock(CommandLimits { timeout_ms, grace_ms, output_bytes_max: output_bytes }).await?;
    }
    feed_range(&mut archive, accepted.max(contents.end)..u64::MAX, attempt).await
}

async fn feed_range(file: &mut tokio::fs::File, range: Range<u64>, attempt: &dyn Attempt) -> Result<(), FeedError> {
    let mut offset = file.seek(SeekFrom::Start(range.start)).await?;
    let (mut rest, mut chunk) = (file.take(range.end - range.start), Vec::with_capacity(READ_BYTES));
    while rest.read_buf(&mut chunk).await? > 0 {
        attempt.feed(offset, &chunk).await?;
        offset += chunk.len() as u64;
        chunk.clear();
    }
    Ok(())
}
