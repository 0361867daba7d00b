//! Files of environment variables, as Docker and Compose read them.

use std::collections::BTreeMap;

const COMMENT: &str = "the comment is part of the value, as for Docker but not for Compose";
const SPACES: &str = "the spaces around the value are part of it, as for Docker but not for Compose";
const VARIABLE: &str = "'$' is not expanded, as for Docker but not for Compose";
const BACKSLASH: &str = "the backslash is part of the value, as for Docker but not for Compose";
const QUOTES: &str = "the quotes are removed, as for Compose but not for Docker";
const UNSET: &str = "the variable has no value here or in the environment, and is left out";

#[derive(Debug, Default)]
pub struct EnvFile {
    pub variables: BTreeMap<String, String>,
    /// The lines to which each warning applies.
    warnings: BTreeMap<&'static str, Vec<usize>>,
}

impl EnvFile {
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().map(|(warning, lines)| {
            let lines = Vec::from_iter(lines.iter().map(|line| format!("line {line}")));
            format!("{}: {warning}", lines.join(", "))
        })
    }
}

/// A name alone takes its value from `environment`. Messages give only line numbers, because the values may be secret.
pub fn parse(text: &str, environment: fn(&str) -> Option<String>) -> Result<EnvFile, String> {
    let mut file = EnvFile::default();
    let mut lines = split_lines(text).into_iter();
    while let Some(Line { text, end, number }) = lines.next() {
        // Each of two concatenated files may start with a byte order mark.
        let line = text.trim_start_matches(crate::BYTE_ORDER_MARK).trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut warn_if = |applies: bool, warning| {
            if applies {
                file.warnings.entry(warning).or_default().push(number);
            }
        };
        let (name, value) = split(line).ok_or_else(|| {
            format!("line {number}: invalid line: expected NAME=VALUE; quote a value of several lines")
        })?;
        let value = match value.map(|text| (text, text.chars().next())) {
            None => {
                let value = environment(name);
                warn_if(value.is_none(), UNSET);
                value
            }
            Some((text, Some(quote @ ('"' | '\'')))) => {
                let value = unquote(quote, Line { text, end, number }, lines.by_ref())
                    .ok_or_else(|| format!("line {number}: invalid value: its closing quote must end a line"))?;
                warn_if(true, QUOTES);
                warn_if(quote == '"' && has_variable(&value), VARIABLE);
                warn_if(quote == '"' && value.contains('\\') && !value.contains(quote), BACKSLASH);
                Some(value)
            }
            Some((text, _)) => {
                warn_if(text.contains(" #") || text.contains("\t#"), COMMENT);
                warn_if(text.trim() != text, SPACES);
                warn_if(has_variable(text), VARIABLE);
                Some(text.to_owned())
            }
        };
        file.variables.extend(value.map(|value| (name.to_owned(), value)));
    }
    Ok(file)
}

struct Line<'t> {
    text: &'t str,
    /// What the line end stands for within quotes.
    end: &'static str,
    number: usize,
}

/// Splits at LF, CRLF and CR. In a file that has LFs, a bare CR within quotes is part of the value.
fn split_lines(file: &str) -> Vec<Line<'_>> {
    if !file.contains('\n') {
        return file.split('\r').zip(1..).map(|(text, number)| Line { text, end: "\n", number }).collect();
    }
    let mut lines = Vec::new();
    for (mut rest, number) in file.lines().zip(1..) {
        while let Some((text, after)) = rest.split_once('\r') {
            lines.push(Line { text, end: "\r", number });
            rest = after;
        }
        lines.push(Line { text: rest, end: "\n", number });
    }
    lines
}

/// Splits `NAME=VALUE`, `NAME = VALUE`, `NAME: VALUE` or `NAME`, each with or without `export`.
fn split(line: &str) -> Option<(&str, Option<&str>)> {
    let line =
        line.strip_prefix("export").and_then(|rest| rest.strip_prefix([' ', '\t'])).map_or(line, str::trim_start);
    let rest = line.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || "_.-".contains(c));
    let name = line.strip_suffix(rest).filter(|name| !name.is_empty() && !name.starts_with(['.', '-']))?;
    if rest.trim().is_empty() {
        // A word with a dot or a dash is more likely the rest of a value.
        return (!name.contains(['.', '-'])).then_some((name, None));
    }
    let spaced = || rest.trim_start().strip_prefix('=').or_else(|| rest.strip_prefix(": ")).map(str::trim);
    Some((name, Some(rest.strip_prefix('=').or_else(spaced)?)))
}

