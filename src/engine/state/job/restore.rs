//! What a restore from a backup does to jobs.

use super::table::JobCounts;
use crate::rules::Rules;
use crate::{Job, JobId, JobStopReason, Jobs, Queues};
use blixard_util::clock::HybridTime;
use std::sync::Arc;

impl Jobs {
    /// Cancels the unfinished jobs, because their outcome is unknown. Recurring jobs continue.
    pub(crate) fn restore(&mut self, queues: &mut Queues, seq: u64, now: HybridTime, rules: Rules) {
        let Jobs { all, last_id, inputs, dead, mut evicted, .. } = std::mem::take(self);
        evicted.change_all(|job| job.reset_after_restore(seq, now));
        *self = Jobs { all: all.clone(), last_id, inputs, dead, evicted, ..Jobs::default() };
        let mut cancelled: Vec<JobId> = Vec::new();
        for job in all.values() {
            let mut job = Job::clone(job);
            if !job.state.is_final() {
                cancelled.extend(job.array_parent());
            }
            queues.ready_mut().remove(job.id.0, job.queue_key(), now.millis());
            queues.ready_mut().ended(job.id.0, now.millis());
            if !job.state.is_final() || job.node.is_some() {
                let had_dependencies = job.array.is_none() && job.unmet_deps > 0;
                let event = job.reset_after_restore(now);
                // Those are cancelled too, and `retry dependents=yes` on them must find this job.
                if had_dependencies && job.state.is_final() && rules.marks_failed_dependencies() {
                    job.stop_reason = Some(JobStopReason::DependencyFailed);
                }
                job.record_change(seq, now, &event);
            }
            self.due.extend(job.due_ms().map(|ms| (ms, job.id)));
            self.scheduled.extend(job.scheduled_ms().map(|ms| (ms, job.id)));
            self.all.insert(job.id, Arc::new(job));
        }
        for array in cancelled {
            if let Some(array) = self.all.get_mut(&array) {
                Arc::make_mut(array).count_cancelled();
            }
        }
        (self.usage_by_user, self.total_usage, self.retained_inputs) = self.recompute_usage();
        (self.evictable, self.counts) = (self.find_evictable(), JobCounts::of(self));
    }
}
