//! `KEY=VALUE` conditions on the `json` of objects.

use std::net::IpAddr;

use super::values;
use crate::kind_doc::KindDoc;
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_text::{Refusal, attrs::shown, duration, size, unknown, yes_no};
use serde_json::Value;

/// The keys that also have the value of an attribute or a column.
const SYNONYMS: [(&str, &str); 2] = [("address", "ip"), ("storage", "storage_name")];

/// The attributes that a condition may also match by a part, as in `nic=back`, or by a status of the same name.
const MATCHED_IN_PART: [&str; 6] = ["nic", "secret", "env", "check", "ssh-key", "expires"];

/// The keys whose values are the names of objects, each with the directory of those.
const REFERENCES: [(&str, &str); 9] = [
    ("owner", "users"),
    ("users", "users"),
    ("node", "nodes"),
    ("image", "images"),
    ("pool", "ipam"),
    ("storage", "storage"),
    ("queue", "jobs/queues"),
    ("adapter", "adapters"),
    ("hostdev", "hostdevs"),
];

/// In these lists `none` is a rule, and means the opposite of having no rules. [`NO_RULES`] selects those without any.
const RULE_LISTS: [&str; 2] = ["egress", "allow"];
const NO_RULES: &str = "unset";

/// Whether a directory of the tree lacks a name.
pub(super) type IsMissing<'f> = &'f dyn Fn(&str, &str) -> bool;

pub(super) struct Filter {
    conditions: Vec<Condition>,
    has_seen_object: bool,
}

struct Condition {
    name: String,
    /// The keys that may have its value.
    keys: Vec<String>,
    wanted: String,
    /// What the attribute makes of `wanted`.
    parsed: Vec<Value>,
    is_duration: bool,
    /// The value of an object that has none.
    default: Option<String>,
    /// The kind has the key, or some object has had it.
    is_known: bool,
    /// The wanted value is not of the type that the key has.
    refusal: Option<Refusal>,
    /// The wanted names that belong to no object. One that is deleted counts if another object still refers to it.
    unknown_names: Vec<String>,
}

impl Filter {
    pub(super) fn parse(kind: &KindDoc, words: &[String], is_missing: IsMissing<'_>) -> Result<Filter, Refusal> {
        let mut conditions = Vec::new();
        for word in words {
            let Some((name, wanted)) = word.split_once('=') else {
                let message = format!("invalid condition '{0}': expected KEY=VALUE, such as name={0}", shown(word));
                return Err(Refusal::invalid(message));
            };
            let mut condition = Condition::new(kind, name, wanted).map_err(|refusal| refused(name, &refusal))?;
            condition.unknown_names = condition.find_unknown_names(kind, is_missing);
            conditions.push(condition);
        }
        Ok(Filter { conditions, has_seen_object: false })
    }

    pub(super) fn matches(&mut self, object: &Value) -> bool {
        self.has_seen_object = true;
        // Each condition must see each object.
        self.conditions.iter_mut().fold(true, |all, condition| all & condition.holds(object))
    }

    /// Fails if a condition is probably mistyped.
    pub(super) fn finish(self) -> Result<(), Refusal> {
        for Condition { name, is_known, refusal, unknown_names, .. } in self.conditions {
            if let Some(refusal) = refusal {
                return Err(refused(&name, &refusal));
            }
            if self.has_seen_object && !is_known {
                return Err(Refusal::invalid(format!(
                    "invalid condition: nothing has the key '{}'; 'list --json' shows the keys",
                    shown(&name)
                )));
            }
            if let Some(unknown) = unknown_names.first() {
                let refusal = Refusal::invalid(format!("invalid value: '{}' was not found", shown(unknown)));
                return Err(refused(&name, &refusal));
            }
        }
        Ok(())
    }
}

fn refused(name: &str, refusal: &Refusal) -> Refusal {
    let prefix = format!("{}=: ", shown(name));
    // An attribute's parser may have named it already.
    Refusal::invalid(format!("{prefix}{}", refusal.message.trim_start_matches(&prefix)))
}

