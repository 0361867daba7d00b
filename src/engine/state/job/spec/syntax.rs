//! The kinds of value of job attributes. VMs share some of them.

use crate::JobId;
use crate::attr_table::syntax::{Form, Printer, Syntax, Word};
use crate::rules::{RULES_CALLS, Rules};
use blixard_text::Refusal;
use blixard_text::attrs::shown;
use serde_json::{Value, json};
use std::fmt;
use thin_vec::ThinVec;

/// Images such as Elasticsearch take their settings as `discovery.type=single-node`.
const ENV_PUNCTUATION: &[char] = &['.', '-'];
/// The limit on the total length of a command's arguments.
const ARGV_BYTES_MAX: usize = 16_384;
/// The most arguments in a command.
const ARGV_MAX: usize = 256;
/// The limit on the total length of the environment's names and values.
const ENV_BYTES_MAX: usize = 8_192;
/// The most environment variables.
const ENV_MAX: usize = 128;
/// The most dependencies of one job.
const AFTER_MAX: usize = 256;

/// The argv that runs a shell command line.
pub(super) fn shell_argv(line: &str) -> ThinVec<String> {
    ["/bin/sh", "-c", line].map(str::to_owned).into()
}

/// The inverse of [`shell_argv`].
pub(super) fn shell_line(argv: &[String]) -> Option<&str> {
    match argv {
        [sh, c, line] if sh == "/bin/sh" && c == "-c" => Some(line),
        _ => None,
    }
}

/// A command as a line for the shell. [`Argv`] checks it, and prints all other commands.
pub(super) struct ShellLine;

impl Syntax<ThinVec<String>> for ShellLine {
    fn form(&self) -> Form {
        Form::new("LINE")
    }

    fn parse(&self, word: Word<'_>) -> Result<ThinVec<String>, Refusal> {
        Ok(shell_argv(word.text))
    }

    fn print(&self, argv: &ThinVec<String>, line: &mut Printer<'_>) -> fmt::Result {
        shell_line(argv).map_or(Ok(()), |command| line.text(command))
    }

    fn json(&self, argv: &ThinVec<String>) -> Value {
        shell_line(argv).into()
    }
}

/// A command as one argument per line.
pub(super) struct Argv;

impl Syntax<ThinVec<String>> for Argv {
    fn form(&self) -> Form {
        Form::new("WORDS")
    }

    fn parse(&self, word: Word<'_>) -> Result<ThinVec<String>, Refusal> {
        Ok(word.text.split('\n').map(str::to_owned).collect())
    }

    fn check(&self, _name: &str, argv: &ThinVec<String>) -> Result<(), Refusal> {
        let bytes: usize = argv.iter().map(|word| word.len() + 1).sum();
        if argv.first().is_none_or(String::is_empty) {
            return Err(Refusal::invalid(
                "invalid job: cmd= is missing; give cmd='sort | uniq -c', for example, or argv=",
            ));
        }
        if argv.len() > ARGV_MAX || bytes > ARGV_BYTES_MAX {
            return Err(Refusal::invalid(format!(
                "invalid command: it has {} arguments and {bytes} bytes, and the limits are {ARGV_MAX} and \
                 {ARGV_BYTES_MAX}; pass long data as input",
                argv.len()
            )));
        }
        argv.iter().try_for_each(|word| check_no_nul(word))
    }

    fn print(&self, argv: &ThinVec<String>, line: &mut Printer<'_>) -> fmt::Result {
        if shell_line(argv).is_some() { Ok(()) } else { line.text(&argv.join("\n")) }
    }

    fn json(&self, argv: &ThinVec<String>) -> Value {
        json!(argv)
    }
}

/// Environment variables, one `NAME=VALUE` per line. The value of `NAME:=VALUE` includes all remaining lines. The
/// last value of a name wins.
pub(crate) struct Environment;

impl Syntax<ThinVec<(String, String)>> for Environment {
    fn form(&self) -> Form {
        Form { is_repeatable: true, ..Form::list("VARIABLES", ENV_MAX) }
    }

    fn parse(&self, word: Word<'_>) -> Result<ThinVec<(String, String)>, Refusal> {
        word.parse_with(parse_env).map(ThinVec::from)
    }

    fn merge(&self, env: &mut ThinVec<(String, String)>, more: ThinVec<(String, String)>) {
        for variable in more {
            // A longer list is refused anyway, and keeping it sorted would take quadratic time.
            if env.len() > ENV_MAX {
                env.push(variable);
            } else {
                env.retain(|(name, _)| *name != variable.0);
                env.insert(env.partition_point(|(name, _)| *name < variable.0), variable);
            }
        }
    }

    fn check(&self, _name: &str, env: &ThinVec<(String, String)>) -> Result<(), Refusal> {
        let bytes: usize = env.iter().map(|(name, value)| name.len() + value.len() + 2).sum();
        if env.len() > ENV_MAX || bytes > ENV_BYTES_MAX {
            return Err(Refusal::invalid(format!(
                "invalid env=: it has {} variables and {bytes} bytes, and the limits are {ENV_MAX} and {ENV_BYTES_MAX}",
                env.len()
            )));
        }
        env.iter().try_for_each(|(name, value)| check_no_nul(name).and_then(|()| check_no_nul(value)))?;
        if !env.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(Refusal::invalid("invalid env=: the variables must be sorted by name and unique"));
        }
        env.iter().try_for_each(|(name, _)| check_variable("env", name, ENV_PUNCTUATION))
    }

    fn print(&self, env: &ThinVec<(String, String)>, line: &mut Printer<'_>) -> fmt::Result {
        let single_line = env.iter().filter(|(_, value)| !value.contains('\n'));
        line.list(&single_line.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>(), "\n")?;
        let mut multi_line = env.iter().filter(|(_, value)| value.contains('\n'));
        multi_line.try_for_each(|(name, value)| line.text(&format!("{name}:={value}")))
    }

    fn json(&self, env: &ThinVec<(String, String)>) -> Value {
        json!(env)
    }
}

