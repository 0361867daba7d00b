//! The parser for `attr=value` lines, as in ndb(6): `name=web cpus=2 cmd='uname -a' # a comment`.
//!
//! A word is bare, or quoted with `'` or `"` in whole or in part. Within quotes, `\n` is a newline, `\\` is a
//! backslash, and the quote itself is `''` or `\"`. Double quotes take all escapes of a JSON string. A word without
//! `=` is a verb or a flag. `!attr=value` marks a secret.

use super::{BYTE_ORDER_MARK, Code, NotText, Refusal, decode};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// The maximum size of a line, and of the lines of one transaction.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;

/// The initial capacity for the words of a line. Few lines have more.
const WORDS_CAPACITY: usize = 8;

/// The attributes that a line may give more than once. Lines are parsed before their attribute table is known; the
/// tests of each table check that its repeatable rows are listed here.
const REPEATABLE: &[&str] =
    &["ssh-key", "publish", "allow", "check", "env", "secret", "nic", "egress", "mount", "file", "device"];

/// One word of a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attr {
    /// The text before `=`, or the whole word if there is none.
    pub key: String,
    /// The text after `=`; None for a bare word.
    pub value: Option<String>,
    /// Written as `!attr=value`. The value must never be displayed.
    pub secret: bool,
    /// The word's position in its line, in characters, counted from 1.
    pub column: usize,
}

/// A line that is neither blank nor a comment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttrLine {
    /// The line number, counted from 1.
    pub number: usize,
    /// The words; never empty.
    pub attrs: Vec<Attr>,
}

/// The escapes that double quotes take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Escapes {
    /// Only `\n`, `\\` and `\"`: for text that is stored as written, which every release must parse alike.
    Basic,
    /// Those of JSON, except for control characters other than tab and newline.
    Json,
    /// Those of JSON, except for NUL: for values that are never stored or shown.
    JsonWithControls,
}

/// Parses all lines, skipping blank lines and comments.
///
/// # Errors
/// EMSGSIZE beyond [`TEXT_BYTES_MAX`]. EINVAL, with line and column, for malformed text, a control character other than
/// tab, an unclosed quote, a repeated attribute or an empty word.
pub fn parse_lines(text: &[u8]) -> Result<Vec<AttrLine>, Refusal> {
    parse_lines_after(0, text)
}

/// Like [`parse_lines`], for the part of a text that follows `lines_before` other lines.
pub fn parse_lines_after(lines_before: usize, text: &[u8]) -> Result<Vec<AttrLine>, Refusal> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(line_too_long());
    }
    parse_part(lines_before, text)
}

/// Like [`parse_lines`], for a whole text of any length.
pub fn parse_document(text: &[u8]) -> Result<Vec<AttrLine>, Refusal> {
    parse_part(0, text)
}

pub fn line_too_long() -> Refusal {
    Refusal::new(Code::TooLong, format!("the line is too long: the limit is {TEXT_BYTES_MAX} bytes"))
}

fn parse_part(lines_before: usize, text: &[u8]) -> Result<Vec<AttrLine>, Refusal> {
    let text = decode(text).map_err(|error| NotText { line: lines_before + error.line, ..error })?;
    let mut lines = Vec::new();
    for (index, line) in text.split('\n').enumerate() {
        let number = lines_before + index + 1;
        let line = line.strip_suffix('\r').unwrap_or(line);
        // Concatenated files have a byte order mark on later lines too.
        let line = without_quoted_crlf(line.trim_start_matches(BYTE_ORDER_MARK));
        let attrs = check_controls(&line).and_then(|()| parse_line(&line));
        let attrs = attrs.map_err(|r| Refusal::new(r.code, format!("line {number}, {}", r.message)))?;
        if !attrs.is_empty() {
            lines.push(AttrLine { number, attrs });
        }
    }
    Ok(lines)
}

/// Removes the carriage returns that `cmd="$(cat FILE)"` takes from a file with CRLF line endings: before each `\n`,
/// and before the closing quote, where the shell has dropped the last newline.
fn without_quoted_crlf(line: &str) -> Cow<'_, str> {
    if !line.contains('\r') {
        return Cow::Borrowed(line);
    }
    let ends_word = |rest: &str| rest.is_empty() || rest.starts_with([' ', '\t']);
    let ends_line = |rest: &str| rest.starts_with(r"\n") || rest.strip_prefix(['\'', '"']).is_some_and(ends_word);
    let is_kept = |(at, c): &(usize, char)| *c != '\r' || !line.get(at + 1..).is_some_and(ends_line);
    Cow::Owned(line.char_indices().filter(is_kept).map(|(_, c)| c).collect())
}

