//! Files that hold a finite text: rendering, through the cache where possible, and their handle.

use super::evicted::{Loaded, Missing, Span};
use super::handles::{OpenContext, not_open_for, slice};
use super::listing::PagedListing;
use super::permissions;
use super::qid::{QidParts, kind};
use super::table::{FileContent, FileDef, RequestContext};
use super::verbs::usage;
use crate::access::open_quota::QuotaGuard;
use crate::access::privacy::{Clearance, public_lines};
use crate::vms::exposure;
use blixard_engine_state::uncommitted::UNCOMMITTED_SEQ;
use blixard_engine_state::{JobId, State, VmId};
use blixard_fs_tree::{Completion, Handle, QidPath, StreamRequest};
use blixard_text::Refusal;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::runtime::{Handle as Runtime, RuntimeFlavor};

/// A finite text, rendered at the first read from the state at the open. A later read at offset 0 renders it again if
/// it may have changed.
#[derive(Clone)]
pub(super) struct TextHandle {
    pub(super) open: OpenContext,
    qid_path: QidPath,
    file: &'static FileDef,
    text: Arc<Mutex<RenderedText>>,
    /// The quota charged for the text; `None` for an admin.
    quota: Option<Arc<QuotaGuard>>,
}

/// The caller's view of a file, and the sequence number of the last change to the file's objects.
type TextVersion = (Clearance, u64);

/// A handle's text, before and after rendering.
enum RenderedText {
    Unrendered(Arc<State>),
    /// The text, with its version if it has one.
    Whole(Option<TextVersion>, Bytes),
    Paged(Box<PagedListing>),
}

/// Why a text was not rendered.
pub(super) enum NoText {
    Refused(Refusal),
    Missing(Missing),
}

impl From<Refusal> for NoText {
    fn from(refusal: Refusal) -> NoText {
        NoText::Refused(refusal)
    }
}

impl TextHandle {
    pub(super) fn new(
        request: &RequestContext<'_>,
        qid_path: QidPath,
        file: &'static FileDef,
        quota: Option<Arc<QuotaGuard>>,
    ) -> TextHandle {
        let text = Arc::new(Mutex::new(RenderedText::Unrendered(request.state.clone())));
        TextHandle { open: OpenContext::of(request), qid_path, file, text, quota }
    }

    /// Renders the text from this state.
    fn render_from(&self, state: Arc<State>) -> Result<RenderedText, NoText> {
        if let FileContent::Listing(listing) = self.file.content
            && listing.is_long(&state)
        {
            self.charge(PagedListing::QUOTA_BYTES)?;
            return Ok(RenderedText::Paged(Box::new(PagedListing::new(listing, state, self.open.caller.clone()))));
        }
        let text = text_of(&self.open.request(&state), self.qid_path, self.file)?;
        self.charge(text.len())?;
        Ok(RenderedText::Whole(text_version(&self.open.request(&state), self.qid_path, self.file), text))
    }

    fn charge(&self, bytes: usize) -> Result<(), Refusal> {
        self.open.record_error(self.quota.as_ref().map_or(Ok(()), |quota| quota.charge(bytes)))
    }

    /// The replacement for the current text, if a read at `offset` calls for one.
    fn refreshed(&self, rendered: &RenderedText, offset: u64) -> Result<Option<RenderedText>, NoText> {
        let now = || self.open.server.state();
        let is_current =
            |version: TextVersion| Some(version) == text_version(&self.open.request(&now()), self.qid_path, self.file);
        match rendered {
            RenderedText::Unrendered(_) => Ok(None),
            RenderedText::Whole(Some(version), _) if offset > 0 || is_current(*version) => Ok(None),
            _ if offset == 0 => self.render_from(now()).map(Some),
            // A VM's log grows. A reader at the end, such as `tail -f`, gets the new data, unless the start of the log
            // has been dropped meanwhile.
            RenderedText::Whole(_, read)
                if matches!(self.file.content, FileContent::NodeLocal(_)) && offset == read.len() as u64 =>
            {
                Ok(Some(self.render_from(now())?)
                    .filter(|new| matches!(new, RenderedText::Whole(_, text) if text.starts_with(read))))
            }
            _ => Ok(None),
        }
    }

    /// One attempt at a read. `loaded` has the jobs that the previous attempt was missing.
    fn try_read(&self, offset: u64, count: usize, loaded: Option<&Loaded>) -> Result<Bytes, NoText> {
        let mut rendered = self.text.lock();
        let newer = match loaded {
            None => self.refreshed(&rendered, offset)?,
            Some(Loaded { span: Span::Page(_), .. }) => None,
            Some(Loaded { view, .. }) => Some(self.render_from(view.clone())?),
        };
        if let Some(newer) = newer {
            *rendered = newer;
        }
        let page_view = |state: &Arc<State>, after: u64| match loaded {
            Some(loaded) if loaded.span == Span::Page(after) => Ok(loaded.view.clone()),
            _ => require(state, self.qid_path, Span::Page(after)).map(|()| state.clone()),
        };
        loop {
            match &mut *rendered {
                RenderedText::Unrendered(state) => *rendered = self.render_from(state.clone())?,
                RenderedText::Whole(_, text) => return Ok(slice(text, offset, count)),
                RenderedText::Paged(pages) => return run_blocking(|| pages.read(offset, count, page_view)),
            }
        }
    }

    fn read_at(&self, offset: u64, count: usize) -> Completion<Bytes> {
        match self.try_read(offset, count, None) {
            Ok(data) => Completion::Now(Ok(data)),
            Err(NoText::Refused(refusal)) => Completion::Now(Err(refusal)),
            Err(NoText::Missing(jobs)) => Completion::Later(Box::pin(self.clone().load_and_read(jobs, offset, count))),
        }
    }