impl Condition {
    fn new(kind: &KindDoc, name: &str, wanted: &str) -> Result<Condition, Refusal> {
        let wanted = without_empty_words(name, wanted)?;
        let key = name.replace('-', "_");
        let attribute = kind.attributes().into_iter().find(|doc| doc.name.replace('-', "_") == key);
        let rows = kind.facts.keywords.iter().filter(|(known, _)| *known == key);
        let mut keywords = Vec::from_iter(rows.flat_map(|(_, words)| words.iter().copied()));
        let is_known = !keywords.is_empty();
        if key == "state" && matches!(wanted, "no" | "none") && is_known {
            return Err(unknown("value", wanted, &keywords));
        }
        if key == "ip" && !wanted.split(',').all(|word| matches!(word, "no" | "none") || word.parse::<IpAddr>().is_ok())
        {
            return Err(Refusal::invalid(format!("invalid value '{}': expected an IP address", shown(wanted))));
        }
        keywords.extend(attribute.iter().flat_map(AttributeDoc::keywords));
        let is_duration = attribute.as_ref().is_some_and(|doc| doc.form.starts_with("DURATION"));
        let mut keys = vec![key.clone(), format!("{key}s")];
        keys.extend(is_duration.then(|| format!("{key}_ms")));
        keys.extend(SYNONYMS.iter().filter(|(word, _)| *word == key).map(|(_, other)| (*other).to_owned()));
        let mut condition = Condition {
            name: name.to_owned(),
            keys,
            wanted: canonical(wanted, &keywords)?,
            default: attribute.as_ref().and_then(|doc| doc.default.clone()),
            parsed: Vec::new(),
            is_duration,
            is_known,
            refusal: None,
            unknown_names: Vec::new(),
        };
        // 0 stands for "off", and a size without a unit is the usual mistake.
        let bounds = attribute.and_then(|doc| doc.bounds).unwrap_or_default();
        if let Some((least, most)) = bounds.split_once(" to ")
            && let [Ok(least), Ok(most), Ok(number @ 1..)] =
                [least, most, wanted].map(|text| condition.parse_number(text))
            && !(least..=most).contains(&number)
        {
            return Err(Refusal::invalid(format!("invalid value '{}': the range is {bounds}", shown(wanted))));
        }
        condition.parsed = condition.parse_as_attribute(kind)?;
        Ok(condition)
    }

    fn find_unknown_names(&self, kind: &KindDoc, is_missing: IsMissing<'_>) -> Vec<String> {
        let Some((_, directory)) = REFERENCES.iter().find(|(key, _)| *key == self.name) else { return Vec::new() };
        // A storage's `pool=` is Ceph's.
        if kind.directory == "storage" {
            return Vec::new();
        }
        let is_keyword = |word: &str| self.is_default(word) || self.name == "storage" && word == "shared";
        let names = self.wanted.split(',').filter(|word| !is_keyword(word));
        names.filter(|name| is_missing(directory, name)).map(str::to_owned).collect()
    }

    /// Empty for the values that only a condition can have.
    fn parse_as_attribute(&self, kind: &KindDoc) -> Result<Vec<Value>, Refusal> {
        let name = self.name.replace('_', "-");
        let parse = |text| values::parse(kind.facts.noun, &name, text);
        if name == "name" && self.wanted.contains(['*', '?']) {
            return Ok(Vec::new());
        }
        if let Ok(values) = parse(&self.wanted) {
            return Ok(values);
        }
        let mut values = Vec::new();
        for word in self.wanted.split(',') {
            match parse(word) {
                Ok(more) => values.extend(more),
                Err(_) if self.is_default(word) => {}
                Err(_) if MATCHED_IN_PART.contains(&&*name) || self.parse_number(word).is_ok() => return Ok(Vec::new()),
                Err(refusal) => return Err(refusal),
            }
        }
        Ok(values)
    }

    fn parse_number(&self, text: &str) -> Result<u64, Refusal> {
        if self.is_duration && text != "0" { duration::parse(text) } else { size::parse(text) }
    }

    fn holds(&mut self, object: &Value) -> bool {
        let parts = [Some(object), object.get("machine"), object.get("spec")];
        let mut values =
            Vec::from_iter(self.keys.iter().filter_map(|key| parts.iter().flatten().find_map(|part| part.get(key))));
        self.is_known |= !values.is_empty();
        let mut unknown_names = std::mem::take(&mut self.unknown_names);
        unknown_names.retain(|name| !values.iter().any(|value| self.equals(value, name) == Ok(true)));
        self.unknown_names = unknown_names;
        // A VM's `nics` and `ssh_keys` hide the lists of the same names in its spec.
        let lists = self.keys.iter().filter_map(|key| object.get("spec")?.get(key)).filter(|value| value.is_array());
        if values.iter().copied().chain(lists).any(|value| self.equals_parsed(value)) {
            return true;
        }
        values.retain(|value| !value.is_null() && *value != "");
        if values.is_empty() {
            let words = self.wanted.split(',').filter(|word| !word.is_empty());
            return words.chain([&*self.wanted]).any(|word| self.is_default(word));
        }
        let outcomes = values.iter().map(|value| self.equals(value, &self.wanted)).collect::<Result<Vec<_>, _>>();
        match outcomes {
            Ok(outcomes) => outcomes.contains(&true),
            // The attribute takes the value, as with `hardware=latest`.
            Err(_) if !self.parsed.is_empty() => false,
            Err(refusal) => {
                self.refusal = Some(refusal);
                false
            }
        }
    }

