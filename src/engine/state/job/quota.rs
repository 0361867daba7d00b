//! Per-user job quotas. Jobs are part of the replicated state, so all users share one budget: the memory of every node.
//!
//! The limit is a dynamic threshold, as for switch buffers (Choudhury and Hahne, "Dynamic queue length thresholds for
//! shared-memory packet switches", 1998, with alpha = 1): no user may hold more than remains free. One user gets at
//! most half, two get a third each, and a newcomer always finds some capacity.

use crate::{EvictedJob, Job, JobId, JobInput, JobSpec, Jobs, frozen_messages};
use blixard_text::Refusal;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most jobs in a cluster, including finished ones that are still retained.
pub const JOBS_MAX: u64 = 2_000_000;
/// The limit on the total size of all jobs' commands and environments. Members of an array share theirs in memory, but
/// not in a snapshot.
pub const SPEC_BYTES_MAX: u64 = 256 << 20;
/// The limit on the total input that all jobs have in the state, including the retained input of finished ones.
pub const INPUTS_BYTES_MAX: u64 = 256 << 20;

/// The quota used by one user's jobs, or by all jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobQuotaUsage {
    jobs: u64,
    /// See [`JobSpec::quota_bytes`].
    #[serde(rename = "said_bytes")]
    spec_bytes: u64,
    /// The input of unfinished jobs.
    input_bytes: u64,
}

/// The input of finished jobs, retained in case they are retried. It counts against no user's quota and is evicted when
/// the space is needed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetainedInputs {
    jobs: OrdSet<JobId>,
    bytes: u64,
}

impl JobQuotaUsage {
    /// The usage of `count` jobs with this spec, excluding input.
    pub(super) fn of(spec: &JobSpec, count: u64) -> JobQuotaUsage {
        JobQuotaUsage { jobs: count, spec_bytes: spec.quota_bytes().saturating_mul(count), input_bytes: 0 }
    }

    pub(super) fn of_evicted(job: &EvictedJob) -> JobQuotaUsage {
        JobQuotaUsage { jobs: 1, spec_bytes: job.spec_bytes, input_bytes: 0 }
    }

    pub(super) fn input(bytes: u64) -> JobQuotaUsage {
        JobQuotaUsage { input_bytes: bytes, ..JobQuotaUsage::default() }
    }

    fn plus(self, added: JobQuotaUsage) -> JobQuotaUsage {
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

/// True if a user's usage `own`, which is included in `all`, exceeds the amount that remains free.
pub(super) fn exceeds_quota(own: u64, all: u64, limit: u64) -> bool {
    own.saturating_add(all) > limit
}

/// The most that a user with the usage `own`, which is included in `all`, may hold.
pub(super) fn allowance(own: u64, all: u64, limit: u64) -> u64 {
    limit.saturating_sub(all.saturating_sub(own)) / 2
}

impl Jobs {
    fn usage_of(&self, owner: &str) -> JobQuotaUsage {
        self.usage_by_user.get(owner).copied().unwrap_or_default()
    }

    /// Interns owner names after decoding, which gives each job its own copy.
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
            // `insert` would also replace the key, which is the interned name that the user's jobs share.
            *usage = own;
        } else {
            self.usage_by_user.insert(owner.clone(), own);
        }
    }

    pub(super) fn charge_quota(&mut self, owner: &Arc<str>, added: JobQuotaUsage) {
        self.change_usage(owner, |usage| usage.plus(added));
    }

    pub(super) fn release_quota(&mut self, owner: &Arc<str>, removed: JobQuotaUsage) {
        self.change_usage(owner, |usage| usage.minus(removed));
    }

    /// Moves a finished job's input from its owner's quota to the retained inputs, or back when the job is retried.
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

    /// Deletes a job's input and releases its space.
    pub(super) fn remove_input(&mut self, id: JobId) {
        if self.stored_inputs.contains_key(&id) {
            self.stored_inputs.remove(&id);
        }
        let Some(input) = self.inputs.remove(&id) else { return };
        if self.retained_inputs.jobs.remove(&id).is_some() {
            self.retained_inputs.bytes = self.retained_inputs.bytes.saturating_sub(input.len());
        } else if let Some(job) = self.all.get(&id).cloned() {
            self.release_quota(&job.owner, JobQuotaUsage::input(input.len()));
        }
    }

