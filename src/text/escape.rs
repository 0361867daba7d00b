//! Makes untrusted text safe to print as part of a line.

use super::attrs::all_bytes;
use std::borrow::Cow;

/// Whether a terminal would act on the character: controls, line separators and bidirectional overrides.
pub fn is_unprintable(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Writes unprintable characters other than tabs as `\n` or `\u{1b}`.
pub fn escaped(text: &str) -> Cow<'_, str> {
    replace_unprintable(text, |c| (c == '\t').then_some(c))
}

/// Like [`escaped`], but tabs and line ends become spaces.
pub fn one_line(text: &str) -> Cow<'_, str> {
    replace_unprintable(text, |c| c.is_ascii_whitespace().then_some(' '))
}

fn replace_unprintable(text: &str, substitute: fn(char) -> Option<char>) -> Cow<'_, str> {
    if all_bytes(text, |byte| matches!(byte, b' '..=b'~')) {
        return text.into();
    }
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        match if is_unprintable(c) { substitute(c) } else { Some(c) } {
            Some(c) => safe.push(c),
            None => safe.extend(c.escape_default()),
        }
    }
    safe.into()
}
