//! `blixard run --env-file`: turns a file of environment variables into `env=` attributes.

use crate::failure::Failure;
use blixard_text::attrs;
use std::io::{self, Read};
use std::path::Path;

/// Well above the limit of a job's environment, to allow for comments.
const FILE_BYTES_MAX: usize = 64 << 10;

/// The file's variables as unquoted `env=` words.
pub(super) fn read(path: &Path) -> Result<Vec<String>, Failure> {
    let read = || {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
        if bytes.len() > FILE_BYTES_MAX {
            return Err(io::Error::other(format!("the file is too long: the limit is {FILE_BYTES_MAX} bytes")));
        }
        let text = String::from_utf8(bytes).map_err(|_| io::Error::other("invalid text: save the file as UTF-8"))?;
        parse(&text).map_err(io::Error::other)
    };
    read().map_err(|error| Failure::LocalFile { path: path.to_owned(), error })
}

/// Messages give only line numbers, because the values may be secret.
fn parse(text: &str) -> Result<Vec<String>, String> {
    let (mut words, mut single_lines) = (Vec::new(), Vec::new());
    let mut lines = attrs::without_bom(text).lines().zip(1_usize..);
    while let Some((line, number)) = lines.next() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let variable = line.strip_prefix("export ").unwrap_or(line).split_once('=');
        let Some((name, value)) = variable.filter(|(name, _)| is_name(name)) else {
            return Err(format!("line {number}: invalid line: expected NAME=VALUE; quote a value of several lines"));
        };
        let value = unquote(value, lines.by_ref().map(|(line, _)| line))
            .ok_or_else(|| format!("line {number}: invalid value: its closing quote must end a line"))?;
        match value.contains('\n') {
            true => words.push(format!("env={name}:={value}")),
            false => single_lines.push(format!("{name}={value}")),
        }
    }
    words.extend((!single_lines.is_empty()).then(|| format!("env={}", single_lines.join("\n"))));
    Ok(words)
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
}

/// The value that starts with `first`. A quoted one continues in `more` up to the next such quote, which must end its
/// line.
fn unquote<'t>(first: &'t str, more: impl Iterator<Item = &'t str>) -> Option<String> {
    let Some(quote) = first.chars().next().filter(|c| matches!(c, '"' | '\'')) else { return Some(first.to_owned()) };
    let mut value = String::new();
    for line in std::iter::once(first.strip_prefix(quote)?).chain(more) {
        if let Some((end, rest)) = line.split_once(quote) {
            return rest.trim().is_empty().then(|| value + end);
        }
        value.extend([line, "\n"]);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usual_forms_are_read() {
        let text = "\u{feff}# note\r\nA=1 # $x\r\n\r\nexport B=\"it's\" \r\nKEY='line1\r\nYWJj=='\r\nC=";
        assert_eq!(parse(text).unwrap(), ["env=KEY:=line1\nYWJj==", "env=A=1 # $x\nB=it's\nC="]);
        assert!(parse("# nothing\n").unwrap().is_empty());
    }

    #[test]
    fn errors_name_the_line() {
        for text in ["A=1\nB", "A=1\nB = 2", "A=1\nB='2\nC=3", "A=1\nB='2' x\nC='3'"] {
            assert!(parse(text).unwrap_err().starts_with("line 2: invalid"), "{text}");
        }
    }
}
