//! The handle of a ctl file, whose writes become commands.

use super::evicted::recall;
use super::handles::{OpenContext, submit_call, with_line_number};
use super::text_files::TextHandle;
use super::verbs::{self, DeferredCommand, LocalAction, ParsedLine, Verb, parse_verb};
use blixard_engine_state::{CallId, Command};
use blixard_fs_tree::{Completion, Handle};
use blixard_text::{Refusal, attrs, typography};
use bytes::Bytes;

/// A ctl file: reads return the usage, writes are verbs.
pub(super) struct CtlHandle {
    text: TextHandle,
    verbs: &'static [Verb],
}

/// The parsed contents of a write to a ctl file.
#[derive(Default)]
pub(super) struct CtlPlan {
    /// Each with its line number.
    commands: Vec<(usize, DeferredCommand)>,
    local_actions: Vec<LocalAction>,
}

impl CtlHandle {
    pub(super) fn new(text: TextHandle, verbs: &'static [Verb]) -> CtlHandle {
        CtlHandle { text, verbs }
    }
}

pub(super) fn parse_verbs(data: &[u8]) -> Result<Vec<attrs::AttrLine>, Refusal> {
    if data.starts_with(verbs::USAGE_HEADER.as_bytes()) {
        // Saving the file from an editor must not run every verb in the usage text.
        return Err(Refusal::invalid("invalid text: this is the file's usage text; write only the verb"));
    }
    attrs::parse_lines(data)
}

impl CtlPlan {
    /// Fails at the first bad line.
    pub(super) fn new(open: &OpenContext, verbs: &[Verb], lines: &[attrs::AttrLine]) -> Result<CtlPlan, Refusal> {
        let state = open.server.state();
        let request = open.request(&state);
        let mut plan = CtlPlan::default();
        for line in lines {
            match parse_verb(verbs, &request, &line.attrs)
                .map_err(|r| with_line_number(typography::explain(r, &line.attrs), line.number, lines.len()))?
            {
                ParsedLine::Command(command) => plan.commands.push((line.number, command)),
                ParsedLine::Local(action) => plan.local_actions.push(action),
                ParsedLine::Empty => {}
            }
        }
        Ok(plan)
    }

    /// Returns the call's id, unless there were only local actions.
    pub(super) async fn run_as_call(self, open: &OpenContext) -> Result<Option<CallId>, Refusal> {
        let mut call = None;
        if !self.commands.is_empty() {
            let (_replies, id) = submit_call(open, prepare(open, self.commands).await?).await?;
            call = Some(id);
        }
        run_actions(open, self.local_actions).await.map(|()| call)
    }
}

impl Handle for CtlHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.text.read(offset, count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let open = self.text.open.clone();
        let plan = parse_verbs(&data).and_then(|lines| CtlPlan::new(&open, self.verbs, &lines));
        let CtlPlan { commands, local_actions } = match open.record_error(plan) {
            Ok(plan) => plan,
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        if commands.is_empty() && local_actions.is_empty() {
            return Completion::Now(Ok(data.len()));
        }
        Completion::Later(Box::pin(async move {
            if !commands.is_empty() {
                recall::submit(&open, prepare(&open, commands).await?).await?;
            }
            run_actions(&open, local_actions).await.map(|()| data.len())
        }))
    }
}

async fn run_actions(open: &OpenContext, actions: Vec<LocalAction>) -> Result<(), Refusal> {
    for action in actions {
        open.record_error(action.await)?;
    }
    Ok(())
}

async fn prepare(open: &OpenContext, lines: Vec<(usize, DeferredCommand)>) -> Result<Vec<(usize, Command)>, Refusal> {
    let commands = open.record_error(build(lines).await)?;
    for extension in open.server.extensions() {
        open.record_error(extension.before_submit(&commands).await)?;
    }
    Ok(commands)
}

/// Builds the commands of a write in order, or fails at the first that cannot be built.
async fn build(lines: Vec<(usize, DeferredCommand)>) -> Result<Vec<(usize, Command)>, Refusal> {
    let (count, mut commands) = (lines.len(), Vec::new());
    for (number, command) in lines {
        commands.push((number, command.await.map_err(|refusal| with_line_number(refusal, number, count))?));
    }
    Ok(commands)
}
