//! `KEY=VALUE` conditions on the `json` of objects.

use blixard_client::failure::Failure;
use blixard_client::json::Object;
use blixard_text::{attrs::shown, size, yes_no};
use serde_json::Value;
use std::collections::BTreeSet;

/// The keys that are named like a column or an option.
const SYNONYMS: [(&str, &str); 4] = [("tag", "tags"), ("user", "users"), ("label", "labels"), ("address", "ip")];

pub(super) struct Filter<'a> {
    conditions: Vec<(String, &'a str)>,
    /// The keys that some object has had; None before the first object.
    known: Option<BTreeSet<String>>,
}

impl<'a> Filter<'a> {
    pub(super) fn parse(words: &'a [String]) -> Result<Filter<'a>, Failure> {
        let condition = |word: &'a String| match word.split_once('=') {
            Some((key, value)) => Ok((key.replace('-', "_"), value)),
            None => Err(Failure::Object(format!(
                "invalid condition '{0}': expected KEY=VALUE, such as name={0}",
                shown(word)
            ))),
        };
        Ok(Filter { conditions: words.iter().map(condition).collect::<Result<_, _>>()?, known: None })
    }

    pub(super) fn matches(&mut self, object: &Object) -> bool {
        let known = self.known.get_or_insert_default();
        let field = |key: &str| {
            [&object.0, object.value("machine"), object.value("spec")].iter().find_map(|part| part.get(key))
        };
        let mut all_match = true;
        for (key, wanted) in &self.conditions {
            let value = field(key).or_else(|| field(SYNONYMS.iter().find(|(word, _)| word == key)?.1));
            known.extend(value.map(|_| key.clone()));
            all_match &= equals(value.unwrap_or(&Value::Null), wanted);
        }
        all_match
    }

    /// Fails if no object had one of the keys, which is then probably mistyped.
    pub(super) fn finish(self) -> Result<(), Failure> {
        match self.conditions.iter().find(|(key, _)| self.known.as_ref().is_some_and(|known| !known.contains(key))) {
            Some((key, _)) => {
                Err(Failure::Object(format!("nothing has the key '{}'; 'list --json' shows the keys", shown(key))))
            }
            None => Ok(()),
        }
    }
}

/// A list must have each of the comma-separated words, and a string must be one of them.
fn equals(value: &Value, wanted: &str) -> bool {
    match value {
        Value::Null => matches!(wanted, "" | "no"),
        Value::Bool(flag) => yes_no::print(*flag) == wanted || flag.to_string() == wanted,
        Value::Number(number) => size::parse(wanted).is_ok_and(|wanted| number.as_u64() == Some(wanted)),
        Value::String(text) => text == wanted || wanted.split(',').any(|word| text == word),
        Value::Array(items) if wanted.is_empty() => items.is_empty(),
        Value::Array(items) => wanted.split(',').all(|word| items.iter().any(|item| equals(item, word))),
        Value::Object(_) => false,
    }
}
