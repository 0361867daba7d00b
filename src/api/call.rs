//! The reply of a `call` file: `key value` lines, of which the last is the outcome.

use blixard_text::{Code, Refusal, attrs, one_line};
use std::fmt;

/// The attributes of a VM after which its writer is told all of its `warning`, and not only what is new.
pub const WARNED_ATTRIBUTES: &[&str] = &[
    "image",
    "mount",
    "after",
    "anti-affinity",
    "node",
    "arch",
    "labels",
    "publish",
    "users",
    "http",
    "public",
    "host",
    "cors",
    "idle",
    "hostdev",
    "ha",
    "max-loss",
];

/// The warning for whoever gives a VM `ha=restore`. Its status does not repeat it, so that a warning there is read.
pub const RESTORE_COSTS: &str = "with ha=restore, the loss of its node leaves the writes since the last backup behind, \
                                 and the loss of the quorum kills the VM";

/// With the value `call`, it makes a kind's `new` reply as `call` does.
pub const REPLY_ATTRIBUTE: &str = "reply";

/// With the value `yes`, a write to `call` or `new` changes nothing, and replies with its refusal or its warnings.
pub const PREVIEW_ATTRIBUTE: &str = "preview";

/// Whether a write to `new` has `reply=call`, or `preview=yes`, which implies it.
pub fn asks_for_call_reply(text: &[u8]) -> bool {
    has_attribute(text, REPLY_ATTRIBUTE, "call") || asks_for_preview(text)
}

pub fn asks_for_preview(text: &[u8]) -> bool {
    has_attribute(text, PREVIEW_ATTRIBUTE, "yes")
}

fn has_attribute(text: &[u8], key: &str, value: &str) -> bool {
    let lossy = blixard_text::decode(text).unwrap_or_else(|_| String::from_utf8_lossy(text));
    // Most writes need not be parsed twice.
    if !lossy.contains(key) {
        return false;
    }
    let Ok(lines) = attrs::parse_lines(text) else {
        // The writer of a malformed line wants its reason too.
        return lossy.split_whitespace().any(|word| word.replace(['"', '\''], "") == format!("{key}={value}"));
    };
    let mut words = lines.iter().flat_map(|line| &line.attrs);
    words.any(|word| word.key == key && word.value.as_deref() == Some(value))
}

/// One line of the reply, without its newline.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Line {
    /// The path of a new object, such as `vms/7` or `vms/3/snapshots/nightly`.
    Created(String),
    /// The number of an operation in `/operations`.
    Operation(u64),
    Warning(String),
    /// What a previewed write would take away. The real write gives the same text as a warning.
    Loss(String),
    Outcome(Outcome),
    /// An earlier write to the same open file has failed, and its reply was not read.
    Refused {
        code: Code,
        message: String,
    },
}

/// What has become of one write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// Its work has taken effect, or there was nothing to do.
    Done,
    /// It was refused, or its work has failed.
    Failed { code: Code, message: String },
    /// Its work may have taken effect, or may still do so.
    Unknown { message: String },
}

impl Line {
    /// None for a key of a later release.
    pub fn parse(text: &str) -> Option<Line> {
        let (key, value) = text.split_once(' ').unwrap_or((text, ""));
        match key {
            "created" => Some(Line::Created(value.to_owned())),
            "operation" => value.parse().ok().map(Line::Operation),
            "warning" => Some(Line::Warning(value.to_owned())),
            "loss" => Some(Line::Loss(value.to_owned())),
            "done" => Some(Line::Outcome(Outcome::Done)),
            "failed" => {
                let (code, message) = parse_error(value);
                Some(Line::Outcome(Outcome::Failed { code, message }))
            }
            "refused" => {
                let (code, message) = parse_error(value);
                Some(Line::Refused { code, message })
            }
            "unknown" => Some(Line::Outcome(Outcome::Unknown { message: value.to_owned() })),
            _ => None,
        }
    }
}

fn parse_error(text: &str) -> (Code, String) {
    let (name, message) = text.split_once(' ').unwrap_or((text, ""));
    (Code::from_errno_name(name).unwrap_or(Code::Fault), message.to_owned())
}

impl From<Refusal> for Outcome {
    fn from(Refusal { code, message, .. }: Refusal) -> Outcome {
        if code == Code::TimedOut { Outcome::Unknown { message } } else { Outcome::Failed { code, message } }
    }
}

impl Outcome {
    /// None if the reply does not have it yet.
    pub fn of_reply(reply: &str) -> Option<Outcome> {
        match Line::parse(reply.lines().last()?)? {
            Line::Outcome(outcome) => Some(outcome),
            _ => None,
        }
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Line::Created(path) => write!(f, "created {path}"),
            Line::Operation(id) => write!(f, "operation {id}"),
            Line::Warning(message) => write!(f, "warning {}", one_line(message)),
            Line::Loss(message) => write!(f, "loss {}", one_line(message)),
            Line::Refused { code, message } => write!(f, "refused {} {}", code.errno_name(), one_line(message)),
            Line::Outcome(Outcome::Done) => f.write_str("done"),
            Line::Outcome(Outcome::Failed { code, message }) => {
                write!(f, "failed {} {}", code.errno_name(), one_line(message))
            }
            Line::Outcome(Outcome::Unknown { message }) => write!(f, "unknown {}", one_line(message)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_round_trip() {
        for text in [
            "created vms/7",
            "operation 3",
            "warning a b",
            "loss a b",
            "done",
            "failed EBUSY a b",
            "unknown a b",
            "refused EINVAL a",
        ] {
            assert_eq!(Line::parse(text).unwrap().to_string(), text);
        }
        assert_eq!(Line::parse("progress 5"), None);
    }

    #[test]
    fn a_guests_message_cannot_forge_an_outcome() {
        let failure = Line::Outcome(Outcome::Failed { code: Code::Fault, message: "no\ndone".to_owned() });
        assert!(matches!(Outcome::of_reply(&failure.to_string()), Some(Outcome::Failed { .. })));
    }
}
