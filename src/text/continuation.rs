//! Joins the lines of a spec file: after a final backslash, and before an indented attribute, as in ndb(6).

use crate::Refusal;
use crate::attrs::{self, AttrLine};

/// A joined line has the number of its first part.
pub fn parse(text: &str) -> Result<Vec<AttrLine>, Refusal> {
    let mut lines = Vec::<AttrLine>::new();
    let source = Vec::from_iter(text.lines());
    for line in attrs::parse_document(join_backslashes(text).as_bytes())? {
        let is_indented = line.attrs.first().is_some_and(|first| first.column > 1 && first.value.is_some());
        match lines.last_mut() {
            Some(previous) if is_indented => {
                if source.get(previous.number..line.number - 1).unwrap_or_default().iter().any(|text| ends_object(text))
                {
                    return Err(Refusal::invalid(format!(
                        "line {}: invalid continuation after a blank line or an object that is commented out; comment it \
                         out too, or join it to its object",
                        line.number
                    )));
                }
                previous.attrs.extend(line.attrs);
            }
            _ => lines.push(line),
        }
    }
    Ok(lines)
}

/// A comment may be the first line of another object, whose attributes must not go to the one before it.
fn ends_object(line: &str) -> bool {
    let Some(comment) = line.trim_start().strip_prefix('#') else { return line.trim().is_empty() };
    comment.split_whitespace().any(|word| word.starts_with("name="))
}

/// Blank lines take the place of those that were joined.
fn join_backslashes(text: &str) -> String {
    let mut joined = String::with_capacity(text.len());
    let mut parts = 0;
    // The quote that the previous part has left open.
    let mut quote = "";
    for line in text.lines() {
        parts += 1;
        let start = line.trim_end().strip_suffix('\\');
        if let Some((start, open)) = start.zip(start.and_then(|start| open_quote(quote, start))) {
            joined.extend([start, if open.is_empty() && !start.ends_with(',') { " " } else { "" }]);
            quote = open;
        } else {
            joined.extend([line, &"\n".repeat(parts)]);
            (parts, quote) = (0, "");
        }
    }
    joined
}

/// The quote that is open at the end of a part, which may be empty. None if the part ends in a comment or is malformed.
fn open_quote(opened: &str, part: &str) -> Option<&'static str> {
    const END: &str = "\u{1}";
    let before = if opened.is_empty() { String::new() } else { format!("a={opened}a") };
    ["", "'", "\""].into_iter().find(|closing| {
        let words = attrs::parse_words(&format!("{before}{part}{closing} {END}")).unwrap_or_default();
        words.last().is_some_and(|word| word.key == END)
    })
}
