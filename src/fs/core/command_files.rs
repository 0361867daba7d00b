//! The ctl file: each write is parsed whole, and its commands are submitted as one entry.

use super::evicted::recall;
use super::handles::{OpenContext, with_line_number};
use super::text_files::TextHandle;
use super::verbs::{self, DeferredCommand, LocalAction, ParsedLine, Verb, parse_verb};
use blixard_engine_state::Command;
use blixard_fs_tree::{Completion, Handle};
use blixard_text::{Code, Refusal, attrs, typography};
use bytes::Bytes;
use std::future::ready;

/// A ctl file: reads return the usage, writes are verbs.
pub(super) struct CtlHandle {
    text: TextHandle,
    verbs: &'static [Verb],
}

/// The parsed contents of a write to a ctl file.
#[derive(Default)]
pub(super) struct CtlPlan {
    /// The commands, each with its line number.
    commands: Vec<(usize, DeferredCommand)>,
    local_actions: Vec<LocalAction>,
    /// Building one of the commands may itself store something.
    has_deferred: bool,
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
    /// Parses every line before anything is done, and fails at the first bad one.
    pub(super) fn new(open: &OpenContext, verbs: &[Verb], lines: &[attrs::AttrLine]) -> Result<CtlPlan, Refusal> {
        let state = open.server.state();
        let request = open.request(&state);
        let mut plan = CtlPlan::default();
        for line in lines {
            let parsed = parse_verb(verbs, &request, &line.attrs).map_err(|refusal| {
                with_line_number(typography::explain(refusal, &line.attrs), line.number, lines.len())
            })?;
            match parsed {
                ParsedLine::Command(command) => plan.commands.push((line.number, Box::pin(ready(Ok(command))))),
                ParsedLine::Deferred(command) => {
                    plan.has_deferred = true;
                    plan.commands.push((line.number, command));
                }
                ParsedLine::Local(action) => plan.local_actions.push(action),
                ParsedLine::Empty => {}
            }
        }
        Ok(plan)
    }

    /// Returns the commands to submit, and the actions to [run](run_actions) after them.
    pub(super) async fn prepare(
        self,
        open: &OpenContext,
    ) -> Result<(Vec<(usize, Command)>, Vec<LocalAction>), Refusal> {
        let commands = open.record_error(build_commands(self.commands).await)?;
        for extension in open.server.extensions() {
            open.record_error(extension.before_submit(&commands).await)?;
        }
        Ok((commands, self.local_actions))
    }

    /// Returns only the commands, and has no side effect.
    pub(super) async fn into_commands(self, open: &OpenContext) -> Result<Vec<(usize, Command)>, Refusal> {
        if self.has_deferred {
            return Err(Refusal::new(Code::Unsupported, "a preview of this verb is not supported; omit preview="));
        }
        open.record_error(build_commands(self.commands).await)
    }
}

impl Handle for CtlHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.text.read(offset, count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        let open = self.text.open.clone();
        let plan = parse_verbs(&data).and_then(|lines| CtlPlan::new(&open, self.verbs, &lines));
        let plan = match open.record_error(plan) {
            Ok(plan) => plan,
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        if plan.commands.is_empty() && plan.local_actions.is_empty() {
            return Completion::Now(Ok(data.len()));
        }
        Completion::Later(Box::pin(async move {
            let (commands, local_actions) = plan.prepare(&open).await?;
            if !commands.is_empty() {
                recall::submit(&open, commands).await?;
            }
            run_actions(&open, local_actions).await?;
            Ok(data.len())
        }))
    }
}

pub(super) async fn run_actions(open: &OpenContext, actions: Vec<LocalAction>) -> Result<(), Refusal> {
    for action in actions {
        open.record_error(action.await)?;
    }
    Ok(())
}

/// Builds the commands of a write in order, or fails at the first that cannot be built.
async fn build_commands(lines: Vec<(usize, DeferredCommand)>) -> Result<Vec<(usize, Command)>, Refusal> {
    let line_count = lines.len();
    let mut commands = Vec::new();
    for (number, building) in lines {
        let command = building.await.map_err(|refusal| with_line_number(refusal, number, line_count))?;
        commands.push((number, command));
    }
    Ok(commands)
}
