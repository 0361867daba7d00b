//! File handles for text, ctl and clone files, and the access checks common to all handles.

use super::error_replay::ErrorReplay;
use super::listing::PagedListing;
use super::reply_buffer::ReplyBuffer;
use super::server::Server;
use super::table::{CloneFile, FileContent, FileDef, ReplaceableFile, RequestContext};
use super::tree::{Caller, Completion, Handle, OpenMode, QidPath};
use super::verbs::{self, LocalAction, ParsedLine, Verb, parse_verb, usage};
use crate::engine::state::{Command, Principal, Reply, State};
use crate::fs::access::open_quota::QuotaGuard;
use crate::text::{Code, Refusal, attrs};
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use tokio::runtime::{Handle as Runtime, RuntimeFlavor};

/// A slice shorter than 1/N of its text is copied. Otherwise a reply that the client never reads would keep the whole
/// text alive.
const COPY_RATIO: usize = 4;

/// Up to `count` bytes of `text` from `offset`.
pub(crate) fn slice(text: &Bytes, offset: u64, count: usize) -> Bytes {
    let start = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
    let part = text.slice(start..start.saturating_add(count).min(text.len()));
    if part.len() < text.len() / COPY_RATIO { Bytes::copy_from_slice(&part) } else { part }
}

pub(crate) fn not_open_for(operation: &str) -> Refusal {
    Refusal::new(Code::BadFile, format!("invalid use: this file was not opened for {operation}"))
}

/// The context that a handle keeps from its open: the server, the caller and the object.
#[derive(Clone)]
pub(crate) struct OpenContext {
    pub(crate) server: Server,
    pub(crate) caller: Caller,
    pub(crate) object: u64,
    pub(crate) member: u64,
}

impl OpenContext {
    pub(crate) fn of(request: &RequestContext<'_>) -> OpenContext {
        OpenContext {
            server: request.server.clone(),
            caller: request.caller.clone(),
            object: request.object,
            member: request.member,
        }
    }

    pub(crate) fn request<'a>(&'a self, state: &'a Arc<State>) -> RequestContext<'a> {
        RequestContext { server: &self.server, state, caller: &self.caller, object: self.object, member: self.member }
    }

    /// Passes a result through, recording any error in the caller's `/err`.
    pub(crate) fn record_error<T>(&self, result: Result<T, Refusal>) -> Result<T, Refusal> {
        result.inspect_err(|refusal| self.server.record_error_for(&self.caller, refusal))
    }
}

/// Wraps every handle. Enforces the open mode, and rechecks visibility on each read and permission on each write.
pub(crate) struct GuardedHandle {
    pub(crate) handle: Arc<dyn Handle>,
    pub(crate) open: OpenContext,
    pub(crate) file: &'static FileDef,
    pub(crate) qid_path: QidPath,
    pub(crate) mode: OpenMode,
    /// Holds a slot of the user's open file quota until the close.
    pub(super) _quota: Option<Arc<QuotaGuard>>,
    pub(crate) error_replay: Arc<ErrorReplay>,
}

impl Handle for GuardedHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        if !self.mode.read {
            return Completion::Now(Err(not_open_for("reading")));
        }
        if let Err(refusal) = self.open.server.recheck_read(&self.open.caller, self.file, self.qid_path) {
            return Completion::Now(Err(refusal));
        }
        match self.handle.read(offset, count) {
            Completion::Now(data) => Completion::Now(data),
            Completion::Later(wait) => {
                let (open, file, qid_path) = (self.open.clone(), self.file, self.qid_path);
                // Permissions may have changed during the wait.
                Completion::Later(Box::pin(async move {
                    let data = wait.await?;
                    open.server.recheck_read(&open.caller, file, qid_path).map(|()| data)
                }))
            }
        }
    }

    fn write(&self, offset: u64, data: Bytes) -> Completion<usize> {
        if !self.mode.write {
            return Completion::Now(self.open.record_error(Err(not_open_for("writing"))));
        }
        match self.open.server.recheck_write(&self.open.caller, self.qid_path) {
            Ok(()) => {}
            Err(refusal) => return Completion::Now(Err(refusal)),
        }
        if let Some(refusal) = self.error_replay.replay(&data) {
            return Completion::Now(Err(refusal));
        }
        let error_replay = self.error_replay.clone();
        match self.handle.write(offset, data.clone()) {
            Completion::Now(written) => Completion::Now(error_replay.record(&data, written)),
            Completion::Later(writing) => {
                Completion::Later(Box::pin(async move { error_replay.record(&data, writing.await) }))
            }
        }
    }
}

/// A finite text, rendered at the first read from the state at the open. A later read at offset 0 renders it again if
/// it may have changed.
pub(crate) struct TextHandle {
    open: OpenContext,
    qid_path: QidPath,
    file: &'static FileDef,
    text: Mutex<RenderedText>,
    /// The quota charged for the text; `None` for an admin.
    quota: Option<Arc<QuotaGuard>>,
}

/// A handle's text, before and after rendering.
enum RenderedText {
    Unrendered(Arc<State>),
    /// The text, with the sequence number that versions it, if there is one.
    Whole(Option<u64>, Bytes),
    Paged(Box<PagedListing>),
}

