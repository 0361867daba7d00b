//! SQL quoting, for the places where a statement cannot take a parameter.

/// The string literal for a text.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// The name of a table or a column.
pub fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}
