//! `jobs/ID/get` and `results`: tar archives of the working directory that a job left, served by the node where it ran.

use super::array_files::ArrayArchive;
use super::output::{not_restored, shutting_down};
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::table::{OpenFn, RequestContext};
use crate::forward;
use blixard_engine::ChunkReader;
use blixard_engine::local::JobFiles;
use blixard_engine_adapters::SIMULATED;
use blixard_engine_state::JobId;
use blixard_fs_tree::{Completion, Handle, OpenMode, gone};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

/// Where the archive comes from.
enum ArchiveSource {
    /// The job never had a node, or its files are gone.
    Empty,
    Local(ChunkReader),
    Remote(Arc<dyn Handle>),
    Array(Box<ArrayArchive>),
}

struct JobArchiveHandle {
    open: OpenContext,
    mode: OpenMode,
    which: JobFiles,
    /// None until the job has ended.
    source: Arc<Mutex<Option<ArchiveSource>>>,
}

pub(crate) fn get(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    open(request, mode, JobFiles::All)
}

pub(crate) fn results(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    open(request, mode, JobFiles::Results)
}

fn open(request: &RequestContext<'_>, mode: OpenMode, which: JobFiles) -> Result<Arc<dyn Handle>, Refusal> {
    request.state.jobs.summary(JobId(request.object)).ok_or_else(gone)?;
    Ok(Arc::new(JobArchiveHandle { open: OpenContext::of(request), mode, which, source: Arc::default() }))
}

/// Waits for the job to end, then opens the archive. Returns `None` for a non-blocking read of an unfinished job.
async fn open_source(open: &OpenContext, mode: OpenMode, which: JobFiles) -> Result<Option<ArchiveSource>, Refusal> {
    let mut changes = open.server.engine().changes();
    let id = JobId(open.object);
    let (state, job) = loop {
        changes.borrow_and_update();
        let state = open.server.state();
        let job = state.jobs.summary(id).ok_or_else(gone)?;
        if job.state.is_final() {
            break (state, job);
        }
        if mode.nonblock {
            return Ok(None);
        }
        changes.changed().await.map_err(|_closed| shutting_down())?;
    };
    let request = open.request(&state);
    let (name, open_member): (&str, OpenFn) = match which {
        JobFiles::All => ("get", get),
        JobFiles::Results => ("results", results),
    };
    Ok(Some(match job.node {
        None if job.member_count > 0 => {
            ArchiveSource::Array(Box::new(ArrayArchive::new(open.clone(), job, mode, open_member)))
        }
        None if job.has_exit => return Err(not_restored(id)),
        None => ArchiveSource::Empty,
        Some(node) if node == request.server.node() => {
            let adapters = state.nodes.get(node).map(|node| node.offers.adapters.as_slice()).unwrap_or_default();
            let is_simulated = adapters.iter().any(|adapter| adapter == SIMULATED);
            match request.server.host().job_files(id, job.attempt, which)? {
                Some(reader) => ArchiveSource::Local(reader),
                // An empty archive would pass for a job that has made no files.
                None if which == JobFiles::Results && job.has_exit && !is_simulated => {
                    return Err(Refusal::not_found(format!(
                        "the files of job {id} were not found: its node no longer has them; submit it anew"
                    )));
                }
                None => ArchiveSource::Empty,
            }
        }
        Some(node) => ArchiveSource::Remote(forward::open_job_file(&request, node, name, mode)?),
    }))
}

async fn read(source: &mut ArchiveSource, count: usize) -> Result<Bytes, Refusal> {
    match source {
        ArchiveSource::Empty => Ok(Bytes::new()),
        ArchiveSource::Array(archive) => archive.read(count).await,
        ArchiveSource::Local(reader) => reader.read(count).await.map_err(Refusal::again),
        ArchiveSource::Remote(handle) => match handle.read(0, count) {
            Completion::Now(read) => read,
            Completion::Later(read) => read.await,
        },
    }
}

impl Handle for JobArchiveHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let (open, mode, which, source) = (self.open.clone(), self.mode, self.which, self.source.clone());
        Completion::Later(Box::pin(async move {
            let mut source = source.lock().await;
            if source.is_none() {
                *source = open.record_error(open_source(&open, mode, which).await)?;
            }
            match &mut *source {
                None => Ok(Bytes::new()),
                Some(source) => open.record_error(read(source, count).await),
            }
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
