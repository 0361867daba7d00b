//! What is written to a ctl: one verb a line, with its attributes, all lines of a write one transaction.

use super::table::RequestContext;
use crate::engine::state::{Command, Conditions};
use crate::text::{Attr, Refusal, attrs::shown, unknown};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

/// A verb: one line of a ctl's table.
pub(crate) struct Verb {
    /// The word.
    pub(crate) name: &'static str,
    /// The attributes that it takes.
    pub(crate) attributes: &'static [&'static str],
    /// What it does: one line.
    pub(crate) help: &'static str,
    /// What it is.
    pub(crate) action: VerbAction,
}

/// What a verb is.
pub(crate) enum VerbAction {
    /// A command for the log.
    Command(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<Command, Refusal>),
    /// Something that only this node does, when the rest of the write was found right and has taken effect.
    Local(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<LocalAction, Refusal>),
}

/// What this node is to do; it was looked at before, and is not expected to be refused.
pub(crate) type LocalAction = Box<dyn FnOnce() -> Result<(), Refusal> + Send>;

/// The attributes of a line, already known to be known.
pub(crate) struct Attributes<'l>(&'l [Attr]);

impl<'l> Attributes<'l> {
    /// Takes the attributes of a line; each must be known, have a value, and be no secret.
    pub(crate) fn new(attrs: &'l [Attr], known: &[&str], context: &str) -> Result<Attributes<'l>, Refusal> {
        for attr in attrs {
            if !known.contains(&attr.key.as_str()) {
                let refusal = match known {
                    [] => Refusal::invalid(format!("invalid attribute '{}': {context} takes none", shown(&attr.key))),
                    _ => unknown(&format!("attribute of {context}"), &attr.key, known),
                };
                return Err(refusal);
            }
            if attr.secret {
                return Err(Refusal::invalid(format!(
                    "invalid attribute '!{}': it is no secret, so write it without '!'",
                    attr.key
                )));
            }
            if attr.value.is_none() {
                return Err(Refusal::invalid(format!(
                    "invalid attribute '{}': a value is missing, as in {}=VALUE",
                    attr.key, attr.key
                )));
            }
        }
        Ok(Attributes(attrs))
    }

    /// All of them.
    pub(crate) fn all(&self) -> &'l [Attr] {
        self.0
    }

    /// A value as it was written.
    pub(crate) fn text(&self, key: &str) -> Option<&'l str> {
        self.0.iter().find(|a| a.key == key).and_then(|a| a.value.as_deref())
    }

    /// A value, parsed; a refusal names the attribute.
    pub(crate) fn parsed<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, Refusal>,
    ) -> Result<Option<T>, Refusal> {
        self.text(key).map(|text| parse(text).map_err(prefix_with_key(key))).transpose()
    }

    /// The values of a repeatable attribute, parsed. None if it is not given; empty values are skipped.
    pub(crate) fn repeated<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, Refusal>,
    ) -> Result<Option<Vec<T>>, Refusal> {
        let values = self.0.iter().filter(|attr| attr.key == key).filter_map(|attr| attr.value.as_deref());
        let parsed = values.filter(|text| !text.is_empty()).map(|text| parse(text).map_err(prefix_with_key(key)));
        self.text(key).map(|_| parsed.collect()).transpose()
    }

    /// A whole number.
    pub(crate) fn number<T: std::str::FromStr>(&self, key: &str) -> Result<Option<T>, Refusal> {
        let number = |text: &str| {
            // FromStr would take a sign.
            let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
            let invalid =
                || Refusal::invalid(format!("invalid {key}={}: it must be a whole number in digits", shown(text)));
            digits.then(|| text.parse().ok()).flatten().ok_or_else(invalid)
        };
        self.text(key).map(number).transpose()
    }

    /// `version=` and `id=`.
    pub(crate) fn conditions(&self) -> Result<Conditions, Refusal> {
        Ok(Conditions { version: self.number("version")?, key: self.text("id").map(str::to_owned) })
    }
}

/// Puts the attribute's name before a refusal of its value.
fn prefix_with_key(key: &str) -> impl Fn(Refusal) -> Refusal {
    move |refusal| Refusal::new(refusal.code, format!("{key}=: {}", refusal.message))
}

/// What a line asks for.
pub(crate) enum ParsedLine {
    Empty,
    Command(Box<Command>),
    Local(LocalAction),
}

/// Finds the verb of a line, and what it asks for. Nothing is done yet.
pub(crate) fn parse_verb(verbs: &[Verb], request: &RequestContext<'_>, line: &[Attr]) -> Result<ParsedLine, Refusal> {
    let Some((word, attrs)) = line.split_first() else { return Ok(ParsedLine::Empty) };
    let names: Vec<&str> = verbs.iter().map(|v| v.name).collect();
    if word.value.is_some() {
        let message =
            format!("invalid line: it begins with '{}=' where a verb must be: {}", shown(&word.key), names.join(", "));
        return Err(Refusal::invalid(message));
    }
    let verb = verbs.iter().find(|v| v.name == word.key).ok_or_else(|| unknown("verb", &word.key, &names))?;
    if let Some(second) = attrs.iter().find(|a| a.value.is_none() && names.contains(&a.key.as_str())) {
        return Err(Refusal::invalid(format!("invalid line: a second verb '{}': write one verb a line", second.key)));
    }
    // It would hold up every other writer of the file: the kernel lets one in at a time.
    if attrs.iter().any(|a| a.key == "wait") {
        return Err(Refusal::invalid(
            "invalid wait=: a write does not wait; read the file `wait` after it, or use blixard write --wait",
        ));
    }
    let attributes = Attributes::new(attrs, verb.attributes, verb.name)?;
    match verb.action {
        VerbAction::Command(command) => {
            command(request, &attributes).map(|command| ParsedLine::Command(Box::new(command)))
        }
        VerbAction::Local(act) => act(request, &attributes).map(ParsedLine::Local),
    }
}

/// What is read from a ctl. A table never changes, so it is made once; the tables are known by where they are.
pub(crate) fn usage(verbs: &'static [Verb]) -> Bytes {
    static CACHE: RwLock<BTreeMap<usize, Bytes>> = RwLock::new(BTreeMap::new());
    let table = verbs.as_ptr().addr();
    if let Some(text) = CACHE.read().unwrap_or_else(PoisonError::into_inner).get(&table) {
        return text.clone();
    }
    let text = Bytes::from(print(verbs));
    CACHE.write().unwrap_or_else(PoisonError::into_inner).insert(table, text.clone());
    text
}

/// The first line of what is read from a ctl.
pub(super) const USAGE_HEADER: &str = "# One verb a line; all lines of one write take effect, or none.\n";

fn print(verbs: &[Verb]) -> String {
    let mut text = USAGE_HEADER.to_owned();
    for verb in verbs {
        let attributes: Vec<String> = verb.attributes.iter().map(|a| format!(" [{a}=...]")).collect();
        text.push_str(&format!("{}{}\n    # {}\n", verb.name, attributes.concat(), verb.help));
    }
    text
}