/// The IDs of the jobs that a job waits for.
pub(super) struct Dependencies;

impl Syntax<ThinVec<JobId>> for Dependencies {
    fn form(&self) -> Form {
        Form::list("JOB,...", AFTER_MAX)
    }

    fn parse(&self, word: Word<'_>) -> Result<ThinVec<JobId>, Refusal> {
        word.parse_with(parse_after).map(ThinVec::from)
    }

    fn check(&self, _name: &str, jobs: &ThinVec<JobId>) -> Result<(), Refusal> {
        if jobs.len() > AFTER_MAX {
            return Err(Refusal::invalid(format!("invalid after=: the limit is {AFTER_MAX} jobs")));
        }
        if !jobs.is_sorted_by(|a, b| a < b) {
            return Err(Refusal::invalid("invalid after=: the jobs must be sorted and unique"));
        }
        Ok(())
    }

    fn print(&self, jobs: &ThinVec<JobId>, line: &mut Printer<'_>) -> fmt::Result {
        line.list(&jobs.iter().map(JobId::to_string).collect::<Vec<_>>(), ",")
    }

    fn json(&self, jobs: &ThinVec<JobId>) -> Value {
        json!(jobs)
    }
}

fn check_no_nul(text: &str) -> Result<(), Refusal> {
    if text.contains('\0') {
        return Err(Refusal::invalid("invalid command: arguments and environment variables cannot contain a NUL byte"));
    }
    Ok(())
}

/// Refuses the names that older rules refuse. Their logs have such refusals, which must replay with the same errno, so
/// this runs just before the spec's own check, and not in [`crate::Command::since`].
pub(crate) fn check_env_rules(env: &[(String, String)], rules: Rules) -> Result<(), Refusal> {
    if rules.allows_punctuation_in_env() {
        return Ok(());
    }
    let Some((name, _)) = env.iter().find(|(name, _)| name.contains(ENV_PUNCTUATION)) else { return Ok(()) };
    Err(Refusal::invalid(format!(
        "invalid env='{}': a variable name with '.' or '-' needs rules {RULES_CALLS}; upgrade every node first",
        shown(name)
    )))
}

/// Accepts IEEE 1003.1 variable names, except the reserved `BLIXARD_` ones that describe the job. `punctuation` may
/// follow the first character.
pub(super) fn check_variable(attribute: &str, name: &str, punctuation: &[char]) -> Result<(), Refusal> {
    let legal = name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || punctuation.contains(&c));
    let starts_legally = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_');
    if !legal || !starts_legally {
        let further = String::from_iter(punctuation.iter().map(|c| format!(", '{c}'")));
        return Err(Refusal::invalid(format!(
            "invalid {attribute}='{}': a variable name consists of letters, digits{further} and '_', and starts with \
             a letter or '_', as in A=1",
            shown(name)
        )));
    }
    if name.starts_with("BLIXARD_") {
        return Err(Refusal::invalid(format!("invalid {attribute}='{name}': the prefix BLIXARD_ is reserved")));
    }
    Ok(())
}

/// Parses the value of one `env=`, and skips its blank lines. Fails with EINVAL on a malformed line.
fn parse_env(text: &str) -> Result<Vec<(String, String)>, Refusal> {
    let (mut env, mut remaining) = (Vec::new(), Some(text));
    while let Some(rest) = remaining {
        let (line, next) = rest.split_once('\n').map_or((rest, None), |(line, next)| (line, Some(next)));
        remaining = next;
        if line.trim().is_empty() {
            continue;
        }
        let Some((name, value)) = line.split_once('=') else {
            return Err(Refusal::invalid(format!(
                "invalid env='{}': expected one NAME=VALUE per line, as in env=\"A=1\\nB=two words\", or NAME:=VALUE \
                 for a value of several lines",
                shown(line)
            )));
        };
        if let Some(bare_name) = name.strip_suffix(':') {
            env.push((bare_name.to_owned(), rest.get(name.len() + 1..).unwrap_or_default().to_owned()));
            break;
        }
        env.push((name.to_owned(), value.to_owned()));
    }
    Ok(env)
}

/// Parses a list of job IDs such as `3,7`, then sorts and deduplicates it. Fails with EINVAL on anything but job IDs.
fn parse_after(text: &str) -> Result<Vec<JobId>, Refusal> {
    let number = |word: &str| {
        let invalid = || Refusal::invalid(format!("invalid after='{}': expected job IDs, as in 3,7", shown(word)));
        let digits = !word.is_empty() && word.bytes().all(|b| b.is_ascii_digit());
        digits.then(|| word.parse().ok()).flatten().filter(|id| *id > 0).map(JobId).ok_or_else(invalid)
    };
    let mut jobs = text.split(',').map(number).collect::<Result<Vec<_>, _>>()?;
    jobs.sort_unstable();
    jobs.dedup();
    Ok(jobs)
}
