//! The warnings in the reply to a write, and the preview of a write. The rules are in `blixard_risks`.

use super::evicted::recall;
use super::handles::OpenContext;
use blixard_api::call::{Line, PREVIEW_ATTRIBUTE};
use blixard_engine_state::call::Note;
use blixard_engine_state::{CallId, Command, Reply, State};
use blixard_risks::{Remark, Write, added_risks, losses_of};
use blixard_text::Refusal;
use blixard_text::attrs::{AttrLine, shown};
use blixard_util::blocking;
use std::collections::BTreeSet;

/// A write that the cluster, or a private copy of its state, has accepted.
pub(super) struct AcceptedWrite<'a> {
    pub(super) before: &'a State,
    pub(super) after: &'a State,
    pub(super) user: &'a str,
    /// The reply repeats the risks that the write's own object already had.
    pub(super) repeats_risks: bool,
}

impl AcceptedWrite<'_> {
    /// Those of one of its commands.
    pub(super) fn remarks(&self, command: &Command, reply: &Reply) -> Vec<Remark> {
        let created = match reply {
            Reply::Created(id) => Some(*id),
            Reply::Done | Reply::Unchanged => None,
        };
        let (before, after, user) = (self.before, self.after, self.user);
        let write = Write { before, after, user, command, created, is_from_spec_file: false };
        let mut remarks = losses_of(&write);
        remarks.extend(added_risks(&write, self.repeats_risks));
        remarks
    }

    /// Those of all its commands, each once.
    pub(super) fn all_remarks(&self, commands: &[Command], replies: &[Reply]) -> Vec<Remark> {
        let (mut all, mut seen) = (Vec::new(), BTreeSet::new());
        for (command, reply) in commands.iter().zip(replies) {
            for remark in self.remarks(command, reply) {
                if seen.insert(remark.message.clone()) {
                    all.push(remark);
                }
            }
        }
        all
    }
}

/// After the commit there is nothing left to ask, so a loss is a warning like any other.
pub(super) fn warning_lines(remarks: Vec<Remark>) -> Vec<Line> {
    remarks.into_iter().map(|remark| Line::Warning(remark.message)).collect()
}

/// Removes `preview=` from the lines of a write, and returns whether they had it.
pub(crate) fn take_preview(lines: &mut [AttrLine]) -> Result<bool, Refusal> {
    let mut previewed = 0;
    for line in lines.iter_mut() {
        let Some(index) = line.attrs.iter().position(|attr| attr.key == PREVIEW_ATTRIBUTE) else { continue };
        let value = line.attrs.remove(index).value.unwrap_or_default();
        if value != "yes" {
            return Err(Refusal::invalid(format!("invalid preview={}: use preview=yes, or omit it", shown(&value))));
        }
        previewed += 1;
    }
    // A shell may send each line in a write of its own, and would then commit those without the attribute.
    if previewed != 0 && previewed != lines.len() {
        return Err(Refusal::invalid("invalid preview=yes: give it on every line of the write, or on none"));
    }
    Ok(previewed != 0)
}

/// How the real write would be submitted and answered.
#[derive(Clone, Copy, Default)]
pub(crate) struct Preview {
    pub(crate) is_recorded_call: bool,
    pub(crate) repeats_risks: bool,
}

impl Preview {
    /// Applies the commands to a private copy of the state. Returns the lines of the reply, without its outcome.
    pub(crate) async fn run(self, open: &OpenContext, lines: Vec<(usize, Command)>) -> Result<Vec<Line>, Refusal> {
        let (numbers, commands): (Vec<usize>, Vec<Command>) = lines.into_iter().unzip();
        let before = open.record_error(recall::state_for(open, &commands).await)?;
        let writer = open.clone();
        // A write may have thousands of lines.
        let rehearsed =
            blocking::run(move || self.rehearse(&writer, &before, commands)).await.map_err(Refusal::fault)?;
        open.record_error(rehearsed.map_err(|refusal| open.name_refused_line(refusal, &numbers)))
    }

    fn rehearse(self, open: &OpenContext, before: &State, mut commands: Vec<Command>) -> Result<Vec<Line>, Refusal> {
        if self.is_recorded_call {
            commands.push(Command::Call);
        }
        let mut after = before.clone();
        let mut replies = after.rehearse_all(open.server.node(), open.principal(), commands.clone())?;
        let call = if self.is_recorded_call { replies.pop() } else { None };

        let user = &open.caller.user;
        let write = AcceptedWrite { before, after: &after, user, repeats_risks: self.repeats_risks };
        let remarks = write.all_remarks(&commands, &replies);
        let mut stored = stored_warnings(&after, call);
        stored.retain(|text| remarks.iter().all(|remark| remark.message != *text));

        let mut lines = Vec::new();
        for Remark { message, is_loss, .. } in remarks {
            lines.push(if is_loss { Line::Loss(message) } else { Line::Warning(message) });
        }
        lines.extend(stored.into_iter().map(Line::Warning));
        Ok(lines)
    }
}

/// Fails if the cluster would refuse these commands now. It commits nothing.
pub(crate) async fn rehearse(open: &OpenContext, lines: Vec<(usize, Command)>) -> Result<(), Refusal> {
    // The leader would decide by the newest state, and nothing could be committed without a quorum.
    open.record_error(open.server.engine().sync().await)?;
    Preview::default().run(open, lines).await.map(drop)
}

/// What the call has recorded so far about its work.
fn stored_warnings(state: &State, call: Option<Reply>) -> Vec<String> {
    let Some(Reply::Created(id)) = call else { return Vec::new() };
    let Some(call) = state.calls.get(CallId(id)) else { return Vec::new() };
    let mut texts = Vec::new();
    for note in &call.notes {
        if let Note::Warning(text) = note {
            texts.push(text.to_string());
        }
    }
    texts
}
