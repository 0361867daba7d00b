//! The handle of a `call` file: writes are those of `ctl`, and reads give the outcome of each in turn.

use super::command_files::{CtlPlan, parse_verbs};
use super::handles::OpenContext;
use super::table::{CallFile, RequestContext};
use super::verbs;
use blixard_api::call::{Line, Outcome};
use blixard_engine_agent::is_write_blocked;
use blixard_engine_state::call::Note;
use blixard_engine_state::rules::RULES_CALLS;
use blixard_engine_state::{CallId, State};
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::attrs::AttrLine;
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::Notify;

/// The writes of one open whose outcomes have not been read.
const UNREAD_MAX: usize = 256;
const USAGE_FOOTER: &[u8] =
    b"# Then read the same open file. Its last line is done, failed ERRNO REASON or unknown REASON.\n";

struct CallHandle(Arc<Shared>);

struct Shared {
    open: OpenContext,
    file: &'static CallFile,
    mode: OpenMode,
    replies: Mutex<Replies>,
    /// Notified when a write completes.
    written: Notify,
}

#[derive(Default)]
struct Replies {
    /// Rendered, but not yet read.
    text: Bytes,
    /// The text is the usage or a refusal, which the next write discards.
    is_text_disposable: bool,
    accepted: VecDeque<Accepted>,
    /// That of the last write.
    refusal: Option<Refusal>,
    writes_in_flight: usize,
}

struct Accepted {
    /// None if the write had only verbs for this node.
    call: Option<CallId>,
    notes_read: usize,
    warning: Option<String>,
}

pub(super) fn open(
    request: &RequestContext<'_>,
    file: &'static CallFile,
    mode: OpenMode,
) -> Result<Arc<dyn Handle>, Refusal> {
    if mode.write && request.state.rules() < RULES_CALLS {
        return Err(Refusal::new(
            Code::Unsupported,
            "call is not supported until every node is upgraded; write to ctl",
        ));
    }
    let text = [&verbs::usage(file.verbs), USAGE_FOOTER].concat().into();
    let replies = Mutex::new(Replies { text, is_text_disposable: true, ..Replies::default() });
    let shared = Shared { open: OpenContext::of(request), file, mode, replies, written: Notify::new() };
    Ok(Arc::new(CallHandle(Arc::new(shared))))
}

impl Handle for CallHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        let shared = self.0.clone();
        match shared.take(count) {
            Some(part) => Completion::Now(Ok(part)),
            None if shared.mode.nonblock || count == 0 => Completion::Now(Ok(Bytes::new())),
            None => Completion::Later(Box::pin(async move { shared.read(count).await })),
        }
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        Completion::Later(Box::pin(InFlightWrite::new(self.0.clone()).run(data)))
    }
}

impl Shared {
    async fn submit(&self, data: &[u8]) -> Result<(), Refusal> {
        let lines = self.open.record_error(self.parse(data))?;
        let plan = self.open.record_error(CtlPlan::new(&self.open, self.file.verbs, &lines))?;
        let call = plan.run_as_call(&self.open).await?;
        if self.mode.read {
            let warning = (self.file.warning)(&self.open.request(&self.open.server.state()), &lines);
            self.replies.lock().accepted.push_back(Accepted { call, notes_read: 0, warning });
        }
        Ok(())
    }

    fn parse(&self, data: &[u8]) -> Result<Vec<AttrLine>, Refusal> {
        if self.replies.lock().accepted.len() >= UNREAD_MAX {
            return Err(Refusal::busy(format!("this open file is busy: read its {UNREAD_MAX} outcomes first")));
        }
        let mut lines = parse_verbs(data)?;
        if lines.is_empty() {
            return Err(Refusal::invalid("invalid text: no verb was given; read this file for its usage"));
        }
        lines.iter_mut().for_each(|line| (self.file.add_defaults)(&mut line.attrs));
        Ok(lines)
    }

