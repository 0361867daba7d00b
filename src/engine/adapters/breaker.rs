//! A circuit breaker (Nygard, Release It!): what has failed several times in a row is left alone for a while, and then tried out.
//!
//! ```text
//!            FAULTS_MAX faults in a row            its time has come: it is tried out
//!   closed ─────────────────────────────▶ open ◀──────────────────────────────────────┐
//!      ▲                                   │                                          │ it failed: twice the pause
//!      └───────────────────────────────────┴──────────────────────────────────────────┘
//!                        it worked; but the next fault opens it again, until an attempt has run
//! ```
//! Pure: it is told the time.

use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// So many faults in a row open it: one may be bad luck.
pub const FAULTS_MAX: u32 = 3;
/// The first pause. It doubles each time that it was in vain.
pub const BACKOFF_INITIAL: Duration = Duration::from_secs(10);
/// The longest pause: what somebody has repaired is found so soon.
pub const BACKOFF_MAX: Duration = Duration::from_secs(600);

/// One adapter's.
#[derive(Debug, Clone, Default)]
pub(super) struct Breaker {
    /// In a row.
    faults: u32,
    /// How often it was opened since an attempt has run.
    openings: u32,
    open: Option<OpenState>,
}

#[derive(Debug, Clone)]
struct OpenState {
    until: Instant,
    reason: Arc<str>,
}

impl Breaker {
    /// Why nothing is let through; None: it is closed.
    pub(super) fn open(&self) -> Option<Arc<str>> {
        self.open.as_ref().map(|open| open.reason.clone())
    }

    /// When it is to be tried out.
    pub(super) fn next_probe(&self) -> Option<Instant> {
        self.open.as_ref().map(|open| open.until)
    }

    /// An attempt has run.
    pub(super) fn record_success(&mut self) {
        // One that was let through before it opened says nothing of now.
        if self.open.is_none() {
            *self = Breaker::default();
        }
    }

    /// An attempt could not be begun, by no fault of its own.
    pub(super) fn record_fault(&mut self, reason: &str, now: Instant) {
        self.faults = self.faults.saturating_add(1);
        if self.open.is_none() && self.faults >= FAULTS_MAX {
            self.trip(reason, now);
        }
    }

    /// It was tried out.
    pub(super) fn record_probe(&mut self, outcome: Result<(), String>, now: Instant) {
        match outcome {
            Ok(()) => self.open = None,
            Err(reason) => self.trip(&reason, now),
        }
    }

    fn trip(&mut self, reason: &str, now: Instant) {
        let pause = BACKOFF_INITIAL.saturating_mul(1 << self.openings.min(16)).min(BACKOFF_MAX);
        self.openings = self.openings.saturating_add(1);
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
        /// Against the sentences of the drawing.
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
                    prop_assert_eq!(breaker.next_probe(), was_open, "it stays as it was");
                }
                prop_assert_eq!(breaker.open().is_some(), breaker.next_probe().is_some());
            }
        }
    }
}
