//! The text of a warning, and helpers for wording it.

use blixard_text::time::rfc3339;
use std::collections::BTreeSet;
use std::fmt;

/// Further names in one message are only counted.
const NAMES_MAX: usize = 3;

/// What a rule has found. It is displayed as `CAUSE; REMEDY`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Warning {
    pub cause: String,
    pub remedy: Option<String>,
}

impl Warning {
    pub(crate) fn new(cause: impl Into<String>, remedy: impl Into<String>) -> Warning {
        Warning { cause: cause.into(), remedy: Some(remedy.into()) }
    }

    /// For a fact that needs no action, and for a text that the state machine has worded as a whole.
    pub(crate) fn without_remedy(cause: impl Into<String>) -> Warning {
        Warning { cause: cause.into(), remedy: None }
    }
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(f, "{}; {remedy}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}

/// Such as `a, b, c and 4 more`.
pub(crate) fn some_of(mut names: Vec<String>) -> String {
    let others = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    let listed = names.join(", ");
    if others == 0 { listed } else { format!("{listed} and {others} more") }
}

/// Such as `the volume a` or `the volumes a, b`.
pub(crate) fn the(noun: &str, mut names: Vec<String>) -> String {
    // One secret may fill several variables.
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    let ending = if names.len() == 1 { "" } else { "s" };
    format!("the {noun}{ending} {}", some_of(names))
}

/// Such as `2027-01-04 02:00 UTC`.
pub(crate) fn minute(wall_ms: u64) -> String {
    let text = rfc3339(wall_ms).replace('T', " ");
    let without_seconds = text.rsplit_once(':').map_or(text.as_str(), |(start, _)| start);
    format!("{without_seconds} UTC")
}
