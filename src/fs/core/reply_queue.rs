//! The replies of one open of `call`, or of `new` with `reply=call`: each write gets its own, in order.

use super::facts::CreationOutcome;
use super::handles::OpenContext;
use crate::access::confinement::with_vm_names;
use blixard_api::call::{Line, Outcome};
use blixard_engine::condition::is_write_blocked;
use blixard_engine_state::call::Note;
use blixard_engine_state::{CallId, State};
use blixard_fs_tree::{Caller, Completion, OpenMode};
use blixard_text::{Refusal, message};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::Notify;

/// The accepted writes of one open whose outcomes have not been read. As many unread refusals are kept.
const UNREAD_MAX: usize = 256;

pub(super) struct ReplyQueue {
    open: OpenContext,
    mode: OpenMode,
    read_size: ReadSize,
    replies: Mutex<Replies>,
    /// Notified when a write completes.
    written: Notify,
}

/// How much one read returns.
pub(super) enum ReadSize {
    Available,
    /// For a file that can seek. The shell's `read` and stdio read ahead there, and a write would discard that text.
    OneLine,
}

#[derive(Default)]
struct Replies {
    /// Rendered, but not yet read.
    text: Bytes,
    /// The text is the usage or the rest of a refusal, which the next write discards.
    is_text_disposable: bool,
    /// Each with the unread refusals that came before it.
    accepted: VecDeque<(Vec<Refusal>, Accepted)>,
    /// The unread refusals since the last accepted write.
    refusals: VecDeque<Refusal>,
    writes_in_flight: usize,
}

/// The unread part of the reply to a committed write.
pub(super) struct Accepted {
    lines: Vec<Line>,
    /// The warnings among those lines. The call may have stored the same.
    warnings: Vec<Line>,
    work: Work,
    notes_read: usize,
}

/// What decides the outcome of a committed write.
pub(super) enum Work {
    /// It has no work after its commit, or was a preview.
    Done,
    Call(CallId),
    /// A call whose `created` lines are known already.
    Forks(CallId),
    /// The new objects with these ids.
    Creation(Vec<u64>, CreationOutcome),
}

impl ReplyQueue {
    pub(super) fn new(open: &OpenContext, mode: OpenMode, read_size: ReadSize, usage: Bytes) -> Arc<ReplyQueue> {
        let replies = Mutex::new(Replies { text: usage, is_text_disposable: true, ..Replies::default() });
        Arc::new(ReplyQueue { open: open.clone(), mode, read_size, replies, written: Notify::new() })
    }

    pub(super) fn read(self: &Arc<Self>, count: usize) -> Completion<Bytes> {
        if count == 0 {
            return Completion::Now(Ok(Bytes::new()));
        }
        let queue = self.clone();
        match self.take(count) {
            Some(part) => Completion::Now(Ok(part)),
            None if self.mode.nonblock => Completion::Now(Ok(Bytes::new())),
            None => Completion::Later(Box::pin(async move { queue.wait_and_take(count).await })),
        }
    }

    /// Handles a write of `size` bytes, which `submit` commits.
    pub(super) fn write(
        self: &Arc<Self>,
        size: usize,
        submit: impl Future<Output = Result<Accepted, Refusal>> + Send + 'static,
    ) -> Completion<usize> {
        let in_flight = InFlightWrite::new(self.clone());
        Completion::Later(Box::pin(async move { in_flight.run(submit).await.map(|()| size) }))
    }

    /// Runs the rehearsal of an unfinished line. Only its refusal is a reply.
    pub(super) fn rehearse(
        self: &Arc<Self>,
        rehearsal: impl Future<Output = Result<(), Refusal>> + Send + 'static,
    ) -> Completion<()> {
        let queue = self.clone();
        Completion::Later(Box::pin(async move {
            let Err(refusal) = rehearsal.await else { return Ok(()) };
            InFlightWrite::new(queue).result = Some(Err(refusal.clone()));
            Err(refusal)
        }))
    }

    fn check_room(&self) -> Result<(), Refusal> {
        if self.replies.lock().accepted.len() >= UNREAD_MAX {
            return Err(Refusal::busy(format!("this open file is busy: read its {UNREAD_MAX} outcomes first")));
        }
        Ok(())
    }

    async fn wait_and_take(&self, count: usize) -> Result<Bytes, Refusal> {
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
            replies.render(&self.open.server.engine().state(), &self.open.caller);
        }
        let is_more_due = !replies.accepted.is_empty() || replies.writes_in_flight > 0;
        if replies.text.is_empty() && is_more_due {
            return None;
        }
        let available = match self.read_size {
            ReadSize::Available => replies.text.len(),
            ReadSize::OneLine => replies.text.split_inclusive(|byte| *byte == b'\n').next().map_or(0, <[u8]>::len),
        };
        Some(replies.text.split_to(count.min(available)))
    }
}

