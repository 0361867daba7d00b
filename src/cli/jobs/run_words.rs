//! Tells the command of `blixard run` from its attributes.

use crate::shell;
use blixard_command::failure::Failure;
use blixard_command::kind;

/// Returns the command and the attributes. `arguments` are the words after `--`.
pub(super) fn split<'w>(operands: &[&'w str], arguments: &'w [String]) -> Result<(String, Vec<&'w str>), Failure> {
    // A single word is a command line, and attributes may follow it there too.
    let has_argv = arguments.iter().filter(|word| !is_known_attribute(word)).count() > 1;
    if has_argv && operands.iter().all(|word| is_attribute(word)) {
        return Ok((shell::line(arguments), operands.to_vec()));
    }
    let words: Vec<&str> = operands.iter().copied().chain(arguments.iter().map(String::as_str)).collect();
    let Some(at) = find_command(&words) else { return Ok((String::new(), words)) };
    let mut attrs = words.clone();
    let cmd = attrs.remove(at);
    match attrs.iter().find(|word| !word.contains('=')) {
        Some(word) => Err(Failure::Unquoted { word: (*word).to_owned(), suggestion: suggestion(&words, at) }),
        None => Ok((cmd.to_owned(), attrs)),
    }
}

/// None if all words are attributes. A command line may start like one, with an assignment.
fn find_command(words: &[&str]) -> Option<usize> {
    if words.iter().any(|word| !word.contains('=')) {
        return words.iter().position(|word| !is_attribute(word));
    }
    if let Some(at) = words.iter().position(|word| !is_known_attribute(word) && !is_surely_attribute(word)) {
        return Some(at);
    }
    // The name of its variable is that of an attribute, as in `count=3; echo $count`.
    let has_assignment = |word: &&str| !is_surely_attribute(word) && word.contains(';');
    let is_first = words.first().is_some_and(|word| !is_surely_attribute(word));
    if is_first { Some(0) } else { words.iter().position(has_assignment) }
}

fn is_known_attribute(word: &str) -> bool {
    let Some((key, _)) = word.split_once('=') else { return false };
    kind::named("job").is_some_and(|jobs| jobs.attributes.iter().any(|known| known.name == key.trim_start_matches('!')))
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
    let mut cmd = words.get(start).copied().unwrap_or_default().to_owned();
    for word in words.get(start + 1..=end).unwrap_or_default() {
        // The user's shell has removed the quotes.
        let needs_quotes = word.is_empty() || word.contains(|c: char| c.is_whitespace() || "'\"".contains(c));
        cmd.push(' ');
        cmd.push_str(&if needs_quotes { shell::line([word]) } else { (*word).to_owned() });
    }
    let attrs = words.iter().take(start).chain(words.iter().skip(end + 1)).copied();
    shell::line(std::iter::once(cmd.as_str()).chain(attrs))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command and the attributes, or the error message.
    fn outcome(first: &str, rest: &[&str]) -> String {
        let words = [&[first], rest].concat();
        let mut parts = words.splitn(2, |word| *word == "--");
        let operands = parts.next().unwrap();
        let arguments = Vec::from_iter(parts.flatten().map(|word| (*word).to_owned()));
        match split(operands, &arguments) {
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
        assert!(outcome("wc", &["a b"]).ends_with(r#"run "wc 'a b'""#));
    }

    #[test]
    fn a_command_may_start_with_an_assignment_after_attributes_too() {
        assert_eq!(outcome("timeout=1m", &["i=0; echo $i"]), "i=0; echo $i: timeout=1m");
        assert_eq!(outcome("every=30 2 * * *", &["a=1 make"]), "a=1 make: every=30 2 * * *");
        assert_eq!(outcome("cpus=1", &["count=3; echo $count"]), "count=3; echo $count: cpus=1");
        assert_eq!(outcome("image=x", &["every=30 2 * * *", "env=A=b; c"]), ": image=x every=30 2 * * * env=A=b; c");
    }

    #[test]
    fn the_words_after_two_hyphens_stay_apart() {
        assert_eq!(outcome("--", &["wc", "-c", "a b"]), "wc -c 'a b': ");
        assert_eq!(outcome("cpus=2", &["--", "dd", "if=x", "count=1"]), "dd 'if=x' 'count=1': cpus=2");
        assert_eq!(outcome("--", &["ls | wc", "cpus=2"]), "ls | wc: cpus=2");
    }
}
