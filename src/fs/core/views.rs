//! Helpers for building the views of [`blixard_api::view`] from the state, and for printing their fields.

/// A struct expression for a view, which Rust forbids because views are `non_exhaustive`. A field that is left out gets
/// its default.
macro_rules! build {
    ($($view:ident)::+ { $($field:ident: $value:expr),* $(,)? }) => {{
        let mut built = $($view)::+::default();
        $(built.$field = $value;)*
        built
    }};
}
pub(crate) use build;

/// Converts a keyword enum of the state to that of a view.
pub(crate) fn keyword<K: for<'w> From<&'w str>>(word: impl ToString) -> K {
    K::from(&word.to_string())
}

pub(crate) fn owned(value: Option<impl ToString>) -> Option<String> {
    value.map(|value| value.to_string())
}

pub(crate) fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(crate) fn strings(items: impl IntoIterator<Item = impl ToString>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// A cell of a table, which is empty if there is no value.
pub(crate) fn cell(value: Option<impl ToString>) -> String {
    owned(value).unwrap_or_default()
}

/// The items with spaces between them; None if there are none.
pub(crate) fn word_list(items: &[impl std::fmt::Display]) -> Option<String> {
    (!items.is_empty()).then(|| strings(items).join(" "))
}
