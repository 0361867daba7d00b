//! Normalizes the text of a write to `jobs/routes`.
//!
//! The state machine parses the rules, and must decide as nodes of the previous release do. Spellings that only the
//! tree accepts are therefore rewritten before the entry is built. All other text stays as written, and the state
//! machine reports its errors.

use blixard_engine_state::route::RULE_BYTES_MAX;
use blixard_engine_state::{JobSpec, Routes};
use blixard_text::{Attr, BYTE_ORDER_MARK, Refusal, attrs, duration, size, typography};

/// Rewrites values to their canonical form where necessary. Fails with EINVAL, the line and the column.
pub(super) fn normalize(text: &str) -> Result<String, Refusal> {
    let mut normalized = String::with_capacity(text.len());
    for (index, line) in text.split_inclusive('\n').enumerate() {
        let with_line_number = |r: Refusal| Refusal::new(r.code, format!("line {}, {}", index + 1, r.message));
        // Concatenated files have a byte order mark on later lines too.
        let line = line.trim_start_matches(BYTE_ORDER_MARK);
        let (rule, ending) = line.split_at(line.trim_end_matches(['\r', '\n']).len());
        normalized.push_str(&normalize_rule(rule).map_err(with_line_number)?);
        normalized.push_str(ending);
    }
    Ok(normalized)
}

fn normalize_rule(rule: &str) -> Result<String, Refusal> {
    let words = if rule.len() <= RULE_BYTES_MAX { attrs::parse_words(rule).unwrap_or_default() } else { Vec::new() };
    let (mut normalized, mut copied) = (String::new(), 0);
    for word in &words {
        let with_column = |r: Refusal| Refusal::new(r.code, format!("column {}: {}", word.column, r.message));
        let value = canonical_value(word).map_err(|r| with_column(typography::explain(r, &words)))?;
        let Some(value) = value else { continue };
        let start = rule.char_indices().nth(word.column - 1).map_or(rule.len(), |(at, _)| at);
        normalized.extend([rule.get(copied..start).unwrap_or_default(), word.key.as_str(), "=", value.as_str()]);
        copied = start + word_bytes(rule.get(start..).unwrap_or_default());
    }
    normalized.push_str(rule.get(copied..).unwrap_or_default());
    // The state machine's message would not name the quotes, so parse the rule here too.
    if let Some(hint) = typography::hint_for_words(&words)
        && let Err(refusal) = Routes::check_rule(&normalized)
    {
        return Err(Refusal::new(refusal.code, format!("{hint}: {}", refusal.message)));
    }
    Ok(normalized)
}

/// The replacement for a word's value; None if it stays as written.
fn canonical_value(word: &Attr) -> Result<Option<String>, Refusal> {
    let Some(text) = word.value.as_deref().filter(|text| !text.is_empty() && !word.secret) else { return Ok(None) };
    let key = word.key.trim_end_matches(['<', '>']);
    let quantity = key.strip_prefix("default-").or_else(|| key.strip_prefix("max-")).unwrap_or(key);
    let sizes = match quantity {
        "memory" => Some(JobSpec::MEMORY_BYTES),
        "disk" => Some(JobSpec::DISK_BYTES),
        _ => None,
    };
    if let Some(reason) = sizes.and_then(|sizes| size::missing_unit(text, &sizes)) {
        let (key, text) = (attrs::shown(&word.key), attrs::shown(text));
        return Err(Refusal::invalid(format!("invalid {key}={text}: {reason} As bytes, it is less than any job has")));
    }
    let value = match quantity {
        "memory" | "disk" if size::parse_strict(text).is_err() => size::parse(text).map(size::print),
        "timeout" if duration::parse_strict(text).is_err() => duration::parse(text).map(duration::print),
        _ => return Ok(None),
    };
    value.map(Some).map_err(|r| Refusal::new(r.code, format!("{key}: {}", r.message)))
}

/// The length of the first word, which may be quoted but has no escapes.
fn word_bytes(text: &str) -> usize {
    let mut is_quoted = false;
    let is_end = |c: char| {
        is_quoted ^= matches!(c, '\'' | '"');
        !is_quoted && matches!(c, ' ' | '\t')
    };
    text.find(is_end).unwrap_or(text.len())
}
