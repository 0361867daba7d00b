//! A liveness probe: detects a node that has stopped answering without closing the connection, as after a power cut.

use super::{NOTAG, Request};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior, interval};

/// A read may block for ever, so a node that owes replies and is silent for this long is sent a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The number of silent intervals after which the node counts as lost.
const SILENT_INTERVALS_MAX: u32 = 4;
/// A flush of no request is answered at once and changes nothing.
pub(crate) const PROBE: Request<'static> = Request::Flush { oldtag: NOTAG };
/// Clients allocate low tags first.
pub(crate) const PROBE_TAG: u16 = NOTAG - 1;
pub(crate) const LOSS_REASON: &str = "it has stopped answering";

/// What to do after an interval.
pub(crate) enum Verdict {
    Wait,
    Probe,
    Lost,
}

pub(crate) struct Watchdog {
    ticks: Interval,
    /// Counted instead of timed, so that a client that was suspended does not blame its node.
    silent_intervals: u32,
    /// A probe is unanswered.
    pub(crate) is_probing: bool,
}

impl Watchdog {
    pub(crate) fn new() -> Watchdog {
        let mut ticks = interval(PROBE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Watchdog { ticks, silent_intervals: 0, is_probing: false }
    }

    /// The node has sent something, or owes nothing.
    pub(crate) fn reset(&mut self) {
        self.silent_intervals = 0;
    }

    /// Waits for the end of an interval.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Verdict> {
        ready!(self.ticks.poll_tick(context));
        self.silent_intervals += 1;
        if self.silent_intervals > SILENT_INTERVALS_MAX {
            return Poll::Ready(Verdict::Lost);
        }
        // The first tick may come at any time after the last reply.
        let needs_probe = self.silent_intervals > 1 && !self.is_probing;
        Poll::Ready(if needs_probe { Verdict::Probe } else { Verdict::Wait })
    }
}
