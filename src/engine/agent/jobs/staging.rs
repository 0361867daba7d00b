//! Writes the archive of an `in=files` job into its run directory, decompressed and checked, so the job's environment
//! needs only tar(1). See [`blixard_engine_adapters::input_archive`].

use super::JobsShared;
use super::archive::{self, ArchiveError, Contents, SIGNATURE_BYTES_MAX, UNPACKED_BYTES_MAX, decompressor};
use super::input::{FeedError, JobInput};
use blixard_engine_adapters::input_archive::{BLOCK_BYTES, INPUT_ARCHIVE};
use blixard_engine_adapters::process::{check_free_space, limits::FILES_MAX};
use blixard_engine_host::sandbox::{Sandbox, SandboxError};
use blixard_engine_state::{Job, JobId, State};
use blixard_util::blocking;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::NamedTempFile;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// The CPU time of a decompressor. Its elapsed time depends on the writer and the job, and it ends with the attempt.
const DECOMPRESS_CPU_TIMEOUT: Duration = Duration::from_secs(600);
const DECOMPRESS_READ_BYTES: usize = 256 << 10;

/// The most that an archive may have besides its files' contents: 2 KiB of headers and padding for each file.
const HEADERS_BYTES_MAX: u64 = FILES_MAX * (2 << 10);

/// The path of an input's newest archive on this node. Jobs that start together hold its lock in turn, and so write
/// only one.
type LastArchive = Arc<tokio::sync::Mutex<Option<PathBuf>>>;

/// By the job that holds the input.
#[derive(Default)]
pub(super) struct StagedInputs(Mutex<HashMap<JobId, LastArchive>>);

impl StagedInputs {
    fn of(&self, holder: JobId, state: &State) -> LastArchive {
        let mut inputs = self.0.lock();
        inputs.retain(|id, _| state.jobs.state_of(*id).is_some_and(|state| !state.is_final()));
        inputs.entry(holder).or_default().clone()
    }
}

/// Opens the attempt's archive, after writing it if necessary.
pub(super) async fn stage(shared: &JobsShared, job: &Job, run_dir: &Path) -> Result<(File, Contents), FeedError> {
    let path = run_dir.join(INPUT_ARCHIVE);
    let last_archive = shared.staged_inputs.of(job.input_holder(), &shared.engine.state());
    let mut last_archive = last_archive.lock().await;
    if !path.exists() && !link_to_existing(shared, job, last_archive.as_deref(), &path) {
        let received = receive(shared, job, run_dir).await?;
        let (job, run_dir) = (job.clone(), run_dir.to_owned());
        blocking::run(move || finish(received, &job, &run_dir)).await.map_err(FeedError::Unavailable)??;
    }
    let file = File::open(&path)?;
    *last_archive = Some(path);
    drop(last_archive);
    let inspected = blocking::run(move || archive::inspect(&file).map(|contents| (file, contents))).await;
    Ok(inspected.map_err(FeedError::Unavailable)??)
}

/// Returns false if neither the last job with this input nor another member of its array has the archive here.
fn link_to_existing(shared: &JobsShared, job: &Job, last: Option<&Path>, path: &Path) -> bool {
    if last.is_some_and(|last| std::fs::hard_link(last, path).is_ok()) {
        return true;
    }
    let state = shared.engine.state();
    let Some(array) = job.array_parent().and_then(|parent| state.jobs.get(parent)) else { return false };
    for member in array.members().filter_map(|id| state.jobs.summary(id)) {
        if let Some(run_dir) = shared.adapters.run_dir(member.id.0, member.attempt)
            && std::fs::hard_link(run_dir.join(INPUT_ARCHIVE), path).is_ok()
        {
            return true;
        }
    }
    false
}

