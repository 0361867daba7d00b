//! The ctl file: the lines of each write are parsed together, and their commands are submitted as one entry.

use super::evicted::recall;
use super::handles::OpenContext;
use super::text_files::TextHandle;
use super::verbs::{self, DeferredCommand, LocalAction, ParsedLine, Verb, parse_verb};
use super::warnings::rehearse;
use blixard_engine_state::Command;
use blixard_fs_tree::{Completion, Handle, Lines};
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

    fn plan(&self, open: &OpenContext, lines: &Lines) -> Result<CtlPlan, Refusal> {
        open.record_error(parse_verbs(lines).and_then(|lines| CtlPlan::new(open, self.verbs, &lines)))
    }
}

pub(super) fn parse_verbs(lines: &Lines) -> Result<Vec<attrs::AttrLine>, Refusal> {
    if lines.text.starts_with(verbs::USAGE_HEADER.as_bytes()) {
        // Saving the file from an editor must not run every verb in the usage text.
        return Err(Refusal::invalid("invalid text: this is the file's usage text; write only the verb"));
    }
    attrs::parse_lines_after(lines.before, &lines.text)
}

impl CtlPlan {
    /// Parses every line before anything is done, and fails at the first bad one.
    pub(super) fn new(open: &OpenContext, verbs: &[Verb], lines: &[attrs::AttrLine]) -> Result<CtlPlan, Refusal> {
        let state = open.server.state();
        let request = open.request(&state);
        let mut plan = CtlPlan::default();
        for line in lines {
            let parsed = parse_verb(verbs, &request, &line.attrs).map_err(|refusal| {
                open.with_line_number(typography::explain(refusal, &line.attrs), line.number, lines.len())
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
        let commands = open.record_error(build_commands(open, self.commands).await)?;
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
        open.record_error(build_commands(open, self.commands).await)
    }

    /// Fails if the commands would be refused. Those that cannot be built without an effect have only been parsed.
    pub(super) async fn rehearse(self, open: &OpenContext) -> Result<(), Refusal> {
        if self.has_deferred || self.commands.is_empty() {
            return Ok(());
        }
        rehearse(open, self.into_commands(open).await?).await
    }
}

impl Handle for CtlHandle {
    fn read(&self, offset: u64, count: usize) -> Completion<Bytes> {
        self.text.read(offset, count)
    }

    fn write(&self, _offset: u64, data: Bytes) -> Completion<usize> {
        self.write_lines(Lines::alone(data))
    }

    fn rehearse(&self, line: Lines) -> Completion<()> {
        let open = self.text.open.for_rehearsal(&line);
        let plan = self.plan(&open, &line);
        Completion::Later(Box::pin(async move { plan?.rehearse(&open).await }))
    }

    fn write_lines(&self, lines: Lines) -> Completion<usize> {
        let (open, length) = (self.text.open.for_lines(&lines), lines.text.len());
        let plan = match self.plan(&open, &lines) {
            Ok(plan) => plan,
            Err(refusal) => return Completion::Now(Err(refusal)),
        };
        if plan.commands.is_empty() && plan.local_actions.is_empty() {
            return Completion::Now(Ok(length));
        }
        Completion::Later(Box::pin(async move {
            let (commands, local_actions) = plan.prepare(&open).await?;
            if !commands.is_empty() {
                recall::submit(&open, commands).await?;
            }
            run_actions(&open, local_actions).await?;
            Ok(length)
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
async fn build_commands(
    open: &OpenContext,
    lines: Vec<(usize, DeferredCommand)>,
) -> Result<Vec<(usize, Command)>, Refusal> {
    let line_count = lines.len();
    let mut commands = Vec::new();
    for (number, building) in lines {
        let command = building.await.map_err(|refusal| open.with_line_number(refusal, number, line_count))?;
        commands.push((number, command));
    }
    Ok(commands)
}