/// Rejects control characters. If the text is printed to a terminal later, they could hide the preceding text.
fn check_controls(line: &str) -> Result<(), Refusal> {
    // Fast path. In UTF-8, the control characters from U+0080 on start with 0xC2.
    if !line.bytes().any(|byte| matches!(byte, 1..=8 | 11..=31 | 0x7f | 0xc2)) {
        return Ok(());
    }
    let control = line.chars().enumerate().find(|(_, c)| c.is_control() && !matches!(c, '\t' | '\0'));
    control.map_or(Ok(()), |(before, c)| Err(control_at(before + 1, c)))
}

fn control_at(column: usize, control: char) -> Refusal {
    invalid_at(column, &format!("invalid text: it has the control character {}", control.escape_unicode()))
}

/// Parses one line, without its newline. A blank line or a comment has no words. Fails with EINVAL and the column.
pub fn parse_line(line: &str) -> Result<Vec<Attr>, Refusal> {
    let attrs = parse_words(line)?;
    check_no_duplicates(&attrs)?;
    Ok(attrs)
}

/// Like [`parse_line`], but any attribute may be repeated, as on the two sides of a rule.
pub fn parse_words(line: &str) -> Result<Vec<Attr>, Refusal> {
    parse_words_with(line, Escapes::Json)
}

/// Like [`parse_words`], with other escapes.
pub fn parse_words_with(line: &str, escapes: Escapes) -> Result<Vec<Attr>, Refusal> {
    let mut scanner = Scanner { rest: line, column: 1, escapes };
    let mut attrs = Vec::with_capacity(WORDS_CAPACITY);
    while let Some(attr) = scanner.word()? {
        attrs.push(attr);
    }
    Ok(attrs)
}

/// Whether a line may give this attribute more than once. Any other list separates its items with commas.
pub fn is_repeatable(attribute: &str) -> bool {
    REPEATABLE.contains(&attribute)
}

/// Checks that no attribute is given twice, unless it is repeatable or its list is edited with `+=` or `-=`.
///
/// # Errors
/// EINVAL with the column of the second.
pub fn check_no_duplicates(attrs: &[Attr]) -> Result<(), Refusal> {
    let mut seen = BTreeSet::new();
    let may_repeat = |key: &str| is_repeatable(key) || key != without_list_operator(key);
    let mut single = attrs.iter().filter(|attr| attr.value.is_some() && !may_repeat(&attr.key));
    match single.find(|attr| !seen.insert(attr.key.as_str())) {
        Some(attr) => Err(invalid_at(attr.column, &format!("invalid line: '{}' is given twice", shown(&attr.key)))),
        None => Ok(()),
    }
}

fn invalid_at(column: usize, message: &str) -> Refusal {
    Refusal::invalid(format!("column {column}: {message}"))
}

/// Truncates and escapes a word for use in an error message.
pub fn shown(word: &str) -> String {
    const SHOWN_CHARS_MAX: usize = 64;
    let mut text: String = word.chars().take(SHOWN_CHARS_MAX).flat_map(char::escape_debug).collect();
    if word.chars().nth(SHOWN_CHARS_MAX).is_some() {
        text.push_str("...");
    }
    text
}

struct Scanner<'a> {
    rest: &'a str,
    column: usize,
    escapes: Escapes,
}

impl<'a> Scanner<'a> {
    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn next(&mut self) -> Result<Option<char>, Refusal> {
        let mut rest = self.rest.chars();
        let c = rest.next();
        if c == Some('\0') {
            return Err(invalid_at(self.column, "invalid text: it has a NUL byte"));
        }
        self.rest = rest.as_str();
        self.column += usize::from(c.is_some());
        Ok(c)
    }