impl Replies {
    /// Renders what is new in the oldest reply.
    fn render(&mut self, state: &State, caller: &Caller) {
        let mut lines = Vec::new();
        self.is_text_disposable = false;
        if let Some((refusals, oldest)) = self.accepted.front_mut() {
            lines.extend(refusals.drain(..).map(refused_line));
            lines.extend(oldest.new_lines(state, caller));
            if matches!(lines.last(), Some(Line::Outcome(_))) {
                self.accepted.pop_front();
            }
        } else if self.writes_in_flight == 0
            && let Some(refusal) = self.refusals.pop_front()
        {
            // Only the refusal of the last write is an outcome.
            let is_last = self.refusals.is_empty();
            self.is_text_disposable = is_last;
            lines.push(if is_last { outcome_line(Err(refusal)) } else { refused_line(refusal) });
        }
        self.text = String::from_iter(lines.iter().map(|line| format!("{line}\n"))).into();
    }

    fn add_accepted(&mut self, accepted: Accepted) {
        let refusals = std::mem::take(&mut self.refusals);
        self.accepted.push_back((refusals.into(), accepted));
    }

    fn add_refusal(&mut self, refusal: Refusal) {
        let in_earlier_replies: usize = self.accepted.iter().map(|(refusals, _)| refusals.len()).sum();
        if in_earlier_replies + self.refusals.len() >= UNREAD_MAX {
            // The reply still shows that a write was refused.
            self.refusals.pop_back();
        }
        self.refusals.push_back(refusal);
    }
}

impl Accepted {
    /// The reply starts with `lines`.
    pub(super) fn new(lines: Vec<Line>, work: Work) -> Accepted {
        let warnings = lines.iter().filter(|line| matches!(line, Line::Warning(_))).cloned().collect();
        Accepted { lines, warnings, work, notes_read: 0 }
    }

    fn new_lines(&mut self, state: &State, caller: &Caller) -> Vec<Line> {
        let mut lines = std::mem::take(&mut self.lines);
        if let Work::Call(id) | Work::Forks(id) = self.work {
            let notes = state.calls.get(id).and_then(|call| call.notes.get(self.notes_read..)).unwrap_or_default();
            self.notes_read += notes.len();
            for note in notes {
                let line = note_line(note);
                let is_known_fork = matches!((&self.work, note), (Work::Forks(_), Note::Created(_)));
                if !is_known_fork && !self.warnings.contains(&line) {
                    lines.push(line);
                }
            }
        }
        let answer = match &self.work {
            Work::Done => Some(Ok(())),
            Work::Call(id) | Work::Forks(id) => answer(state, *id),
            // The first failure, once all have ended.
            Work::Creation(ids, outcome) => {
                ids.iter().try_fold(Ok(()), |earlier, id| Some(earlier.and(outcome(state, *id)?)))
            }
        };
        if let Some(answer) = answer {
            lines.push(outcome_line(answer.map_err(|refusal| with_vm_names(state, caller, refusal))));
        }
        lines
    }
}

fn answer(state: &State, id: CallId) -> Option<Result<(), Refusal>> {
    if let Some(answer) = state.answer_to_call(id) {
        return Some(answer);
    }
    // The user may have to free space first.
    let vm = state.vms.get(state.calls.get(id)?.vm_to_run()?).filter(|vm| is_write_blocked(vm))?;
    Some(Err(Refusal::timed_out(message!("vm ", vm.id, format!(" is paused: {}", vm.power.error()?)))))
}

fn note_line(note: &Note) -> Line {
    match note {
        Note::Created(path) => Line::Created(path.to_string()),
        Note::Operation(id) => Line::Operation(id.0),
        Note::Warning(message) => Line::Warning(message.to_string()),
    }
}

fn refused_line(refusal: Refusal) -> Line {
    Line::Refused { code: refusal.code, message: refusal.message }
}

fn outcome_line(answer: Result<(), Refusal>) -> Line {
    Line::Outcome(answer.map_or_else(Outcome::from, |()| Outcome::Done))
}

/// Makes reads wait until the write has completed or was cancelled, so that a client can send both at once.
struct InFlightWrite {
    queue: Arc<ReplyQueue>,
    result: Option<Result<Accepted, Refusal>>,
}

impl InFlightWrite {
    fn new(queue: Arc<ReplyQueue>) -> InFlightWrite {
        let mut replies = queue.replies.lock();
        replies.writes_in_flight += 1;
        if replies.is_text_disposable {
            replies.text.clear();
        }
        drop(replies);
        InFlightWrite { queue, result: None }
    }

    async fn run(mut self, submit: impl Future<Output = Result<Accepted, Refusal>>) -> Result<(), Refusal> {
        let result = match self.queue.open.record_error(self.queue.check_room()) {
            Ok(()) => submit.await,
            Err(refusal) => Err(refusal),
        };
        match self.result.insert(result) {
            Ok(_) => Ok(()),
            Err(refusal) => Err(refusal.clone()),
        }
    }
}

impl Drop for InFlightWrite {
    fn drop(&mut self) {
        let mut replies = self.queue.replies.lock();
        replies.writes_in_flight -= 1;
        match self.result.take() {
            _ if !self.queue.mode.read => {}
            Some(Ok(accepted)) => replies.add_accepted(accepted),
            Some(Err(refusal)) => replies.add_refusal(refusal),
            None => replies.add_refusal(Refusal::timed_out("the write was interrupted, and may take effect")),
        }
        self.queue.written.notify_waiters();
    }
}
