//! Audit lines for readers who are not admins. The trail stores whole lines, and outlives both the objects and the
//! setting `private`, so lines are redacted when they are read.

use std::borrow::Cow;

use blixard_text::escaped;

/// How much of the trail a reader sees.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuditView {
    Whole,
    /// The cluster is not private, but the locks of workspaces and the programs of sessions always are.
    Open,
    Private,
}

/// The prefix of a note about damaged lines.
pub(super) const DAMAGED_PREFIX: &str = "# damaged text in place of the entries ";
const HIDDEN: &str = "(hidden)";
const COMMAND_PREFIX: &str = "command='";

/// People put the secret itself where its name belongs, and the command is then refused.
const SECRET_ATTRIBUTES: &[&str] = &["secret=", "secret+=", "secret-=", "password=", "credentials=", "offsite="];

/// Hides the values of a refused command that may be secrets.
pub(super) fn without_refused_secrets(line: &str) -> Cow<'_, str> {
    let mut outcome = line.split(' ').skip(5).take(2);
    // The line of a repeated entry does not say whether it was refused.
    let is_refused = outcome.any(|field| field == "result=repeated" || field.starts_with("reason="));
    redact(line, if is_refused { SECRET_ATTRIBUTES } else { &[] })
}

impl AuditView {
    /// The attributes whose values are hidden. A message may quote a job's environment or input, and a health check
    /// may have a command.
    fn hidden_attributes(self) -> &'static [&'static str] {
        match self {
            AuditView::Whole => &[],
            AuditView::Open => &["lock=", "program="],
            AuditView::Private => &[
                "lock=", "program=", "token=", "comment=", "check=", "check+=", "check-=", "env=", "env+=", "env-=",
                "why=", "error=", "file=", "file+=", "file-=",
            ],
        }
    }

    /// Hides the private values of a line or note. It also escapes the line, which older releases did not.
    pub(super) fn show(self, line: &str) -> String {
        let line = escaped(line);
        if self != AuditView::Whole && line.starts_with(DAMAGED_PREFIX) {
            return format!("{}: {HIDDEN}", line.split(':').next().unwrap_or_default());
        }
        // Older releases have stored refused secrets.
        redact(&without_refused_secrets(&line), self.hidden_attributes()).into_owned()
    }
}

fn redact<'l>(line: &'l str, hidden: &[&str]) -> Cow<'l, str> {
    if !hidden.iter().any(|attribute| line.contains(attribute)) {
        return line.into();
    }
    // If the quotes do not pair up, the end of a value is unknown. Only the sequence number and the time remain.
    let shortened = || line.split(' ').take(2).chain([HIDDEN]).collect::<Vec<_>>().join(" ");
    redact_fields(line, hidden).unwrap_or_else(shortened).into()
}

fn redact_fields(line: &str, hidden: &[&str]) -> Option<String> {
    let fields = words(line, "'")?;
    let (command, others) = fields.split_last()?;
    // The commands are quoted as a whole, which doubles their own quotes.
    let commands = words(command.strip_prefix(COMMAND_PREFIX)?.strip_suffix('\'')?, "''")?;
    // The reason for a refusal may quote a hidden value.
    Some(format!("{} {COMMAND_PREFIX}{}'", redact_words(others, &["reason="]), redact_words(&commands, hidden)))
}

fn redact_words(words: &[&str], hidden: &[&str]) -> String {
    let redact = |word: &&str| match hidden.iter().find(|attribute| word.starts_with(**attribute)) {
        Some(attribute) => format!("{attribute}{HIDDEN}{}", if word.ends_with(';') { ";" } else { "" }),
        None => (*word).to_owned(),
    };
    words.iter().map(redact).collect::<Vec<_>>().join(" ")
}

/// Splits at the spaces that are not between quotes. `None` if a quote stays open.
fn words<'a>(text: &'a str, quote: &str) -> Option<Vec<&'a str>> {
    let (mut words, mut start, mut end, mut quotes) = (Vec::new(), 0, 0, 0_usize);
    for piece in text.split(' ') {
        end += piece.len();
        quotes += piece.matches(quote).count();
        if quotes.is_multiple_of(2) {
            words.push(text.get(start..end)?);
            start = end + 1;
        }
        end += 1;
    }
    quotes.is_multiple_of(2).then_some(words)
}

#[cfg(test)]
mod tests {
    use super::super::line::damage_note;
    use super::*;
    use blixard_engine_state::{Command, JobSpec};
    use blixard_text::attrs::quote;
    use proptest::prelude::*;

    fn redact(line: String) -> String {
        AuditView::Private.show(&line)
    }

    fn line(command: &str, value: &str) -> String {
        let env = [("A".to_owned(), value.to_owned())].into_iter().collect();
        let spec = JobSpec { argv: JobSpec::shell(command), env, ..JobSpec::default() };
        let job = Command::JobNew { request: Box::new(spec.into()), key: None };
        let reason = quote("it's not command='x'");
        format!("7 TIME user=ann result=Invalid reason={reason} command={}", quote(&format!("{job}; {job}")))
    }

    proptest! {
        #[test]
        fn a_redacted_line_does_not_depend_on_the_environment(
            command in "[a '\"\\\\;=\n]{1,12}( env=x)?",
            value in "[b '\"\\\\;=\n]{0,12}( cpus=1)?",
        ) {
            let redacted = redact(line(&command, &value));
            prop_assert_eq!(&redacted, &redact(line(&command, "other")));
            prop_assert_eq!(redacted.matches(" env=(hidden) ").count(), 2);
        }
    }

    #[test]
    fn messages_are_hidden_and_the_rest_stays() {
        let text =
            |why: &str| format!("7 TIME user=agent result=done command='jobs/1 report lost why={why}; jobs due'");
        assert_eq!(redact(text("''tar: it''''s bad''")), text(HIDDEN));
    }

    #[test]
    fn text_that_cannot_be_parsed_is_hidden() {
        assert_eq!(redact("7 TIME user=ann command='jobs/new env=''A=1 2'".to_owned()), "7 TIME (hidden)");
        assert_eq!(redact(damage_note(3, 4, b"ken: 1")), format!("{DAMAGED_PREFIX}3 to 4: (hidden)"));
    }
}
