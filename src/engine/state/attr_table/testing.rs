//! Tests that every table must pass. Their inputs derive from each row's documented form and bounds.

use super::syntax::{Printer, Word};
use super::{AttributeDoc, Field, Table};
use blixard_text::attrs::{parse_line, quote};
use blixard_text::{Attr, Code, duration, size};
use std::collections::BTreeSet;
use std::fmt::Debug;

pub(crate) const SSH_KEY: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f";

/// Valid values, in canonical form.
fn valid_values(doc: &AttributeDoc) -> Vec<String> {
    if let Some((min, max)) = range(doc) {
        return vec![min.to_owned(), max.to_owned()];
    }
    let values: Vec<&str> = match doc.form.as_str() {
        keywords if keywords.contains('|') && !doc.is_repeatable => {
            keywords.split('|').filter(|word| *word != "latest").collect()
        }
        "NAME" | "LABEL" | "KEY" => vec!["web-1"],
        "USER[:GROUP]" => vec!["app", "7:logs"],
        "/PATH" => vec!["/srv/a b"],
        "VM/SNAPSHOT" => vec!["dev/warm"],
        "ADDRESS" => vec!["10.0.0.7", "fd00::7"],
        "HOST" => vec!["shop.example", "[fd00::7]:8000"],
        "MAC" => vec!["bc:24:11:00:0a:ff"],
        "UUID" => vec!["1b4e28ba-2fa1-41d2-883f-0016d3cca427"],
        "LINE" | "WORDS" | "TEXT" => vec!["echo 'a b'\nc"],
        "TIME" | "INTERVAL" | "VM" => vec!["1h"],
        _ => return vec![list(doc, 1)],
    };
    values.into_iter().map(str::to_owned).collect()
}

fn range(doc: &AttributeDoc) -> Option<(&str, &str)> {
    doc.bounds.as_deref()?.split_once(" to ")
}

/// The `index`th of many distinct items for a list, and the separator of the list.
fn item(doc: &AttributeDoc, index: usize) -> (String, &'static str) {
    let number = 1_000 + index;
    match doc.form.as_str() {
        "LABEL,..." => (format!("rack:{number}"), ","),
        "USER,..." | "NAME,..." => (format!("user-{number}"), ","),
        "HOST,..." => (format!("h{number}.example"), ","),
        "ORIGIN,..." => (format!("https://h{number}.example"), ","),
        "JOB,..." | "PORT,..." => (number.to_string(), ","),
        "VARIABLES" => (format!("A{number}=a b"), "\n"),
        "VARIABLE:NAME[:file]" => (format!("S{number}:token"), ""),
        "VOLUME:/PATH[:ro]" => (format!("v{number}:/srv/a {number}:ro"), ""),
        "/PATH[:MODE]:=TEXT" => (format!("/etc/a {number}:600:base64=AP8="), ""),
        "CHECK" => (format!("exec:test -e /run/{number}"), ""),
        "PUBLIC-KEY" => (format!("{SSH_KEY} key {number}"), ""),
        "[ADDRESS:]HOSTPORT:GUESTPORT[/udp]" => (format!("{number}:80"), ""),
        "PORT[/udp][@NETWORK]" => (format!("{number}/udp@192.0.2.0/24"), ""),
        "NAME,pool=POOL" => (format!("nic{number},pool=pool{number}"), ""),
        "NAME[:PORT]" => (format!("a.example:{number}"), ""),
        "none|HOST[:PORT]" => (format!("192.0.2.0/24:{number}"), ""),
        form => panic!("add sample values for the form {form}"),
    }
}

fn list(doc: &AttributeDoc, length: usize) -> String {
    (0..length).map(|index| item(doc, index).0).collect::<Vec<_>>().join(item(doc, 0).1)
}

fn word(doc: &AttributeDoc, value: &str) -> String {
    format!("{}={}", doc.name, quote(value))
}

/// A line that gives a list of this length.
fn list_line(doc: &AttributeDoc, length: usize) -> String {
    if !doc.is_repeatable {
        return word(doc, &list(doc, length));
    }
    (0..length).map(|index| word(doc, &item(doc, index).0)).collect::<Vec<_>>().join(" ")
}