impl TextHandle {
    pub(crate) fn new(
        open: OpenContext,
        qid_path: QidPath,
        file: &'static FileDef,
        state: Arc<State>,
        quota: Option<Arc<QuotaGuard>>,
    ) -> TextHandle {
        TextHandle { open, qid_path, file, text: Mutex::new(RenderedText::Unrendered(state)), quota }
    }

    /// Renders the text from this state.
    fn render_from(&self, state: Arc<State>) -> Result<RenderedText, Refusal> {
        if let FileContent::Listing(listing) = self.file.content
            && listing.is_long(&state)
        {
            self.charge(PagedListing::QUOTA_BYTES)?;
            return Ok(RenderedText::Paged(Box::new(PagedListing::new(listing, state))));
        }
        let text = self.open.server.text_of(&self.open.request(&state), self.qid_path, self.file)?;
        self.charge(text.len())?;
        Ok(RenderedText::Whole(Server::text_version(&state, self.qid_path, self.file), text))
    }

    fn charge(&self, bytes: usize) -> Result<(), Refusal> {
        self.open.record_error(self.quota.as_ref().map_or(Ok(()), |quota| quota.charge(bytes)))
    }

    /// The replacement for the current text, if a read at `offset` calls for one.
    fn refreshed(&self, rendered: &RenderedText, offset: u64) -> Result<Option<RenderedText>, Refusal> {
        let now = || self.open.server.state();
        let is_current = |seq: u64| Some(seq) == Server::text_version(&now(), self.qid_path, self.file);
        match rendered {
            RenderedText::Unrendered(_) => Ok(None),
            RenderedText::Whole(Some(seq), _) if offset > 0 || is_current(*seq) => Ok(None),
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

    fn read_at(&self, offset: u64, count: usize) -> Result<Bytes, Refusal> {
        let mut rendered = self.text.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(newer) = self.refreshed(&rendered, offset)? {
            *rendered = newer;
        }
        loop {
            match &mut *rendered {
                RenderedText::Unrendered(state) => *rendered = self.render_from(state.clone())?,
                RenderedText::Whole(_, text) => return Ok(slice(text, offset, count)),
                RenderedText::Paged(pages) => return Ok(run_blocking(|| pages.read(offset, count))),
            }
        }
    }
}

/// Runs slow work, handing this thread's other tasks, including commits, to another worker.
fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    let runtime = Runtime::try_current().map(|runtime| runtime.runtime_flavor());
    if matches!(runtime, Ok(RuntimeFlavor::MultiThread)) { tokio::task::block_in_place(work) } else { work() }
}

/// Renders a finite file.
pub(crate) fn render(file: &FileDef, request: &RequestContext<'_>) -> Result<Bytes, Refusal> {
    match &file.content {
        FileContent::Text(text) | FileContent::Live(text) | FileContent::NodeLocal(text) => {
            text(request).map(Bytes::from)
        }
        FileContent::Listing(listing) => Ok(listing.whole(request.state).into()),
        FileContent::Blob(_) => Ok(Bytes::new()),
        FileContent::Ctl(verbs) => Ok(usage(verbs)),
        FileContent::Replaceable(definition) => Ok((definition.text)(request.state).into()),
        FileContent::New(_) | FileContent::Stream(..) | FileContent::AdminOnly(..) | FileContent::Restricted(_) => {
            Ok(Bytes::new())
        }
    }
}

impl Handle for TextHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        Completion::Now(self.read_at(offset, count))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}

/// A ctl file: reads return the usage, writes are verbs.
pub(crate) struct CtlHandle {
    text: TextHandle,
    verbs: &'static [Verb],
}

/// The parsed contents of a write to a ctl file.
#[derive(Default)]
struct CtlPlan {
    /// Each with its line number.
    commands: Vec<(usize, Command)>,
    local_actions: Vec<LocalAction>,
}

impl CtlHandle {
    pub(crate) fn new(text: TextHandle, verbs: &'static [Verb]) -> CtlHandle {
        CtlHandle { text, verbs }
    }

    /// Parses a write, or fails at the first bad line.
    fn plan(&self, data: &[u8]) -> Result<CtlPlan, Refusal> {
        if data.starts_with(verbs::USAGE_HEADER.as_bytes()) {
            // Saving the file from an editor must not run every verb in the usage text.
            return Err(Refusal::invalid("invalid text: this is the file's usage text; write only the verb"));
        }
        let lines = attrs::parse_lines(data)?;
        let open = &self.text.open;
        let state = open.server.state();
        let request = open.request(&state);
        let mut plan = CtlPlan::default();
        for line in &lines {
            match parse_verb(self.verbs, &request, &line.attrs)
                .map_err(|r| with_line_number(r, line.number, lines.len()))?
            {
                ParsedLine::Command(command) => plan.commands.push((line.number, *command)),
                ParsedLine::Local(action) => plan.local_actions.push(action),
                ParsedLine::Empty => {}
            }
        }
        Ok(plan)
    }
}

