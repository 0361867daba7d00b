//! The parts that the handles of all open files share: their context, and helpers for reads and writes.

use super::server::Server;
use super::table::RequestContext;
use crate::access::confinement::with_vm_names;
use blixard_api::call::asks_for_preview;
use blixard_engine_state::{CallId, Command, Principal, Reply, State};
use blixard_fs_tree::{Caller, Completion, Handle, Lines, QidPath, StreamRequest};
use blixard_text::{Code, Refusal, message};
use bytes::Bytes;
use std::sync::Arc;

/// A slice shorter than 1/N of its text is copied. Otherwise a reply that the client never reads would keep the whole
/// text alive.
const COPY_RATIO: usize = 4;

/// The context that a handle keeps from its open: the server, the caller and the object.
#[derive(Clone)]
pub(crate) struct OpenContext {
    pub(crate) server: Server,
    pub(crate) caller: Caller,
    pub(crate) object: u64,
    pub(crate) member: u64,
    pub(crate) file: QidPath,
    pub(crate) records_errors: bool,
    /// The lines that earlier writes of the same text have done.
    pub(crate) lines_before: usize,
}

impl OpenContext {
    pub(crate) fn of(request: &RequestContext<'_>) -> OpenContext {
        OpenContext {
            server: request.server.clone(),
            caller: request.caller.clone(),
            object: request.object,
            member: request.member,
            file: request.file,
            records_errors: true,
            lines_before: 0,
        }
    }

    /// The context for one write to a file with replies. The refusal of a preview is its answer, and stays out of
    /// `/err`, where the real write would then repeat it.
    pub(super) fn for_reply(&self, lines: &Lines) -> OpenContext {
        OpenContext { records_errors: !asks_for_preview(&lines.text), ..self.for_lines(lines) }
    }

    /// The context for one write to a file of lines.
    pub(super) fn for_lines(&self, lines: &Lines) -> OpenContext {
        OpenContext { lines_before: lines.before, ..self.clone() }
    }

    /// The context for [`Handle::rehearse`].
    pub(crate) fn for_rehearsal(&self, line: &Lines) -> OpenContext {
        OpenContext { records_errors: false, ..self.for_lines(line) }
    }

    pub(crate) fn request<'a>(&'a self, state: &'a Arc<State>) -> RequestContext<'a> {
        RequestContext {
            server: &self.server,
            state,
            caller: &self.caller,
            object: self.object,
            member: self.member,
            file: self.file,
        }
    }

    pub(crate) fn principal(&self) -> Principal {
        Principal::User(self.caller.user.clone())
    }

    /// Passes a result through, recording any error in the caller's `/err`.
    pub(crate) fn record_error<T>(&self, result: Result<T, Refusal>) -> Result<T, Refusal> {
        let result = result.map_err(|refusal| self.with_lines_done(refusal));
        if !self.records_errors {
            return result.map_err(|refusal| with_vm_names(&self.server.state(), &self.caller, refusal));
        }
        result.map_err(|refusal| self.server.record_error_at(&self.caller, self.file, refusal))
    }

    /// Says how far a text has got, so that its writer can go on from there.
    fn with_lines_done(&self, refusal: Refusal) -> Refusal {
        let done = match self.lines_before {
            0 => return refusal,
            1 => "line 1 was done".to_owned(),
            last => format!("lines 1 to {last} were done"),
        };
        let certainty = if refusal.code == Code::TimedOut { "at least" } else { "only" };
        Refusal::new(refusal.code, message!(refusal.to_message(), "; {certainty} {done}"))
    }

    /// Adds the line of the refused command to an error, given the line numbers of all commands.
    pub(super) fn name_refused_line(&self, refusal: Refusal, numbers: &[usize]) -> Refusal {
        let number = match numbers {
            [only] => Some(only),
            _ => refusal.index.and_then(|index| numbers.get(index)),
        };
        match number {
            Some(number) => self.with_line_number(refusal, *number, numbers.len()),
            None => refusal,
        }
    }

    /// Adds the line number to an error if the text has several lines, of which this write has `line_count`.
    pub(super) fn with_line_number(&self, refusal: Refusal, number: usize, line_count: usize) -> Refusal {
        let message = match (self.lines_before, line_count) {
            (0, 1) => return refusal,
            (0, _) => message!("line {number}: ", refusal.to_message(), "; nothing was done"),
            _ => message!("line {number}: ", refusal.to_message()),
        };
        Refusal::new(refusal.code, message)
    }

    /// Records an error that no request returns, such as that of a close.
    pub(crate) fn record_unreturned(&self, refusal: Refusal) {
        self.server.record_error_at(&self.caller, self.file, refusal);
    }

    /// Like `record_error`, except for the failed requests for a size that the user never sees.
    pub(crate) fn record_read_error<T>(
        &self,
        request: StreamRequest,
        result: Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        match (request, &result) {
            (StreamRequest::SizeEstimate, _) => result,
            (StreamRequest::Size, Err(refusal)) if refusal.code == Code::Unsupported => result,
            _ => self.record_error(result),
        }
    }
}

/// A read-only file whose text was rendered at the open.
pub(crate) struct FixedText(pub(crate) Bytes);

impl Handle for FixedText {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        Completion::Now(Ok(slice(&self.0, offset, count)))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}

/// Submits the commands of a write as one transaction. With several lines, an error names the failing one.
pub(crate) async fn submit(open: &OpenContext, lines: Vec<(usize, Command)>) -> Result<Vec<Reply>, Refusal> {
    let (numbers, commands): (Vec<usize>, Vec<Command>) = lines.into_iter().unzip();
    let outcome = open.server.engine().submit(open.principal(), commands).await;
    open.record_error(outcome.map_err(|refusal| open.name_refused_line(refusal, &numbers)))
}

/// Like [`submit`], for a write whose outcome the cluster is to record.
pub(super) async fn submit_call(
    open: &OpenContext,
    lines: Vec<(usize, Command)>,
) -> Result<(Vec<Reply>, CallId), Refusal> {
    let (numbers, mut commands): (Vec<usize>, Vec<Command>) = lines.into_iter().unzip();
    commands.push(Command::Call);
    let outcome = open.server.engine().submit(open.principal(), commands).await;
    let mut replies = open.record_error(outcome.map_err(|refusal| open.name_refused_line(refusal, &numbers)))?;
    match replies.pop() {
        Some(Reply::Created(id)) => Ok((replies, CallId(id))),
        _ => open.record_error(Err(Refusal::timed_out("the write was committed, but its outcome is unknown"))),
    }
}

/// Up to `count` bytes of `text` from `offset`.
pub(crate) fn slice(text: &Bytes, offset: u64, count: usize) -> Bytes {
    let start = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
    let part = text.slice(start..start.saturating_add(count).min(text.len()));
    if part.len() < text.len() / COPY_RATIO { Bytes::copy_from_slice(&part) } else { part }
}

pub(crate) fn not_open_for(operation: &str) -> Refusal {
    Refusal::new(Code::BadFile, format!("invalid use: this file was not opened for {operation}"))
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
