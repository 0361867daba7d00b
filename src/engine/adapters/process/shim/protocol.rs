//! What is said on a shim's socket: a line asks, and a line answers. Numbers are decimal.
//!
//! A later daemon talks with the shims of an earlier one: what is here keeps its meaning, and what a shim does not know it answers with
//! `what`.

use crate::engine::adapters::Which;
use std::fmt;

/// The longest line, in bytes, with its end.
pub(super) const LINE_BYTES_MAX: usize = 80;
/// The most that is fed at once, in bytes: what a pipe holds.
pub(crate) const FEED_BYTES_MAX: usize = 64 << 10;

/// What a shim is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    /// Which process is the job's first?
    Job,
    /// How much of its input has the job taken?
    Taken,
    /// So many bytes follow the line; they belong there in the job's input.
    Feed { offset: u64, count: usize },
    /// The input ends with what was fed.
    EndInput,
    /// End it, and give it so long.
    Cancel { grace_ms: u64 },
    /// Say when this output is longer than that.
    More { which: Which, offset: u64 },
    /// Say when its time has begun. If this connection ends before that, nobody wants the job any more.
    Hold,
    /// Its time begins now. It may run so long, 0 for as long as it likes, has so long when it is told to end, and so much of each output is
    /// kept.
    Begin { timeout_ms: u64, grace_ms: u64, output_bytes_max: u64 },
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::Job => f.write_str("job"),
            Request::Taken => f.write_str("taken"),
            Request::Feed { offset, count } => write!(f, "feed {offset} {count}"),
            Request::EndInput => f.write_str("end"),
            Request::Cancel { grace_ms } => write!(f, "cancel {grace_ms}"),
            Request::More { which, offset } => write!(f, "more {} {offset}", which.name()),
            Request::Hold => f.write_str("hold"),
            Request::Begin { timeout_ms, grace_ms, output_bytes_max } => {
                write!(f, "begin {timeout_ms} {grace_ms} {output_bytes_max}")
            }
        }
    }
}

impl Request {
    /// From the line, without its end. None: it is not known here, or too much is fed at once.
    pub(crate) fn parse(line: &str) -> Option<Request> {
        let words: Vec<&str> = line.split(' ').collect();
        match *words.as_slice() {
            ["job"] => Some(Request::Job),
            ["taken"] => Some(Request::Taken),
            ["feed", offset, count] => {
                let count = count.parse().ok().filter(|count| *count <= FEED_BYTES_MAX)?;
                Some(Request::Feed { offset: offset.parse().ok()?, count })
            }
            ["end"] => Some(Request::EndInput),
            ["cancel", grace_ms] => Some(Request::Cancel { grace_ms: grace_ms.parse().ok()? }),
            ["more", which, offset] => {
                let which = [Which::Out, Which::Err].into_iter().find(|w| w.name() == which)?;
                Some(Request::More { which, offset: offset.parse().ok()? })
            }
            ["hold"] => Some(Request::Hold),
            ["begin", timeout_ms, grace_ms, output_bytes_max] => Some(Request::Begin {
                timeout_ms: timeout_ms.parse().ok()?,
                grace_ms: grace_ms.parse().ok()?,
                output_bytes_max: output_bytes_max.parse().ok()?,
            }),
            _ => None,
        }
    }
}

/// What it answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The job's first process, as the host counts; none: there is no job any more.
    Job(Option<u32>),
    /// The job has taken so much of its input.
    Taken(u64),
    /// It has taken so much, and takes no more.
    Closed(u64),
    /// It has taken so much, and what was fed begins after that.
    Gap(u64),
    /// It is done.
    Done,
    /// The output is so long now.
    More(u64),
    /// Too many wait for more already.
    Busy,
    /// What was asked is not known here.
    What,
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Job(pid) => write!(f, "job {}", pid.unwrap_or(0)),
            Reply::Taken(bytes) => write!(f, "taken {bytes}"),
            Reply::Closed(bytes) => write!(f, "closed {bytes}"),
            Reply::Gap(bytes) => write!(f, "gap {bytes}"),
            Reply::Done => f.write_str("done"),
            Reply::More(bytes) => write!(f, "more {bytes}"),
            Reply::Busy => f.write_str("busy"),
            Reply::What => f.write_str("what"),
        }
    }
}

impl Reply {
    /// From the line, without its end.
    pub(crate) fn parse(line: &str) -> Option<Reply> {
        let (word, number) = line.split_once(' ').unwrap_or((line, ""));
        let bytes = number.parse::<u64>();
        match (word, bytes) {
            ("job", Ok(pid)) => Some(Reply::Job(u32::try_from(pid).ok().filter(|pid| *pid != 0))),
            ("taken", Ok(bytes)) => Some(Reply::Taken(bytes)),
            ("closed", Ok(bytes)) => Some(Reply::Closed(bytes)),
            ("gap", Ok(bytes)) => Some(Reply::Gap(bytes)),
            ("more", Ok(bytes)) => Some(Reply::More(bytes)),
            ("done", Err(_)) if number.is_empty() => Some(Reply::Done),
            ("busy", Err(_)) if number.is_empty() => Some(Reply::Busy),
            ("what", Err(_)) if number.is_empty() => Some(Reply::What),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn which() -> impl Strategy<Value = Which> {
        prop_oneof![Just(Which::Out), Just(Which::Err)]
    }

    proptest! {
        #[test]
        fn what_is_asked_is_understood(offset: u64, count in 0..=FEED_BYTES_MAX, grace_ms: u64, which in which()) {
            let all = [
                Request::Job,
                Request::Taken,
                Request::Feed { offset, count },
                Request::EndInput,
                Request::Cancel { grace_ms },
                Request::More { which, offset },
            ];
            for request in all {
                let line = request.to_string();
                prop_assert!(line.len() < LINE_BYTES_MAX);
                prop_assert_eq!(Request::parse(&line), Some(request));
            }
        }

        #[test]
        fn what_is_answered_is_understood(bytes: u64, pid in 1..=u32::MAX) {
            let all = [
                Reply::Job(Some(pid)),
                Reply::Job(None),
                Reply::Taken(bytes),
                Reply::Closed(bytes),
                Reply::Gap(bytes),
                Reply::Done,
                Reply::More(bytes),
                Reply::Busy,
                Reply::What,
            ];
            for reply in all {
                let line = reply.to_string();
                prop_assert!(line.len() < LINE_BYTES_MAX);
                prop_assert_eq!(Reply::parse(&line), Some(reply));
            }
        }
    }

    #[test]
    fn nothing_else_is() {
        let too_much = format!("feed 0 {}", FEED_BYTES_MAX + 1);
        for line in
            ["", "jobs", "feed 1", "feed -1 2", &too_much, "cancel", "cancel x", "more in 0", "more out", "end 1"]
        {
            assert_eq!(Request::parse(line), None, "{line}");
        }
        for line in ["", "taken", "taken x", "done 1", "more", "what 3"] {
            assert_eq!(Reply::parse(line), None, "{line}");
        }
    }
}
