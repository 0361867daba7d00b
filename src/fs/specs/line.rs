//! The line of one object in a spec file.

use blixard_engine_state::Command;
use blixard_text::{Attr, Refusal, message, typography, unexpanded};

#[derive(Clone)]
pub(super) struct Line {
    pub(super) number: usize,
    pub(super) name: String,
    /// They include the name.
    pub(super) attrs: Vec<Attr>,
}

impl Line {
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        value(&self.attrs, key)
    }

    /// The attributes that remain if this one has a value.
    pub(super) fn without(&self, key: &str) -> Vec<Attr> {
        self.attrs.iter().filter(|attr| attr.key != key || attr.value.is_none()).cloned().collect()
    }

    pub(super) fn refusal(&self, refusal: Refusal) -> Refusal {
        refused_at(format_args!("line {}", self.number), &typography::explain(refusal, &self.attrs))
    }
}

/// The commands that make an object match its line.
#[derive(Default)]
pub(super) struct Commands {
    /// These store the contents of its files, before any object is changed.
    pub(super) uploads: Vec<Command>,
    /// These keep other lines of the kind from taking what this one names. They may fail.
    pub(super) claims: Vec<Command>,
    pub(super) first: Vec<Command>,
    /// The commands are known to be allowed and to change nothing, so they need no rehearsal.
    pub(super) is_unchanged: bool,
    /// These run after the first commands of all lines.
    pub(super) last: Vec<Command>,
    /// These give up what the object will not keep, and run if its other commands are refused. Two objects may each
    /// want what the other has. They may fail.
    pub(super) releases: Vec<Command>,
    /// They are reported even if the line changes nothing.
    pub(super) warnings: Vec<String>,
    /// Like warnings, but `apply` does not ask because of them.
    pub(super) comments: Vec<String>,
}

impl From<Command> for Commands {
    fn from(command: Command) -> Commands {
        Commands { first: vec![command], ..Commands::default() }
    }
}

pub(super) fn unexpected(command: &Command) -> Result<Commands, Refusal> {
    Err(Refusal::fault(format!("a spec file cannot have '{command}'")))
}

pub(super) fn refused_at(origin: impl std::fmt::Display, refusal: &Refusal) -> Refusal {
    let mut message = message!("{origin}: ", refusal.to_message(), "; nothing was done");
    if unexpanded::has_reference(&refusal.message) {
        message.push(message!("; ", unexpanded::ADVICE));
    }
    Refusal::new(refusal.code, message)
}

pub(super) fn value<'a>(attrs: &'a [Attr], key: &str) -> Option<&'a str> {
    attrs.iter().find(|attr| attr.key == key)?.value.as_deref()
}