    /// Consumes the run of plain characters, which may be empty. They make up most of a line.
    fn take_plain(&mut self) -> &'a str {
        let end = self.rest.bytes().position(|byte| !is_plain_byte(byte)).unwrap_or(self.rest.len());
        let (run, rest) = self.rest.split_at_checked(end).unwrap_or(("", self.rest));
        (self.rest, self.column) = (rest, self.column + run.len());
        run
    }

    /// The next word; None at the end of the line or at a comment.
    fn word(&mut self) -> Result<Option<Attr>, Refusal> {
        while self.peek().is_some_and(|c| matches!(c, ' ' | '\t')) {
            self.next()?;
        }
        let column = self.column;
        if self.peek().is_none_or(|c| c == '#') {
            return Ok(None);
        }
        let (mut key, mut value, mut secret) = (String::new(), None, false);
        while let Some(c) = self.peek().filter(|c| !matches!(c, ' ' | '\t')) {
            match c {
                '=' if value.is_none() => {
                    self.next()?;
                    value = Some(String::new());
                }
                '!' if value.is_none() && key.is_empty() && !secret => {
                    self.next()?;
                    secret = true;
                }
                '\'' | '"' => self.quoted(c, value.as_mut().unwrap_or(&mut key))?,
                _ => {
                    let word = value.as_mut().unwrap_or(&mut key);
                    match self.take_plain() {
                        "" => word.extend(self.next()?),
                        run => word.push_str(run),
                    }
                }
            }
        }
        match value {
            Some(_) if key.is_empty() => Err(invalid_at(column, "invalid word: there is no attribute before '='")),
            None if secret => Err(invalid_at(column, "invalid word: '!' marks a secret, as !attr=value")),
            None if key.is_empty() => Err(invalid_at(column, "invalid word: it is empty")),
            _ => Ok(Some(Attr { key, value, secret, column })),
        }
    }

    fn quoted(&mut self, quote: char, into: &mut String) -> Result<(), Refusal> {
        let column = self.column;
        self.next()?;
        into.push_str(self.take_plain());
        while let Some(c) = self.next()? {
            match c {
                '\'' if quote == c && self.peek() == Some('\'') => into.extend(self.next()?),
                _ if quote == c => return Ok(()),
                '\\' => into.push(self.escape(quote)?),
                _ => into.push(c),
            }
            into.push_str(self.take_plain());
        }
        Err(invalid_at(column, "invalid line: this quote is not closed before the end of the line"))
    }

    /// Decodes the escape sequence whose backslash was just read.
    fn escape(&mut self, quote: char) -> Result<char, Refusal> {
        let column = self.column.saturating_sub(1);
        match self.next()? {
            Some('n') => Ok('\n'),
            Some('\\') => Ok('\\'),
            Some('"') if quote == '"' => Ok('"'),
            Some(letter) if quote == '"' && self.escapes != Escapes::Basic => self.json_escape(letter, column),
            _ if quote == '"' => Err(invalid_at(column, r#"invalid escape: within double quotes, use \n, \\ or \""#)),
            _ => Err(invalid_at(column, r"invalid escape: within single quotes, use \n or \\")),
        }
    }

    fn json_escape(&mut self, letter: char, column: usize) -> Result<char, Refusal> {
        const BAD_UNICODE: &str = r"invalid escape: \u needs four hexadecimal digits, and a surrogate its other half";
        const UNKNOWN: &str = r"invalid escape: within double quotes, use those of JSON, such as \\ for a backslash";
        let decoded = match letter {
            '/' => '/',
            'b' => '\u{8}',
            'f' => '\u{c}',
            'r' => '\r',
            't' => '\t',
            'u' => self.unicode_escape().ok_or_else(|| invalid_at(column, BAD_UNICODE))?,
            _ => return Err(invalid_at(column, UNKNOWN)),
        };
        // An escape must not admit a character that is refused as itself.
        let is_control = decoded.is_control() && !matches!(decoded, '\t' | '\n');
        if decoded == '\0' || (is_control && self.escapes != Escapes::JsonWithControls) {
            return Err(control_at(column, decoded));
        }
        Ok(decoded)
    }

    /// Decodes what follows `\u`. A character above U+FFFF is a surrogate pair.
    fn unicode_escape(&mut self) -> Option<char> {
        let first = self.code_unit("")?;
        if let Some(character) = char::from_u32(first.into()) {
            return Some(character);
        }
        char::decode_utf16([first, self.code_unit(r"\u")?]).next()?.ok()
    }

    fn code_unit(&mut self, prefix: &str) -> Option<u16> {
        let (digits, rest) = self.rest.strip_prefix(prefix)?.split_at_checked(4)?;
        if !all_bytes(digits, |byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        (self.rest, self.column) = (rest, self.column + prefix.len() + digits.len());
        u16::from_str_radix(digits, 16).ok()
    }
}

/// Quotes a value if necessary, so that [`parse_line`] reads it back unchanged.
pub fn quote(value: &str) -> Cow<'_, str> {
    if is_bare_word(value) {
        return Cow::Borrowed(value);
    }
    let mut quoted = String::with_capacity(value.len() + 2);
    quoted.push('\'');
    push_quoted(&mut quoted, value);
    quoted.push('\'');
    Cow::Owned(quoted)
}

/// Whether all bytes satisfy `predicate`. It does not short-circuit, which lets the loop vectorize and is faster.
pub fn all_bytes(text: &str, predicate: impl Fn(u8) -> bool) -> bool {
    text.bytes().fold(true, |all, byte| all & predicate(byte))
}

/// Whether the byte is an ASCII character with no special meaning, inside or outside quotes.
fn is_plain_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'/' | b':' | b',')
}

