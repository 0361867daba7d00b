//! Exponential backoff. There is no jitter, so that simulations stay deterministic.

use std::time::Duration;

/// A delay that doubles after each consecutive failure, up to a maximum.
///
/// Declare the bounds as a constant, and copy it into a local variable for each retry loop.
#[derive(Clone, Debug)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    pub const fn new(initial: Duration, max: Duration) -> Backoff {
        Backoff { initial, max, failures: 0 }
    }

    /// Counts a failure and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay_after(self.failures)
    }

    /// Returns to the initial delay, typically after a success.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// The delay after `failures` consecutive failures, for callers that keep their own count. Zero is treated as one.
    pub fn delay_after(&self, failures: u32) -> Duration {
        self.initial.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_millis(500));

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = BACKOFF;
        let delays: Vec<_> = (0..5).map(|_| backoff.next_delay().as_millis()).collect();
        assert_eq!(delays, [100, 200, 400, 500, 500]);
    }

    #[test]
    fn reset_returns_to_the_initial_delay() {
        let mut backoff = BACKOFF;
        backoff.next_delay();
        backoff.next_delay();
        backoff.reset();
        assert_eq!(backoff.next_delay(), Duration::from_millis(100));
    }

    #[test]
    fn delay_after_accepts_any_count() {
        let delays = [0, 1, 2, 3, 33, u32::MAX].map(|failures| BACKOFF.delay_after(failures).as_millis());
        assert_eq!(delays, [100, 100, 200, 400, 500, 500]);
    }
}
