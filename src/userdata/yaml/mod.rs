//! Loads a YAML document, and refuses the values that PyYAML's safe loader cannot construct.

mod syntax;

use crate::error::{Error, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use libyaml_safer::{Event, EventData, Mark, ScalarStyle};
use std::collections::BTreeMap;
use std::rc::Rc;
use syntax::error_at;

const STANDARD_TAGS: &str = "tag:yaml.org,2002:";
const UNKNOWN_TAG: &str = "quote a value that starts with '!'; cloud-init does not know this tag";

/// Clones share their contents, so that aliases cannot multiply the size of a document.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) value: Value,
    start: Mark,
}

#[derive(Clone)]
pub(crate) enum Value {
    Null,
    Scalar(Rc<str>),
    /// `<<`, which is valid only as a key.
    Merge,
    /// `=`, likewise.
    Equals,
    Sequence(Rc<[Node]>),
    Mapping(Rc<[(Node, Node)]>),
}

impl Node {
    pub(crate) fn text(&self) -> Option<&str> {
        if let Value::Scalar(text) = &self.value { Some(text) } else { None }
    }

    pub(crate) fn get(&self, wanted: &str) -> Option<&Node> {
        let Value::Mapping(entries) = &self.value else { return None };
        entries.iter().rfind(|(key, _)| key.text() == Some(wanted)).map(|(_, value)| value)
    }

    pub(crate) fn error(&self, reason: &str) -> Error {
        error_at(self.start, reason)
    }

    pub(crate) fn line(&self) -> usize {
        self.error("").line
    }

    fn check_value(&self) -> Result {
        if matches!(self.value, Value::Merge | Value::Equals) { Err(self.error("quote '=' and '<<'")) } else { Ok(()) }
    }
}

pub(crate) fn load(text: &str) -> Result<Node> {
    let events = syntax::parse(text)?;
    if let Some(second) = events.iter().filter(|event| matches!(event.data, EventData::DocumentStart { .. })).nth(1) {
        return Err(error_at(second.start_mark, "cloud-init reads one document only; remove the '---'"));
    }
    let root = Loader { events: events.into_iter(), anchors: BTreeMap::new() }.node()?;
    Ok(root.unwrap_or(Node { value: Value::Null, start: Mark::default() }))
}

struct Loader {
    events: std::vec::IntoIter<Event>,
    anchors: BTreeMap<String, Value>,
}

impl Loader {
    /// None at the end of a collection.
    fn node(&mut self) -> Result<Option<Node>> {
        let Some(Event { data, start_mark: start, end_mark: end, .. }) = self.events.next() else { return Ok(None) };
        let check_tag = |tag: Option<String>, known: &[&str]| match tag.as_deref() {
            None | Some("!") => Ok(()),
            Some(tag) if tag.strip_prefix(STANDARD_TAGS).is_some_and(|name| known.contains(&name)) => Ok(()),
            Some(_) => Err(error_at(start, UNKNOWN_TAG)),
        };
        let (anchor, value) = match data {
            EventData::StreamStart { .. } | EventData::DocumentStart { .. } => return self.node(),
            EventData::Alias { anchor } => {
                let undefined = || error_at(start, "quote a value that starts with '*'; no anchor has this name");
                (None, self.anchors.get(&anchor).ok_or_else(undefined)?.clone())
            }
            EventData::Scalar { anchor, tag, value, style, .. } => {
                (anchor, scalar(tag.as_deref(), &value, style, start, end)?)
            }
            EventData::SequenceStart { anchor, tag, .. } => {
                check_tag(tag, &["seq", "omap", "pairs"])?;
                (anchor, self.sequence()?)
            }
            EventData::MappingStart { anchor, tag, .. } => {
                check_tag(tag, &["map", "set"])?;
                (anchor, self.mapping()?)
            }
            _ => return Ok(None),
        };
        if anchor.is_some_and(|name| self.anchors.insert(name, value.clone()).is_some()) {
            return Err(error_at(start, "another anchor has the same name"));
        }
        Ok(Some(Node { value, start }))
    }

