//! The guest exec protocol: a command and its exit status, each encoded as one line.

use blixard_text::{Refusal, attrs, attrs::quote, size};

/// A command to run in a guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestCommandSpec {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// Environment variables in addition to the defaults.
    pub env: Vec<(String, String)>,
    /// The absolute working directory. It is created if missing.
    pub dir: String,
    /// If set, `dir` becomes a private tmpfs of this size.
    pub disk_bytes: Option<u64>,
    /// Whether stdin is a pipe rather than `/dev/null`.
    pub has_stdin: bool,
}

impl GuestCommandSpec {
    /// Formats the line that is written to `exec/new`.
    pub fn print(&self) -> String {
        let mut line: Vec<String> = self.argv.iter().map(|word| format!("arg={}", quote(word))).collect();
        line.extend(self.env.iter().map(|(name, value)| format!("env={}", quote(&format!("{name}={value}")))));
        line.push(format!("dir={}", quote(&self.dir)));
        line.extend(self.disk_bytes.map(|bytes| format!("disk={bytes}")));
        line.extend(self.has_stdin.then(|| "in=open".to_owned()));
        line.join(" ")
    }

    /// Parses a line from [`GuestCommandSpec::print`]. Fails with EINVAL.
    pub fn parse(line: &str) -> Result<GuestCommandSpec, Refusal> {
        let mut spec = GuestCommandSpec { dir: "/".to_owned(), ..GuestCommandSpec::default() };
        for attr in attrs::parse_words(line)? {
            let value = attr.value.unwrap_or_default();
            match attr.key.as_str() {
                "arg" => spec.argv.push(value),
                "env" => {
                    let pair = value.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
                    spec.env.push(pair.ok_or_else(|| Refusal::invalid("invalid env=: expected NAME=VALUE"))?);
                }
                "dir" => spec.dir = value,
                "disk" => spec.disk_bytes = Some(size::parse(&value)?),
                "in" => spec.has_stdin = value == "open",
                other => return Err(Refusal::invalid(format!("invalid attribute '{}'", attrs::shown(other)))),
            }
        }
        if spec.argv.first().is_none_or(String::is_empty) || !spec.dir.starts_with('/') {
            return Err(Refusal::invalid("invalid command: it needs a program in arg= and an absolute dir="));
        }
        Ok(spec)
    }
}

/// How a guest command terminated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestExitReason {
    /// It exited with this code.
    Code(u8),
    /// It was killed by this signal.
    Signal(u8),
    /// It could not be started; holds the error message.
    SpawnFailed(String),
}

/// The resource usage of a command and all processes that it waited for (wait4(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GuestUsage {
    /// Guest CPU time, user plus system.
    pub cpu_ms: u64,
    /// The largest peak resident set size of any one process.
    pub memory_peak_bytes: u64,
}

/// The exit status of a guest command, with related details.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestExit {
    pub reason: GuestExitReason,
    /// The guest's OOM killer killed a process while the command ran.
    pub out_of_memory: bool,
    /// The working directory is not empty.
    pub leaves_files: bool,
    /// The working directory had no room for all of the command's files.
    pub is_work_full: bool,
    /// The same for /tmp, in a guest that exists for this command.
    pub is_tmp_full: bool,
    /// None if the command never ran.
    pub usage: Option<GuestUsage>,
    /// The processes that were still running when the command exited, and were killed then.
    pub leftover_processes: u32,
    /// How many processes the OOM killer killed. An older agent reports only `out_of_memory`.
    pub oom_kills: u32,
}

impl From<GuestExitReason> for GuestExit {
    fn from(reason: GuestExitReason) -> GuestExit {
        GuestExit {
            reason,
            out_of_memory: false,
            leaves_files: false,
            is_work_full: false,
            is_tmp_full: false,
            usage: None,
            leftover_processes: 0,
            oom_kills: 0,
        }
    }
}

impl GuestExit {
    /// Formats the line that `wait` returns, without the newline.
    pub fn print(&self) -> String {
        let reason = match &self.reason {
            GuestExitReason::Code(code) => format!("code={code}"),
            GuestExitReason::Signal(signal) => format!("signal={signal}"),
            GuestExitReason::SpawnFailed(message) => format!("refused={}", quote(message)),
        };
        let flags = [
            (self.out_of_memory, " out-of-memory"),
            (self.leaves_files, " leaves-files"),
            (self.is_work_full, " work-full"),
            (self.is_tmp_full, " tmp-full"),
        ];
        let flags = flags.iter().filter(|(is_set, _)| *is_set).map(|(_, word)| *word);
        let usage = self.usage.map(|usage| format!(" cpu-ms={} memory-peak={}", usage.cpu_ms, usage.memory_peak_bytes));
        let mut line: String = std::iter::once(reason.as_str()).chain(flags).chain(usage.as_deref()).collect();
        for (key, count) in [("leftover-processes", self.leftover_processes), ("oom-kills", self.oom_kills)] {
            if count > 0 {
                line += &format!(" {key}={count}");
            }
        }
        line
    }

    /// Returns None if the line is malformed.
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
        let count = |wanted| number(wanted).map_or(0, |count: u64| u32::try_from(count).unwrap_or(u32::MAX));
        Some(GuestExit {
            reason,
            out_of_memory: has_flag("out-of-memory"),
            leaves_files: has_flag("leaves-files"),
            is_work_full: has_flag("work-full"),
            is_tmp_full: has_flag("tmp-full"),
            usage,
            leftover_processes: count("leftover-processes"),
            oom_kills: count("oom-kills"),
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
        fn exit_statuses_round_trip(
            code: u8,
            signal: u8,
            message in "[^\0]{0,40}",
            [out_of_memory, leaves_files, is_work_full, is_tmp_full] in any::<[bool; 4]>(),
            usage: Option<(u64, u64)>,
            leftover_processes in 0..3_u32,
            oom_kills in 0..3_u32,
        ) {
            let usage = usage.map(|(cpu_ms, memory_peak_bytes)| GuestUsage { cpu_ms, memory_peak_bytes });
            for reason in [GuestExitReason::Code(code), GuestExitReason::Signal(signal), GuestExitReason::SpawnFailed(message)] {
                let exit = GuestExit {
                    reason, out_of_memory, leaves_files, is_work_full, is_tmp_full, usage, leftover_processes, oom_kills
                };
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
