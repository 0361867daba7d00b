//! `purge` and `retry` of a queue with more jobs than one entry may change: the rest follows entry by entry.

use super::apply::AT_ONCE_MAX;
use crate::engine::state::apply::Work;
use crate::engine::state::{JobId, Reply, State};
use crate::text::Refusal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// So many jobs follow in one entry: others are to be applied in between.
const PORTION: usize = 2_048;

/// What is done to the jobs of a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Sweep {
    /// Those that wait are cancelled.
    Purge,
    /// Those that have failed for good begin anew.
    Retry,
}

/// How far it is, for those that are tried again: after this number, of all that have not changed since that entry.
pub(crate) type Swept = (JobId, u64);

impl State {
    fn to_sweep(&self, queue: &str, sweep: Sweep, (after, seq): Swept, most: usize) -> Vec<JobId> {
        match sweep {
            Sweep::Purge => self.jobs.queue.purged(queue).take(most).map(JobId).collect(),
            Sweep::Retry => {
                let of = |id| (Arc::from(queue), JobId(id));
                let dead = self.jobs.dead.range(of(after.0.saturating_add(1))..=of(u64::MAX)).map(|(_, id)| *id);
                let is_of_those = |id: &JobId| self.job(*id).is_some_and(|job| job.changed_seq <= seq);
                dead.filter(is_of_those).take(most).collect()
            }
        }
    }
}

impl Work<'_> {
    /// All jobs that a queue has now, as many at once as one entry may change.
    pub(super) fn sweep(&mut self, queue: &str, sweep: Sweep) -> Result<Reply, Refusal> {
        if sweep == Sweep::Purge {
            self.state.jobs.sweeps.remove(&(Arc::from(queue), Sweep::Retry));
            self.state.jobs.queue.purge(queue, self.state.now.millis());
        }
        self.sweep_some(queue, sweep, (JobId(0), self.seq), AT_ONCE_MAX)
    }

    /// Goes on with what earlier entries have begun. What is too much for this one is left for the next.
    pub(crate) fn sweep_on(&mut self) {
        let begun: Vec<_> = self.state.jobs.sweeps.iter().map(|(what, swept)| (what.clone(), *swept)).collect();
        for ((queue, sweep), swept) in begun {
            let _later = self.sweep_some(&queue, sweep, swept, PORTION);
        }
    }

    fn sweep_some(&mut self, queue: &str, sweep: Sweep, swept: Swept, most: usize) -> Result<Reply, Refusal> {
        let jobs = self.state.to_sweep(queue, sweep, swept, most);
        let (last, key) = (jobs.last().copied().unwrap_or(swept.0), (Arc::from(queue), sweep));
        let is_all = jobs.len() < most;
        let reply = match sweep {
            Sweep::Purge => self.each_of(jobs, |_, job| Ok(job.cancel())),
            Sweep::Retry => self.each_of(jobs, Work::retry_job),
        }?;
        if !is_all {
            self.state.jobs.sweeps.insert(key, (last, swept.1));
        } else if self.state.jobs.sweeps.remove(&key).is_some() {
            // Younger ones may have been passed over with those.
            self.job_room_grew();
        }
        Ok(reply)
    }
}