/// Lines at the documented bounds and just outside them, each with whether it is allowed.
fn boundary_lines(doc: &AttributeDoc) -> Vec<(String, bool)> {
    if let Some(limit) = doc.bounds.as_deref().and_then(|bounds| bounds.strip_prefix("at most ")) {
        let limit: usize = limit.parse().unwrap();
        return vec![(list_line(doc, limit), true), (list_line(doc, limit + 1), false)];
    }
    let Some((min, max)) = range(doc) else { return Vec::new() };
    // A step of 1M keeps a size a multiple of any unit, so that only the range can reject it.
    let (min, max, step, suffix) = match doc.form.as_str() {
        "SIZE" => (size::parse(min).unwrap(), size::parse(max).unwrap(), 1 << 20, ""),
        "DURATION" => (duration::parse(min).unwrap(), duration::parse(max).unwrap(), 1, "ms"),
        _ => (min.parse::<u64>().unwrap(), max.parse::<u64>().unwrap(), 1, ""),
    };
    let values = [min.saturating_sub(step), min, max, max + step];
    values.map(|value| (format!("{}={value}{suffix}", doc.name), (min..=max).contains(&value))).into()
}

impl<S: Default + Clone + PartialEq + Debug, C: Default + Clone + PartialEq + Debug> Table<S, C> {
    /// Valid words for all attributes, at least one for each.
    pub(crate) fn samples(&self) -> Vec<Vec<Attr>> {
        let words = |doc: &AttributeDoc| valid_values(doc).iter().map(|value| word(doc, value)).collect::<Vec<_>>();
        self.docs().iter().flat_map(words).map(|word| parse_line(&word).unwrap()).collect()
    }

    /// A spec and a `C` in which every field that the table parses differs from its default.
    pub(crate) fn with_every_attribute(&self) -> (S, C) {
        let (mut spec, mut given) = (S::default(), C::default());
        for attrs in self.samples() {
            let (mut alone, mut given_alone) = (S::default(), C::default());
            self.parse(&mut alone, &attrs).unwrap();
            self.parse_given(&mut given_alone, &attrs).unwrap();
            if alone != S::default() {
                self.parse(&mut spec, &attrs).unwrap();
            }
            if given_alone != C::default() {
                self.parse_given(&mut given, &attrs).unwrap();
            }
        }
        (spec, given)
    }

    /// Asserts that each field prints the word that it was parsed from.
    pub(crate) fn assert_rows_round_trip(&self, resolved: &[&str]) {
        for (row, doc) in self.0.iter().zip(self.docs()).filter(|(row, _)| !resolved.contains(&row.name)) {
            for value in valid_values(&doc) {
                let input = Word { name: row.name, text: &value };
                if let Some(field) = row.spec_field() {
                    assert_eq!(parse_line(&reprinted(field, input)).unwrap(), parse_line(&word(&doc, &value)).unwrap());
                }
                if let Some(field) = row.given_field() {
                    assert_eq!(parse_line(&reprinted(field, input)).unwrap(), parse_line(&word(&doc, &value)).unwrap());
                }
            }
        }
    }

    /// Asserts that the documented bounds are exactly the ones that are enforced.
    pub(crate) fn assert_bounds_are_enforced(&self) {
        for (row, doc) in self.0.iter().zip(self.docs()) {
            let Some(field) = row.spec_field() else { continue };
            for (line, is_allowed) in boundary_lines(&doc) {
                let attrs = parse_line(&line).expect("a repeatable attribute must be listed in attrs::REPEATABLE");
                let mut spec = S::default();
                let parsed = self.words(&attrs).try_for_each(|(_, word)| field.parse(&mut spec, word));
                let checked = parsed.and_then(|()| field.check(&spec, row.name)).map_err(|refusal| refusal.code);
                assert_eq!(checked, if is_allowed { Ok(()) } else { Err(Code::Invalid) }, "{line}");
            }
        }
    }

    /// Asserts that names and JSON keys are unique, and that the usage text has a line for each attribute.
    pub(crate) fn assert_well_formed(&self) {
        let (mut names, mut keys, usage) = (BTreeSet::new(), BTreeSet::new(), self.usage());
        for row in self.0 {
            assert!(names.insert(row.name), "{} has two rows", row.name);
            assert!(usage.lines().any(|line| line.starts_with(&format!("# {}=", row.name))), "{usage}");
            if let Some(key) = row.spec_field().and(row.json_key) {
                assert!(keys.insert(key) && !key.contains('-'), "{} needs another JSON key", row.name);
            }
        }
        assert!(usage.lines().all(|line| line.starts_with("# ") && line.len() <= 120), "{usage}");
    }
}

fn reprinted<T: Default>(field: &dyn Field<T>, word: Word<'_>) -> String {
    let (mut owner, mut text) = (T::default(), String::new());
    field.parse(&mut owner, word).unwrap();
    field.print(&owner, Printer::new(&mut text).named(word.name)).unwrap();
    text
}
