//! The format of transcripts: shell commands, each followed by its expected output and exit status.
//!
//! ```text
//! $ cat missing; echo done
//! cat: missing: ...
//! done
//! [exit 1 0]
//! ```
//!
//! Every command of a step must succeed, unless an `[exit ...]` line follows. That lists the status of each earlier
//! command that fails, and then the status of the last command. `fails COMMAND` expects a failure with any status.
//!
//! As with `set -e`, the shell does not report a failure after `!` or before `&&`, so a transcript is refused unless
//! such a check ends its step or its function. A function, a subshell or a pipeline has only the status of its last
//! command: join a function's commands with `&&`, and check a pipe's output.

mod ignored_checks;

use ignored_checks::ignored_checks;
use std::path::Path;

/// One command line and its expected results.
pub struct Step {
    /// The file and the line.
    place: String,
    command: String,
    expected: Vec<String>,
    statuses: Vec<u8>,
}

/// Ends the output of a step. The last status and the statuses that the ERR trap saw follow on the same line.
const MARKER: &str = "--8<--";
/// Stands for the trapped statuses in a shell without an ERR trap, such as dash.
const NO_TRAP: &str = "unknown";
/// Unlike `!`, a function triggers the ERR trap. 127 means that the command was not found.
const FAILS: &str = r#"fails() { if "$@"; then echo "did not fail: $*"; return 1; else [ $? != 127 ]; fi; }"#;
/// script(1) runs its command with this shell. Under bash, a lone command leads its process group, and Blixard then
/// asks its questions. A fixed shell keeps the result from depending on who runs the tests.
const SHELL: &str = "export SHELL=/bin/sh";

/// Parses a transcript file under tests/transcripts.
pub fn load_steps(name: &str) -> Vec<Step> {
    let file = format!("tests/transcripts/{name}");
    parse_steps(&file, &std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(&file)).unwrap())
}

pub fn parse_steps(file: &str, text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        if let Some(command) = line.strip_prefix("$ ") {
            let place = format!("{file}:{number}");
            let ignored = ignored_checks(command);
            assert!(ignored.is_empty(), "{place}: {ignored:?} cannot fail; use `fails`, `;` or `|| exit`");
            steps.push(Step { place, command: command.to_owned(), expected: Vec::new(), statuses: vec![0] });
            continue;
        }
        let step = steps.last_mut().expect("a transcript starts with a command");
        match line.strip_prefix("[exit ") {
            Some(list) => step.statuses = parse_statuses(list.trim_end_matches(']')),
            None => step.expected.push(line.to_owned()),
        }
    }
    steps
}

fn parse_statuses(list: &str) -> Vec<u8> {
    list.split_whitespace().map(|status| status.parse().unwrap()).collect()
}

/// Joins all commands into one script, with a marker after each.
pub fn to_script(steps: &[Step]) -> String {
    let trap = r#"trap '_failed="$_failed $?"' ERR"#;
    let mut script =
        format!("{SHELL}\n{FAILS}\nif ({trap}) 2>/dev/null; then {trap}; else _no_trap={NO_TRAP}; fi; _failed=\n");
    for step in steps {
        script += &format!("{}\necho \"{MARKER} $?:$_failed${{_no_trap-}}\"; _failed=\n", step.command);
    }
    script
}

/// Asserts that the script's output matches the steps. `context` is added to failure messages.
pub fn check_output(steps: &[Step], stdout: &str, context: &dyn Fn() -> String) {
    let report = differences(steps, stdout);
    assert!(report.is_empty(), "{report}{}", context());
}

fn differences(steps: &[Step], stdout: &str) -> String {
    let mut report = String::new();
    let mut rest = stdout;
    for Step { place, command, expected, statuses } in steps {
        let Some((output, after)) = rest.split_once(MARKER) else {
            return format!("{report}{place}: the script ended early\n$ {command}\n{rest}");
        };
        let status_line;
        (status_line, rest) = after.split_once('\n').unwrap_or((after, ""));
        let actual = Vec::from_iter(output.lines());
        if !matches(expected, &actual) {
            report += &format!("{place}: wrong output\n$ {command}\nexpected {expected:#?}\nsaw {actual:#?}\n");
        }
        if let Some(seen) = wrong_statuses(statuses, status_line) {
            report += &format!("{place}: expected exit {statuses:?}, saw {seen:?}\n$ {command}\n");
        }
    }
    report
}

/// The statuses that a marker's line reports, if they are not the expected ones.
fn wrong_statuses(expected: &[u8], line: &str) -> Option<Vec<u8>> {
    let (last, trapped) = line.trim().split_once(':').unwrap();
    let last = last.parse().unwrap();
    if trapped == NO_TRAP {
        return (expected.last() != Some(&last)).then(|| vec![last]);
    }
    let mut seen = parse_statuses(trapped);
    // A last command that failed has usually been trapped as well.
    if seen.last() != Some(&last) {
        seen.push(last);
    }
    (seen != expected).then_some(seen)
}

/// `...` is a wildcard. Within a line it matches any text; alone on a line it matches any number of lines.
fn matches(expected: &[String], actual: &[&str]) -> bool {
    match expected.split_first() {
        None => actual.is_empty(),
        Some((first, rest)) if first == "..." => (0..=actual.len()).any(|skip| matches(rest, &actual[skip..])),
        Some((first, rest)) => {
            actual.split_first().is_some_and(|(s, more)| line_matches(first, s) && matches(rest, more))
        }
    }
}

fn line_matches(expected: &str, actual: &str) -> bool {
    let mut parts = expected.split("...");
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = actual.strip_prefix(first) else { return false };
    let mut parts = parts.peekable();
    while let Some(part) = parts.next() {
        if parts.peek().is_none() {
            return rest.ends_with(part);
        }
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.is_empty()
}

#[test]
fn ellipsis_is_a_wildcard() {
    let expected = |lines: &[&str]| lines.iter().map(|l| (*l).to_owned()).collect::<Vec<_>>();
    assert!(matches(&expected(&["a...c", "..."]), &["abc", "x", "y"]));
    assert!(matches(&expected(&["...b..."]), &["abc"]));
    assert!(!matches(&expected(&["a"]), &["a", "b"]));
    assert!(!matches(&expected(&["a...d"]), &["abc"]));
}

#[test]
fn every_status_is_checked() {
    let passes = |shell: &str, text: &str| {
        let steps = parse_steps("test", text);
        let output = std::process::Command::new(shell).args(["-c", &to_script(&steps)]).output().unwrap();
        differences(&steps, &String::from_utf8_lossy(&output.stdout)).is_empty()
    };
    for shell in ["bash", "zsh", "dash"] {
        for text in ["$ true", "$ fails false; true", "$ false\n[exit 1]\n$ true", "$ false; echo $?\n1\n[exit 1 0]"] {
            assert!(passes(shell, text), "{shell}: {text}");
        }
        for text in [
            "$ fails true; true",
            "$ fails misspelt",
            "$ false",
            "$ false\n...",
            "$ ! true",
            "$ true\n[exit 1]",
            "$ false; ! true\n[exit 1 0]",
            "$ exit",
        ] {
            assert!(!passes(shell, text), "{shell}: {text}");
        }
    }
    assert!(!passes("bash", "$ false; true"));
    assert!(!passes("bash", "$ for n in 1 2; do fails test $n = 1; done >/dev/null"));
    assert!(!passes("zsh", "$ false; true"));
}

#[test]
#[should_panic(expected = "cannot fail")]
fn a_check_that_cannot_fail_is_refused() {
    parse_steps("test", "$ ! true; true");
}
