//! `key value` lines, the format of `status` files.

use super::one_line;
use std::borrow::Cow;
use std::fmt::{Display, Write};

/// The initial capacity, enough for a typical text.
const INITIAL_CAPACITY_BYTES: usize = 512;

/// The value of a key in such a text.
pub fn value<'t>(text: &'t str, key: &str) -> Option<&'t str> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
}

/// A builder for `key value` lines.
#[derive(Debug, Clone, Default)]
pub struct KeyValues(String);

impl KeyValues {
    pub fn new() -> KeyValues {
        KeyValues(String::with_capacity(INITIAL_CAPACITY_BYTES))
    }

    /// Adds a line. The value goes through [`one_line`].
    #[must_use]
    pub fn line(mut self, key: &str, value: impl Display) -> KeyValues {
        self.0.extend([key, " "]);
        let start = self.0.len();
        // Writing to a String does not fail.
        let _ = write!(self.0, "{value}");
        let (_, written) = self.0.split_at_checked(start).unwrap_or_default();
        if written.is_empty() {
            self.0.pop();
        } else if let Cow::Owned(cleaned) = one_line(written) {
            self.0.truncate(start);
            self.0.push_str(&cleaned);
        }
        self.0.push('\n');
        self
    }

    /// Adds a line if there is a value.
    #[must_use]
    pub fn optional_line(self, key: &str, value: Option<impl Display>) -> KeyValues {
        match value {
            Some(value) => self.line(key, value),
            None => self,
        }
    }

    pub fn print(self) -> String {
        self.0
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_key_has_one_line() {
        let text = super::KeyValues::new()
            .line("state", "running")
            .optional_line("ip", None::<u8>)
            .line("error", "a\nb\x1b[2J")
            .line("note", "")
            .print();
        assert_eq!(text, "state running\nerror a b\\u{1b}[2J\nnote\n");
    }
}
