//! Compares the attributes of an object by their meaning.

use blixard_engine_state::attr_table::AttributeDoc;
use blixard_text::Attr;
use blixard_text::attrs::{parse_words, quote};
use std::collections::BTreeSet;

/// Such as `memory 1G -> 2G, tags (none) -> prod`; empty if there is no difference.
pub(super) fn differences(docs: &[AttributeDoc], old: &str, new: &str) -> String {
    if old == new {
        return String::new();
    }
    let old = parse_words(old).unwrap_or_default();
    let new = parse_words(new).unwrap_or_default();
    let mut changes = Vec::new();
    for key in BTreeSet::from_iter(old.iter().chain(&new).map(|attr| attr.key.as_str())) {
        let doc = docs.iter().find(|doc| doc.name == key);
        let [old, new] = [&old, &new].map(|attrs| values(attrs, key));
        if meaning(doc, &old) == meaning(doc, &new) {
            continue;
        }
        changes.push(match key {
            // It may hold a token, and reports end up in the logs of CI.
            "url" | "env" | "file" => key.to_owned(),
            _ => format!("{key} {} -> {}", print(&old), print(&new)),
        });
    }
    changes.join(", ")
}

fn values<'a>(attrs: &'a [Attr], key: &str) -> Vec<&'a str> {
    attrs.iter().filter(|attr| attr.key == key).filter_map(|attr| attr.value.as_deref()).collect()
}

/// The values without their order, or the default.
fn meaning<'a>(doc: Option<&'a AttributeDoc>, values: &[&'a str]) -> BTreeSet<&'a str> {
    match (doc, values) {
        (Some(doc), []) => doc.default_value().into_iter().collect(),
        (Some(doc), ["0s"]) if doc.default_value() == Some("0") => BTreeSet::from(["0"]),
        (Some(doc), [list]) if doc.form.ends_with(",...") => list.split(',').collect(),
        _ => values.iter().copied().collect(),
    }
}

fn print(values: &[&str]) -> String {
    if values.is_empty() { "(none)".to_owned() } else { Vec::from_iter(values.iter().copied().map(quote)).join(" ") }
}