    async fn load_and_read(self, mut missing: Missing, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        loop {
            let loaded = self.open.record_error(missing.load(&self.open.server).await)?;
            missing = match self.try_read(offset, count, Some(&loaded)) {
                Ok(data) => return Ok(data),
                Err(NoText::Refused(refusal)) => return Err(refusal),
                Err(NoText::Missing(next_page)) => next_page,
            };
        }
    }
}

impl Handle for TextHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        // Other nodes serve a node-local text as a stream, and forward its requests.
        let is_node_local = matches!(self.file.content, FileContent::NodeLocal(_));
        match if is_node_local { StreamRequest::decode(offset) } else { StreamRequest::Next } {
            StreamRequest::Next => self.read_at(offset, count),
            StreamRequest::At(offset) => self.read_at(offset, count),
            StreamRequest::Size | StreamRequest::SizeEstimate => {
                let text = render(self.file, &self.open.request(&self.open.server.state()));
                Completion::Now(text.map(|text| StreamRequest::size_reply(text.len() as u64)))
            }
        }
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}

/// The text of a finite file, from the cache if possible.
pub(super) fn text_of(
    request: &RequestContext<'_>,
    qid_path: QidPath,
    file: &'static FileDef,
) -> Result<Bytes, NoText> {
    // An unversioned text is rendered each time.
    let (version, cache) = (text_version(request, qid_path, file), request.server.text_cache());
    if let Some(text) = version.and_then(|(view, seq)| cache.get((qid_path, view), seq)) {
        return Ok(text);
    }
    match file.content {
        FileContent::Text(_) => require(request.state, qid_path, Span::One(request.object))?,
        FileContent::Listing(_) => require(request.state, qid_path, Span::All)?,
        _ => {}
    }
    let text = render(file, request)?;
    if let Some((view, seq)) = version {
        cache.insert((qid_path, view), seq, &text);
    }
    Ok(text)
}

/// Checks that the objects of the span are in memory.
fn require(state: &Arc<State>, file: QidPath, span: Span) -> Result<(), NoText> {
    Missing::of_file(state, file, span).map_or(Ok(()), |missing| Err(NoText::Missing(missing)))
}

/// True if the text can change while its object does not. Its version is then a hash of the text.
pub(super) fn is_live(state: &State, qid_path: QidPath, file: &FileDef) -> bool {
    let parts = QidParts::unpack(qid_path);
    match file.content {
        FileContent::Live(_) | FileContent::LiveCtl(..) | FileContent::NodeLocal(_) | FileContent::Replaceable(_) => {
            true
        }
        FileContent::Text(_) if parts.kind == kind::VMS && matches!(file.name, "status" | "json") => {
            state.vms.get(VmId(parts.object)).is_some_and(|vm| exposure::is_live(vm))
        }
        // The risks of a schedule depend on its runs.
        FileContent::Text(_) if parts.kind == kind::JOBS && matches!(file.name, "status" | "json") => {
            state.jobs.get(JobId(parts.object)).is_some_and(|job| job.spec.schedule.is_some())
        }
        _ => false,
    }
}

/// The version of a text. `None` if the text depends on more than its objects and the caller's view.
fn text_version(request: &RequestContext<'_>, qid_path: QidPath, file: &FileDef) -> Option<TextVersion> {
    let (state, parts) = (&**request.state, QidParts::unpack(qid_path));
    if is_live(state, qid_path, file) {
        return None;
    }
    let kind = request
        .server
        .layout()
        .kind(parts.kind)
        .filter(|_| matches!(file.content, FileContent::Text(_) | FileContent::Listing(_)))?;
    let seq = match parts.object {
        0 => state.directory(kind.entity).objects.seq,
        id => (kind.object)(state, id)?.changed_seq,
    };
    let view = permissions::view(state, request.caller, file, qid_path);
    // In such a listing each user sees more of their own objects, or only those.
    let is_confined = || state.is_confined(&request.caller.user);
    let is_personal = parts.object == 0 && (view == Clearance::User && file.readers.whole > view || is_confined());
    (seq != UNCOMMITTED_SEQ && !is_personal).then_some((view, seq))
}

/// Renders a finite file whose objects are in memory.
pub(super) fn render(file: &FileDef, request: &RequestContext<'_>) -> Result<Bytes, Refusal> {
    match &file.content {
        FileContent::Text(text)
        | FileContent::Live(text)
        | FileContent::LiveCtl(text, _)
        | FileContent::NodeLocal(text) => {
            let is_redacted = file.readers.whole > Clearance::Anonymous && request.reader().is_anonymous();
            text(request).map(|text| Bytes::from(if is_redacted { public_lines(&text) } else { text }))
        }
        FileContent::Listing(listing) => Ok(listing.whole(request.state, request.caller).into()),
        FileContent::Blob(_) => Ok(Bytes::new()),
        FileContent::Ctl(verbs) => Ok(usage(verbs)),
        FileContent::Replaceable(definition) => Ok((definition.text)(request.state).into()),
        FileContent::New(_)
        | FileContent::Call(_)
        | FileContent::Stream(..)
        | FileContent::AdminOnly(..)
        | FileContent::Restricted(_)
        | FileContent::Export(_)
        | FileContent::WriteOnly(_) => Ok(Bytes::new()),
    }
}

/// Runs slow work, handing this thread's other tasks, including commits, to another worker.
fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    let runtime = Runtime::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(runtime, Ok(RuntimeFlavor::MultiThread)) { tokio::task::block_in_place(work) } else { work() }
}
