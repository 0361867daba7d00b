//! What each user's jobs have of the room that those of all users share, which is the memory of every node.
//!
//! The rule is that of the buffers in a switch (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998,
//! with alpha = 1): nobody has more than what is left. So one user alone has half, two have a third each, and whoever comes later finds some.

use super::Job;
use super::apply::Jobs;
use super::input::JobInput;
use crate::engine::state::apply::Transaction;
use crate::engine::state::{JobId, JobSpec};
use crate::text::Refusal;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most jobs of a cluster, those whose result is kept among them.
pub const JOBS_MAX: u64 = 2_000_000;
/// The most that the commands and variables of all jobs have together, in bytes. Those of an array share theirs in memory, but not in a
/// snapshot.
pub const SPEC_BYTES_MAX: u64 = 256 << 20;
/// The most that all jobs together can be given to read, in bytes, what is kept of those that have ended among it.
pub const INPUTS_BYTES_MAX: u64 = 256 << 20;

/// What the jobs of one user have, or those of all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobQuotaUsage {
    pub(crate) jobs: u64,
    /// See [`JobSpec::quota_bytes`].
    #[serde(rename = "said_bytes")]
    pub(super) spec_bytes: u64,
    /// What those read that have not ended.
    pub(super) input_bytes: u64,
}

/// What is kept of jobs that have ended, in case that they are tried again. It takes nothing of anybody's share, and goes when there is need for room.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetainedInputs {
    jobs: OrdSet<JobId>,
    bytes: u64,
}

impl JobQuotaUsage {
    /// Of one job that says this, so often.
    pub(crate) fn of(spec: &JobSpec, count: u64) -> JobQuotaUsage {
        JobQuotaUsage { jobs: count, spec_bytes: spec.quota_bytes().saturating_mul(count), input_bytes: 0 }
    }

    /// Of so many bytes to read.
    pub(crate) fn input(bytes: u64) -> JobQuotaUsage {
        JobQuotaUsage { input_bytes: bytes, ..JobQuotaUsage::default() }
    }

    pub(crate) fn plus(self, added: JobQuotaUsage) -> JobQuotaUsage {
        JobQuotaUsage {
            jobs: self.jobs.saturating_add(added.jobs),
            spec_bytes: self.spec_bytes.saturating_add(added.spec_bytes),
            input_bytes: self.input_bytes.saturating_add(added.input_bytes),
        }
    }

    fn minus(self, removed: JobQuotaUsage) -> JobQuotaUsage {
        JobQuotaUsage {
            jobs: self.jobs.saturating_sub(removed.jobs),
            spec_bytes: self.spec_bytes.saturating_sub(removed.spec_bytes),
            input_bytes: self.input_bytes.saturating_sub(removed.input_bytes),
        }
    }
}

/// Would a user have more than is left, if he had `own` of what all have together?
fn exceeds_quota(own: u64, all: u64, limit: u64) -> bool {
    own.saturating_add(all) > limit
}

/// `resource`: of what he would have `own`.
fn quota_error(resource: &str, (own, all, limit): (u64, u64, u64), print: fn(u64) -> String, advice: &str) -> Refusal {
    let allowed = limit.saturating_sub(all.saturating_sub(own)) / 2;
    let (own, allowed) = (print(own), print(allowed));
    Refusal::no_space(format!(
        "no capacity: the jobs of one user may have {allowed} {resource} beside those of others, and would have {own}: {advice}"
    ))
}

impl Jobs {
    /// What the jobs of this user have.
    fn usage_of(&self, owner: &str) -> JobQuotaUsage {
        self.usage_by_user.get(owner).copied().unwrap_or_default()
    }

    /// Decoding gives each job a copy of its owner's name: one for all of them is enough.
    pub(crate) fn intern_owner_names(&mut self) {
        let ids: Vec<JobId> = self.all.keys().copied().collect();
        for id in ids {
            if let Some(job) = self.all.get_mut(&id)
                && let Some((name, _)) = self.usage_by_user.get_key_value(&job.owner)
            {
                Arc::make_mut(job).owner = name.clone();
            }
        }
    }

    fn change_usage(&mut self, owner: &Arc<str>, change: impl Fn(JobQuotaUsage) -> JobQuotaUsage) {
        self.total_usage = change(self.total_usage);
        let own = change(self.usage_of(owner));
        if own == JobQuotaUsage::default() {
            self.usage_by_user.remove(owner);
        } else if let Some(usage) = self.usage_by_user.get_mut(owner) {
            // `insert` would replace the key too, which is the copy of the name that the user's jobs share.
            *usage = own;
        } else {
            self.usage_by_user.insert(owner.clone(), own);
        }
    }

    /// A job of this user has so much more.
    pub(super) fn charge_quota(&mut self, owner: &Arc<str>, added: JobQuotaUsage) {
        self.change_usage(owner, |usage| usage.plus(added));
    }

    /// A job of this user has so much less.
    pub(super) fn release_quota(&mut self, owner: &Arc<str>, removed: JobQuotaUsage) {
        self.change_usage(owner, |usage| usage.minus(removed));
    }

