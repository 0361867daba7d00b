//! A lint for shell scripts: finds the checks whose failure neither `set -e` nor an ERR trap would see.

use std::path::{Path, PathBuf};

const OPERATORS: [&str; 9] = ["&&", "||", "()", ";", "\n", "&", "|", "(", ")"];
const SEPARATORS: [&str; 3] = [";", "\n", "&"];
/// A command follows each of these.
const KEYWORDS: [&str; 7] = ["if", "elif", "then", "else", "while", "until", "do"];
/// They do nothing but set the status.
const TESTS: [&str; 4] = ["test", "[", "[[", "has"];

/// The body of a script, a function, a group or a subshell.
#[derive(Default)]
struct Block<'a> {
    /// Its last status counts as that of a command. A group's does not.
    returns_status: bool,
    /// The ERR trap does not reach into a function.
    is_in_function: bool,
    /// The current list of pipelines, with `&&` and `||` between them.
    list: Vec<&'a str>,
}

pub fn ignored_checks(script: &str) -> Vec<String> {
    scan(script, false)
}

/// Quoted text may be a script for a guest. There `&&` is often a plain condition, so only `!` counts.
fn scan(script: &str, is_quoted: bool) -> Vec<String> {
    let (tokens, quotes) = tokenize(script);
    let mut found = Vec::from_iter(quotes.into_iter().flat_map(|quote| scan(quote, true)));
    let mut outer = Vec::new();
    let mut block = Block { returns_status: true, ..Block::default() };
    for (index, token) in tokens.iter().copied().enumerate() {
        if matches!(token, "{" | "(") {
            let is_function = block.list.last() == Some(&"()");
            let is_in_function = is_function || block.is_in_function;
            outer.push(block);
            block = Block { returns_status: is_function || token == "(", is_in_function, list: Vec::new() };
        } else if matches!(token, "}" | ")") {
            block = outer.pop().unwrap_or_default();
            block.list.push("...");
        } else if SEPARATORS.contains(&token) {
            let next = tokens[index..].iter().copied().find(|next| !SEPARATORS.contains(next) && *next != "fi");
            let is_used = match next {
                None | Some("}" | ")") => block.returns_status,
                Some("then" | "do") => true,
                // A pipeline may go on in the next line.
                _ if matches!(block.list.last(), Some(&("&&" | "||" | "|"))) => continue,
                _ => reads_status(&tokens[index + 1..]),
            };
            if !is_used && block.hides_failure(is_quoted) {
                found.push(block.list.join(" "));
            }
            block.list.clear();
        } else if !block.list.is_empty() || !KEYWORDS.contains(&token) {
            block.list.push(token);
        }
    }
    found
}

impl Block<'_> {
    fn hides_failure(&self, is_quoted: bool) -> bool {
        // Whatever fails before `||` has been handled.
        let unhandled = self.list.rsplit(|token| *token == "||").next().unwrap();
        let Some(command) = unhandled.first() else { return false };
        if *command == "!" {
            return true;
        }
        !is_quoted && (unhandled.contains(&"&&") || self.is_in_function && TESTS.contains(command))
    }
}

/// Whether the first of these commands uses `$?`.
fn reads_status(tokens: &[&str]) -> bool {
    tokens.iter().take_while(|token| !SEPARATORS.contains(token)).any(|token| token.contains("$?"))
}

/// Returns the words and operators, and the texts in quotes.
fn tokenize(script: &str) -> (Vec<&str>, Vec<&str>) {
    let mut tokens = Vec::new();
    let mut quotes = Vec::new();
    let mut rest = script.trim_start();
    while !rest.is_empty() {
        if rest.starts_with('#') {
            rest = &rest[rest.find('\n').unwrap_or(rest.len())..];
            continue;
        }
        let length = match OPERATORS.iter().find(|operator| rest.starts_with(**operator)) {
            Some(operator) => operator.len(),
            None => word_length(rest, &mut quotes),
        };
        tokens.push(&rest[..length]);
        rest = rest[length..].trim_start_matches(' ');
    }
    (tokens, quotes)
}

fn word_length<'a>(text: &'a str, quotes: &mut Vec<&'a str>) -> usize {
    let mut open_quote = None;
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match (open_quote, character) {
            (Some((start, quote)), _) if character == quote => {
                quotes.push(&text[start..at]);
                open_quote = None;
            }
            (None | Some((_, '"')), '\\') => drop(characters.next()),
            (None, '\'' | '"') => open_quote = Some((at + 1, character)),
            (None, '&') if text[..at].ends_with(['<', '>']) => {}
            (None, ' ' | ';' | '\n' | '&' | '|' | '(' | ')') => return at,
            _ => {}
        }
    }
    text.len()
}

#[test]
fn a_check_counts_only_where_its_status_is_used() {
    for script in [
        "a; ! wait $!; b",
        "! a 2>&1 | b; c",
        "a && b; c",
        "a || ! b\nc",
        "for n in 1 2; do a; ! b; done >/dev/null",
        "{ ! a; }; b",
        "f() { ! a; b; }",
        "f() { test -e a; b; }",
        "guest \"! a; ! b\"",
    ] {
        assert_eq!(ignored_checks(script).len(), 1, "{script}");
    }
    for script in [
        "a; ! b 2>&1",
        "! a &&\n b",
        "! a || exit; b",
        "a && b; echo $?",
        "test ! -e a; b",
        "while ! a; do b; done; if a && b; then c; fi",
        "f() { a; ! b; }; (a && b); c",
        "guest 'a; ! b'; c # a && b; c",
    ] {
        assert_eq!(ignored_checks(script), [""; 0], "{script}");
    }
}

fn files_under(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path.to_owned()];
    }
    path.read_dir().unwrap().flat_map(|entry| files_under(&entry.unwrap().path())).collect()
}

/// This includes the transcripts that only `./soak` runs, and the files of functions.
#[test]
fn every_check_of_the_transcripts_can_fail() {
    let mut found = Vec::new();
    for path in files_under(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts")) {
        let text = || std::fs::read_to_string(&path).unwrap();
        let checks = match path.extension().and_then(|extension| extension.to_str()) {
            Some("sh") => text().lines().filter_map(|line| line.strip_prefix("$ ")).flat_map(ignored_checks).collect(),
            Some("bash") => ignored_checks(&text()),
            _ => continue,
        };
        found.extend(checks.iter().map(|check| format!("{}: {check}", path.display())));
    }
    assert!(found.is_empty(), "{found:#?}");
}
