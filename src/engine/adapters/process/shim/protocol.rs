//! What is said on a shim's socket: a line asks, and a line answers. Numbers are decimal.
//!
//! A later daemon talks with the shims of an earlier one: what is here keeps its meaning, and what a shim does not know it answers with
//! `what`.

use crate::engine::adapters::OutputStream;
use std::fmt;

/// The longest line, in bytes, with its end.
pub(super) const LINE_BYTES_MAX: usize = 80;
/// The most that is fed at once, in bytes: what a pipe holds.
pub(crate) const FEED_BYTES_MAX: usize = 64 << 10;

/// What a shim is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShimRequest {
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
    More { which: OutputStream, offset: u64 },
    /// Say when its time has begun. If this connection ends before that, nobody wants the job any more.
    Hold,
    /// Its time begins now. It may run so long, 0 for as long as it likes, has so long when it is told to end, and so much of each output is
    /// kept.
    Begin { timeout_ms: u64, grace_ms: u64, output_bytes_max: u64 },
}

impl fmt::Display for ShimRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShimRequest::Job => f.write_str("job"),
            ShimRequest::Taken => f.write_str("taken"),
            ShimRequest::Feed { offset, count } => write!(f, "feed {offset} {count}"),
            ShimRequest::EndInput => f.write_str("end"),
            ShimRequest::Cancel { grace_ms } => write!(f, "cancel {grace_ms}"),
            ShimRequest::More { which, offset } => write!(f, "more {} {offset}", which.name()),
            ShimRequest::Hold => f.write_str("hold"),
            ShimRequest::Begin { timeout_ms, grace_ms, output_bytes_max } => {
                write!(f, "begin {timeout_ms} {grace_ms} {output_bytes_max}")
            }
        }
    }
}

impl ShimRequest {
    /// From the line, without its end. None: it is not known here, or too much is fed at once.
    pub(crate) fn parse(line: &str) -> Option<ShimRequest> {
        let words: Vec<&str> = line.split(' ').collect();
        match *words.as_slice() {
            ["job"] => Some(ShimRequest::Job),
            ["taken"] => Some(ShimRequest::Taken),
            ["feed", offset, count] => {
                let count = count.parse().ok().filter(|count| *count <= FEED_BYTES_MAX)?;
                Some(ShimRequest::Feed { offset: offset.parse().ok()?, count })
            }
            ["end"] => Some(ShimRequest::EndInput),
            ["cancel", grace_ms] => Some(ShimRequest::Cancel { grace_ms: grace_ms.parse().ok()? }),
            ["more", which, offset] => {
                let which = [OutputStream::Out, OutputStream::Err].into_iter().find(|w| w.name() == which)?;
                Some(ShimRequest::More { which, offset: offset.parse().ok()? })
            }
            ["hold"] => Some(ShimRequest::Hold),
            ["begin", timeout_ms, grace_ms, output_bytes_max] => Some(ShimRequest::Begin {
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
pub(crate) enum ShimReply {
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
    Unknown,
}

impl fmt::Display for ShimReply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ShimReply::Job(pid) => write!(f, "job {}", pid.unwrap_or(0)),
            ShimReply::Taken(bytes) => write!(f, "taken {bytes}"),
            ShimReply::Closed(bytes) => write!(f, "closed {bytes}"),
            ShimReply::Gap(bytes) => write!(f, "gap {bytes}"),
            ShimReply::Done => f.write_str("done"),
            ShimReply::More(bytes) => write!(f, "more {bytes}"),
            ShimReply::Busy => f.write_str("busy"),
            ShimReply::Unknown => f.write_str("what"),
        }
    }
}

impl ShimReply {
    /// From the line, without its end.
    pub(crate) fn parse(line: &str) -> Option<ShimReply> {
        let (word, number) = line.split_once(' ').unwrap_or((line, ""));
        let bytes = number.parse::<u64>();
        match (word, bytes) {
            ("job", Ok(pid)) => Some(ShimReply::Job(u32::try_from(pid).ok().filter(|pid| *pid != 0))),
            ("taken", Ok(bytes)) => Some(ShimReply::Taken(bytes)),
            ("closed", Ok(bytes)) => Some(ShimReply::Closed(bytes)),
            ("gap", Ok(bytes)) => Some(ShimReply::Gap(bytes)),
            ("more", Ok(bytes)) => Some(ShimReply::More(bytes)),
            ("done", Err(_)) if number.is_empty() => Some(ShimReply::Done),
            ("busy", Err(_)) if number.is_empty() => Some(ShimReply::Busy),
            ("what", Err(_)) if number.is_empty() => Some(ShimReply::Unknown),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn which() -> impl Strategy<Value = OutputStream> {
        prop_oneof![Just(OutputStream::Out), Just(OutputStream::Err)]
    }

    proptest! {
        #[test]
        fn requests_round_trip(offset: u64, count in 0..=FEED_BYTES_MAX, grace_ms: u64, which in which()) {
            let all = [
                ShimRequest::Job,
                ShimRequest::Taken,
                ShimRequest::Feed { offset, count },
                ShimRequest::EndInput,
                ShimRequest::Cancel { grace_ms },
                ShimRequest::More { which, offset },
            ];
            for request in all {
                let line = request.to_string();
                prop_assert!(line.len() < LINE_BYTES_MAX);
                prop_assert_eq!(ShimRequest::parse(&line), Some(request));
            }
        }

        #[test]
        fn replies_round_trip(bytes: u64, pid in 1..=u32::MAX) {
            let all = [
                ShimReply::Job(Some(pid)),
                ShimReply::Job(None),
                ShimReply::Taken(bytes),
                ShimReply::Closed(bytes),
                ShimReply::Gap(bytes),
                ShimReply::Done,
                ShimReply::More(bytes),
                ShimReply::Busy,
                ShimReply::Unknown,
            ];
            for reply in all {
                let line = reply.to_string();
                prop_assert!(line.len() < LINE_BYTES_MAX);
                prop_assert_eq!(ShimReply::parse(&line), Some(reply));
            }
        }
    }

    #[test]
    fn malformed_lines_are_rejected() {
        let too_much = format!("feed 0 {}", FEED_BYTES_MAX + 1);
        for line in
            ["", "jobs", "feed 1", "feed -1 2", &too_much, "cancel", "cancel x", "more in 0", "more out", "end 1"]
        {
            assert_eq!(ShimRequest::parse(line), None, "{line}");
        }
        for line in ["", "taken", "taken x", "done 1", "more", "what 3"] {
            assert_eq!(ShimReply::parse(line), None, "{line}");
        }
    }
}
