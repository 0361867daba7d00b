//! Typographic quotes, which word processors and web pages put in place of `'` and `"`.
//!
//! They are ordinary characters in a value, so they are named only when a line is refused.

use super::{Attr, Code, Refusal};

const QUOTES: [char; 8] = ['“', '”', '„', '‘', '’', '‚', '«', '»'];

/// A clause for an error message, if `text` has a typographic quote.
pub fn hint(text: &str) -> Option<String> {
    let quote = text.chars().find(|c| QUOTES.contains(c))?;
    Some(format!("{quote} is a typographic quote, so replace it with ' or \""))
}

/// The hint for the first word or value that starts with a typographic quote.
pub fn hint_for_words(words: &[Attr]) -> Option<String> {
    let mut texts = words.iter().flat_map(|word| std::iter::once(&word.key).chain(&word.value));
    texts.find(|text| text.starts_with(QUOTES)).and_then(|text| hint(text))
}

/// Adds the hint for a line's words to its refusal.
pub fn explain(refusal: Refusal, words: &[Attr]) -> Refusal {
    match hint_for_words(words).filter(|_| matches!(refusal.code, Code::Invalid | Code::NotFound)) {
        // The hint comes first, because a long message may be truncated.
        Some(hint) => Refusal::new(refusal.code, crate::message!("{hint}: ", refusal.to_message())),
        None => refusal,
    }
}