    fn sequence(&mut self) -> Result<Value> {
        let items: Rc<[Node]> = std::iter::from_fn(|| self.node().transpose()).collect::<Result<_>>()?;
        items.iter().try_for_each(Node::check_value)?;
        Ok(Value::Sequence(items))
    }

    fn mapping(&mut self) -> Result<Value> {
        let is_mapping = |node: &Node| matches!(node.value, Value::Mapping(_));
        let mut entries = Vec::new();
        while let Some(key) = self.node()?
            && let Some(value) = self.node()?
        {
            match (&key.value, &value.value) {
                (Value::Sequence(_) | Value::Mapping(_), _) => {
                    return Err(key.error("a key must be text; quote it, or for {{ }} start with '## template: jinja'"));
                }
                (Value::Merge, Value::Sequence(items)) if items.iter().all(is_mapping) => {}
                (Value::Merge, Value::Mapping(_)) => {}
                (Value::Merge, found) => {
                    // A missing value belongs on the next line.
                    let lines = usize::from(matches!(found, Value::Null));
                    return Err(value.error("'<<' merges a mapping or a list of mappings").after_lines(lines));
                }
                _ => value.check_value()?,
            }
            entries.push((key, value));
        }
        Ok(Value::Mapping(entries.into()))
    }
}

fn scalar(tag: Option<&str>, text: &str, style: ScalarStyle, start: Mark, end: Mark) -> Result<Value> {
    let is_valid = match tag.map(|tag| tag.strip_prefix(STANDARD_TAGS).unwrap_or(tag)) {
        None if style != ScalarStyle::Plain => true,
        Some("!") if text.is_empty() => return Err(error_at(start, UNKNOWN_TAG)),
        None | Some("!") => match text {
            "" | "~" | "null" | "Null" | "NULL" => return Ok(Value::Null),
            "<<" => return Ok(Value::Merge),
            "=" => return Ok(Value::Equals),
            _ => is_real_time(text) != Some(false),
        },
        Some("binary") => return binary(text).ok_or_else(|| error_at(end, "the base64 of !!binary is incomplete")),
        Some("null") => return Ok(Value::Null),
        Some("str" | "python/unicode") => true,
        Some("bool") => ["yes", "no", "true", "false", "on", "off"].contains(&text.to_ascii_lowercase().as_str()),
        Some("int" | "float") => {
            text.trim_start_matches(['-', '+']).starts_with(|c: char| c.is_ascii_digit() || c == '.')
        }
        Some("timestamp") => is_real_time(text) == Some(true),
        Some(_) => return Err(error_at(start, UNKNOWN_TAG)),
    };
    match is_valid {
        true => Ok(Value::Scalar(text.into())),
        false => Err(error_at(start, "this is not a valid date, number or boolean; quote it if it is text")),
    }
}

/// Python skips the characters that are not base64.
fn binary(text: &str) -> Option<Value> {
    let digits: String = text.matches(|c: char| c.is_ascii_alphanumeric() || "+/=".contains(c)).collect();
    let is_complete = text.is_ascii() && digits.trim_end_matches('=').len().next_multiple_of(4) <= digits.len();
    is_complete.then(|| Value::Scalar(String::from_utf8_lossy(&STANDARD.decode(digits).unwrap_or_default()).into()))
}

/// None if the text does not have the shape of a timestamp.
fn is_real_time(text: &str) -> Option<bool> {
    let text = text.strip_suffix('Z').filter(|rest| rest.contains(':')).unwrap_or(text);
    let shape = text.replace(|c: char| c.is_ascii_digit(), "0").replace('T', " ");
    let is_timestamp = ["0000-00-00", "0000-00-00 00:00:00"].contains(&shape.as_str());
    is_timestamp.then(|| text.parse::<jiff::civil::DateTime>().is_ok_and(|time| time.year() > 0))
}
