//! `jobs/ID/get`: what a job has left in its folder, as a tar archive, from the node where it was.

use crate::engine::PieceReader;
use crate::engine::state::JobId;
use crate::fs::core::handles::{Open, not_for};
use crate::fs::core::table::Asked;
use crate::fs::core::tree::{Answer, Handle, OpenMode, gone};
use crate::fs::forward;
use crate::text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::Mutex;

/// Where the archive comes from.
enum Source {
    /// There is none: the job never had a node, or nothing of it is left there.
    Nothing,
    Here(PieceReader),
    There(Arc<dyn Handle>),
}

struct Left {
    open: Open,
    how: OpenMode,
    /// None until the job has ended.
    source: Arc<Mutex<Option<Source>>>,
}

/// Opens it.
pub(crate) fn get(asked: &Asked<'_>, how: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    asked.state.job(JobId(asked.object)).ok_or_else(gone)?;
    Ok(Arc::new(Left { open: Open::of(asked), how, source: Arc::default() }))
}

/// Waits until the job has ended; None: it has not, and nobody wants to wait.
async fn begin(open: &Open, how: OpenMode) -> Result<Option<Source>, Refusal> {
    let mut changes = open.server.engine().changes();
    let id = JobId(open.object);
    let (state, job) = loop {
        changes.borrow_and_update();
        let state = open.server.state();
        let job = state.job(id).cloned().ok_or_else(gone)?;
        if job.state.is_final() {
            break (state, job);
        }
        if how.nonblock {
            return Ok(None);
        }
        changes.changed().await.map_err(|_closed| Refusal::again("interrupted: the node is going down"))?;
    };
    let asked = open.asked(&state);
    Ok(Some(match job.node {
        None => Source::Nothing,
        Some(node) if node == asked.server.node() => {
            asked.server.host().job_files(id, job.attempt)?.map_or(Source::Nothing, Source::Here)
        }
        Some(node) => Source::There(forward::of_job(&asked, node, "get", how)?),
    }))
}

async fn read(source: &mut Source, count: usize) -> Result<Bytes, Refusal> {
    match source {
        Source::Nothing => Ok(Bytes::new()),
        Source::Here(reader) => reader.read(count).await.map_err(Refusal::again),
        Source::There(handle) => match handle.read(0, count) {
            Answer::Now(read) => read,
            Answer::Later(read) => read.await,
        },
    }
}

impl Handle for Left {
    fn read(&self, _offset: u64, count: usize) -> Answer<Bytes> {
        let (open, how, source) = (self.open.clone(), self.how, self.source.clone());
        Answer::Later(Box::pin(async move {
            let mut source = source.lock().await;
            if source.is_none() {
                *source = open.noted(begin(&open, how).await)?;
            }
            match &mut *source {
                None => Ok(Bytes::new()),
                Some(source) => open.noted(read(source, count).await),
            }
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Answer<usize> {
        Answer::Now(Err(not_for("writing")))
    }
}
