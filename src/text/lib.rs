//! Parsing and printing of the tree's text formats. Every module uses this one, and it depends on no other.

#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod attribute_doc;
pub mod attrs;
pub mod backup_order;
pub mod chunk_request;
pub mod columns;
pub mod comma_list;
pub mod continuation;
mod decimal;
pub mod dial;
pub mod duration;
mod encoding;
pub mod env_file;
pub mod error_record;
mod escape;
pub mod guest_file;
pub mod host;
pub mod kv;
pub mod lines;
pub mod log_filter;
mod message;
pub mod name;
pub mod older_messages;
pub mod percent;
pub mod refusal;
pub mod size;
pub mod sql;
pub mod ssh_key;
pub mod time;
pub mod typography;
pub mod unexpanded;
pub mod url_place;
pub mod userdata;
pub mod why;
pub mod yes_no;

pub use attribute_doc::AttributeDoc;
pub use attrs::{Attr, AttrLine};
pub use dial::Dial;
pub use encoding::{BYTE_ORDER_MARK, NotText, decode, decode_prefix};
pub use escape::{escaped, is_unprintable, one_line};
pub use hex::encode as hex;
pub use message::{Message, Part};
pub use refusal::{Code, Refusal};

/// The word in `known` that is closest to `word`, if it is close enough to suggest.
pub fn nearest<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    let length = word.chars().count();
    let distance = |known: &str| {
        // Allow a Damerau–Levenshtein distance of 1, or 2 for a long word. The distance is at least the difference in
        // length, which avoids the expensive computation for very long input.
        let known_length = known.chars().count();
        let distance_max = if known_length < 8 { 1 } else { 2 };
        let near = known_length.abs_diff(length) <= distance_max && (known_length > 3 || is_short_typo(word, known));
        if !near || differs_only_in_initial(word, known) {
            return None;
        }
        Some(strsim::damerau_levenshtein(word, known)).filter(|d| *d <= distance_max)
    };
    known.iter().filter_map(|known| Some((distance(known)?, *known))).min_by_key(|(d, _)| *d).map(|(_, known)| known)
}

/// Such words are more likely unrelated than mistyped, as `mount` and `count` are.
fn differs_only_in_initial(word: &str, known: &str) -> bool {
    let (mut word, mut known) = (word.chars(), known.chars());
    let (Some(initial), Some(known_initial)) = (word.next(), known.next()) else { return false };
    !initial.eq_ignore_ascii_case(&known_initial) && word.eq(known)
}

/// Whether `word` may be a typo of a very short word. With another first letter or a replaced letter, it is more likely
/// a different word, as PST is from EST.
fn is_short_typo(word: &str, known: &str) -> bool {
    let (word, known) = (word.to_lowercase(), known.to_lowercase());
    let has_same_letters = known.chars().all(|c| word.contains(c)) && word.chars().all(|c| known.contains(c));
    word.chars().next() == known.chars().next() && (word.len() != known.len() || has_same_letters)
}

/// Like [`nearest`], and also knows what other products call an attribute.
pub fn nearest_attribute<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    const SYNONYMS: &[(&str, &str)] = &[
        ("ram", "memory"),
        ("cores", "cpus"),
        ("vcpu", "cpus"),
        ("size", "disk"),
        ("port", "publish"),
        ("ports", "publish"),
        ("network", "pool"),
        ("address", "ip"),
        ("description", "note"),
        ("schedule", "every"),
        ("limits.cpu", "cpus"),
        ("limits.memory", "memory"),
        ("hostname", "name"),
        ("net", "pool"),
        ("bios", "firmware"),
        ("ostype", "os"),
        ("health-cmd", "check"),
        ("disk-size", "disk"),
        ("memory-size", "memory"),
        ("memory-limit", "memory"),
        ("cpu-count", "cpus"),
        ("cpu-limit", "cpus"),
        ("environment", "env"),
        ("comment", "note"),
        ("working-directory", "workdir"),
        ("restart-policy", "restart"),
    ];
    let word = word.to_lowercase().replace('_', "-");
    let synonym = known.iter().copied().find(|name| SYNONYMS.contains(&(&word, name)));
    synonym.or_else(|| nearest_or_completed(&word, known))
}

/// Like [`nearest`], and also completes an abbreviation. A word that only starts like a known one means something
/// else, as `disk-limit` does beside `disk`.
pub fn nearest_or_completed<'a>(word: &str, known: &[&'a str]) -> Option<&'a str> {
    const ABBREVIATION_CHARS_MIN: usize = 3;
    if let Some(near) = nearest(word, known) {
        return Some(near);
    }
    known.iter().copied().find(|name| word.len() >= ABBREVIATION_CHARS_MIN && name.starts_with(word))
}

/// The refusal for an unknown word: `invalid KIND 'word': did you mean 'near'? expected one of: a, b, c`.
pub fn unknown(kind: &str, word: &str, known: &[&str]) -> Refusal {
    let hint = nearest(word, known).map(|n| format!("did you mean '{n}'? ")).unwrap_or_default();
    Refusal::invalid(format!("invalid {kind} '{}': {hint}expected one of: {}", attrs::shown(word), known.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_different_word_gets_no_suggestion() {
        assert_eq!(nearest("rename", &["resume", "restart"]), None);
        assert_eq!(nearest("uncordon", &["cordon"]), None);
        assert_eq!(nearest("mount", &["count"]), None);
        assert_eq!(nearest("Count", &["count"]), Some("count"));
        for zone in ["PST", "CST", "EDT"] {
            assert_eq!(nearest(zone, &["CET", "EET", "EST", "MST"]), None, "{zone}");
        }
        assert_eq!(nearest("CEST", &["EST", "CET"]), Some("CET"));
        assert_eq!(nearest("UCT", &["UTC"]), Some("UTC"));
        assert_eq!(nearest("anti-afinty", &["anti-affinity"]), Some("anti-affinity"));
    }

    #[test]
    fn an_attribute_is_completed_but_never_shortened() {
        let known = ["disk", "memory", "cpus"];
        assert_eq!(nearest_attribute("mem", &known), Some("memory"));
        assert_eq!(nearest_attribute("disk_size", &known), Some("disk"));
        assert_eq!(nearest_attribute("disk-limit", &known), None);
        assert_eq!(nearest_attribute("memory-swap", &known), None);
    }

    #[test]
    fn the_nearest_word_is_suggested() {
        assert_eq!(nearest("memroy", &["cpus", "memory", "image"]), Some("memory"));
        assert_eq!(nearest("strat", &["start", "stop"]), Some("start"));
        assert_eq!(nearest("xyzzy", &["start", "stop"]), None);
        assert_eq!(nearest("stopp", &["start", "stop"]), Some("stop"), "the nearest, not the first");
        assert_eq!(nearest("", &["start", "stop"]), None);
        assert_eq!(nearest(&"s".repeat(1 << 20), &["start", "stop"]), None);
        let message = unknown("verb", "strat", &["start", "stop"]).message;
        assert_eq!(message, "invalid verb 'strat': did you mean 'start'? expected one of: start, stop");
    }
}
