//! The shim protocol: one line per request and one per reply. Numbers are decimal.
//!
//! A newer daemon must work with the shims of an older one, so existing messages never change meaning. A shim replies
//! `what` to a request that it does not know.

use crate::OutputStream;
use std::fmt;

/// The longest line, including its newline.
pub(super) const LINE_BYTES_MAX: usize = 80;
/// The largest chunk of input in one request: the capacity of a pipe.
pub(crate) const FEED_BYTES_MAX: usize = 64 << 10;

/// A request to a shim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShimRequest {
    /// Get the PID of the job's main process.
    Job,
    /// Get the number of input bytes that the job has accepted.
    Taken,
    /// `count` bytes follow the line, for `offset` of the job's input.
    Feed { offset: u64, count: usize },
    /// Close the input after the bytes sent so far.
    EndInput,
    /// Stop the job with this grace period.
    Cancel { grace_ms: u64 },
    /// Reply when this output is longer than `offset`.
    More { which: OutputStream, offset: u64 },
    /// Reply when the job's clock has started. If this connection closes first, stop the job.
    Hold,
    /// Start the job's clock, with this timeout (0 for none), grace period and limit per output. A timeout that
    /// is already running is not extended.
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
    /// Parses a line without its newline. `None` for an unknown request or an oversized feed.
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

/// A shim's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShimReply {
    /// The host PID of the job's main process; `None` if the job is gone.
    Job(Option<u32>),
    /// The number of input bytes accepted so far.
    Taken(u64),
    /// The input was closed after this many bytes.
    Closed(u64),
    /// The feed's offset is beyond this many accepted bytes.
    Gap(u64),
    Done,
    /// The output's current length.
    More(u64),
    /// Too many clients are waiting for output.
    Busy,
    /// The request is unknown.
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
    /// Parses a line without its newline.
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
