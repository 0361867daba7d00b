//! Values that are separated by commas.

use crate::Refusal;

/// The empty text is the empty list.
pub fn parse<T>(text: &str, item: impl Fn(&str) -> Result<T, Refusal>) -> Result<Vec<T>, Refusal> {
    text.split_terminator(',').map(item).collect()
}

pub fn print(items: &[impl ToString]) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join(",")
}

/// None if there are no items.
pub fn print_any(items: &[impl ToString]) -> Option<String> {
    (!items.is_empty()).then(|| print(items))
}
