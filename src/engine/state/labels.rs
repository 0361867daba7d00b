//! Labels and tags, and their syntax.

use crate::attr_table::syntax::{Form, Printer, Syntax, Word};
use blixard_text::Refusal;
use blixard_text::attrs::{all_bytes, shown};
use serde_json::Value;
use std::fmt;
use std::ops::Deref;

/// The most labels that a node may have or a VM may require.
pub const LABELS_MAX: usize = 16;

/// The syntax of a single label, such as an architecture.
pub(crate) struct Label;

impl Syntax<String> for Label {
    fn form(&self) -> Form {
        Form::new("LABEL")
    }

    fn parse(&self, word: Word<'_>) -> Result<String, Refusal> {
        Ok(word.text.to_owned())
    }

    fn check(&self, name: &str, label: &String) -> Result<(), Refusal> {
        check_label("label", label).map_err(|refusal| Refusal::invalid(format!("{name}: {}", refusal.message)))
    }

    fn print(&self, label: &String, line: &mut Printer<'_>) -> fmt::Result {
        line.text(label)
    }

    fn json(&self, label: &String) -> Value {
        label.as_str().into()
    }
}

/// The syntax of a list of labels, in any list type.
pub(crate) struct Labels;

impl<T: Deref<Target = [String]> + From<Vec<String>>> Syntax<T> for Labels {
    fn form(&self) -> Form {
        Form::list("LABEL,...", LABELS_MAX)
    }

    fn parse(&self, word: Word<'_>) -> Result<T, Refusal> {
        word.parse_with(parse_labels).map(T::from)
    }

    fn check(&self, name: &str, labels: &T) -> Result<(), Refusal> {
        check_label_list(name, labels)
    }

    fn print(&self, labels: &T, line: &mut Printer<'_>) -> fmt::Result {
        line.list(labels, ",")
    }

    fn json(&self, labels: &T) -> Value {
        Value::from(&**labels)
    }
}

/// Parses a list such as `ssd,rack:3` into its stored form: sorted and without duplicates. An empty string has no
/// labels.
///
/// # Errors
/// EINVAL if a label is malformed or there are too many.
pub fn parse_labels(text: &str) -> Result<Vec<String>, Refusal> {
    let mut labels: Vec<String> = text.split(',').filter(|label| !label.is_empty()).map(str::to_owned).collect();
    labels.sort_unstable();
    labels.dedup();
    check_labels(&labels)?;
    Ok(labels)
}

/// Checks that there are at most [`LABELS_MAX`] labels, sorted and unique, made of letters, digits, `.`, `-`, `_` and
/// `:`.
pub(crate) fn check_labels(labels: &[String]) -> Result<(), Refusal> {
    check_label_list("labels", labels)
}

fn check_label_list(name: &str, labels: &[String]) -> Result<(), Refusal> {
    if labels.len() > LABELS_MAX {
        return Err(Refusal::invalid(format!("invalid {name}=: the limit is {LABELS_MAX} labels")));
    }
    if !labels.is_sorted_by(|a, b| a < b) {
        return Err(Refusal::invalid(format!("invalid {name}=: they must be sorted and unique")));
    }
    labels.iter().try_for_each(|label| check_label(if name == "tags" { "tag" } else { "label" }, label))
}

fn check_label(noun: &str, label: &str) -> Result<(), Refusal> {
    let legal = |b: u8| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_' | b':');
    if (1..=63).contains(&label.len()) && all_bytes(label, legal) {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "invalid {noun} '{}': use 1 to 63 characters from a-z, 0-9, '.', '-', '_' and ':', as in ssd or rack:3",
        shown(label)
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_sorted_and_deduplicated() {
        assert_eq!(parse_labels("ssd,rack:3,ssd").unwrap(), ["rack:3", "ssd"]);
        assert_eq!(parse_labels("").unwrap(), Vec::<String>::new());
        assert!(parse_labels("SSD").unwrap_err().message.contains("a-z"));
        let many: Vec<String> = (0..=LABELS_MAX).map(|n| format!("l{n}")).collect();
        assert!(parse_labels(&many.join(",")).is_err());
    }
}
