//! Feeds a job's input to an attempt as it arrives. The archive of an `in=files` job is decompressed and checked on the
//! way, so the job's environment needs only tar(1).

use super::archive::{SIGNATURE_BYTES_MAX, TarScanner, decompressor};
use blixard_engine::Engine;
use blixard_engine_adapters::{AdapterError, Attempt};
use blixard_engine_host::sandbox::{Sandbox, SandboxError};
use blixard_engine_services::inputs::{InputRead, InputStore, read_input};
use blixard_engine_state::{InputMode, Job};
use blixard_text::Code;
use blixard_util::backoff::Backoff;
use blixard_util::mutants::{Mutant, injected};
use bytes::{Bytes, BytesMut};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::Instant;

/// How long an attempt waits for a part whose nodes are unreachable. That is enough for a restart of their daemons.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// The CPU time of a decompressor. Its elapsed time depends on the writer and the job, and it ends with the attempt.
const DECOMPRESS_CPU_TIMEOUT: Duration = Duration::from_secs(600);
const DECOMPRESS_READ_BYTES: usize = 64 << 10;
/// The most that is held back at the end of a compressed archive.
const HELD_BYTES_MAX: usize = 1 << 20;

/// Why the input was not delivered to its end.
pub(super) enum FeedError {
    Adapter(AdapterError),
    /// The job has moved on from this attempt, or its input was deleted.
    Obsolete,
    /// The input is unusable, and would be for another attempt.
    Invalid(String),
    /// This node cannot get or process the input.
    Unavailable(String),
}

/// The input of one attempt.
pub(super) struct Feed<'a> {
    pub(super) engine: &'a Engine,
    pub(super) store: Option<&'a InputStore>,
    pub(super) sandbox_ids: Option<(u32, u32)>,
    pub(super) job: &'a Job,
    pub(super) attempt: &'a dyn Attempt,
}

impl Feed<'_> {
    /// Delivers the rest of the input and closes it.
    pub(super) async fn run(&self) -> Result<(), FeedError> {
        let accepted = self.attempt.input_accepted().await.map_err(FeedError::Adapter)?;
        match self.job.spec.input {
            InputMode::Files => self.feed_archive(accepted).await?,
            InputMode::Open | InputMode::None => self.feed_stream(accepted).await?,
        }
        self.attempt.end_input().await.map_err(FeedError::Adapter)
    }

    async fn feed_stream(&self, mut accepted: u64) -> Result<(), FeedError> {
        let skipped = if injected(Mutant::JobInputAgain) { accepted } else { 0 };
        while let Some(bytes) = self.read(accepted - skipped).await? {
            accepted = self.attempt.feed(accepted, &bytes).await.map_err(FeedError::Adapter)?;
        }
        Ok(())
    }

    /// An adopted attempt's archive is also read from its start, because neither check can begin in the middle.
    async fn feed_archive(&self, accepted: u64) -> Result<(), FeedError> {
        let mut start = Vec::new();
        while start.len() < SIGNATURE_BYTES_MAX
            && let Some(bytes) = self.read(start.len() as u64).await?
        {
            start.extend(bytes.iter().take(SIGNATURE_BYTES_MAX));
        }
        let mut sink = ArchiveSink { attempt: self.attempt, scanner: TarScanner::default(), offset: 0, accepted };
        match decompressor(&start).map_err(FeedError::Invalid)? {
            Some(program) => self.decompress(program, &mut sink).await?,
            None => {
                while let Some(bytes) = self.read(sink.offset).await? {
                    sink.scanner.scan(&bytes).map_err(FeedError::Invalid)?;
                    sink.send(&bytes).await?;
                }
            }
        }
        if !sink.scanner.is_complete() {
            let message = "its files are not a complete tar archive: the input ended before the end of the archive";
            return Err(FeedError::Invalid(message.to_owned()));
        }
        Ok(())
    }

    async fn decompress(&self, program: &str, sink: &mut ArchiveSink<'_>) -> Result<(), FeedError> {
        let failed = |error: SandboxError| match error {
            SandboxError::Failed { status, stderr, .. } if !matches!(status.code(), Some(126 | 127)) => {
                FeedError::Invalid(format!("its files are not a complete {program} archive: {stderr}"))
            }
            error => FeedError::Unavailable(format!("cannot decompress its files: {error}")),
        };
        let sandbox = Sandbox { run_as: self.sandbox_ids, inputs: &[], output: None, timeout: DECOMPRESS_CPU_TIMEOUT };
        let (process, mut stdin, mut stdout) = sandbox.spawn_filter(program, &["-dc"]).await.map_err(failed)?;
        let send = async move {
            let mut offset = 0;
            // If the program stops reading, its exit status has the reason.
            while let Some(bytes) = self.read(offset).await?
                && stdin.write_all(&bytes).await.is_ok()
            {
                offset += bytes.len() as u64;
            }
            Ok(())
        };
        // The end of the archive lets the command start, so it is held back until the checksum has been verified.
        let mut held = BytesMut::new();
        let receive = async {
            loop {
                let before = held.len();
                held.reserve(DECOMPRESS_READ_BYTES);
                let read = stdout.read_buf(&mut held).await;
                if read.map_err(|error| FeedError::Unavailable(format!("cannot read from {program}: {error}")))? == 0 {
                    return Ok(());
                }
                sink.scanner.scan(held.get(before..).unwrap_or_default()).map_err(FeedError::Invalid)?;
                if !sink.scanner.is_complete() || held.len() > HELD_BYTES_MAX {
                    sink.send(&held).await?;
                    held.clear();
                }
            }
        };
        tokio::try_join!(send, receive, async { process.wait().await.map_err(failed) })?;
        sink.send(&held).await
    }

    /// Waits for the bytes at `offset`. None at the end of the input.
    async fn read(&self, offset: u64) -> Result<Option<Bytes>, FeedError> {
        let (mut changes, mut backoff, mut failing_since) = (self.engine.changes(), READ_BACKOFF, None);
        loop {
            changes.borrow_and_update();
            if self.engine.state().jobs.get(self.job.id).is_none_or(|job| job.attempt != self.job.attempt) {
                return Err(FeedError::Obsolete);
            }
            match read_input(self.engine, self.store, self.job.input_holder(), offset).await {
                Ok(InputRead::Data(bytes)) => return Ok(Some(bytes)),
                Ok(InputRead::End) => return Ok(None),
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

/// The standard input of the job's tar(1).
struct ArchiveSink<'a> {
    attempt: &'a dyn Attempt,
    scanner: TarScanner,
    /// The offset of the next bytes in the uncompressed archive.
    offset: u64,
    /// What the attempt had accepted from a previous run of the daemon.
    accepted: u64,
}

impl ArchiveSink<'_> {
    async fn send(&mut self, bytes: &[u8]) -> Result<(), FeedError> {
        let end = self.offset + bytes.len() as u64;
        if end > self.accepted && !bytes.is_empty() {
            self.attempt.feed(self.offset, bytes).await.map_err(FeedError::Adapter)?;
        }
        self.offset = end;
        Ok(())
    }
}
