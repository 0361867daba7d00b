//! The handle of a `call` file: writes are those of `ctl`, and reads give the outcome of each in turn.

use super::command_files::{CtlPlan, parse_verbs, run_actions};
use super::evicted::recall;
use super::handles::{OpenContext, submit_call};
use super::reply_queue::{Accepted, ReadSize, ReplyQueue, Work};
use super::table::{CallFile, RequestContext};
use super::verbs;
use super::warnings::{AcceptedWrite, Preview, take_preview, warning_lines};
use blixard_engine_state::Command;
use blixard_fs_tree::{Completion, Handle, Lines, OpenMode};
use blixard_text::Refusal;
use blixard_text::attrs::AttrLine;
use bytes::Bytes;
use std::sync::Arc;
use tokio::task::coop::unconstrained;

const USAGE_FOOTER: &[u8] =
    b"# Then read the same open file. Its last line is done, failed ERRNO REASON or unknown REASON.\n\
      # With preview=yes on each line, nothing is changed, and the reply has what would be: loss TEXT, warning TEXT.\n";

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
    let open = OpenContext::of(request);
    let usage = [&verbs::usage(file.verbs), USAGE_FOOTER].concat().into();
    let replies = ReplyQueue::new(&open, mode, ReadSize::Available, usage);
    Ok(Arc::new(CallHandle { open, file, replies }))
}

impl Handle for CallHandle {
    fn read(&self, _offset: u64, count: usize) -> Completion<Bytes> {
        self.replies.read(count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        self.write_lines(Lines::alone(data))
    }

    fn write_lines(&self, lines: Lines) -> Completion<usize> {
        // A submission that yields to the scheduler could be overtaken by a later write of the same connection. Their
        // order decides which VMs get the last capacity.
        self.replies.write(lines.text.len(), unconstrained(submit(self.open.for_reply(&lines), self.file, lines)))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        let (open, file) = (self.open.for_rehearsal(&line), self.file);
        self.replies.rehearse(async move {
            let mut lines = open.record_error(parse(file, &line))?;
            open.record_error(take_preview(&mut lines))?;
            open.record_error(CtlPlan::new(&open, file.verbs, &lines))?.rehearse(&open).await
        })
    }
}

async fn submit(open: OpenContext, file: &'static CallFile, written: Lines) -> Result<Accepted, Refusal> {
    let mut lines = open.record_error(parse(file, &written))?;
    let is_preview = open.record_error(take_preview(&mut lines))?;
    let plan = open.record_error(CtlPlan::new(&open, file.verbs, &lines))?;
    let repeats_risks = (file.repeats_risks)(&open.server.state(), &lines);
    if is_preview {
        let preview = Preview { is_recorded_call: file.is_recorded, repeats_risks };
        let lines = preview.run(&open, plan.into_commands(&open).await?).await?;
        return Ok(Accepted::new(lines, Work::Done));
    }
    let (commands, local_actions) = plan.prepare(&open).await?;
    let accepted = if commands.is_empty() {
        Accepted::new(Vec::new(), Work::Done)
    } else {
        commit(&open, file, commands, repeats_risks).await?
    };
    run_actions(&open, local_actions).await?;
    Ok(accepted)
}

async fn commit(
    open: &OpenContext,
    file: &CallFile,
    lines: Vec<(usize, Command)>,
    repeats_risks: bool,
) -> Result<Accepted, Refusal> {
    let commands = Vec::from_iter(lines.iter().map(|(_, command)| command.clone()));
    let before = open.server.engine().state();
    let (replies, work) = if file.is_recorded {
        let (replies, call) = submit_call(open, lines).await?;
        (replies, Work::Call(call))
    } else {
        (recall::submit(open, lines).await?, Work::Done)
    };
    let after = open.server.engine().state();
    let write = AcceptedWrite { before: &before, after: &after, user: &open.caller.user, repeats_risks };
    Ok(Accepted::new(warning_lines(write.all_remarks(&commands, &replies)), work))
}

fn parse(file: &CallFile, written: &Lines) -> Result<Vec<AttrLine>, Refusal> {
    let mut lines = parse_verbs(written)?;
    if lines.is_empty() {
        return Err(Refusal::invalid("invalid text: no verb was given; read this file for its usage"));
    }
    lines.iter_mut().for_each(|line| (file.add_defaults)(&mut line.attrs));
    Ok(lines)
}
