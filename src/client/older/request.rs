//! One parsed line of a call.

use crate::call::print_attribute;
use blixard_text::{Attr, attrs, yes_no};

pub(super) struct Request {
    pub(super) verb: String,
    attributes: Vec<Attr>,
}

impl Request {
    /// Empty for a malformed text, which the node refuses with a better message.
    pub(super) fn parse_all(text: &str) -> Vec<Request> {
        let mut requests = Vec::new();
        for line in attrs::parse_lines(text.as_bytes()).unwrap_or_default() {
            if let Some((verb, attributes)) = line.attrs.split_first() {
                requests.push(Request { verb: verb.key.clone(), attributes: attributes.to_vec() });
            }
        }
        requests
    }

    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.attributes.iter().find(|attr| attr.key == key)?.value.as_deref()
    }

    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        yes_no::parse(self.value(key)?).ok()
    }

    pub(super) fn has_any(&self, keys: &[&str]) -> bool {
        keys.iter().any(|key| self.value(key).is_some())
    }

    /// The line again, with another first word and without some attributes.
    pub(super) fn rewrite(&self, first: &str, omitted: &[&str]) -> String {
        let mut line = first.to_owned();
        for attr in self.attributes.iter().filter(|attr| !omitted.contains(&&*attr.key)) {
            line += &format!(" {}", print_attribute(attr));
        }
        line + "\n"
    }
}
