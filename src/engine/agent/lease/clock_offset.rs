//! Clock offset: how far this host's wall clock is from the leader's. It is only shown to operators; no decision
//! depends on it.

use blixard_engine::Engine;
use blixard_engine_host::fence_deadline::LeaseTerm;
use blixard_util::clock::{DRIFT_MAX_MS, system_millis};
use std::fmt;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClockOffset {
    /// How far this host's clock is ahead. Negative if it is behind.
    ahead_ms: i64,
    /// The measurement's uncertainty: half the round trip, plus the rounding of both clocks.
    error_ms: u64,
}

impl ClockOffset {
    /// The leader's clock read `leader_ms` at some point during the round trip, and ours read `own_ms` at its end.
    fn from_round_trip(leader_ms: u64, own_ms: u64, round_trip: Duration) -> ClockOffset {
        let half_ms = u64::try_from(round_trip.as_millis() / 2).unwrap_or(u64::MAX);
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let ahead_ms = signed(own_ms.saturating_sub(half_ms)).saturating_sub(signed(leader_ms));
        ClockOffset { ahead_ms, error_ms: half_ms.saturating_add(2) }
    }

    pub(crate) fn ahead_ms(self) -> i64 {
        self.ahead_ms
    }

    /// A warning, if the offset exceeds the tolerated drift.
    pub(crate) fn warning(self) -> Option<String> {
        let (offset_ms, limit_ms) = (self.ahead_ms.unsigned_abs(), self.error_ms.saturating_add(DRIFT_MAX_MS));
        let direction = if self.ahead_ms > 0 { "ahead of" } else { "behind" };
        (offset_ms > limit_ms).then(|| {
            let amount = seconds(offset_ms);
            format!(
                "this host's clock is {direction} the leader's by {amount}: check which one is wrong, and correct it"
            )
        })
    }
}

impl fmt::Display for ClockOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sign = if self.ahead_ms < 0 { '-' } else { '+' };
        write!(f, "{sign}{} within {}", seconds(self.ahead_ms.unsigned_abs()), seconds(self.error_ms))
    }
}

fn seconds(ms: u64) -> String {
    format!("{}.{:03}s", ms / 1_000, ms % 1_000)
}

/// Measures the offset after each renewal of this node's lease and publishes it to `latest`, until `stop`.
pub(crate) async fn measure(
    engine: Engine,
    mut renewals: watch::Receiver<LeaseTerm>,
    latest: watch::Sender<Option<ClockOffset>>,
    stop: CancellationToken,
) -> Result<(), String> {
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            renewed = renewals.changed() => renewed.map_err(|_| "the lease holder is gone".to_owned())?,
        }
        let started = Instant::now();
        let leader = tokio::select! {
            () = stop.cancelled() => return Ok(()),
            leader = engine.leader_clock() => leader,
        };
        let round_trip = started.elapsed();
        latest.send_replace(match (leader, system_millis()) {
            (Ok(Some(leader_ms)), Ok(own_ms)) => Some(ClockOffset::from_round_trip(leader_ms, own_ms, round_trip)),
            // This node is the leader, or a clock could not be read.
            _ => None,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_the_round_trip_is_subtracted() {
        let offset = ClockOffset::from_round_trip(1_000_000, 4_600_020, Duration::from_millis(40));
        assert_eq!(offset, ClockOffset { ahead_ms: 3_600_000, error_ms: 22 });
        assert_eq!(offset.to_string(), "+3600.000s within 0.022s");
        assert!(offset.warning().unwrap().contains("ahead of the leader's by 3600.000s"));
        let offset = ClockOffset::from_round_trip(1_000_300, 1_000_001, Duration::from_millis(3));
        assert_eq!(offset.to_string(), "-0.300s within 0.003s");
        assert_eq!(offset.warning(), None);
        assert!(
            ClockOffset::from_round_trip(10_000, 1, Duration::ZERO)
                .warning()
                .unwrap()
                .contains("is behind the leader's")
        );
    }
}
