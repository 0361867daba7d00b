//! The verbs of `vms/ID/exec/N/ctl`.

use super::session::{HostExecSession, guest_failure};
use blixard_guest::session::WindowSize;
use blixard_text::Refusal;
use blixard_text::attrs::shown;

/// The text that a read of `ctl` returns.
pub(crate) const USAGE: &str = "\
# Write one of these verbs.
signal NAME          # signal its process group: HUP, INT, QUIT, KILL, USR1, USR2, TERM, CONT, STOP or a number
resize COLUMNSxROWS  # change the size of the terminal
eof                  # end the command's input
close                # hang up the command and remove the session
";

/// Signal numbers on Linux.
const SIGNALS: &[(&str, u8)] = &[
    ("HUP", 1),
    ("INT", 2),
    ("QUIT", 3),
    ("KILL", 9),
    ("USR1", 10),
    ("USR2", 12),
    ("TERM", 15),
    ("CONT", 18),
    ("STOP", 19),
];
/// The highest signal number below the real-time signals.
const SIGNAL_MAX: u8 = 31;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Signal(u8),
    Resize(WindowSize),
    Eof,
    Close,
}

impl Verb {
    pub(super) fn parse(data: &[u8]) -> Result<Verb, Refusal> {
        let text = blixard_text::decode(data)?;
        match text.split_whitespace().collect::<Vec<_>>().as_slice() {
            ["signal", signal] => parse_signal(signal).map(Verb::Signal),
            ["resize", size] => size.parse().map(Verb::Resize),
            ["eof"] => Ok(Verb::Eof),
            ["close"] => Ok(Verb::Close),
            _ => Err(Refusal::invalid(format!(
                "invalid verb '{}': write one of signal NAME, resize COLUMNSxROWS, eof, close",
                shown(text.trim())
            ))),
        }
    }

    pub(super) async fn apply(self, session: &HostExecSession) -> Result<(), Refusal> {
        match self {
            Verb::Signal(signal) => session.command.signal(signal).await.map_err(|error| guest_failure(&error))?,
            Verb::Resize(_) if !session.has_terminal => {
                return Err(Refusal::invalid("invalid verb 'resize': this session was started without tty="));
            }
            Verb::Resize(size) => session.command.resize(size).await.map_err(|error| guest_failure(&error))?,
            Verb::Eof => session.end_input(),
            Verb::Close => session.close(),
        }
        Ok(())
    }
}

fn parse_signal(text: &str) -> Result<u8, Refusal> {
    let name = text.strip_prefix("SIG").unwrap_or(text);
    let named = SIGNALS.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, number)| *number);
    named.or_else(|| text.parse().ok().filter(|number| (1..=SIGNAL_MAX).contains(number))).ok_or_else(|| {
        Refusal::invalid(format!("invalid signal '{}': use a name such as TERM, or 1 to {SIGNAL_MAX}", shown(text)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verbs_are_parsed() {
        for text in ["signal TERM\n", "signal SIGTERM", "signal term\r\n", "signal 15"] {
            assert_eq!(Verb::parse(text.as_bytes()), Ok(Verb::Signal(15)));
        }
        assert_eq!(Verb::parse(b"resize 100x30"), Ok(Verb::Resize(WindowSize { columns: 100, rows: 30 })));
        for text in ["", "signal", "signal 0", "signal 99", "resize 100", "eof\nclose", USAGE] {
            assert!(Verb::parse(text.as_bytes()).is_err(), "{text}");
        }
    }
}
