//! Jinja templates. Their variables exist only in the guest, so just a part of the result is known in advance.

use crate::error::{Error, Result};

/// The known start of a template's result.
pub(crate) struct Outline {
    /// Each expression is replaced by a word.
    pub(crate) text: String,
    /// False if it ends at a line whose result is unknown.
    pub(crate) is_complete: bool,
}

/// Checks the syntax of a template without its header line.
pub(crate) fn outline(template: &str) -> Result<Outline> {
    minijinja::Environment::empty().template_from_str(template).map_err(|error| {
        let remedy = "close each block, and put {% raw %} and {% endraw %} around a literal '{{', '{%' or '{#'";
        Error::on_line(error.line().unwrap_or(1), format!("invalid Jinja: {remedy}"))
    })?;
    let lines: Vec<String> = template.split_inclusive('\n').map_while(without_expressions).collect();
    Ok(Outline { is_complete: lines.len() == template.lines().count(), text: lines.concat() })
}

/// None if the line's structure depends on the template.
fn without_expressions(line: &str) -> Option<String> {
    if ["{%", "{#", "{{-", "-}}"].iter().any(|mark| line.contains(mark)) || line.trim_start().starts_with("{{") {
        return None;
    }
    let mut pieces = line.split("{{");
    let first = pieces.next()?.to_owned();
    pieces.try_fold(first, |text, piece| Some(format!("{text}word{}", piece.split_once("}}")?.1)))
}
