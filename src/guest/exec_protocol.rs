//! A command for a guest, and how it has ended: each a line, printed at one end and parsed at the other.

use crate::text::{Refusal, attrs, attrs::quote, size};

/// A command that a guest is to run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ask {
    /// The program and its words.
    pub argv: Vec<String>,
    /// Variables beside those that every command has.
    pub env: Vec<(String, String)>,
    /// Where it begins: absolute. Made if it is not there.
    pub dir: String,
    /// So much may be written to that folder, in bytes, which is then in memory and the command's alone; None: as it is.
    pub disk_bytes: Option<u64>,
    /// Is there something for it to read?
    pub input: bool,
}

impl Ask {
    /// As `exec/new` takes it.
    pub fn print(&self) -> String {
        let mut line: Vec<String> = self.argv.iter().map(|word| format!("arg={}", quote(word))).collect();
        line.extend(self.env.iter().map(|(name, value)| format!("env={}", quote(&format!("{name}={value}")))));
        line.push(format!("dir={}", quote(&self.dir)));
        line.extend(self.disk_bytes.map(|bytes| format!("disk={bytes}")));
        line.extend(self.input.then(|| "in=open".to_owned()));
        line.join(" ")
    }

    /// From such a line.
    ///
    /// # Errors
    /// EINVAL: what is wrong with it.
    pub fn parse(line: &str) -> Result<Ask, Refusal> {
        let mut ask = Ask { dir: "/".to_owned(), ..Ask::default() };
        for attr in attrs::parse_words(line)? {
            let value = attr.value.unwrap_or_default();
            match attr.key.as_str() {
                "arg" => ask.argv.push(value),
                "env" => {
                    let pair = value.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
                    ask.env.push(pair.ok_or_else(|| Refusal::invalid("invalid env=: it is NAME=VALUE"))?);
                }
                "dir" => ask.dir = value,
                "disk" => ask.disk_bytes = Some(size::parse(&value)?),
                "in" => ask.input = value == "open",
                other => return Err(Refusal::invalid(format!("invalid word '{}'", attrs::shown(other)))),
            }
        }
        if ask.argv.first().is_none_or(String::is_empty) || !ask.dir.starts_with('/') {
            return Err(Refusal::invalid("invalid command: it has a program, arg=, and an absolute dir="));
        }
        Ok(ask)
    }
}

/// How a command in a guest has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    /// By itself, with this code.
    Code(u8),
    /// By this signal.
    Signal(u8),
    /// It never ran: a sentence.
    Refused(String),
}

/// What a command has used, with all processes that it has waited for (wait4(2)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Used {
    /// Time on the guest's CPUs, in milliseconds.
    pub cpu_ms: u64,
    /// The most memory that one of them had, in bytes.
    pub memory_peak_bytes: u64,
}

/// How it has ended, and what is known beside that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ended {
    /// How.
    pub how: End,
    /// The guest's kernel has ended processes for want of memory while it ran.
    pub out_of_memory: bool,
    /// There is something in the folder in which it began.
    pub leaves_files: bool,
    /// None: it never ran.
    pub used: Option<Used>,
}

impl Ended {
    /// As `wait` gives it, without a newline.
    pub fn print(&self) -> String {
        let how = match &self.how {
            End::Code(code) => format!("code={code}"),
            End::Signal(signal) => format!("signal={signal}"),
            End::Refused(sentence) => format!("refused={}", quote(sentence)),
        };
        let more = [(self.out_of_memory, " out-of-memory"), (self.leaves_files, " leaves-files")];
        let more = more.iter().filter(|(is_so, _)| *is_so).map(|(_, word)| *word);
        let used = self.used.map(|used| format!(" cpu-ms={} memory-peak={}", used.cpu_ms, used.memory_peak_bytes));
        std::iter::once(how.as_str()).chain(more).chain(used.as_deref()).collect()
    }

    /// None: it makes no sense.
    pub fn parse(line: &str) -> Option<Ended> {
        let words = attrs::parse_line(line).ok()?;
        let (how, rest) = words.split_first()?;
        let value = how.value.as_deref()?;
        let how = match how.key.as_str() {
            "code" => End::Code(value.parse().ok()?),
            "signal" => End::Signal(value.parse().ok()?),
            "refused" => End::Refused(value.to_owned()),
            _ => return None,
        };
        let says = |wanted: &str| rest.iter().any(|word| word.key == wanted);
        let number = |wanted: &str| rest.iter().find(|word| word.key == wanted)?.value.as_ref()?.parse().ok();
        let used = number("cpu-ms").zip(number("memory-peak"));
        let used = used.map(|(cpu_ms, memory_peak_bytes)| Used { cpu_ms, memory_peak_bytes });
        Some(Ended { how, out_of_memory: says("out-of-memory"), leaves_files: says("leaves-files"), used })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn what_is_printed_is_understood(
            argv in proptest::collection::vec("[^\0]{1,20}", 1..5),
            env in proptest::collection::vec(("[A-Z]{1,5}", "[^\0]{0,20}"), 0..5),
            disk_bytes: Option<u64>,
            input: bool,
        ) {
            let ask = Ask { argv, env, dir: "/work".to_owned(), disk_bytes, input };
            prop_assert_eq!(Ask::parse(&ask.print()).unwrap(), ask);
        }

        #[test]
        fn so_are_ends(code: u8, signal: u8, sentence in "[^\0]{0,40}", out_of_memory: bool, leaves_files: bool, used: Option<(u64, u64)>) {
            let used = used.map(|(cpu_ms, memory_peak_bytes)| Used { cpu_ms, memory_peak_bytes });
            for how in [End::Code(code), End::Signal(signal), End::Refused(sentence)] {
                let ended = Ended { how, out_of_memory, leaves_files, used };
                prop_assert_eq!(Ended::parse(&ended.print()), Some(ended));
            }
        }
    }

    #[test]
    fn what_is_none_is_refused() {
        for line in ["", "arg=", "dir=/ arg=x env=A", "arg=x dir=here", "what=x arg=x", "arg='x"] {
            Ask::parse(line).unwrap_err();
        }
        for line in ["", "code=300", "code", "ended=3"] {
            assert_eq!(Ended::parse(line), None);
        }
    }
}
