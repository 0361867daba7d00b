//! Runs the shell transcripts in `tests/transcripts/` (commands and their expected output) in bash, dash and zsh.

use super::fixture::{Node, simulated};
use std::path::Path;

/// One command and its expected output.
pub struct Step {
    pub command: String,
    expected: Vec<String>,
}

/// Separates the outputs of consecutive commands.
const MARKER: &str = "--8<--";

/// Parses a transcript file under tests/transcripts.
pub fn load_steps(name: &str) -> Vec<Step> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts").join(name);
    parse_steps(&std::fs::read_to_string(file).unwrap())
}

/// Reads a page under docs/.
pub fn read_doc(name: &str) -> String {
    std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs").join(name)).unwrap()
}

/// Parses a transcript.
pub fn parse_steps(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in text.lines().filter(|l| !l.starts_with('#') && !l.is_empty()) {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => steps.push(Step { command: command.to_owned(), expected: Vec::new() }),
            (None, Some(step)) => step.expected.push(line.to_owned()),
            (None, None) => panic!("a transcript must start with a command, not {line:?}"),
        }
    }
    steps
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

/// Joins all commands into one script, with a marker after each.
pub fn to_script(steps: &[Step]) -> String {
    steps.iter().map(|s| format!("{}\necho '{MARKER}'\n", s.command)).collect()
}

/// Asserts that the script's output matches the steps. `context` is added to failure messages.
pub fn check_output(steps: &[Step], stdout: &str, context: &dyn Fn() -> String) {
    let lines: Vec<&str> = stdout.lines().collect();
    let outputs: Vec<&[&str]> = lines.split(|l| *l == MARKER).collect();
    let wrong = steps.iter().zip(&outputs).filter(|(step, actual)| !matches(&step.expected, actual));
    let report: String = wrong
        .map(|(step, actual)| format!("$ {}\nexpected {:#?}\nsaw {actual:#?}\n", step.command, step.expected))
        .collect();
    assert!(report.is_empty(), "{report}{}", context());
    assert!(outputs.len() > steps.len(), "the script ended early: {stdout}{}", context());
}

/// Runs a transcript in a shell and checks its output.
pub fn run_transcript(node: &Node, shell: &str, name: &str) {
    run_with(node, shell, name, &[]);
}

/// The transcript also gets an empty directory, `$SCRATCH`.
fn run_with(node: &Node, shell: &str, name: &str, variables: &[(&str, &str)]) {
    let (steps, scratch) = (load_steps(name), tempfile::tempdir().unwrap());
    let variables = [variables, &[("SCRATCH", scratch.path().to_str().unwrap())]].concat();
    let output = node.shell_with(shell, &to_script(&steps), &variables);
    let (stdout, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    let context = || format!("{shell}, {name}; stderr: {errors}\nlog:\n{}", node.log_text());
    check_output(&steps, &stdout, &context);
}

#[test]
fn spec_files_are_exported_compared_and_applied() {
    let other = simulated();
    run_with(&simulated(), "bash", "specs.sh", &[("OTHER", &other.dial())]);
}

mod guest {
    use super::*;

    #[test]
    fn the_everyday_commands_work() {
        let images = crate::support::images::images();
        let mut node = Node::unstarted(&["--name", "alpha", "--images", images.to_str().unwrap()]);
        node.ensure_cluster(&["--node", "alpha"]);
        node.start();
        run_transcript(&node, "bash", "everyday.sh");
    }

    /// Runs the first VM example in docs/getting-started.md.
    #[test]
    fn getting_started_vm_example_works() {
        let text = read_doc("getting-started.md");
        let (_, after) = text.split_once("the built-in image `tiny`:\n\n").unwrap();
        let command: Vec<&str> = after.lines().map_while(|l| l.strip_prefix("    ")).collect();
        assert!(command.len() > 5 && command[0] == "cd /n/blixard", "{command:#?}");
        let node = Node::qemu();
        let script = format!("set -e\n{}\ncat vms/$id/wait\n", command[1..].join("\n"));
        let output = node.shell("bash", &script);
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
        let expected = ["running\n", "\nstate running\n", "Linux version", "stopped\n"];
        assert!(expected.iter().all(|part| stdout.contains(part)), "{stdout}");
    }

    #[test]
    fn vm_transcript_passes_in_bash() {
        run_transcript(&Node::qemu(), "bash", "one-machine.sh");
    }

    mod soak {
        use super::*;

        #[test]
        fn vm_transcript_passes_in_dash() {
            run_transcript(&Node::qemu(), "dash", "one-machine.sh");
        }

        #[test]
        fn vm_transcript_passes_in_zsh() {
            run_transcript(&Node::qemu(), "zsh", "one-machine.sh");
        }
    }
}

#[test]
fn ellipsis_is_a_wildcard() {
    let expected = |lines: &[&str]| lines.iter().map(|l| (*l).to_owned()).collect::<Vec<_>>();
    assert!(matches(&expected(&["a...c", "..."]), &["abc", "x", "y"]));
    assert!(matches(&expected(&["...b..."]), &["abc"]));
    assert!(!matches(&expected(&["a"]), &["a", "b"]));
    assert!(!matches(&expected(&["a...d"]), &["abc"]));
}
