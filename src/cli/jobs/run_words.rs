//! Tells the command of `blixard run` from its attributes.

use crate::shell;
use blixard_command::failure::Failure;

/// Returns the command and the attributes. If every word contains `=`, the first is the command, unless it would run
/// nothing. Otherwise the command is the first word that does not look like an attribute, or is empty.
pub(super) fn split<'w>(first: &'w str, rest: &'w [String]) -> Result<(&'w str, Vec<&'w str>), Failure> {
    let words: Vec<&str> = std::iter::once(first).chain(rest.iter().map(String::as_str)).collect();
    let is_ambiguous = words.iter().all(|word| word.contains('=')) && !is_surely_attribute(first);
    let Some(at) = words.iter().position(|word| is_ambiguous || !is_attribute(word)) else { return Ok(("", words)) };
    let mut attrs = words.clone();
    let cmd = attrs.remove(at);
    match attrs.iter().find(|word| !word.contains('=')) {
        Some(word) => Err(Failure::Unquoted { word: (*word).to_owned(), suggestion: suggestion(&words, at) }),
        None => Ok((cmd, attrs)),
    }
}

/// False for a line such as `count=3; echo $count`.
fn is_surely_attribute(word: &str) -> bool {
    let Some((key, value)) = word.split_once('=').filter(|_| is_attribute(word)) else { return false };
    if matches!(key, "cmd" | "argv" | "entrypoint")
        || key == "env" && value.split(' ').next().is_some_and(|first| first.contains('='))
    {
        return !value.contains(&format!("${key}")) && !value.contains(&format!("${{{key}"));
    }
    !value.contains(|c: char| c.is_whitespace() || ";&|`(<>".contains(c))
}

fn is_attribute(word: &str) -> bool {
    let is_key = |key: &str| !key.is_empty() && key.bytes().all(|b| matches!(b, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    word.split_once('=').is_some_and(|(key, _)| is_key(key.trim_start_matches('!')))
}

/// The arguments with the command, which starts at `start`, as one word. The attributes stay, because they may decide
/// where it runs. They follow the command, which may contain `=`.
fn suggestion(words: &[&str], start: usize) -> String {
    let end = words.iter().rposition(|word| !is_attribute(word)).unwrap_or(start);
    let cmd = words.get(start..=end).unwrap_or_default().join(" ");
    let attrs = words.iter().take(start).chain(words.iter().skip(end + 1)).copied();
    shell::line(std::iter::once(cmd.as_str()).chain(attrs))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command and the attributes, or the error message.
    fn outcome(first: &str, rest: &[&str]) -> String {
        let rest: Vec<String> = rest.iter().map(|word| (*word).to_owned()).collect();
        match split(first, &rest) {
            Ok((cmd, attrs)) => format!("{cmd}: {}", attrs.join(" ")),
            Err(failure) => failure.to_string(),
        }
    }

    #[test]
    fn attributes_may_precede_the_command() {
        assert_eq!(outcome("uname -r", &["vm=web"]), "uname -r: vm=web");
        assert_eq!(outcome("vm=web", &["uname -r", "cpus=2"]), "uname -r: vm=web cpus=2");
        assert_eq!(outcome("a=1 make", &["vm=web"]), "a=1 make: vm=web");
        assert_eq!(outcome("vm=web", &["A=1 make"]), "A=1 make: vm=web");
    }

    #[test]
    fn an_attribute_is_never_run_as_an_assignment() {
        assert_eq!(outcome("image=nosuch", &[]), ": image=nosuch");
        assert_eq!(outcome("argv=ls\n-l", &["image=x"]), ": argv=ls\n-l image=x");
        assert_eq!(outcome("cmd=ls; $cmd", &[]), "cmd=ls; $cmd: ");
        assert_eq!(outcome("n=$(date)", &[]), "n=$(date): ");
    }

    #[test]
    fn the_hint_keeps_the_attributes() {
        assert!(outcome("echo", &["hello"]).ends_with("blixard run 'echo hello'"));
        assert!(outcome("vm=web", &["echo", "a=b", "c", "cpus=2"]).ends_with("run 'echo a=b c' 'vm=web' 'cpus=2'"));
        assert!(outcome("dd if=x", &["it's"]).ends_with(r#"run "dd if=x it's""#));
    }
}