    /// Recomputes the per-user usage, the total usage and the retained inputs from the jobs.
    pub(super) fn recompute_usage(&self) -> (OrdMap<Arc<str>, JobQuotaUsage>, JobQuotaUsage, RetainedInputs) {
        let (mut per_user, mut all, mut retained) =
            (BTreeMap::<Arc<str>, JobQuotaUsage>::new(), JobQuotaUsage::default(), RetainedInputs::default());
        let resident = self.iter().map(|job| (job.id, job.state, JobQuotaUsage::of(&job.spec, 1), job.owner.clone()));
        let evicted = self.evicted_after(JobId(0));
        let evicted = evicted.map(|(id, job)| (id, job.state, JobQuotaUsage::of_evicted(&job), job.owner));
        for (id, state, job_usage, owner) in resident.chain(evicted) {
            let input = self.inputs.get(&id).map_or(0, JobInput::len);
            let is_retained = state.is_final() && input > 0;
            if is_retained {
                retained.jobs.insert(id);
                retained.bytes += input;
            }
            let job_usage = job_usage.plus(JobQuotaUsage::input(if is_retained { 0 } else { input }));
            let usage = per_user.entry(owner).or_default();
            (*usage, all) = (usage.plus(job_usage), all.plus(job_usage));
        }
        (per_user.into_iter().collect(), all, retained)
    }

    /// Checks that the user's quota allows this job, including all members if it is an array.
    pub(super) fn check_quota(&self, owner: &str, spec: &JobSpec) -> Result<(), Refusal> {
        let added = JobQuotaUsage::of(spec, u64::from(spec.count.unwrap_or_default()) + 1);
        let (own, all) = (self.usage_of(owner).plus(added), self.total_usage.plus(added));
        if exceeds_quota(own.jobs, all.jobs, JOBS_MAX) {
            return Err(frozen_messages::job_quota(allowance(own.jobs, all.jobs, JOBS_MAX), own.jobs));
        }
        if exceeds_quota(own.spec_bytes, all.spec_bytes, SPEC_BYTES_MAX) {
            let allowed = allowance(own.spec_bytes, all.spec_bytes, SPEC_BYTES_MAX);
            return Err(frozen_messages::spec_quota(allowed, own.spec_bytes));
        }
        Ok(())
    }

    /// Checks the user's quota for `bytes` more input, and evicts retained inputs, oldest first, until it fits.
    pub(super) fn reserve_input_space(&mut self, owner: &str, bytes: u64) -> Result<(), Refusal> {
        let all = self.check_input_quota(owner, bytes)?;
        while all.saturating_add(self.retained_inputs.bytes) > INPUTS_BYTES_MAX
            && let Some(oldest) = self.retained_inputs.jobs.get_min().copied()
        {
            self.remove_input(oldest);
        }
        Ok(())
    }

    /// Checks that the owner's quota allows a finished job's input to be used again.
    pub(super) fn check_input_quota_for_retry(&self, job: &Job) -> Result<(), Refusal> {
        let Some(input) = self.inputs.get(&job.id).filter(|_| job.state.is_final()) else { return Ok(()) };
        self.check_input_quota(&job.owner, input.len()).map(drop)
    }

    /// Checks the user's quota for `bytes` more input, and returns the new total of all users.
    fn check_input_quota(&self, owner: &str, bytes: u64) -> Result<u64, Refusal> {
        let added = JobQuotaUsage::input(bytes);
        let (own, all) = (self.usage_of(owner).plus(added).input_bytes, self.total_usage.plus(added).input_bytes);
        if exceeds_quota(own, all, INPUTS_BYTES_MAX) {
            return Err(frozen_messages::input_quota(allowance(own, all, INPUTS_BYTES_MAX), own));
        }
        Ok(all)
    }
}
