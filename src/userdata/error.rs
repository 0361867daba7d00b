//! A mistake in user data, with its position.

use blixard_text::Refusal;
use std::fmt;

pub(crate) type Result<T = ()> = std::result::Result<T, Error>;

#[derive(Debug)]
pub(crate) struct Error {
    /// Counted from 1, as is the column.
    pub(crate) line: usize,
    pub(crate) column: Option<usize>,
    pub(crate) reason: String,
}

impl Error {
    pub(crate) fn on_line(line: usize, reason: impl Into<String>) -> Error {
        Error { line, column: None, reason: reason.into() }
    }

    /// An error at a byte of a text.
    pub(crate) fn at(text: &str, offset: usize, reason: impl Into<String>) -> Error {
        let before = text.get(..offset).unwrap_or(text);
        let column = before.rsplit('\n').next().map(|line| line.chars().count() + 1);
        Error { line: before.matches('\n').count() + 1, column, reason: reason.into() }
    }

    /// The same error in a text that has this many more lines at its start.
    pub(crate) fn after_lines(self, lines: usize) -> Error {
        Error { line: self.line + lines, ..self }
    }

    /// The same error in a text that holds this one in an encoded form, from `line` on.
    pub(crate) fn within(self, line: usize) -> Error {
        Error::on_line(line, format!("in the content of this part, {self}"))
    }

    /// Whether more lines could correct it.
    pub(crate) fn is_at_end_of(&self, lines: &str) -> bool {
        self.line > lines.matches('\n').count()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}", self.line)?;
        self.column.iter().try_for_each(|column| write!(f, ", column {column}"))?;
        write!(f, ": {}", self.reason)
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Refusal {
        Refusal::invalid(format!("invalid userdata: {error}"))
    }
}
