//! Parses YAML 1.1 with libyaml, and evens out its differences from PyYAML, which cloud-init uses.

use crate::error::{Error, Result};
use libyaml_safer::{Event, EventData, MappingStyle, Mark, Parser, ScalarStyle, SequenceStyle};

/// Stands in for tabs. To PyYAML a tab is not blank space: it is text within quotes, blocks and comments, and an error
/// elsewhere.
const TAB: &str = "\u{10fffd}";
/// Bounds the recursion over a document.
const DEPTH_MAX: usize = 128;
/// How often a text is parsed again with a space after one of its colons.
const REPAIRS_MAX: usize = 32;

pub(super) fn error_at(mark: Mark, reason: &str) -> Error {
    let number = |from_zero: u64| usize::try_from(from_zero).unwrap_or_default() + 1;
    Error { line: number(mark.line), column: Some(number(mark.column)), reason: format!("invalid YAML: {reason}") }
}

pub(super) fn parse(text: &str) -> Result<Vec<Event>> {
    let is_forbidden = |c: char| c.is_control() && !"\t\n\r\u{85}".contains(c) || "\u{fffe}\u{ffff}".contains(c);
    if let Some((at, character)) = text.match_indices(is_forbidden).next() {
        return Err(Error::at(text, at, format!("remove the control character {}", character.escape_unicode())));
    }
    let mut text = masked(text);
    let mut repairs = 0;
    loop {
        let error = match events(&text) {
            Ok(events) => return check_scalars(&text, events),
            Err(error) => error,
        };
        let mark = error.problem_mark().unwrap_or_default();
        // PyYAML reads `{a:[b]}`.
        match text.split_at_checked(offset(mark) + 1) {
            Some((before, after)) if error.problem() == "found unexpected ':'" && repairs < REPAIRS_MAX => {
                text = format!("{before} {after}");
                repairs += 1;
            }
            _ => return Err(explain(&text, &error)),
        }
    }
}

/// Replaces the tabs. Also avoids two inputs on which the library panics: a tag that a comma ends, and a last
/// line without its newline.
fn masked(text: &str) -> String {
    let mut masked = String::with_capacity(text.len());
    let mut is_in_tag = false;
    for c in text.trim_start_matches(blixard_text::BYTE_ORDER_MARK).chars() {
        let follows_word = masked.ends_with(|last: char| last.is_alphanumeric());
        is_in_tag = c == '!' && !follows_word || is_in_tag && !c.is_whitespace() && !"\"{}".contains(c);
        match c {
            '\t' if masked.ends_with('\\') => masked.extend(["t", TAB]),
            '\t' => masked.push_str(TAB),
            ',' if is_in_tag => masked.push_str(" ,"),
            // The library would take this comma for the key.
            ',' if masked.ends_with(" ?") => masked.push_str(" ~,"),
            _ => masked.push(c),
        }
    }
    if masked.ends_with('\n') { masked } else { masked + "\n" }
}

/// Ends early in a document that is nested too deeply, on which libyaml would take quadratic time.
fn events(text: &str) -> libyaml_safer::Result<Vec<Event>> {
    let mut parser = Parser::new();
    parser.set_input(text.as_bytes());
    let mut events = Vec::new();
    let mut depth = 0;
    while let Some(event) = parser.next().transpose()?.filter(|_| depth <= DEPTH_MAX) {
        match event.data {
            EventData::SequenceStart { .. } | EventData::MappingStart { .. } => depth += 1,
            EventData::SequenceEnd | EventData::MappingEnd => depth -= 1,
            _ => {}
        }
        events.push(event);
    }
    Ok(events)
}

fn check_scalars(text: &str, mut events: Vec<Event>) -> Result<Vec<Event>> {
    let mut is_flow = Vec::new();
    for Event { data, start_mark, end_mark, .. } in &mut events {
        match data {
            EventData::SequenceStart { style, .. } => is_flow.push(*style == SequenceStyle::Flow),
            EventData::MappingStart { style, .. } => is_flow.push(*style == MappingStyle::Flow),
            EventData::SequenceEnd | EventData::MappingEnd => drop(is_flow.pop()),
            EventData::Scalar { value, style: ScalarStyle::Plain, .. } => {
                if let Some(error) = tab_between(text, offset(*start_mark), offset(*end_mark)) {
                    return Err(error);
                }
                if is_flow.last() == Some(&true) && value.contains('?') {
                    return Err(error_at(*start_mark, "within [ ] or { }, quote a value that contains '?'"));
                }
            }
            EventData::Scalar { value, .. } => {
                let header = text.get(offset(*start_mark)..).and_then(|source| source.strip_prefix(['|', '>']));
                if header.is_some_and(|rest| rest.trim_start_matches(['+', '-']).starts_with('#')) {
                    return Err(error_at(*start_mark, "put a space before the comment"));
                }
                *value = value.replace(TAB, "\t");
            }
            _ => {}
        }
        if is_flow.len() > DEPTH_MAX {
            return Err(error_at(*start_mark, &format!("it is nested more than {DEPTH_MAX} deep")));
        }
    }
    Ok(events)
}

fn explain(text: &str, error: &libyaml_safer::Error) -> Error {
    let problem = error.problem_mark().unwrap_or_default();
    let context = error.context_mark().filter(|context| context.line < problem.line);
    // This is noticed only on the next line.
    let mark = context.filter(|_| error.problem() == "could not find expected ':'").unwrap_or(problem);
    let line_start = text.get(..offset(mark)).and_then(|before| before.rfind('\n')).unwrap_or(0);
    tab_between(text, line_start, offset(mark) + 1).unwrap_or_else(|| match error.context().zip(context) {
        Some((doing, start)) => error_at(mark, &format!("{} {doing} from line {}", error.problem(), start.line + 1)),
        None => error_at(mark, error.problem()),
    })
}

fn tab_between(text: &str, start: usize, end: usize) -> Option<Error> {
    let at = start + text.get(start..text.ceil_char_boundary(end))?.find(TAB)?;
    Some(Error::at(text, at, "invalid YAML: replace the tab with spaces"))
}

fn offset(mark: Mark) -> usize {
    usize::try_from(mark.index).unwrap_or_default()
}
