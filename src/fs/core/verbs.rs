//! The parser of ctl files: one verb per line, with its attributes. All lines of a write form one transaction.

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
    /// The attributes that the verb accepts.
    pub(crate) attributes: &'static [&'static str],
    /// A one-line description for the usage text.
    pub(crate) help: &'static str,
    pub(crate) action: VerbAction,
}

/// The effect of a verb.
pub(crate) enum VerbAction {
    /// Builds a command for the replicated log.
    Command(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<Command, Refusal>),
    /// Like `Command`, for a verb that also takes `ATTR+=` and `ATTR-=`. The function must refuse them where
    /// `ATTR` is not a list.
    WithLists(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<Command, Refusal>),
    /// Like `Command`, for a verb that also takes words without values. The function must check those words.
    WithNames(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<Command, Refusal>),
    /// Like `Command`, for a command that takes asynchronous work to build. The work starts after the whole write has
    /// been validated.
    Deferred(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<DeferredCommand, Refusal>),
    /// Builds a node-local action, which runs after the whole write has been validated and its commands have taken
    /// effect.
    Local(fn(&RequestContext<'_>, &Attributes<'_>) -> Result<LocalAction, Refusal>),
}

/// The work that builds a command. An interrupted write drops this future.
pub(crate) type DeferredCommand = BoxFuture<'static, Result<Command, Refusal>>;

/// A node-local action that has been validated, and does nothing until it is polled.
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

    fn with_names(attrs: &'l [Attr], verb: &Verb) -> Result<Attributes<'l>, Refusal> {
        for attr in attrs.iter().filter(|attr| attr.value.is_some()) {
            if !verb.attributes.contains(&attr.key.as_str()) {
                return Err(Refusal::invalid(format!(
                    "invalid {}=: {} takes names without values; 'set ATTR-=ITEM' removes one item of a list",
                    shown(&attr.key),
                    verb.name
                )));
            }
            Attributes::new(std::slice::from_ref(attr), verb.attributes, verb.name)?;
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
        let Some(text) = self.text(key) else { return Ok(None) };
        match parse(text) {
            Ok(value) => Ok(Some(value)),
            Err(refusal) => Err(Refusal::new(refusal.code, message!("{key}=: ", refusal.to_message()))),
        }
    }

    /// An attribute's value as an unsigned integer.
    pub(crate) fn number<T: std::str::FromStr>(&self, key: &str) -> Result<Option<T>, Refusal> {
        let Some(text) = self.text(key) else { return Ok(None) };
        // FromStr would accept a sign.
        let is_digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        match text.parse() {
            Ok(number) if is_digits => Ok(Some(number)),
            _ => Err(Refusal::invalid(format!("invalid {key}={}: it must be a whole number in digits", shown(text)))),
        }
    }

    /// `version=` and `id=`.
    pub(crate) fn conditions(&self) -> Result<Conditions, Refusal> {
        Ok(Conditions { version: self.number("version")?, key: self.text("id").map(str::to_owned) })
    }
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
    let verb = find_verb(verbs, word)?;
    let is_verb = |attr: &&Attr| attr.value.is_none() && verbs.iter().any(|verb| verb.name == attr.key);
    // An attribute may have the name of a verb, as in `unset restart`.
    let takes_names = matches!(verb.action, VerbAction::WithNames(_));
    if !takes_names && let Some(second) = attrs.iter().find(is_verb) {
        return Err(Refusal::invalid(format!("invalid line: a second verb '{}': write one verb per line", second.key)));
    }
    // A blocking write would hold up the file's other writers, because the kernel allows one at a time.
    if attrs.iter().any(|attr| attr.key == "wait") {
        return Err(Refusal::invalid(
            "invalid wait=: a write does not wait; read the file `wait` after it, or use `call` or blixard write --wait",
        ));
    }
    let attributes = match verb.action {
        VerbAction::WithLists(_) => Attributes::with_lists(attrs, verb)?,
        VerbAction::WithNames(_) => Attributes::with_names(attrs, verb)?,
        _ => Attributes::new(attrs, verb.attributes, verb.name)?,
    };
    match verb.action {
        VerbAction::Command(build) | VerbAction::WithLists(build) | VerbAction::WithNames(build) => {
            build(request, &attributes).map(ParsedLine::Command)
        }
        VerbAction::Deferred(build) => build(request, &attributes).map(ParsedLine::Deferred),
        VerbAction::Local(build) => build(request, &attributes).map(ParsedLine::Local),
    }
}

/// The verb that the first word of a line names.
fn find_verb<'v>(verbs: &'v [Verb], word: &Attr) -> Result<&'v Verb, Refusal> {
    let names = || Vec::from_iter(verbs.iter().map(|verb| verb.name));
    if word.value.is_some() {
        return Err(Refusal::invalid(format!(
            "invalid line: it starts with '{}=' instead of a verb; the verbs are: {}",
            shown(&word.key),
            names().join(", ")
        )));
    }
    verbs.iter().find(|verb| verb.name == word.key).ok_or_else(|| unknown("verb", &word.key, &names()))
}

/// A ctl file's usage text. Tables are static, so each is rendered once and cached by its address.
pub(crate) fn usage(verbs: &'static [Verb]) -> Bytes {
    static CACHE: RwLock<BTreeMap<usize, Bytes>> = RwLock::new(BTreeMap::new());
    let table = verbs.as_ptr().addr();
    if let Some(text) = CACHE.read().get(&table) {
        return text.clone();
    }
    let text = Bytes::from(render_usage(verbs));
    CACHE.write().insert(table, text.clone());
    text
}

/// The first line of every ctl file's usage text.
pub(super) const USAGE_HEADER: &str = "# One verb a line; all lines of one write take effect, or none.\n";

fn render_usage(verbs: &[Verb]) -> String {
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
    if known.is_empty() {
        return Refusal::invalid(format!("invalid attribute '{}': {context} takes none", shown(key)));
    }
    let is_for_vm = known.contains(&"ssh-key");
    let advice = if is_for_vm && let Some(advice) = vm_attribute_advice(key, context) {
        advice.to_owned()
    } else if context == "a new job" && matches!(key, "mount" | "volume") {
        "a job has no volumes; launch a VM with mount=VOLUME:/PATH, and run the job there with vm=VM".to_owned()
    } else if let Some(nearest) = blixard_text::nearest_attribute(key, known) {
        format!("did you mean '{nearest}'?")
    } else if known.len() <= LISTED_MAX {
        format!("expected one of: {}", known.join(", "))
    } else {
        "see the file's usage, or the command's --help, for the list".to_owned()
    };
    Refusal::invalid(format!("invalid attribute '{}' for {context}: {advice}", shown(key)))
}

/// Advice on the attributes that users of other VM managers expect.
fn vm_attribute_advice(key: &str, context: &str) -> Option<&'static str> {
    match key {
        "userdata" | "user-data" | "cloud-init" | "cicustom" => {
            Some("user data is the VM's file 'userdata', which 'blixard launch --userdata FILE' writes")
        }
        "autostart" | "onboot" | "boot.autostart" => {
            Some("leave it out: a VM that runs starts again with its host, and after= orders such starts")
        }
        "disk-limit" | "disk-speed" | "io-limit" | "limits.max" => {
            Some("bandwidth= limits the disk's bytes per second, and iops= its operations; disk= is its size")
        }
        _ if context == "set" && key.trim_end_matches(['+', '-']) == "volume" => {
            Some("the verbs 'attach' and 'detach' change its volumes, as in 'blixard vm attach VM VOLUME'")
        }
        _ => None,
    }
}
