//! Metrics of the entries that this node submits.

use super::pending::Receipt;
use blixard_text::{Code, Refusal};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;
use std::time::Duration;

/// The upper bounds of the latency buckets: from a fast disk to the default submit timeout.
const BUCKETS_SECONDS: [f64; 15] =
    [0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Each submitter records its own outcome, so the appender and the applier do no work for these.
#[derive(Debug)]
pub struct CommitMetrics {
    /// Seconds from submission until the entry was applied, whether its commands were accepted or refused.
    pub latency: Histogram,
    /// Valid submissions that did not commit, or whose outcome is unknown.
    pub failures: Counter,
}

impl Default for CommitMetrics {
    fn default() -> CommitMetrics {
        CommitMetrics { latency: Histogram::new(BUCKETS_SECONDS), failures: Counter::default() }
    }
}

impl CommitMetrics {
    pub(crate) fn record(&self, result: &Result<Receipt, Refusal>, elapsed: Duration) {
        match result {
            Ok(Receipt { is_applied: true, .. }) => self.latency.observe(elapsed.as_secs_f64()),
            Err(Refusal { code: Code::Invalid | Code::TooLong, .. }) => {}
            Ok(Receipt { is_applied: false, .. }) | Err(_) => {
                self.failures.inc();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_that_did_not_commit_are_failures() {
        let metrics = CommitMetrics::default();
        metrics.record(&Ok(Receipt::applied(Err(Refusal::busy("refused by the state machine")))), Duration::ZERO);
        metrics.record(&Err(Refusal::invalid("no commands")), Duration::ZERO);
        assert_eq!(metrics.failures.get(), 0);
        metrics.record(&Ok(Receipt::failed(Refusal::again("never sent"))), Duration::ZERO);
        metrics.record(&Err(Refusal::timed_out("no response")), Duration::ZERO);
        assert_eq!(metrics.failures.get(), 2);
    }
}
