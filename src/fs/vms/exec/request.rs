//! The line that `vms/ID/exec/new` accepts.

use blixard_engine_state::archive::session::Session;
use blixard_guest::Feature;
use blixard_guest::session::SessionSpec;
use blixard_text::attrs::{self, shown};
use blixard_text::{Attr, Code, Refusal, duration, nearest};
use std::time::Duration;

pub(super) const LINGER_DEFAULT: Duration = Duration::from_secs(60);
const LINGER_MAX: Duration = Duration::from_secs(24 * 3600);

const ATTRIBUTES: &[&str] = &["cmd", "arg", "env", "cwd", "user", "share", "umask", "tty", "in", "linger"];
const REPEATABLE: &[&str] = &["arg", "env"];

/// The text that a read of `new` returns before the first write.
pub(crate) const USAGE: &str = "\
# Write one line to run a command in the guest, then read the session's number from the same open file.
cmd=LINE          # a line for /bin/sh; or:
arg=WORD          # the program, then each argument (repeatable)
env=NAME=VALUE    # an environment variable (repeatable)
cwd=DIRECTORY     # default: the user's home directory
user=USER[:GROUP] # by name or number; default: root
share=N           # run in the mount namespace of your session N, which is a share from `dial`
umask=022         # the permissions that new files do not get
tty=COLUMNSxROWS  # run on a pseudo-terminal; all output then arrives in N/out
in=none           # none: no input; open: until N/in is closed; held: until `eof` is written to N/ctl
linger=1m         # hang up and remove the session when none of its files has been open this long (at most 1d)
";

/// When a command sees the end of its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InputMode {
    /// At once.
    None,
    /// When `in` is closed.
    Open,
    /// Only on the verb `eof`, so that a client that dies does not pass off partial input as complete.
    Held,
}

/// A parsed line.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ExecRequest {
    pub(super) spec: SessionSpec,
    pub(super) input: InputMode,
    pub(super) linger: Duration,
    pub(super) kind: Session,
    /// What the guest's agent must have.
    pub(super) needs: Option<Feature>,
}

impl ExecRequest {
    pub(super) fn is_connection(&self) -> bool {
        matches!(self.kind, Session::Dial { .. })
    }

    pub(super) fn is_copy(&self) -> bool {
        self.needs == Some(Feature::Archives)
    }

    pub(super) fn is_share(&self) -> bool {
        self.kind == Session::Share
    }

    pub(super) fn parse(data: &[u8]) -> Result<ExecRequest, Refusal> {
        let words = parse_line(data)?;
        check_attributes(&words)?;
        let value = |key: &str| words.iter().find(|word| word.key == key).and_then(|word| word.value.as_deref());
        if value("cmd").is_some() && value("arg").is_some() {
            return Err(Refusal::invalid("invalid command: use either cmd= or arg=, not both"));
        }
        let shell = value("cmd").into_iter().flat_map(|line| ["/bin/sh", "-c", line]);
        let shell = shell.map(|arg| Attr { key: "arg".into(), value: Some(arg.into()), secret: false, column: 1 });
        let rest = words.iter().filter(|word| !matches!(word.key.as_str(), "cmd" | "in" | "linger")).cloned();
        let spec = SessionSpec::from_attrs(shell.chain(rest))?;
        Ok(ExecRequest {
            kind: Session::exec(spec.argv.first().map_or("", String::as_str)),
            needs: spec.umask.map(|_| Feature::ShareLocks),
            spec,
            input: value("in").map_or(Ok(InputMode::None), parse_input_mode)?,
            linger: value("linger").map_or(Ok(LINGER_DEFAULT), parse_linger)?,
        })
    }
}

/// Unlike other lines in the tree, this one may contain control characters: it is never stored or shown.
pub(super) fn parse_line(data: &[u8]) -> Result<Vec<Attr>, Refusal> {
    if data.len() > attrs::TEXT_BYTES_MAX {
        let message = format!("the command exceeds the limit of {} KiB", blixard_guest::session::SPEC_BYTES_MAX >> 10);
        return Err(Refusal::new(Code::TooLong, message));
    }
    let text = blixard_text::decode(data)?;
    let line = text.trim_end_matches(['\r', '\n']);
    if line.contains('\n') {
        return Err(Refusal::invalid(r"invalid command: write one line; within quotes, \n stands for a newline"));
    }
    attrs::parse_words_with(line, attrs::Escapes::JsonWithControls)
}

fn check_attributes(words: &[Attr]) -> Result<(), Refusal> {
    for word in words {
        let key = shown(&word.key);
        if word.value.is_none() {
            return Err(Refusal::invalid(format!("invalid word '{key}': use attributes, such as cmd='uname -a'")));
        }
        if !ATTRIBUTES.contains(&word.key.as_str()) {
            let hint = match nearest(&word.key, ATTRIBUTES) {
                Some(near) => format!("did you mean '{near}'?"),
                None => format!("the attributes are {}", ATTRIBUTES.join(", ")),
            };
            return Err(Refusal::invalid(format!("invalid attribute '{key}': {hint}")));
        }
    }
    let single: Vec<Attr> = words.iter().filter(|word| !REPEATABLE.contains(&word.key.as_str())).cloned().collect();
    attrs::check_no_duplicates(&single)
}

pub(super) fn parse_input_mode(text: &str) -> Result<InputMode, Refusal> {
    match text {
        "none" => Ok(InputMode::None),
        "open" => Ok(InputMode::Open),
        "held" => Ok(InputMode::Held),
        _ => Err(Refusal::invalid(format!("invalid in={}: use none, open or held", shown(text)))),
    }
}

pub(super) fn parse_linger(text: &str) -> Result<Duration, Refusal> {
    let linger = Duration::from_millis(duration::parse(text)?);
    if linger > LINGER_MAX {
        return Err(Refusal::invalid(format!("invalid linger={}: the limit is 1d", shown(text))));
    }
    Ok(linger)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_line_becomes_arguments() {
        let request = ExecRequest::parse(b"cmd='echo a' env=A=1 env=B=2\r\n").unwrap();
        assert_eq!(request.spec.argv, ["/bin/sh", "-c", "echo a"]);
        assert_eq!((request.spec.env.len(), request.input, request.linger), (2, InputMode::None, LINGER_DEFAULT));
        let request = ExecRequest::parse(b"arg=printf arg='\x1b' arg='' in=held linger=0s").unwrap();
        assert_eq!(request.spec.argv, ["printf", "\x1b", ""]);
        assert_eq!((request.input, request.linger), (InputMode::Held, Duration::ZERO));
    }

    #[test]
    fn errors_for_bad_lines_suggest_a_fix() {
        for (line, hint) in [
            ("uname -a", "cmd='uname -a'"),
            ("cmd=a arg=b", "not both"),
            ("cmd=a cmd=b", "twice"),
            ("cmd=a\ncmd=b", "one line"),
            ("cmd=a lingr=1s", "did you mean 'linger'"),
            ("cmd=a linger=2d", "the limit is 1d"),
            ("cmd=a in=yes", "none, open or held"),
            ("in=open", "names no program"),
        ] {
            let refusal = ExecRequest::parse(line.as_bytes()).unwrap_err();
            assert!(refusal.code == Code::Invalid && refusal.message.contains(hint), "{line}: {refusal}");
        }
    }
}
