//! Reads a job's input from the cluster as it arrives.

use super::JobsShared;
use super::archive::ArchiveError;
use blixard_engine_adapters::AdapterError;
use blixard_engine_services::inputs::{InputRead, read_input};
use blixard_engine_state::Job;
use blixard_text::Code;
use blixard_util::backoff::Backoff;
use bytes::Bytes;
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// How long an attempt waits for a part whose nodes are unreachable. That is enough for a restart of their daemons.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// Why the input was not delivered to its end.
pub(super) enum FeedError {
    Adapter(AdapterError),
    /// The job has moved on from this attempt, or is being stopped for want of its input.
    Obsolete,
    /// The input is unusable, and would be for another attempt.
    Invalid(String),
    /// This node cannot get or process the input.
    Unavailable(String),
}

impl From<AdapterError> for FeedError {
    fn from(error: AdapterError) -> FeedError {
        FeedError::Adapter(error)
    }
}

impl From<ArchiveError> for FeedError {
    fn from(error: ArchiveError) -> FeedError {
        FeedError::Invalid(error.to_string())
    }
}

impl From<io::Error> for FeedError {
    fn from(error: io::Error) -> FeedError {
        FeedError::Unavailable(format!("cannot store its files on its node: {error}"))
    }
}

/// The input of one attempt.
pub(super) struct JobInput<'a> {
    pub(super) shared: &'a JobsShared,
    pub(super) job: &'a Job,
}

impl JobInput<'_> {
    /// Waits for the bytes at `offset`. None at the end of the input.
    pub(super) async fn read(&self, offset: u64) -> Result<Option<Bytes>, FeedError> {
        let (engine, store) = (&self.shared.engine, self.shared.input_store.as_deref());
        let (mut changes, mut backoff, mut failing_since) = (engine.changes(), READ_BACKOFF, None);
        loop {
            changes.borrow_and_update();
            if engine.state().jobs.get(self.job.id).is_none_or(|job| job.attempt != self.job.attempt) {
                return Err(FeedError::Obsolete);
            }
            match read_input(engine, store, self.job.input_holder(), offset).await {
                Ok(InputRead::Data(bytes)) => return Ok(Some(bytes)),
                Ok(InputRead::End) => return Ok(None),
                // Deleting a schedule does not stop its runs.
                Ok(InputRead::Absent) if self.job.run_of.is_some() => {
                    return Err(FeedError::Invalid("its files were deleted with its schedule".to_owned()));
                }
                Ok(InputRead::Absent) => return Err(FeedError::Obsolete),
                Ok(InputRead::Pending) => changes.changed().await.map_err(|_closed| FeedError::Obsolete)?,
                Err(refusal) => {
                    let since = *failing_since.get_or_insert_with(Instant::now);
                    if refusal.code != Code::HostDown || since.elapsed() > UNREACHABLE_TIMEOUT {
                        return Err(FeedError::Unavailable(refusal.message));
                    }
                    blixard_util::warn!(%refusal, "a job waits for its input");
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }
}
