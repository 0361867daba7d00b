//! When this node applied its recent changes, by its own clock.
//!
//! The state dates a change by the cluster's time, which is the median of the voters' last timestamps and so trails the
//! clocks. A replica lags as well. Until a change is applied here, this node's readers get the older contents.

use parking_lot::Mutex;
use std::collections::VecDeque;

/// They take 384 KiB.
const BATCHES_MAX: usize = 16_384;

/// The batches that have changed an object, oldest first.
#[derive(Debug, Default)]
pub(crate) struct ApplyTimes(Mutex<VecDeque<Batch>>);

#[derive(Debug)]
struct Batch {
    after_seq: u64,
    last_seq: u64,
    applied_ms: u64,
}

impl ApplyTimes {
    /// Dates the entries after `after_seq`, up to and including `last_seq`.
    pub(super) fn record(&self, after_seq: u64, last_seq: u64, applied_ms: u64) {
        let mut batches = self.0.lock();
        if batches.len() >= BATCHES_MAX {
            batches.pop_front();
        }
        batches.push_back(Batch { after_seq, last_seq, applied_ms });
    }

    /// None if the entry is older than this process, or has been forgotten.
    pub(crate) fn applied_ms(&self, seq: u64) -> Option<u64> {
        let batches = self.0.lock();
        let batch = batches.get(batches.partition_point(|batch| batch.last_seq < seq))?;
        (batch.after_seq < seq).then_some(batch.applied_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_the_time_of_its_batch_until_that_is_forgotten() {
        let times = ApplyTimes::default();
        times.record(2, 4, 100);
        times.record(5, 6, 200);
        let found = [2, 3, 4, 5, 6, 7].map(|seq| times.applied_ms(seq));
        assert_eq!(found, [None, Some(100), Some(100), None, Some(200), None]);
        for seq in 7..6 + BATCHES_MAX as u64 {
            times.record(seq - 1, seq, 300);
        }
        assert_eq!([4, 6].map(|seq| times.applied_ms(seq)), [None, Some(200)]);
    }
}