    /// What a job reads is needed no more, but kept; or it is needed again.
    pub(super) fn update_input_retention(&mut self, job: &Job) {
        let Some(bytes) = self.inputs.get(&job.id).map(JobInput::len).filter(|bytes| *bytes > 0) else { return };
        if job.state.is_final() {
            self.retained_inputs.jobs.insert(job.id);
            self.retained_inputs.bytes = self.retained_inputs.bytes.saturating_add(bytes);
            self.release_quota(&job.owner, JobQuotaUsage::input(bytes));
        } else if self.retained_inputs.jobs.remove(&job.id).is_some() {
            self.retained_inputs.bytes = self.retained_inputs.bytes.saturating_sub(bytes);
            self.charge_quota(&job.owner, JobQuotaUsage::input(bytes));
        }
    }

    /// What a job reads is gone.
    pub(super) fn remove_input(&mut self, id: JobId) {
        let (Some(input), Some(job)) = (self.inputs.remove(&id), self.all.get(&id).cloned()) else { return };
        if self.retained_inputs.jobs.remove(&id).is_some() {
            self.retained_inputs.bytes = self.retained_inputs.bytes.saturating_sub(input.len());
        } else {
            self.release_quota(&job.owner, JobQuotaUsage::input(input.len()));
        }
    }

    /// Each user's share, that of all, and what is kept, as the jobs have them.
    pub(crate) fn recompute_usage(&self) -> (OrdMap<Arc<str>, JobQuotaUsage>, JobQuotaUsage, RetainedInputs) {
        let (mut per_user, mut all, mut retained) =
            (BTreeMap::<&Arc<str>, JobQuotaUsage>::new(), JobQuotaUsage::default(), RetainedInputs::default());
        for job in self.all.values() {
            let input = self.inputs.get(&job.id).map_or(0, JobInput::len);
            let is_retained = job.state.is_final() && input > 0;
            if is_retained {
                retained.jobs.insert(job.id);
                retained.bytes += input;
            }
            let job_usage =
                JobQuotaUsage::of(&job.spec, 1).plus(JobQuotaUsage::input(if is_retained { 0 } else { input }));
            let usage = per_user.entry(&job.owner).or_default();
            (*usage, all) = (usage.plus(job_usage), all.plus(job_usage));
        }
        (per_user.into_iter().map(|(owner, usage)| (owner.clone(), usage)).collect(), all, retained)
    }
}

impl Transaction<'_> {
    /// Is there room for what this user's next job says, as often as it is made?
    pub(super) fn check_quota(&self, owner: &str, spec: &JobSpec) -> Result<(), Refusal> {
        let added = JobQuotaUsage::of(spec, u64::from(spec.count.unwrap_or_default()) + 1);
        let (own, all) = (self.state.jobs.usage_of(owner).plus(added), self.state.jobs.total_usage.plus(added));
        if exceeds_quota(own.jobs, all.jobs, JOBS_MAX) {
            let (numbers, advice) = ((own.jobs, all.jobs, JOBS_MAX), "delete some, or keep= less");
            return Err(quota_error("places", numbers, |jobs| jobs.to_string(), advice));
        }
        if exceeds_quota(own.spec_bytes, all.spec_bytes, SPEC_BYTES_MAX) {
            let numbers = (own.spec_bytes, all.spec_bytes, SPEC_BYTES_MAX);
            let advice = "delete some, keep= less, or give what is long as input";
            return Err(quota_error("of commands and variables", numbers, format_mib, advice));
        }
        Ok(())
    }

    /// Is there room for so much more that this user's jobs read? What is kept of jobs that have ended goes for it, the oldest first.
    pub(super) fn reserve_input_space(&mut self, owner: &str, bytes: u64) -> Result<(), Refusal> {
        let all = self.check_input_quota(owner, bytes)?;
        while all.saturating_add(self.state.jobs.retained_inputs.bytes) > INPUTS_BYTES_MAX
            && let Some(oldest) = self.state.jobs.retained_inputs.jobs.get_min().copied()
        {
            self.state.jobs.remove_input(oldest);
        }
        Ok(())
    }

    /// Is there room in this user's share for what a job that has ended was given to read?
    pub(super) fn check_input_quota_for_retry(&self, job: &Job) -> Result<(), Refusal> {
        let Some(input) = self.state.jobs.inputs.get(&job.id).filter(|_| job.state.is_final()) else { return Ok(()) };
        self.check_input_quota(&job.owner, input.len()).map(drop)
    }

    /// What all jobs would read with so much more of this user's.
    fn check_input_quota(&self, owner: &str, bytes: u64) -> Result<u64, Refusal> {
        let (jobs, added) = (&self.state.jobs, JobQuotaUsage::input(bytes));
        let (own, all) = (jobs.usage_of(owner).plus(added).input_bytes, jobs.total_usage.plus(added).input_bytes);
        if exceeds_quota(own, all, INPUTS_BYTES_MAX) {
            return Err(quota_error("to read", (own, all, INPUTS_BYTES_MAX), format_mib, "wait until some have ended"));
        }
        Ok(all)
    }
}

fn format_mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
