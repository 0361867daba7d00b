//! Parses writes to ctl files: one verb per line, with its attributes. All lines of a write form one transaction.

use super::table::RequestContext;
use blixard_engine_state::{Command, Conditions};
use blixard_text::attrs::{shown, without_list_operator};
use blixard_text::{Attr, Refusal, message, unknown};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use std::collections::BTreeMap;

/// One row of a ctl file's verb table.
pub(crate) struct Verb {
    pub(crate) name: &'static str,
    /// The attributes that it accepts.
    pub(crate) attributes: &'static [&'static str],
    /// A one-line description for the usage text.
    pub(crate) help: &'static str,
    pub(crate) action: VerbAction,
}

/// The effect of a verb.
pub(crate) enum VerbAction {
    /// Builds a command for the replicated log.
    Command(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<Command, Refusal>),
    /// Like `Command`, for a verb that also takes `ATTR+=` and `ATTR-=`. It must refuse them where `ATTR` is no list.
    WithLists(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<Command, Refusal>),
    /// Like `Command`, for a command that takes asynchronous work to build. That work starts after the whole write has
    /// been validated.
    Deferred(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<DeferredCommand, Refusal>),
    /// Builds a node-local action, which runs after the whole write has been validated and its commands have taken
    /// effect.
    Local(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<LocalAction, Refusal>),
}

/// The work that builds a command. It is dropped if the write is interrupted.
pub(crate) type DeferredCommand = BoxFuture<'static, Result<Command, Refusal>>;

/// A node-local action that has been validated. It does nothing until it is polled.
pub(crate) type LocalAction = BoxFuture<'static, Result<(), Refusal>>;

/// The attributes of a line, with their keys validated.
pub(crate) struct Attributes<'l>(&'l [Attr]);

