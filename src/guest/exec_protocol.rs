//! A command for a guest, and how it has ended: each a line, printed at one end and parsed at the other.

use crate::text::{Refusal, attrs, attrs::quote, size};

/// A command that a guest is to run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestCommandSpec {
    /// The program and its words.
    pub argv: Vec<String>,
    /// Variables beside those that every command has.
    pub env: Vec<(String, String)>,
    /// Where it begins: absolute. Made if it is not there.
    pub dir: String,
    /// So much may be written to that folder, in bytes, which is then in memory and the command's alone; None: as it is.
    pub disk_bytes: Option<u64>,
    /// Is there something for it to read?
    pub has_stdin: bool,
}

impl GuestCommandSpec {
    /// As `exec/new` takes it.
    pub fn print(&self) -> String {
        let mut line: Vec<String> = self.argv.iter().map(|word| format!("arg={}", quote(word))).collect();
        line.extend(self.env.iter().map(|(name, value)| format!("env={}", quote(&format!("{name}={value}")))));
        line.push(format!("dir={}", quote(&self.dir)));
        line.extend(self.disk_bytes.map(|bytes| format!("disk={bytes}")));
        line.extend(self.has_stdin.then(|| "in=open".to_owned()));
        line.join(" ")
    }

    /// From such a line.
    ///
    /// # Errors
    /// EINVAL: what is wrong with it.
    pub fn parse(line: &str) -> Result<GuestCommandSpec, Refusal> {
        let mut spec = GuestCommandSpec { dir: "/".to_owned(), ..GuestCommandSpec::default() };
        for attr in attrs::parse_words(line)? {
            let value = attr.value.unwrap_or_default();
            match attr.key.as_str() {
                "arg" => spec.argv.push(value),
                "env" => {
                    let pair = value.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
                    spec.env.push(pair.ok_or_else(|| Refusal::invalid("invalid env=: it is NAME=VALUE"))?);
                }
                "dir" => spec.dir = value,
                "disk" => spec.disk_bytes = Some(size::parse(&value)?),
                "in" => spec.has_stdin = value == "open",
                other => return Err(Refusal::invalid(format!("invalid word '{}'", attrs::shown(other)))),
            }
        }
        if spec.argv.first().is_none_or(String::is_empty) || !spec.dir.starts_with('/') {
            return Err(Refusal::invalid("invalid command: it has a program, arg=, and an absolute dir="));
        }
        Ok(spec)
    }
}

/// How a command in a guest has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestExitReason {
    /// By itself, with this code.
    Code(u8),
    /// By this signal.
    Signal(u8),
    /// It never ran: a sentence.
    SpawnFailed(String),
}

/// What a command has used, with all processes that it has waited for (wait4(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestUsage {
    /// Time on the guest's CPUs, in milliseconds.
    pub cpu_ms: u64,
    /// The most memory that one of them had, in bytes.
    pub memory_peak_bytes: u64,
}

/// How it has ended, and what is known beside that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestExit {
    /// How.
    pub reason: GuestExitReason,
    /// The guest's kernel has ended processes for want of memory while it ran.
    pub out_of_memory: bool,
    /// There is something in the folder in which it began.
    pub leaves_files: bool,
    /// None: it never ran.
    pub usage: Option<GuestUsage>,
}

impl GuestExit {
    /// As `wait` gives it, without a newline.
    pub fn print(&self) -> String {
        let reason = match &self.reason {
            GuestExitReason::Code(code) => format!("code={code}"),
            GuestExitReason::Signal(signal) => format!("signal={signal}"),
            GuestExitReason::SpawnFailed(message) => format!("refused={}", quote(message)),
        };
        let flags = [(self.out_of_memory, " out-of-memory"), (self.leaves_files, " leaves-files")];
        let flags = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, word)| *word);
        let usage = self.usage.map(|usage| format!(" cpu-ms={} memory-peak={}", usage.cpu_ms, usage.memory_peak_bytes));
        std::iter::once(reason.as_str()).chain(flags).chain(usage.as_deref()).collect()
    }

    /// None: it makes no sense.
    pub fn parse(line: &str) -> Option<GuestExit> {
        let words = attrs::parse_line(line).ok()?;
        let (reason, rest) = words.split_first()?;
        let value = reason.value.as_deref()?;
        let reason = match reason.key.as_str() {
            "code" => GuestExitReason::Code(value.parse().ok()?),
            "signal" => GuestExitReason::Signal(value.parse().ok()?),
            "refused" => GuestExitReason::SpawnFailed(value.to_owned()),
            _ => return None,
        };
        let has_flag = |wanted: &str| rest.iter().any(|word| word.key == wanted);
        let number = |wanted: &str| rest.iter().find(|word| word.key == wanted)?.value.as_ref()?.parse().ok();
        let usage = number("cpu-ms").zip(number("memory-peak"));
        let usage = usage.map(|(cpu_ms, memory_peak_bytes)| GuestUsage { cpu_ms, memory_peak_bytes });
        Some(GuestExit {
            reason,
            out_of_memory: has_flag("out-of-memory"),
            leaves_files: has_flag("leaves-files"),
            usage,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn commands_round_trip(
            argv in proptest::collection::vec("[^\0]{1,20}", 1..5),
            env in proptest::collection::vec(("[A-Z]{1,5}", "[^\0]{0,20}"), 0..5),
            disk_bytes: Option<u64>,
            has_stdin: bool,
        ) {
            let spec = GuestCommandSpec { argv, env, dir: "/work".to_owned(), disk_bytes, has_stdin };
            prop_assert_eq!(GuestCommandSpec::parse(&spec.print()).unwrap(), spec);
        }

        #[test]
        fn exit_statuses_round_trip(code: u8, signal: u8, message in "[^\0]{0,40}", out_of_memory: bool, leaves_files: bool, usage: Option<(u64, u64)>) {
            let usage = usage.map(|(cpu_ms, memory_peak_bytes)| GuestUsage { cpu_ms, memory_peak_bytes });
            for reason in [GuestExitReason::Code(code), GuestExitReason::Signal(signal), GuestExitReason::SpawnFailed(message)] {
                let exit = GuestExit { reason, out_of_memory, leaves_files, usage };
                prop_assert_eq!(GuestExit::parse(&exit.print()), Some(exit));
            }
        }
    }

    #[test]
    fn malformed_lines_are_rejected() {
        for line in ["", "arg=", "dir=/ arg=x env=A", "arg=x dir=here", "what=x arg=x", "arg='x"] {
            GuestCommandSpec::parse(line).unwrap_err();
        }
        for line in ["", "code=300", "code", "ended=3"] {
            assert_eq!(GuestExit::parse(line), None);
        }
    }
}