fn has_variable(value: &str) -> bool {
    value.contains("$$")
        || value.split('$').skip(1).any(|rest| rest.starts_with(|c: char| c.is_ascii_alphabetic() || "_{".contains(c)))
}

/// The quoted value that starts in `first` and may continue in `more`.
///
/// Backslashes are escapes only in a value that has an escaped quote, so that `"C:\new\"` keeps its meaning.
fn unquote<'t>(quote: char, first: Line<'t>, more: impl Iterator<Item = Line<'t>>) -> Option<String> {
    let mut value = String::new();
    let first = Line { text: first.text.strip_prefix(quote)?, ..first };
    for Line { text: mut line, end, .. } in std::iter::once(first).chain(more) {
        while let Some((part, rest)) = line.split_once(quote) {
            let has_escapes = value.contains(quote);
            value.push_str(part);
            let is_escaped = (part.len() - part.trim_end_matches('\\').len()) % 2 == 1;
            if !is_escaped || !has_escapes && rest.trim().is_empty() {
                let ends_line = rest.trim().is_empty() || rest.trim_start().starts_with('#');
                return ends_line.then(|| if has_escapes { unescape(quote, &value) } else { value });
            }
            value.push(quote);
            line = rest;
        }
        value.extend([line, end]);
    }
    None
}

fn unescape(quote: char, value: &str) -> String {
    if quote == '\'' {
        return value.replace(r"\'", "'");
    }
    let decode = |part: &str| part.replace(r#"\""#, "\"").replace(r"\n", "\n").replace(r"\t", "\t").replace(r"\$", "$");
    value.split(r"\\").map(decode).collect::<Vec<_>>().join(r"\")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_has_its_value_and_warnings() {
        for (line, value, warnings) in [
            ("A=a#b$", "a#b$", &[][..]),
            ("A=", "", &[]),
            ("export\tA = 1 ", "1", &[]),
            ("A: 1", "1", &[]),
            ("A=8080 # the port", "8080 # the port", &[COMMENT]),
            ("A= ${B}", " ${B}", &[VARIABLE, SPACES]),
            ("export A=\"it's\" # note", "it's", &[QUOTES]),
            ("A='$line1\r\nYWJj=='", "$line1\nYWJj==", &[QUOTES]),
            (r#"A="C:\new\""#, r"C:\new\", &[BACKSLASH, QUOTES]),
            (r#"A="{\"a\": \"b\\n\"}\n""#, "{\"a\": \"b\\n\"}\n", &[QUOTES]),
            (r"A='it\'s'", "it's", &[QUOTES]),
            ("NO_SUCH_VARIABLE", "earlier", &[UNSET]),
        ] {
            let file = parse(&format!("A=earlier\r\n# note\r\n\r\n{line}\r\n"), |_| None).unwrap();
            assert_eq!(file.variables, [("A".to_owned(), value.to_owned())].into(), "{line}");
            assert_eq!(file.warnings, warnings.iter().map(|warning| (*warning, vec![4])).collect(), "{line}");
        }
        assert_eq!(parse("PATH", |_| Some("/bin".to_owned())).unwrap().variables["PATH"], "/bin");
    }

    #[test]
    fn any_line_end_separates_variables() {
        let values = |text: &str| Vec::from_iter(parse(text, |_| None).unwrap().variables.into_values());
        for end in ["\n", "\r\n", "\r"] {
            assert_eq!(values(&["# note", "A=1", "", "B='2", "", "3'", ""].join(end)), ["1", "2\n\n3"], "{end:?}");
        }
        assert_eq!(values("# note\rA=1\rB=2\nC=3\r\r\nD=4"), ["1", "2", "3", "4"]);
        assert_eq!(values("A='1\r2\r\r\n3\r'\n"), ["1\r2\r\n3\r"]);
    }

    #[test]
    fn a_name_may_have_dots_and_dashes_or_follow_a_byte_order_mark() {
        let file = parse("discovery.type=single-node\n\u{feff}x-y=1", |_| None).unwrap();
        assert_eq!(Vec::from_iter(file.variables.keys()), ["discovery.type", "x-y"]);
    }

    #[test]
    fn errors_name_the_line() {
        for text in
            ["A=1\nb.c", "A=1\n--b=2", "A=1\nB C", "A=1\rB C", "A=1\n=2", "A=1\nB='2\nC=3", "A=1\nB='2' x\nC='3'"]
        {
            assert!(parse(text, |_| None).unwrap_err().starts_with("line 2: invalid"), "{text}");
        }
    }
}
