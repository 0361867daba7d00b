//! Read-through of evicted jobs: ended jobs of which the state keeps only a stub, and the archive the rest.
//!
//! The files that need a whole job do not know about eviction. Each gets a *view*: a private copy of the state in
//! which the jobs that it shows are resident again. `fetch` reads those jobs, and `recall` passes them to verbs.

pub(crate) mod fetch;
pub(super) mod recall;

use super::handles::OpenContext;
use super::listing::PAGE_OBJECTS;
use super::qid::{QidParts, kind};
use super::server::Server;
use super::table::{OpenFn, RequestContext};
use blixard_engine_state::{JobId, State};
use blixard_fs_tree::{Completion, Handle, OpenMode, QidPath};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// The objects that a text shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Span {
    One(u64),
    /// The page of a listing that follows this id.
    Page(u64),
    All,
}

impl Span {
    /// The span's first evicted jobs: as many as are fetched at once.
    fn first_evicted_jobs(self, state: &State) -> Vec<JobId> {
        let is_evicted = |id: &JobId| state.jobs.evicted(*id).is_some();
        match self {
            Span::One(id) if is_evicted(&JobId(id)) => vec![JobId(id)],
            Span::One(_) => Vec::new(),
            Span::Page(after) => state.jobs.ids_after(JobId(after)).take(PAGE_OBJECTS).filter(is_evicted).collect(),
            Span::All => state.jobs.evicted_after(JobId(0)).map(|(id, _)| id).take(fetch::BATCH_JOBS_MAX).collect(),
        }
    }
}

/// Jobs that must be loaded before a text can be rendered from a state.
pub(super) struct Missing {
    state: Arc<State>,
    span: Span,
}

/// A view of a state, in which no job of the span is evicted.
pub(super) struct Loaded {
    pub(super) view: Arc<State>,
    pub(super) span: Span,
}

impl Missing {
    /// `None` if all that the file shows of the span is in memory.
    pub(super) fn of_file(state: &Arc<State>, file: QidPath, span: Span) -> Option<Missing> {
        if QidParts::unpack(file).kind != kind::JOBS {
            return None;
        }
        Missing::of(state, span)
    }

    fn of(state: &Arc<State>, span: Span) -> Option<Missing> {
        if span.first_evicted_jobs(state).is_empty() {
            return None;
        }
        Some(Missing { state: state.clone(), span })
    }

    /// Fetches the jobs in batches. A job that has been retried since the state was taken is shown as it is now, and a
    /// removed one is left out.
    pub(super) async fn load(&self, server: &Server) -> Result<Loaded, Refusal> {
        let mut view = State::clone(&self.state);
        loop {
            let ids = self.span.first_evicted_jobs(&view);
            if ids.is_empty() {
                return Ok(Loaded { view: Arc::new(view), span: self.span });
            }
            let jobs = fetch::jobs(server, &ids).await?;
            view.preview_evicted_jobs(&ids, jobs);
        }
    }
}

/// Opens a stream that needs its whole job. For an evicted job that happens at the first read or write.
pub(super) fn open_with_job(
    request: &RequestContext<'_>,
    mode: OpenMode,
    open_file: OpenFn,
) -> Result<Arc<dyn Handle>, Refusal> {
    let Some(missing) = Missing::of(request.state, Span::One(request.object)) else { return open_file(request, mode) };
    let file = LazyFile { open: OpenContext::of(request), mode, open_file, missing, handle: OnceCell::new() };
    Ok(Arc::new(LazyHandle(Arc::new(file))))
}

/// A file that is opened lazily, because open cannot wait for the archive.
struct LazyFile {
    open: OpenContext,
    mode: OpenMode,
    open_file: OpenFn,
    missing: Missing,
    handle: OnceCell<Arc<dyn Handle>>,
}

impl LazyFile {
    async fn handle(&self) -> Result<&Arc<dyn Handle>, Refusal> {
        let open_file = || async {
            let loaded = self.missing.load(&self.open.server).await?;
            (self.open_file)(&self.open.request(&loaded.view), self.mode)
        };
        self.open.record_error(self.handle.get_or_try_init(open_file).await)
    }
}

struct LazyHandle(Arc<LazyFile>);

impl Handle for LazyHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        let file = self.0.clone();
        Completion::Later(Box::pin(async move { file.handle().await?.read(offset, count).resolve().await }))
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        let file = self.0.clone();
        Completion::Later(Box::pin(async move { file.handle().await?.write(offset, data).resolve().await }))
    }
}
