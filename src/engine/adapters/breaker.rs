//! A circuit breaker (Nygard, "Release It!"). An adapter that fails repeatedly is disabled for a while and then probed.
//!
//! ```text
//!            FAULTS_MAX consecutive faults
//!   closed ─────────────────────────────────▶ open ◀──────────────────────────┐
//!      ▲                                       │ the backoff ends: probe      │
//!      └───────────────────────────────────────┴──────────────────────────────┘
//!                the probe succeeds              it fails: double the backoff
//! ```
//!
//! After a successful probe, a single fault reopens the breaker, until an attempt has run. The breaker is pure: the
//! caller passes the time.

use blixard_util::backoff::Backoff;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of consecutive faults that open the breaker. A single one may be chance.
pub const FAULTS_MAX: u32 = 3;
/// The first backoff. It doubles each time the breaker reopens.
pub const BACKOFF_INITIAL: Duration = Duration::from_secs(10);
/// The longest backoff, which bounds the time to notice a repair.
pub const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// The circuit breaker of one adapter.
#[derive(Debug, Clone, Default)]
pub struct Breaker {
    /// Consecutive faults.
    faults: u32,
    /// How often it has opened since an attempt last ran.
    openings: u32,
    open: Option<OpenState>,
}

#[derive(Debug, Clone)]
struct OpenState {
    until: Instant,
    reason: Arc<str>,
}

impl Breaker {
    /// The reason that the breaker is open; `None` if it is closed.
    pub fn open(&self) -> Option<Arc<str>> {
        self.open.as_ref().map(|open| open.reason.clone())
    }

    /// The time of the next probe.
    pub fn next_probe(&self) -> Option<Instant> {
        self.open.as_ref().map(|open| open.until)
    }

    /// Records that an attempt ran.
    pub(crate) fn record_success(&mut self) {
        // An attempt admitted before the breaker opened is no evidence of recovery.
        if self.open.is_none() {
            *self = Breaker::default();
        }
    }

    /// Records that an attempt failed to start because of the host.
    pub fn record_fault(&mut self, reason: &str, now: Instant) {
        self.faults = self.faults.saturating_add(1);
        if self.open.is_none() && self.faults >= FAULTS_MAX {
            self.trip(reason, now);
        }
    }

    /// Records the result of a probe.
    pub fn record_probe(&mut self, outcome: Result<(), String>, now: Instant) {
        match outcome {
            Ok(()) => self.open = None,
            Err(reason) => self.trip(&reason, now),
        }
    }

    fn trip(&mut self, reason: &str, now: Instant) {
        self.openings = self.openings.saturating_add(1);
        let pause = Backoff::new(BACKOFF_INITIAL, BACKOFF_MAX).delay_after(self.openings);
        self.faults = FAULTS_MAX;
        self.open = Some(OpenState { until: now + pause, reason: reason.into() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[derive(Debug, Clone)]
    enum Step {
        Worked,
        Failed,
        Tried(bool),
    }

    proptest! {
        /// Checks the transitions of the diagram in the module documentation.
        #[test]
        fn consecutive_faults_open_the_breaker_with_growing_backoff(
            steps in proptest::collection::vec(
                prop_oneof![Just(Step::Worked), Just(Step::Failed), any::<bool>().prop_map(Step::Tried)], 0..60),
        ) {
            let (mut breaker, mut now) = (Breaker::default(), Instant::now());
            let (mut in_a_row, mut pause) = (0, BACKOFF_INITIAL);
            for step in steps {
                let was_open = breaker.next_probe();
                match step {
                    Step::Worked => breaker.record_success(),
                    Step::Failed => breaker.record_fault("it broke", now),
                    Step::Tried(works) => {
                        let Some(due) = was_open else { continue };
                        now = due;
                        breaker.record_probe(if works { Ok(()) } else { Err("still".to_owned()) }, now);
                    }
                }
                match (was_open, &step) {
                    (None, Step::Worked) => (in_a_row, pause) = (0, BACKOFF_INITIAL),
                    (None, Step::Failed) => in_a_row += 1,
                    (Some(_), Step::Tried(true)) => in_a_row = FAULTS_MAX - 1,
                    _ => {}
                }
                let is_new = match step {
                    Step::Failed => was_open.is_none() && in_a_row >= FAULTS_MAX,
                    Step::Tried(works) => !works,
                    Step::Worked => false,
                };
                if is_new {
                    prop_assert_eq!(breaker.next_probe(), Some(now + pause));
                    pause = (pause * 2).min(BACKOFF_MAX);
                } else if !matches!(step, Step::Tried(true)) {
                    prop_assert_eq!(breaker.next_probe(), was_open, "the next probe is unchanged");
                }
                prop_assert_eq!(breaker.open().is_some(), breaker.next_probe().is_some());
            }
        }
    }
}
