//! `jobs/ID/wait`, `out` and `err`.

use super::array_output::ArrayOutput;
use super::attempt_output::{AttemptOutput, Wanted};
use super::output::Output;
use crate::core::handles::{OpenContext, not_open_for};
use crate::core::streams;
use crate::core::table::RequestContext;
use blixard_engine_adapters::OutputStream;
use blixard_engine_state::JobId;
use blixard_fs_tree::{
    AUTH_BY_NODE, COMPLETE_OFFSET, COMPLETE_REPLY, Completion, Handle, OpenMode, StreamRequest, gone,
};
use blixard_text::Refusal;
use bytes::Bytes;
use std::sync::Arc;

/// `jobs/ID/wait`: returns one line once the job has ended or been deleted.
pub(crate) fn wait(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    streams::one_line(request, mode, |state, id| match state.jobs.state_of(JobId(id)) {
        None => Some(streams::DELETED.to_owned()),
        Some(state) => state.is_final().then(|| state.to_string()),
    })
}

/// `out` and `err` of a job, an array or an attempt.
pub(crate) fn output(
    request: &RequestContext<'_>,
    mode: OpenMode,
    which: OutputStream,
) -> Result<Arc<dyn Handle>, Refusal> {
    let job = request.state.jobs.summary(JobId(request.object)).ok_or_else(gone)?;
    let open = OpenContext::of(request);
    if job.member_count > 0 {
        return Ok(Arc::new(OutputHandle(Arc::new(ArrayOutput::new(open, job, mode, which)))));
    }
    let wanted = if request.member != 0 {
        Wanted::Number(request.member)
    } else if request.caller.authenticated_by == AUTH_BY_NODE {
        // A node that forwards a read decides for its own caller how the file ends.
        Wanted::Latest
    } else {
        Wanted::Last
    };
    Ok(Arc::new(OutputHandle(Arc::new(AttemptOutput::new(open, wanted, mode, which)))))
}

struct OutputHandle<O>(Arc<O>);

impl<O: Output> Handle for OutputHandle<O> {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        // The empty result would pass for the end of the output.
        if count == 0 {
            return Completion::Now(Ok(Bytes::new()));
        }
        if offset == COMPLETE_OFFSET {
            let open = self.0.context();
            let has_ended = open.server.state().jobs.state_of(JobId(open.object)).is_some_and(|state| state.is_final());
            return Completion::Now(Ok(if has_ended { COMPLETE_REPLY.into() } else { Bytes::new() }));
        }
        let (output, request) = (self.0.clone(), StreamRequest::decode(offset));
        Completion::Later(Box::pin(async move {
            let read = match request {
                StreamRequest::Next => output.read(None, count).await,
                StreamRequest::At(offset) => output.read(Some(offset), count).await,
                StreamRequest::Size | StreamRequest::SizeEstimate => {
                    output.size(request).await.map(StreamRequest::size_reply)
                }
            };
            output.context().record_read_error(request, read)
        }))
    }

    fn write(&self, _offset: u64, _data: Bytes) -> Completion<usize> {
        Completion::Now(Err(not_open_for("writing")))
    }
}
