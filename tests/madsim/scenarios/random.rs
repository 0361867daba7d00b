//! Random choices, all from madsim's seed.

use madsim::rand::{Rng, thread_rng};
use std::time::Duration;

pub fn below(bound: usize) -> usize {
    thread_rng().gen_range(0..bound)
}

pub fn one_in(count: usize) -> bool {
    below(count) == 0
}

pub fn millis_below(bound: usize) -> Duration {
    Duration::from_millis(below(bound) as u64)
}

/// Lets other tasks run. Usually no timer is involved, so that only the task order decides what happens first.
pub async fn pause() {
    if one_in(6) {
        tokio::time::sleep(millis_below(2)).await;
    }
    for _ in 0..below(4) {
        tokio::task::yield_now().await;
    }
}

pub async fn pauses_below(bound: usize) {
    for _ in 0..below(bound) {
        pause().await;
    }
}
