//! The handle of a `call` file: writes are those of `ctl`, and reads give the outcome of each in turn.

use super::command_files::{CtlPlan, parse_verbs};
use super::handles::OpenContext;
use super::reply_queue::{Accepted, ReadSize, ReplyQueue, Work};
use super::table::{CallFile, RequestContext};
use super::verbs;
use blixard_api::call::Line;
use blixard_engine_state::State;
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::attrs::AttrLine;
use blixard_text::{Code, Refusal};
use bytes::Bytes;
use std::sync::Arc;
use tokio::task::coop::unconstrained;

const USAGE_FOOTER: &[u8] =
    b"# Then read the same open file. Its last line is done, failed ERRNO REASON or unknown REASON.\n";

struct CallHandle {
    open: OpenContext,
    file: &'static CallFile,
    replies: Arc<ReplyQueue>,
}

pub(super) fn open(
    request: &RequestContext<'_>,
    file: &'static CallFile,
    mode: OpenMode,
) -> Result<Arc<dyn Handle>, Refusal> {
    if mode.write {
        check_supported(request.state, "write to ctl")?;
    }
    let open = OpenContext::of(request);
    let usage = [&verbs::usage(file.verbs), USAGE_FOOTER].concat().into();
    let replies = ReplyQueue::new(&open, mode, ReadSize::Available, usage);
    Ok(Arc::new(CallHandle { open, file, replies }))
}

pub(super) fn check_supported(state: &State, remedy: &str) -> Result<(), Refusal> {
    if !state.rules().has_calls() {
        let message = format!("call is not supported until every node is upgraded; {remedy}");
        return Err(Refusal::new(Code::Unsupported, message));
    }
    Ok(())
}

impl Handle for CallHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.replies.read(count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        if data.is_empty() {
            return Completion::Now(Ok(0));
        }
        // A submission that yields to the scheduler could be overtaken by a later write of the same connection. Their
        // order decides which VMs get the last capacity.
        self.replies.write(data.len(), unconstrained(submit(self.open.clone(), self.file, data)))
    }
}

async fn submit(open: OpenContext, file: &'static CallFile, data: Bytes) -> Result<Accepted, Refusal> {
    let lines = open.record_error(parse(file, &data))?;
    let plan = open.record_error(CtlPlan::new(&open, file.verbs, &lines))?;
    let Some(call) = plan.run_as_call(&open).await? else { return Ok(Accepted::new(Vec::new(), Work::Done)) };
    let warning = (file.warning)(&open.request(&open.server.state()), &lines);
    Ok(Accepted::new(Vec::from_iter(warning.map(Line::Warning)), Work::Call(call)))
}

fn parse(file: &CallFile, data: &[u8]) -> Result<Vec<AttrLine>, Refusal> {
    let mut lines = parse_verbs(data)?;
    if lines.is_empty() {
        return Err(Refusal::invalid("invalid text: no verb was given; read this file for its usage"));
    }
    lines.iter_mut().for_each(|line| (file.add_defaults)(&mut line.attrs));
    Ok(lines)
}
