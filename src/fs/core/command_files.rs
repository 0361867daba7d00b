//! The handles of files whose writes become commands: ctl files and clone files.

use super::evicted::recall;
use super::handles::{OpenContext, with_line_number};
use super::reply_buffer::ReplyBuffer;
use super::table::CloneFile;
use super::text_files::TextHandle;
use super::verbs::{self, DeferredCommand, LocalAction, ParsedLine, Verb, parse_verb};
use blixard_engine_state::{Command, Reply};
use blixard_fs_tree::{Completion, Handle, OpenMode};
use blixard_text::{Refusal, attrs, typography};
use bytes::Bytes;

/// A ctl file: reads return the usage, writes are verbs.
pub(super) struct CtlHandle {
    text: TextHandle,
    verbs: &'static [Verb],
}

/// The parsed contents of a write to a ctl file.
#[derive(Default)]
struct CtlPlan {
    /// Each with its line number.
    commands: Vec<(usize, DeferredCommand)>,
    local_actions: Vec<LocalAction>,
}

impl CtlHandle {
    pub(super) fn new(text: TextHandle, verbs: &'static [Verb]) -> CtlHandle {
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
                .map_err(|r| with_line_number(typography::explain(r, &line.attrs), line.number, lines.len()))?
            {
                ParsedLine::Command(command) => plan.commands.push((line.number, command)),
                ParsedLine::Local(action) => plan.local_actions.push(action),
                ParsedLine::Empty => {}
            }
        }
        Ok(plan)
    }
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
            let commands = open.record_error(build(commands).await)?;
            for extension in open.server.extensions() {
                open.record_error(extension.before_submit(&commands).await)?;
            }
            recall::submit(&open, commands).await?;
            run_actions(&open)
        }))
    }
}

/// Builds the commands of a write in order, or fails at the first that cannot be built.
async fn build(lines: Vec<(usize, DeferredCommand)>) -> Result<Vec<(usize, Command)>, Refusal> {
    let (count, mut commands) = (lines.len(), Vec::new());
    for (number, command) in lines {
        commands.push((number, command.await.map_err(|refusal| with_line_number(refusal, number, count))?));
    }
    Ok(commands)
}

/// A clone file: write attributes, then read the new objects' ids from the same open.
pub(super) struct CloneHandle {
    open: OpenContext,
    clone_file: &'static CloneFile,
    mode: OpenMode,
    reply: ReplyBuffer,
}

impl CloneHandle {
    pub(super) fn new(open: OpenContext, clone_file: &'static CloneFile, mode: OpenMode) -> CloneHandle {
        CloneHandle { open, clone_file, mode, reply: ReplyBuffer::default() }
    }

    fn commands(&self, data: &[u8]) -> Result<Vec<(usize, Command)>, Refusal> {
        let lines = attrs::parse_lines(data)?;
        if lines.is_empty() {
            return Err(Refusal::invalid("invalid text: no attributes were given; read this file for its usage"));
        }
        let state = self.open.server.state();
        let request = self.open.request(&state);
        let parse = |line: &attrs::AttrLine| match (self.clone_file.command)(&request, &line.attrs, self.mode) {
            Ok(command) => Ok((line.number, command)),
            Err(refusal) => Err(with_line_number(typography::explain(refusal, &line.attrs), line.number, lines.len())),
        };
        lines.iter().map(parse).collect()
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