/// Whether the value needs no quotes.
fn is_bare_word(value: &str) -> bool {
    let plain = |c: char| !matches!(c, ' ' | '\t' | '\'' | '#' | '=' | '!' | '\\' | '"' | '\r') && !c.is_control();
    // Try the fast check first: it covers nearly all values, and the audit trail calls this for every value of every
    // command.
    !value.is_empty() && (all_bytes(value, is_plain_byte) || value.chars().all(plain))
}

/// Escapes `text` in place from the byte offset `at` on, for use between single quotes.
pub fn escape_from(text: &mut String, at: usize) {
    if text.get(at..).is_some_and(|added| !all_bytes(added, |byte| !is_escaped(byte))) {
        let added = text.split_off(at);
        push_quoted(text, &added);
    }
}

/// Whether the byte must be escaped between single quotes.
fn is_escaped(byte: u8) -> bool {
    matches!(byte, b'\'' | b'\n' | b'\\')
}

/// Appends `text`, escaped for use between single quotes.
fn push_quoted(into: &mut String, text: &str) {
    let mut rest = text;
    while let Some((run, found)) = rest.bytes().position(is_escaped).and_then(|at| rest.split_at_checked(at)) {
        into.push_str(run);
        let mut chars = found.chars();
        into.push_str(match chars.next() {
            Some('\'') => "''",
            Some('\n') => r"\n",
            _ => r"\\",
        });
        rest = chars.as_str();
    }
    into.push_str(rest);
}

