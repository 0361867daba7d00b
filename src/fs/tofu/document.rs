//! State documents: JSON objects of up to 64 MiB. They are checked without building a tree, and never re-serialized.

use blixard_text::{Refusal, decode};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::error::Category;
use std::ops::{Range, RangeInclusive};

/// The formats from Terraform 0.1 to today.
const FORMAT_VERSIONS: RangeInclusive<u64> = 1..=4;

/// The members of a document that the backend needs.
#[derive(Debug, PartialEq, Eq, Deserialize)]
pub(super) struct Summary {
    pub(super) serial: u64,
    /// Old formats have none.
    #[serde(default)]
    pub(super) lineage: String,
    version: Option<u64>,
    encryption_version: Option<String>,
}

impl Summary {
    /// Checks that the bytes are one whole state. Errors never quote them, because states hold secrets.
    pub(super) fn of(document: &[u8]) -> Result<Summary, Refusal> {
        let text = decode(document).map_err(|error| invalid(&error.to_string()))?;
        // A state is stored as it came, and OpenTofu must be able to read it back.
        if text.as_bytes() != document {
            return Err(invalid("it starts with a byte order mark (BOM); save it as UTF-8 without one"));
        }
        match text.trim_ascii_start().chars().next() {
            None => return Err(invalid("it is empty")),
            Some('{') => {}
            Some(_) => return Err(invalid("it is not a JSON object")),
        }
        let summary: Summary = serde_json::from_str(&text).map_err(|error| match error.classify() {
            Category::Eof => invalid("it ends before its closing brace"),
            Category::Data => invalid("it needs one \"serial\", a whole number, and \"lineage\" must be a string"),
            Category::Syntax | Category::Io => invalid(&format!("it is not JSON: {error}")),
        })?;
        if !summary.is_encrypted() && !summary.version.is_some_and(|version| FORMAT_VERSIONS.contains(&version)) {
            return Err(invalid("it needs a \"version\" from 1 to 4, or an \"encryption_version\""));
        }
        Ok(summary)
    }

    /// Whether OpenTofu has encrypted it.
    pub(super) fn is_encrypted(&self) -> bool {
        self.encryption_version.is_some()
    }
}

fn invalid(reason: &str) -> Refusal {
    Refusal::invalid(format!("invalid state: {reason}; nothing was saved"))
}

/// The same document with another serial. No other byte changes.
pub(super) fn with_serial(document: &[u8], serial: u64) -> Option<Vec<u8>> {
    let old = member_value(document, "serial")?;
    Some([document.get(..old.start)?, serial.to_string().as_bytes(), document.get(old.end..)?].concat())
}

/// The position of the value of a top-level member, in a valid document.
fn member_value(document: &[u8], name: &str) -> Option<Range<usize>> {
    let skip_space = |at: usize| Some(document.len() - document.get(at..)?.trim_ascii_start().len());
    // A brace or a comma comes before each key, and a colon before each value.
    let skip_separator = |at: usize| skip_space(skip_space(at)? + 1);
    let mut end = 0;
    loop {
        let (key, key_end) = value_at::<String>(document, skip_separator(end)?)?;
        let start = skip_separator(key_end)?;
        (_, end) = value_at::<IgnoredAny>(document, start)?;
        if key == name {
            return Some(start..end);
        }
    }
}

/// Parses the value that starts at `start`, and returns it with its end.
fn value_at<'d, T: Deserialize<'d>>(document: &'d [u8], start: usize) -> Option<(T, usize)> {
    let mut values = serde_json::Deserializer::from_slice(document.get(start..)?).into_iter();
    let value = values.next()?.ok()?;
    Some((value, start + values.byte_offset()))
}

/// Finds the end of a document that arrives in chunks, by matching braces. [`Summary::of`] judges the rest.
#[derive(Debug, Default)]
pub(super) struct EndFinder {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl EndFinder {
    /// Returns true once more data could not make a valid document: the object has ended, or it is not an object.
    pub(super) fn ends_in(&mut self, chunk: &[u8]) -> bool {
        chunk.iter().any(|byte| self.is_end(*byte))
    }

    fn is_end(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'\\' if self.in_string => self.is_escaped = true,
            b'"' if self.depth > 0 => self.in_string = !self.in_string,
            _ if self.in_string || byte.is_ascii_whitespace() => return false,
            b'{' => self.depth += 1,
            b'}' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRICKY: &str = r#" { "outputs": {"serial": 1, "a": ["}\"\\", "{"]}, "version":4 , "serial" : 17,"x":1e400}"#;

    #[test]
    fn only_whole_states_are_accepted_and_errors_quote_nothing() {
        for good in [TRICKY, r#"{"version":3,"serial":17}"#, r#"{"serial":17,"encryption_version":"v0"}"#] {
            assert_eq!(Summary::of(good.as_bytes()).unwrap().serial, 17, "{good}");
        }
        for (bad, reason) in [
            (&b" \n"[..], "empty"),
            (b"[1,\"hunter2\",4,null]", "not a JSON object"),
            (b"{\"version\":4,\"serial\":1,\"a\":\"\xff\"}", "UTF-8"),
            (br#"{"version":4,"serial":1"#, "closing brace"),
            (br#"{"version":4,"serial":1} hunter2"#, "not JSON"),
            (br#"{"version":4,"serial":"hunter2"}"#, "whole number"),
            (br#"{"version":4,"serial":-1}"#, "whole number"),
            (br#"{"version":4,"serial":1,"serial":2}"#, "one \"serial\""),
            (br#"{"version":5,"serial":1}"#, "from 1 to 4"),
            (br#"{"serial":1}"#, "from 1 to 4"),
        ] {
            let message = Summary::of(bad).unwrap_err().message;
            assert!(message.contains(reason) && !message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn a_new_serial_changes_no_other_byte() {
        assert_eq!(with_serial(TRICKY.as_bytes(), 100).unwrap(), TRICKY.replace("17", "100").as_bytes());
        assert_eq!(with_serial(br#"{"version":4}"#, 100), None);
    }

    #[test]
    fn the_end_is_found_wherever_the_chunks_are_split() {
        for at in 0..TRICKY.len() {
            let (mut finder, (first, second)) = (EndFinder::default(), TRICKY.as_bytes().split_at(at));
            assert!(!finder.ends_in(first) && finder.ends_in(second), "{at}");
        }
        assert!(EndFinder::default().ends_in(b" \"text"));
    }
}