/// Adds the line number to an error if the write had several lines.
fn with_line_number(refusal: Refusal, number: usize, lines: usize) -> Refusal {
    match lines {
        1 => refusal,
        _ => Refusal::new(refusal.code, format!("line {number}: {}; nothing was done", refusal.message)),
    }
}

/// Submits the commands of a write as one transaction. With several lines, an error names the failing one.
pub(crate) async fn submit(open: &OpenContext, lines: Vec<(usize, Command)>) -> Result<Vec<Reply>, Refusal> {
    let (numbers, commands): (Vec<usize>, Vec<Command>) = lines.into_iter().unzip();
    let by = Principal::User(open.caller.user.clone());
    let outcome = open.server.engine().submit(by, commands).await.map_err(|refusal| {
        match refusal.index.and_then(|index| numbers.get(index)) {
            Some(number) => with_line_number(refusal, *number, numbers.len()),
            None => refusal,
        }
    });
    open.record_error(outcome)
}

impl Handle for CtlHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.text.read(offset, count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let open = self.text.open.clone();
        let CtlPlan { commands, local_actions } = match open.record_error(self.plan(&data)) {
            Ok(plan) => plan,
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        let run_actions = move |open: &OpenContext| {
            open.record_error(local_actions.into_iter().try_for_each(|action| action())).map(|()| data.len())
        };
        if commands.is_empty() {
            return Completion::Now(run_actions(&open));
        }
        Completion::Later(Box::pin(async move {
            open.record_error(crate::fs::vms::userdata::before_start(&open, &commands).await)?;
            submit(&open, commands).await?;
            run_actions(&open)
        }))
    }
}

/// A text file that is replaced as a whole. The first write of an open replaces the contents, unless it was opened to
/// append. Later writes append.
pub(crate) struct ReplaceableHandle {
    text: TextHandle,
    definition: &'static ReplaceableFile,
    appends: Arc<AtomicBool>,
}

impl ReplaceableHandle {
    pub(crate) fn new(text: TextHandle, definition: &'static ReplaceableFile, mode: OpenMode) -> ReplaceableHandle {
        ReplaceableHandle { text, definition, appends: Arc::new(AtomicBool::new(mode.append)) }
    }
}

impl Handle for ReplaceableHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.text.read(offset, count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let open = self.text.open.clone();
        let text = match open.record_error(attrs::check_not_split(&data).and_then(|()| attrs::utf8(&data))) {
            Ok(text) => text.to_owned(),
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        let (append, appends) = (self.appends.swap(true, Ordering::SeqCst), self.appends.clone());
        let command = (self.definition.command)(text, append);
        Completion::Later(Box::pin(async move {
            let written = submit(&open, vec![(1, command)]).await;
            // A rejected write replaced nothing, but one that timed out may have.
            if written.as_ref().is_err_and(|refusal| refusal.code != Code::TimedOut) {
                appends.store(append, Ordering::SeqCst);
            }
            written.map(|_| data.len())
        }))
    }
}

/// A clone file: write attributes, then read the new objects' ids from the same open.
pub(crate) struct CloneHandle {
    open: OpenContext,
    clone_file: &'static CloneFile,
    mode: OpenMode,
    reply: ReplyBuffer,
}

impl CloneHandle {
    pub(crate) fn new(open: OpenContext, clone_file: &'static CloneFile, mode: OpenMode) -> CloneHandle {
        CloneHandle { open, clone_file, mode, reply: ReplyBuffer::default() }
    }

    fn commands(&self, data: &[u8]) -> Result<Vec<(usize, Command)>, Refusal> {
        let lines = attrs::parse_lines(data)?;
        if lines.is_empty() {
            return Err(Refusal::invalid("invalid text: no attributes were given; read this file for its usage"));
        }
        let state = self.open.server.state();
        let request = self.open.request(&state);
        let rendered = |line: &attrs::AttrLine| match (self.clone_file.command)(&request, &line.attrs, self.mode) {
            Ok(command) => Ok((line.number, command)),
            Err(refusal) => Err(with_line_number(refusal, line.number, lines.len())),
        };
        lines.iter().map(rendered).collect()
    }
}

impl Handle for CloneHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let usage = || Bytes::from((self.clone_file.usage)(&self.open.server.state()));
        self.reply.read(count, usage)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        self.reply.submit(&self.open, data.len(), self.commands(&data), |replies| {
            let numbers = replies.iter().filter_map(|reply| match reply {
                Reply::Created(number) => Some(format!("{number}\n")),
                Reply::Done | Reply::Unchanged => None,
            });
            numbers.collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_slices_are_copied_and_long_ones_are_shared() {
        let text = Bytes::from(vec![7; 1 << 20]);
        let is_copy = |part: &Bytes| !text.as_ptr_range().contains(&part.as_ptr());
        let (short, long) = (slice(&text, 100, 4096), slice(&text, 100, 1 << 19));
        assert_eq!((short.len(), is_copy(&short)), (4096, true));
        assert_eq!((long.len(), is_copy(&long)), (1 << 19, false));
        assert_eq!(slice(&text, 1 << 20, 4096).len(), 0);
    }
}