    fn equals_parsed(&self, value: &Value) -> bool {
        match value {
            _ if self.parsed.is_empty() => false,
            Value::Array(items) => self.parsed.iter().all(|wanted| items.contains(wanted)),
            // Plans and workspaces show durations as text.
            Value::String(text) if self.is_duration => {
                self.parse_number(text).is_ok_and(|ms| self.parsed.contains(&ms.into()))
            }
            _ => self.parsed.contains(value),
        }
    }

    fn is_default(&self, word: &str) -> bool {
        let default = self.default.as_deref().unwrap_or_default();
        let is_same_number =
            matches!([default, word].map(|text| self.parse_number(text)), [Ok(one), Ok(other)] if one == other);
        word == default || is_same_number || matches!(word, "" | "no" | "none") || word == "0" && self.name == "disk"
    }

    /// A list must have each of the comma-separated words, and any other value must be one of them.
    fn equals(&self, value: &Value, wanted: &str) -> Result<bool, Refusal> {
        Ok(match value {
            Value::Array(items) if items.is_empty() => {
                wanted.is_empty() || wanted == "none" && !RULE_LISTS.contains(&&*self.name)
            }
            _ if wanted.is_empty() => false,
            Value::Bool(flag) => yes_no::parse(wanted)? == *flag,
            Value::Number(_) if matches!(wanted, "no" | "none") => false,
            Value::Number(number) => {
                let numbers = wanted.split(',').map(|text| self.parse_number(text)).collect::<Result<Vec<_>, _>>()?;
                number.as_u64().is_some_and(|number| numbers.contains(&number))
            }
            // No name has these characters, but another value may.
            Value::String(text) if self.name == "name" => wanted.split(',').any(|word| matches_pattern(word, text)),
            Value::String(text) => text == wanted || wanted.split(',').any(|word| text == word),
            Value::Array(items) => {
                wanted.split(',').all(|word| items.iter().any(|item| self.equals(item, word) == Ok(true)))
            }
            Value::Object(fields) => fields.get("name").is_some_and(|name| name == wanted),
            Value::Null => false,
        })
    }
}

/// An empty word is probably an unset variable of the shell. The result is empty only for [`NO_RULES`].
fn without_empty_words<'w>(name: &str, wanted: &'w str) -> Result<&'w str, Refusal> {
    let is_rule_list = RULE_LISTS.contains(&name);
    if is_rule_list && wanted == NO_RULES {
        return Ok("");
    }
    // A text may have any commas.
    let is_text = matches!(name, "note" | "cmd" | "argv" | "entrypoint" | "env");
    if wanted.is_empty() || !is_text && wanted.split(',').any(str::is_empty) {
        let word = if is_rule_list { NO_RULES } else { "none" };
        let name = shown(name);
        return Err(Refusal::invalid(format!("invalid value: it is empty; {name}={word} selects those without one")));
    }
    Ok(wanted)
}

/// `*` stands for any text, and `?` for any one character.
fn matches_pattern(pattern: &str, name: &str) -> bool {
    // Whether the pattern so far matches the first so many bytes of the name.
    let mut matched = Vec::from_iter((0..=name.len()).map(|length| length == 0));
    for wanted in pattern.bytes() {
        if wanted == b'*' {
            let shortest = matched.iter().position(|is_match| *is_match).unwrap_or(matched.len());
            matched.iter_mut().skip(shortest).for_each(|is_match| *is_match = true);
        } else {
            let longer =
                name.bytes().zip(matched).map(|(byte, is_match)| is_match && (wanted == byte || wanted == b'?'));
            matched = std::iter::once(false).chain(longer).collect();
        }
    }
    matched.last() == Some(&true)
}

/// The value as `json` spells it. Fails if it is none of the keywords, where a key has those.
fn canonical(wanted: &str, keywords: &[&str]) -> Result<String, Refusal> {
    if keywords.is_empty() || matches!(wanted, "" | "no") {
        return Ok(wanted.to_owned());
    }
    if keywords == ["yes", "no"] {
        return Ok(yes_no::print(yes_no::parse(wanted)?).to_owned());
    }
    let wanted = wanted.to_lowercase();
    if wanted == "none" {
        return Ok(wanted);
    }
    match wanted.split(',').find(|word| !keywords.contains(word)) {
        Some(word) if !keywords.contains(&&*wanted) => Err(unknown("value", word, keywords)),
        _ => Ok(wanted),
    }
}
