//! The format of an audit line.

use super::redact::{DAMAGED_PREFIX, without_refused_secrets};
use crate::storage::replica::AppliedRecord;
use blixard_engine_state::{Command, Principal, Reply};
use blixard_text::attrs::{escape_from, quote};
use blixard_text::escaped;
use blixard_text::time::rfc3339;
use std::borrow::Cow;
use std::fmt::{self, Write};

/// A transaction's commands are written out until they reach this size. The rest are only counted.
const COMMANDS_TEXT_MAX: usize = 64 * 1024;

/// Appends `SEQ TIME user=U node=N id=N.B.N result=R [reason=S] command=C`, without a newline. An entry that was
/// appended twice has two lines, the second with `result=repeated`, so that every sequence number appears in the trail.
pub(super) fn add(lines: &mut String, step: &AppliedRecord) {
    let start = lines.len();
    // Writing to a `String` cannot fail.
    let _infallible = write(lines, step);
    if step.outcome.is_err()
        && let Some(Cow::Owned(line)) = lines.get(start..).map(without_refused_secrets)
    {
        lines.replace_range(start.., &line);
    }
    if let Some(Cow::Owned(line)) = lines.get(start..).map(escaped) {
        lines.replace_range(start.., &line);
    }
}

fn write(lines: &mut String, step: &AppliedRecord) -> fmt::Result {
    let entry = &step.entry;
    let user = match &entry.by {
        Principal::User(name) => quote(name),
        Principal::Agent => "agent".into(),
    };
    write!(lines, "{} {} user={user} node={} id={}", step.seq, rfc3339(entry.at.millis()), entry.id.node, entry.id)?;
    write_result(lines, step)?;
    if let (false, Err(refusal)) = (step.is_duplicate, &step.outcome) {
        let index = refusal.index.map(|index| format!("command {}: ", index + 1)).unwrap_or_default();
        write!(lines, " reason={}", quote(&format!("{index}{}", refusal.message)))?;
    }
    lines.push_str(" command='");
    let at = lines.len();
    write_commands(lines, verbs(step))?;
    escape_from(lines, at);
    lines.push('\'');
    Ok(())
}

/// A write to `call` has the same line as one to `ctl`.
fn verbs(step: &AppliedRecord) -> &[Command] {
    match step.entry.commands.as_slice() {
        [verbs @ .., Command::Call] => verbs,
        all => all,
    }
}

fn write_result(lines: &mut String, step: &AppliedRecord) -> fmt::Result {
    match &step.outcome {
        _ if step.is_duplicate => lines.push_str(" result=repeated"),
        Ok(replies) => {
            let replies = replies.get(..verbs(step).len()).unwrap_or(replies);
            let distinct = replies.chunk_by(PartialEq::eq).filter_map(<[Reply]>::first);
            for (index, reply) in distinct.enumerate() {
                lines.push_str(if index == 0 { " result=" } else { "," });
                match reply {
                    Reply::Done => lines.push_str("done"),
                    Reply::Unchanged => lines.push_str("unchanged"),
                    Reply::Created(number) => write!(lines, "created:{number}")?,
                }
            }
        }
        Err(refusal) => write!(lines, " result={:?}", refusal.code)?,
    }
    Ok(())
}

/// True if the line is about the same entry as the step, and has another result.
pub(super) fn has_other_result(line: &str, step: &AppliedRecord) -> bool {
    let Some((_, rest)) = line.split_once(&format!(" id={}", step.entry.id)) else { return false };
    let mut result = String::new();
    let _infallible = write_result(&mut result, step);
    rest.starts_with(" result=") && rest.split_whitespace().next() != Some(result.trim_start())
}

/// Writes the commands separated by `; `, up to [`COMMANDS_TEXT_MAX`].
fn write_commands(lines: &mut String, commands: &[Command]) -> fmt::Result {
    let start = lines.len();
    for (done, command) in commands.iter().enumerate() {
        if lines.len() - start >= COMMANDS_TEXT_MAX {
            return write!(lines, "; and {} more", commands.len() - done);
        }
        lines.push_str(if done == 0 { "" } else { "; " });
        write!(lines, "{command}")?;
    }
    Ok(())
}

/// The prefix of a note about missing lines.
pub(super) const MISSING_PREFIX: &str = "# there are no lines for the entries ";

/// The note that is served in place of damaged text.
pub(super) fn damage_note(first: u64, last: u64, text: &[u8]) -> String {
    let text = String::from_utf8_lossy(text);
    format!("{DAMAGED_PREFIX}{first} to {last}: {}", text.trim_end().replace(char::is_control, "\u{fffd}"))
}

/// Whether the text starts like a line or a note about missing lines.
pub(super) fn is_well_formed(line: &str) -> bool {
    line.starts_with(MISSING_PREFIX) || line.split(' ').nth(2).is_some_and(|word| word.starts_with("user="))
}

/// The last entry that a line or note covers, or `None` if the text is neither.
pub(super) fn last_covered_seq(line: &str) -> Option<u64> {
    match line.strip_prefix(MISSING_PREFIX).or_else(|| line.strip_prefix(DAMAGED_PREFIX)) {
        Some(rest) => rest.split(':').next()?.rsplit(' ').next()?.parse().ok(),
        None => seq(line),
    }
}

/// The number that a line starts with, or `None` for a note or malformed text.
pub(super) fn seq(line: &str) -> Option<u64> {
    line.split_once(' ')?.0.parse().ok()
}