    async fn read(&self, count: usize) -> Result<Bytes, Refusal> {
        let mut changes = self.open.server.engine().changes();
        loop {
            changes.borrow_and_update();
            let written = self.written.notified();
            if let Some(part) = self.take(count) {
                return Ok(part);
            }
            tokio::select! {
                () = written => {}
                changed = changes.changed() => changed.map_err(|_closed| {
                    Refusal::timed_out("the outcome is unknown, because this node is shutting down")
                })?,
            }
        }
    }

    /// None if the read has to wait.
    fn take(&self, count: usize) -> Option<Bytes> {
        let mut replies = self.replies.lock();
        if replies.text.is_empty() {
            replies.render(&self.open.server.engine().state());
        }
        let is_more_due = !replies.accepted.is_empty() || replies.writes_in_flight > 0;
        if replies.text.is_empty() && is_more_due {
            return None;
        }
        let length = count.min(replies.text.len());
        Some(replies.text.split_to(length))
    }
}

impl Replies {
    /// Renders what is new in the oldest reply.
    fn render(&mut self, state: &State) {
        self.is_text_disposable = self.accepted.is_empty();
        let lines = match self.accepted.front_mut() {
            Some(oldest) => oldest.new_lines(state),
            None => Vec::from_iter(self.refusal.take().map(|refusal| outcome_line(Err(refusal)))),
        };
        if matches!(lines.last(), Some(Line::Outcome(_))) {
            self.accepted.pop_front();
        }
        self.text = String::from_iter(lines.iter().map(|line| format!("{line}\n"))).into();
    }
}

impl Accepted {
    fn new_lines(&mut self, state: &State) -> Vec<Line> {
        let Some(id) = self.call else { return vec![outcome_line(Ok(()))] };
        let notes = state.calls.get(id).and_then(|call| call.notes.get(self.notes_read..)).unwrap_or_default();
        self.notes_read += notes.len();
        let mut lines = Vec::from_iter(self.warning.take().map(Line::Warning));
        lines.extend(notes.iter().map(note_line));
        lines.extend(answer(state, id).map(outcome_line));
        lines
    }
}

fn answer(state: &State, id: CallId) -> Option<Result<(), Refusal>> {
    if let Some(answer) = state.answer_to_call(id) {
        return Some(answer);
    }
    // The user may have to free space first.
    let vm = state.vms.get(state.calls.get(id)?.vm_to_run()?).filter(|vm| is_write_blocked(vm))?;
    Some(Err(Refusal::timed_out(format!("vm {} is paused: {}", vm.id, vm.error.as_deref()?))))
}

fn note_line(note: &Note) -> Line {
    match note {
        Note::Created(path) => Line::Created(path.to_string()),
        Note::Operation(id) => Line::Operation(id.0),
        Note::Warning(message) => Line::Warning(message.to_string()),
    }
}

fn outcome_line(answer: Result<(), Refusal>) -> Line {
    Line::Outcome(match answer {
        Ok(()) => Outcome::Done,
        Err(Refusal { code: Code::TimedOut, message, .. }) => Outcome::Unknown { message },
        Err(Refusal { code, message, .. }) => Outcome::Failed { code, message },
    })
}

/// Makes reads wait until the write has completed or was cancelled, so that a client can send both at once.
struct InFlightWrite {
    shared: Arc<Shared>,
    refusal: Option<Refusal>,
}

impl InFlightWrite {
    fn new(shared: Arc<Shared>) -> InFlightWrite {
        let mut replies = shared.replies.lock();
        replies.writes_in_flight += 1;
        replies.refusal = None;
        if replies.is_text_disposable {
            replies.text.clear();
        }
        drop(replies);
        InFlightWrite { shared, refusal: Some(Refusal::timed_out("the write was interrupted, and may take effect")) }
    }

    async fn run(mut self, data: Bytes) -> Result<usize, Refusal> {
        self.refusal = self.shared.submit(&data).await.err();
        self.refusal.clone().map_or(Ok(data.len()), Err)
    }
}

impl Drop for InFlightWrite {
    fn drop(&mut self) {
        let mut replies = self.shared.replies.lock();
        replies.writes_in_flight -= 1;
        if self.refusal.is_some() {
            replies.refusal = self.refusal.take();
        }
        self.shared.written.notify_waiters();
    }
}