impl<'l> Attributes<'l> {
    /// Checks that each attribute is known, has a value and is not marked secret. `context` names the file or verb in
    /// errors.
    pub(crate) fn new(attrs: &'l [Attr], known: &[&str], context: &str) -> Result<Attributes<'l>, Refusal> {
        for attr in attrs {
            if !known.contains(&attr.key.as_str()) {
                return Err(unknown_attribute(&attr.key, known, context));
            }
            if attr.secret {
                return Err(Refusal::invalid(format!(
                    "invalid attribute '!{}': it is not a secret, so write it without '!'",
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

    fn with_lists(attrs: &'l [Attr], verb: &Verb) -> Result<Attributes<'l>, Refusal> {
        for attr in attrs {
            let plain = Attr { key: without_list_operator(&attr.key).to_owned(), ..attr.clone() };
            Attributes::new(&[plain], verb.attributes, verb.name)?;
        }
        Ok(Attributes(attrs))
    }

    pub(crate) fn all(&self) -> &'l [Attr] {
        self.0
    }

    /// An attribute's raw value.
    pub(crate) fn text(&self, key: &str) -> Option<&'l str> {
        self.0.iter().find(|a| a.key == key).and_then(|a| a.value.as_deref())
    }

    /// An attribute's parsed value. An error names the attribute.
    pub(crate) fn parsed<T>(
        &self,
        key: &str,
        parse: impl Fn(&str) -> Result<T, Refusal>,
    ) -> Result<Option<T>, Refusal> {
        self.text(key).map(|text| parse(text).map_err(prefix_with_key(key))).transpose()
    }

    /// An attribute's value as an unsigned integer.
    pub(crate) fn number<T: std::str::FromStr>(&self, key: &str) -> Result<Option<T>, Refusal> {
        let number = |text: &str| {
            // FromStr would accept a sign.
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

/// Prefixes an error with the attribute's name.
fn prefix_with_key(key: &str) -> impl Fn(Refusal) -> Refusal {
    move |refusal| Refusal::new(refusal.code, message!("{key}=: ", refusal.to_message()))
}

/// A parsed ctl line.
#[expect(clippy::large_enum_variant, reason = "most lines are commands, and each is moved only once")]
pub(crate) enum ParsedLine {
    Empty,
    Command(Command),
    Deferred(DeferredCommand),
    Local(LocalAction),
}

/// Parses a line against a verb table, without executing it.
pub(crate) fn parse_verb(verbs: &[Verb], request: &RequestContext<'_>, line: &[Attr]) -> Result<ParsedLine, Refusal> {
    let Some((word, attrs)) = line.split_first() else { return Ok(ParsedLine::Empty) };
    let names: Vec<&str> = verbs.iter().map(|v| v.name).collect();
    if word.value.is_some() {
        let message = format!(
            "invalid line: it starts with '{}=' instead of a verb; the verbs are: {}",
            shown(&word.key),
            names.join(", ")
        );
        return Err(Refusal::invalid(message));
    }
    let verb = verbs.iter().find(|v| v.name == word.key).ok_or_else(|| unknown("verb", &word.key, &names))?;
    if let Some(second) = attrs.iter().find(|a| a.value.is_none() && names.contains(&a.key.as_str())) {
        return Err(Refusal::invalid(format!("invalid line: a second verb '{}': write one verb per line", second.key)));
    }
    // A blocking write would hold up the file's other writers, because the kernel allows one at a time.
    if attrs.iter().any(|a| a.key == "wait") {
        return Err(Refusal::invalid(
            "invalid wait=: a write does not wait; read the file `wait` after it, or use `call` or blixard write --wait",
        ));
    }
    let attributes = match verb.action {
        VerbAction::WithLists(_) => Attributes::with_lists(attrs, verb)?,
        _ => Attributes::new(attrs, verb.attributes, verb.name)?,
    };
    match verb.action {
        VerbAction::Command(command) | VerbAction::WithLists(command) => {
            command(request, &attributes).map(ParsedLine::Command)
        }
        VerbAction::Deferred(command) => command(request, &attributes).map(ParsedLine::Deferred),
        VerbAction::Local(act) => act(request, &attributes).map(ParsedLine::Local),
    }
}

/// A ctl file's usage text. Tables are static, so each is rendered once and cached by its address.
pub(crate) fn usage(verbs: &'static [Verb]) -> Bytes {
    static CACHE: RwLock<BTreeMap<usize, Bytes>> = RwLock::new(BTreeMap::new());
    let table = verbs.as_ptr().addr();
    if let Some(text) = CACHE.read().get(&table) {
        return text.clone();
    }
    let text = Bytes::from(print(verbs));
    CACHE.write().insert(table, text.clone());
    text
}

/// The first line of every ctl file's usage text.
pub(super) const USAGE_HEADER: &str = "# One verb a line; all lines of one write take effect, or none.\n";

fn print(verbs: &[Verb]) -> String {
    let mut text = USAGE_HEADER.to_owned();
    for verb in verbs {
        let attributes: Vec<String> = verb.attributes.iter().map(|a| format!(" [{a}=...]")).collect();
        text.push_str(&format!("{}{}\n    # {}\n", verb.name, attributes.concat(), verb.help));
    }
    text
}

fn unknown_attribute(key: &str, known: &[&str], context: &str) -> Refusal {
    /// Nobody reads a longer list.
    const LISTED_MAX: usize = 12;
    let is_for_vm = known.contains(&"ssh-key");
    let advice = match blixard_text::nearest_attribute(key, known) {
        _ if is_for_vm && matches!(key, "userdata" | "user-data" | "cloud-init" | "cicustom") => {
            "user data is the VM's file 'userdata', which 'blixard launch --userdata FILE' writes".to_owned()
        }
        _ if is_for_vm && matches!(key, "autostart" | "onboot" | "boot.autostart") => {
            "leave it out: a VM that runs starts again with its host, and after= orders such starts".to_owned()
        }
        _ if is_for_vm && context == "set" && key.trim_end_matches(['+', '-']) == "volume" => {
            "the verbs 'attach' and 'detach' change its volumes, as in 'blixard vm attach VM VOLUME'".to_owned()
        }
        _ if known.is_empty() => {
            return Refusal::invalid(format!("invalid attribute '{}': {context} takes none", shown(key)));
        }
        Some(near) => format!("did you mean '{near}'?"),
        None if known.len() <= LISTED_MAX => format!("expected one of: {}", known.join(", ")),
        None => "see the file's usage, or the command's --help, for the list".to_owned(),
    };
    Refusal::invalid(format!("invalid attribute '{}' for {context}: {advice}", shown(key)))
}
