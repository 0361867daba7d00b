//! Wrappers that make the values of another syntax optional.

use super::syntax::{Form, Printer, Syntax, Word};
use blixard_text::Refusal;
use serde_json::Value;
use std::fmt;

/// A field of a spec that may be unset. If `X` accepts the empty text, that leaves it unset.
pub(crate) struct Optional<X>(pub(crate) X);

impl<T, X: Syntax<T>> Syntax<Option<T>> for Optional<X> {
    fn form(&self) -> Form {
        self.0.form()
    }

    fn parse(&self, word: Word<'_>) -> Result<Option<T>, Refusal> {
        Ok(Some(self.0.parse(word)?).filter(|_| !word.text.is_empty()))
    }

    fn check(&self, name: &str, value: &Option<T>) -> Result<(), Refusal> {
        value.as_ref().map_or(Ok(()), |value| self.0.check(name, value))
    }

    fn print(&self, value: &Option<T>, line: &mut Printer<'_>) -> fmt::Result {
        value.as_ref().map_or(Ok(()), |value| self.0.print(value, line))
    }

    fn json(&self, value: &Option<T>) -> Value {
        value.as_ref().map_or(Value::Null, |value| self.0.json(value))
    }
}

/// A field that records whether the user gave the attribute. An empty value counts as given, and prints as `name=''`.
/// Its bounds are checked later, in the spec that results from it.
pub(crate) struct Given<X>(pub(crate) X);

impl<T, X: Syntax<T>> Syntax<Option<T>> for Given<X> {
    fn form(&self) -> Form {
        self.0.form()
    }

    fn parse(&self, word: Word<'_>) -> Result<Option<T>, Refusal> {
        self.0.parse(word).map(Some)
    }

    fn merge(&self, field: &mut Option<T>, value: Option<T>) {
        match (field, value) {
            (Some(earlier), Some(value)) => self.0.merge(earlier, value),
            (field, value) => *field = value,
        }
    }

    fn print(&self, value: &Option<T>, line: &mut Printer<'_>) -> fmt::Result {
        let Some(value) = value else { return Ok(()) };
        self.0.print(value, line)?;
        if line.has_value() { Ok(()) } else { line.text("") }
    }

    fn json(&self, value: &Option<T>) -> Value {
        value.as_ref().map_or(Value::Null, |value| self.0.json(value))
    }
}

/// Also parses the empty text, which stands for "none".
pub(crate) struct OrEmpty<X>(pub(crate) X);

impl<T: Default, X: Syntax<T>> Syntax<T> for OrEmpty<X> {
    fn form(&self) -> Form {
        self.0.form()
    }

    fn parse(&self, word: Word<'_>) -> Result<T, Refusal> {
        if word.text.is_empty() { Ok(T::default()) } else { self.0.parse(word) }
    }

    fn merge(&self, field: &mut T, value: T) {
        self.0.merge(field, value);
    }

    fn check(&self, name: &str, value: &T) -> Result<(), Refusal> {
        self.0.check(name, value)
    }

    fn print(&self, value: &T, line: &mut Printer<'_>) -> fmt::Result {
        self.0.print(value, line)
    }

    fn json(&self, value: &T) -> Value {
        self.0.json(value)
    }
}
