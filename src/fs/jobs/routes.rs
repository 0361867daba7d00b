//! `jobs/ctl`: a dry run of job routing, which explains where a job would go without creating it.

use super::explain::ExplainCache;
use crate::core::handles::OpenContext;
use crate::core::reply_buffer::ReplyBuffer;
use crate::core::table::RequestContext;
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::{Refusal, attrs, typography, unknown};
use bytes::Bytes;
use std::sync::Arc;

pub(crate) const USAGE: &str = "\
# explain ATTR=VALUE ...   show where a job with these attributes would be routed, and why;\n\
#                          read the last reply here: echo explain memory=4G > jobs/ctl; cat jobs/ctl\n";

/// Maximum number of lines per write. Each line's explanation is buffered until it is read.
const LINES_MAX: usize = 16;

pub(crate) fn open(request: &RequestContext<'_>, mode: OpenMode) -> Result<Arc<dyn Handle>, Refusal> {
    let replies = request.server.extension()?;
    Ok(Arc::new(ExplainHandle { open: OpenContext::of(request), mode, replies, reply: ReplyBuffer::default() }))
}

struct ExplainHandle {
    open: OpenContext,
    mode: OpenMode,
    replies: Arc<ExplainCache>,
    reply: ReplyBuffer,
}

impl ExplainHandle {
    fn explain(&self, data: &[u8]) -> Result<String, Refusal> {
        let state = self.open.server.state();
        let mut text = String::new();
        let lines = attrs::parse_lines(data)?;
        if lines.len() > LINES_MAX {
            return Err(Refusal::invalid(format!(
                "invalid text: at most {LINES_MAX} lines can be explained in one write"
            )));
        }
        for line in lines {
            let Some((word, attributes)) = line.attrs.split_first() else { continue };
            if word.key != "explain" || word.value.is_some() {
                return Err(unknown("verb", &word.key, &["explain"]));
            }
            let job_request = super::attrs::parse_job_request(
                &self.open.request(&state),
                attributes,
                self.mode,
                super::attrs::EXPLAIN,
            )
            .map_err(|refusal| typography::explain(refusal, attributes))?;
            let query = job_request.route_query(&self.open.caller.user, state.rules());
            text.push_str(&state.routes.explain_with_queues(&state.queues, &query));
        }
        Ok(text)
    }
}

impl Handle for ExplainHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        // A reply to a write on an earlier open, as with two shell commands, is shown below the usage.
        let usage = || Bytes::from(format!("{USAGE}{}", self.replies.last_reply(&self.open.caller)));
        self.reply.read(count, usage)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        // After a rejected write there must be no reply to read.
        self.reply.set(String::new());
        self.replies.store(&self.open.caller, "");
        Completion::Now(self.open.record_error(self.explain(&data)).map(|text| {
            self.replies.store(&self.open.caller, &text);
            self.reply.set(text);
            data.len()
        }))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        self.reply.rehearse(std::future::ready(self.explain(&line.text)))
    }
}