/// The attribute of a key, which in `ATTR+=` and `ATTR-=` ends with an operator.
pub fn without_list_operator(key: &str) -> &str {
    key.strip_suffix(['+', '-']).unwrap_or(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn pairs(line: &str) -> Vec<(String, Option<String>)> {
        parse_line(line).unwrap().into_iter().map(|a| (a.key, a.value)).collect()
    }

    #[test]
    fn words_quotes_and_comments() {
        let outcome = pairs("start name=web cmd='it''s \\n a=b' empty='' # rest");
        let expected = [("start", None), ("name", Some("web")), ("cmd", Some("it's \n a=b")), ("empty", Some(""))];
        assert_eq!(outcome, expected.map(|(k, v)| (k.to_owned(), v.map(str::to_owned))));
        let double_quoted = pairs(r#"cmd="it's \"a\"\n" b='"'"#);
        assert_eq!(
            double_quoted,
            [("cmd", "it's \"a\"\n"), ("b", "\"")].map(|(k, v)| (k.to_owned(), Some(v.to_owned())))
        );
        assert_eq!(pairs("# nothing"), []);
        assert_eq!(pairs("a=b#c"), [("a".to_owned(), Some("b#c".to_owned()))]);
        assert!(parse_line("!token=x").unwrap()[0].secret);
    }

    #[test]
    fn double_quotes_take_a_json_string() {
        let value = |text: &str, escapes| {
            Some(parse_words_with(&format!("a=\"{text}\""), escapes).ok()?.remove(0).value.unwrap())
        };
        let text = r"C:\\new\t\/\u00E4\ud83d\ude00\u0022\u000a''";
        assert_eq!(value(text, Escapes::Json).unwrap(), "C:\\new\t/ä\u{1f600}\"\n''");
        assert_eq!(value(text, Escapes::Basic), None);
        for (text, control) in [(r"\r", "\r"), (r"\b", "\x08"), (r"\f", "\x0c"), (r"\u009b", "\u{9b}")] {
            assert_eq!(value(text, Escapes::JsonWithControls).unwrap(), control);
            assert_eq!(value(text, Escapes::Json), None);
        }
        for text in [r"\u0000", r"\ud83d", r"\ud83d\u0041", r"\ude00\ud83d", r"\u+123", r"\u123ä", r"\u1", r"\."] {
            assert_eq!(value(text, Escapes::JsonWithControls), None, "{text}");
        }
    }

    #[test]
    fn errors_give_line_and_column() {
        let outcome = |text: &[u8]| parse_lines(text).unwrap_err().message;
        assert_eq!(
            outcome(b"start\nname='x"),
            "line 2, column 6: invalid line: this quote is not closed before the end of the line"
        );
        assert_eq!(outcome(b"a=1 a=2"), "line 1, column 5: invalid line: 'a' is given twice");
        assert!(outcome(b"ok\nx\0y").starts_with("line 2, column 2: invalid text: it has a NUL"));
        assert!(outcome(b"ok\n\xc3\xa4b\xff").starts_with("line 2, column 3: invalid text: it is not UTF-8"));
        assert_eq!(outcome(b"start =x"), "line 1, column 7: invalid word: there is no attribute before '='");
        assert_eq!(outcome(b"!start"), "line 1, column 1: invalid word: '!' marks a secret, as !attr=value");
        assert_eq!(outcome(b"a=1 '' b"), "line 1, column 5: invalid word: it is empty");
        assert_eq!(outcome(b"a='\\t'"), r"line 1, column 4: invalid escape: within single quotes, use \n or \\");
        assert_eq!(parse_lines(&vec![b'#'; TEXT_BYTES_MAX + 1]).unwrap_err().code, Code::TooLong);
    }

    #[test]
    fn control_characters_are_rejected() {
        for text in ["a=\u{1b}[2K", "a='x\ry'", "a=\u{7f}", "a=\u{9b}2K"] {
            let refused = parse_lines(text.as_bytes()).unwrap_err();
            assert!(refused.message.contains("control character"), "{text:?}: {refused}");
        }
        assert!(parse_lines("a='ä\t\u{a0}'".as_bytes()).is_ok());
    }

    #[test]
    fn files_saved_on_windows_are_accepted() {
        let text = format!("\u{feff}# one\r\n\u{feff}cmd={} cpus=1\r\n", quote("cd /\r\necho 'a'\r\nls\r"));
        let lines = parse_lines(text.as_bytes()).unwrap();
        assert_eq!(lines[0].attrs[0].key, "cmd");
        assert_eq!(lines[0].attrs[0].value.as_deref(), Some("cd /\necho 'a'\nls"));
    }

    #[test]
    fn all_line_endings_are_accepted() {
        let lines = parse_lines(b"start\r\n\n# no\r\nstop").unwrap();
        assert_eq!(
            lines.iter().map(|l| (l.number, l.attrs[0].key.as_str())).collect::<Vec<_>>(),
            [(1, "start"), (4, "stop")]
        );
    }

    proptest! {
        #[test]
        fn quoted_values_round_trip(value in r"[\t\n\P{Cc}]*", end in "(\r?\n)?") {
            let text = format!("first key={} last=1{end}", quote(&value));
            let lines = parse_lines(text.as_bytes()).unwrap();
            prop_assert_eq!(lines.len(), 1);
            let values: Vec<_> = lines[0].attrs.iter().map(|a| a.value.as_deref()).collect();
            prop_assert_eq!(values, [None, Some(value.as_str()), Some("1")]);
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse_lines(&bytes);
        }

        #[test]
        fn parsed_lines_round_trip(text in r"[ ab='\\n#!\t\r\nä]{0,40}") {
            let Ok(lines) = parse_lines(text.as_bytes()) else { return Ok(()) };
            let again: String = lines.iter().map(|line| format_line(&line.attrs)).collect();
            let without_positions = |lines: Vec<AttrLine>| -> Vec<Vec<_>> {
                lines.into_iter().map(|l| l.attrs.into_iter().map(|a| (a.key, a.value, a.secret)).collect()).collect()
            };
            let read = parse_lines(again.as_bytes());
            prop_assert!(read.is_ok(), "{:?} of {:?}", read, again);
            prop_assert_eq!(without_positions(read.unwrap()), without_positions(lines));
        }
    }

    /// Formats words as a canonical line.
    fn format_line(attrs: &[Attr]) -> String {
        let word = |a: &Attr| {
            let value = a.value.as_ref().map(|v| format!("={}", quote(v))).unwrap_or_default();
            format!("{}{}{value} ", if a.secret { "!" } else { "" }, quote(&a.key))
        };
        attrs.iter().map(word).chain(["\n".to_owned()]).collect()
    }
}