/// Checks the archive, and gives it its name.
fn finish(mut staged: NamedTempFile, job: &Job, run_dir: &Path) -> Result<(), FeedError> {
    let (contents, disk_bytes) = (archive::inspect(staged.as_file())?, job.spec.disk_bytes);
    // A job in an existing VM uses that VM's disk.
    let needed_bytes = contents.bytes.max(contents.end.saturating_sub(HEADERS_BYTES_MAX));
    if needed_bytes > disk_bytes && job.spec.vm.is_none() {
        return Err(ArchiveError::ExceedsDisk(needed_bytes, disk_bytes).into());
    }
    // Whatever follows the end marker would take the host's space for as long as the job is kept.
    staged.as_file().set_len(contents.end + 2 * BLOCK_BYTES)?;
    // The image's tar may be GNU's, which keeps holes. So they must not take the room for the job's results.
    let may_have_busybox = job.spec.image.is_some() || job.spec.vm.is_some();
    if contents.has_sparse_files && may_have_busybox && contents.filled_bytes <= disk_bytes / 2 {
        let filled = NamedTempFile::new_in(run_dir)?;
        check_free_space(filled.as_file(), contents.filled_bytes)?;
        archive::fill_holes(staged.as_file(), filled.as_file()).map_err(ArchiveError::Incomplete)?;
        staged = filled;
    }
    // After a crash of the host, other members would link to a damaged archive.
    staged.as_file().sync_all()?;
    staged.persist(run_dir.join(INPUT_ARCHIVE)).map_err(|failed| failed.error)?;
    Ok(())
}

/// Writes the whole input to a temporary file, decompressed.
async fn receive(shared: &JobsShared, job: &Job, run_dir: &Path) -> Result<NamedTempFile, FeedError> {
    let input = JobInput { shared, job };
    let mut start = Vec::new();
    while start.len() < SIGNATURE_BYTES_MAX
        && let Some(bytes) = input.read(start.len() as u64).await?
    {
        start.extend(bytes.iter().take(SIGNATURE_BYTES_MAX));
    }
    let received = NamedTempFile::new_in(run_dir)?;
    let mut sink = ArchiveSink { file: received.reopen()?.into(), bytes: 0 };
    match decompressor(&start)? {
        Some(program) => decompress(&input, program, &mut sink).await?,
        None => {
            while let Some(bytes) = input.read(sink.bytes).await? {
                sink.append(&bytes).await?;
            }
        }
    }
    sink.file.flush().await?;
    Ok(received)
}

async fn decompress(input: &JobInput<'_>, program: &'static str, sink: &mut ArchiveSink) -> Result<(), FeedError> {
    let failed = |error: SandboxError| match error {
        SandboxError::Failed { status, stderr, .. } if !matches!(status.code(), Some(126 | 127)) => {
            ArchiveError::Compression(program, stderr).into()
        }
        error => FeedError::Unavailable(format!("cannot decompress its files: {error}")),
    };
    let run_as = input.shared.sandbox_ids;
    let sandbox = Sandbox { run_as, inputs: &[], output: None, timeout: DECOMPRESS_CPU_TIMEOUT };
    let (process, mut stdin, mut stdout) = sandbox.spawn_filter(program, &["-dc"]).await.map_err(failed)?;
    let send = async move {
        let mut offset = 0;
        // If the program stops reading, its exit status has the reason.
        while let Some(bytes) = input.read(offset).await?
            && stdin.write_all(&bytes).await.is_ok()
        {
            offset += bytes.len() as u64;
        }
        Ok(())
    };
    let receive = async {
        let mut chunk = Vec::with_capacity(DECOMPRESS_READ_BYTES);
        while stdout.read_buf(&mut chunk).await? > 0 {
            sink.append(&chunk).await?;
            chunk.clear();
        }
        Ok(())
    };
    tokio::try_join!(send, receive, async { process.wait().await.map_err(failed) }).map(drop)
}

struct ArchiveSink {
    file: tokio::fs::File,
    bytes: u64,
}

impl ArchiveSink {
    async fn append(&mut self, bytes: &[u8]) -> Result<(), FeedError> {
        self.bytes += bytes.len() as u64;
        if self.bytes > UNPACKED_BYTES_MAX {
            return Err(ArchiveError::TooLarge.into());
        }
        check_free_space(&self.file, bytes.len() as u64)?;
        Ok(self.file.write_all(bytes).await?)
    }
}
