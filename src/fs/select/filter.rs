//! `KEY=VALUE` conditions on the `json` of objects.

use std::net::IpAddr;

use crate::kind_doc::KindDoc;
use blixard_engine_state::attr_table::AttributeDoc;
use blixard_text::{Refusal, attrs::shown, duration, size, unknown, yes_no};
use serde_json::Value;

/// The keys that also have the value of an attribute or a column.
const SYNONYMS: [(&str, &str); 2] = [("address", "ip"), ("storage", "storage_name")];

pub struct Filter {
    conditions: Vec<Condition>,
    has_seen_object: bool,
}

struct Condition {
    name: String,
    /// The keys that may have its value.
    keys: Vec<String>,
    wanted: String,
    /// The value of an object that has none.
    default: Option<String>,
    parse_number: fn(&str) -> Result<u64, Refusal>,
    /// The kind has the key, or some object has had it.
    is_known: bool,
    /// The wanted value is not of the type that the key has.
    refusal: Option<Refusal>,
}

impl Filter {
    pub fn parse(kind: &KindDoc, words: &[String]) -> Result<Filter, Refusal> {
        let mut conditions = Vec::new();
        for word in words {
            let Some((name, wanted)) = word.split_once('=') else {
                let message = format!("invalid condition '{0}': expected KEY=VALUE, such as name={0}", shown(word));
                return Err(Refusal::invalid(message));
            };
            conditions.push(Condition::new(kind, name, wanted).map_err(|refusal| refused(name, &refusal))?);
        }
        Ok(Filter { conditions, has_seen_object: false })
    }

    pub fn matches(&mut self, object: &Value) -> bool {
        self.has_seen_object = true;
        // Each condition must see each object.
        self.conditions.iter_mut().fold(true, |all, condition| all & condition.holds(object))
    }

    /// Fails if a condition is probably mistyped.
    pub fn finish(self) -> Result<(), Refusal> {
        for Condition { name, is_known, refusal, .. } in self.conditions {
            if let Some(refusal) = refusal {
                return Err(refused(&name, &refusal));
            }
            if self.has_seen_object && !is_known {
                return Err(Refusal::invalid(format!(
                    "nothing has the key '{}'; 'list --json' shows the keys",
                    shown(&name)
                )));
            }
        }
        Ok(())
    }
}

fn refused(name: &str, refusal: &Refusal) -> Refusal {
    Refusal::invalid(format!("{}=: {refusal}", shown(name)))
}

impl Condition {
    fn new(kind: &KindDoc, name: &str, wanted: &str) -> Result<Condition, Refusal> {
        let key = name.replace('-', "_");
        let attribute = kind.attributes().into_iter().find(|doc| doc.name.replace('-', "_") == key);
        let rows = kind.facts.keywords.iter().filter(|(known, _)| *known == key);
        let mut keywords = Vec::from_iter(rows.flat_map(|(_, words)| words.iter().copied()));
        let is_known = !keywords.is_empty();
        if key == "state" && wanted == "no" && is_known {
            return Err(unknown("value", wanted, &keywords));
        }
        if key == "ip"
            && !wanted.split(',').all(|word| matches!(word, "" | "no" | "none") || word.parse::<IpAddr>().is_ok())
        {
            return Err(Refusal::invalid(format!("invalid value '{}': expected an IP address", shown(wanted))));
        }
        keywords.extend(attribute.iter().flat_map(AttributeDoc::keywords));
        let is_duration = attribute.as_ref().is_some_and(|doc| doc.form == "DURATION");
        let mut keys = vec![key.clone(), format!("{key}s")];
        keys.extend(is_duration.then(|| format!("{key}_ms")));
        keys.extend(SYNONYMS.iter().filter(|(word, _)| *word == key).map(|(_, other)| (*other).to_owned()));
        let condition = Condition {
            name: name.to_owned(),
            keys,
            wanted: canonical(wanted, &keywords)?,
            default: attribute.as_ref().and_then(|doc| doc.default.clone()),
            parse_number: if is_duration { parse_duration } else { size::parse },
            is_known,
            refusal: None,
        };
        // 0 stands for "off", and a size without a unit is the usual mistake.
        let bounds = attribute.and_then(|doc| doc.bounds).unwrap_or_default();
        if let Some((least, most)) = bounds.split_once(" to ")
            && let [Ok(least), Ok(most), Ok(number @ 1..)] = [least, most, wanted].map(condition.parse_number)
            && !(least..=most).contains(&number)
        {
            return Err(Refusal::invalid(format!("invalid value '{}': the range is {bounds}", shown(wanted))));
        }
        Ok(condition)
    }

    fn holds(&mut self, object: &Value) -> bool {
        let parts = [Some(object), object.get("machine"), object.get("spec")];
        let mut values =
            Vec::from_iter(self.keys.iter().filter_map(|key| parts.iter().flatten().find_map(|part| part.get(key))));
        self.is_known |= !values.is_empty();
        values.retain(|value| !value.is_null() && *value != "");
        if values.is_empty() {
            return self.wanted.split(',').chain([&*self.wanted]).any(|word| self.is_default(word));
        }
        let outcomes = values.iter().map(|value| self.equals(value, &self.wanted)).collect::<Result<Vec<_>, _>>();
        outcomes.map_err(|refusal| self.refusal = Some(refusal)).is_ok_and(|outcomes| outcomes.contains(&true))
    }

    fn is_default(&self, word: &str) -> bool {
        let default = self.default.as_deref().unwrap_or_default();
        let is_same_number = matches!([default, word].map(self.parse_number), [Ok(one), Ok(other)] if one == other);
        word == default || is_same_number || matches!(word, "" | "no" | "none") || word == "0" && self.name == "disk"
    }

    /// A list must have each of the comma-separated words, and any other value must be one of them.
    fn equals(&self, value: &Value, wanted: &str) -> Result<bool, Refusal> {
        Ok(match value {
            Value::Array(items) if items.is_empty() => {
                // `egress=none` is a rule, and means the opposite of having none.
                wanted.is_empty() || wanted == "none" && !matches!(self.name.as_str(), "egress" | "allow")
            }
            _ if wanted.is_empty() => false,
            Value::Bool(flag) => yes_no::parse(wanted)? == *flag,
            Value::Number(_) if matches!(wanted, "no" | "none") => false,
            Value::Number(number) => {
                let numbers = wanted.split(',').map(self.parse_number).collect::<Result<Vec<_>, _>>()?;
                number.as_u64().is_some_and(|number| numbers.contains(&number))
            }
            Value::String(text) => text == wanted || wanted.split(',').any(|word| text == word),
            Value::Array(items) => {
                wanted.split(',').all(|word| items.iter().any(|item| self.equals(item, word) == Ok(true)))
            }
            Value::Object(fields) => fields.get("name").is_some_and(|name| name == wanted),
            Value::Null => false,
        })
    }
}

fn parse_duration(text: &str) -> Result<u64, Refusal> {
    if text == "0" { Ok(0) } else { duration::parse(text) }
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
    match wanted.split(',').find(|word| !keywords.contains(word)) {
        Some(word) if !keywords.contains(&&*wanted) => Err(unknown("value", word, keywords)),
        _ => Ok(wanted),
    }
}
