//! What each user's jobs have of the room that those of all users share, which is the memory of every node.
//!
//! The rule is that of the buffers in a switch (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998,
//! with alpha = 1): nobody has more than what is left. So one user alone has half, two have a third each, and whoever comes later finds some.

use super::Job;
use super::apply::Jobs;
use super::input::JobInput;
use crate::engine::state::apply::Work;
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
pub const SAID_BYTES_MAX: u64 = 256 << 20;
/// The most that all jobs together can be given to read, in bytes, what is kept of those that have ended among it.
pub const INPUTS_BYTES_MAX: u64 = 256 << 20;

/// What the jobs of one user have, or those of all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Share {
    pub(crate) jobs: u64,
    /// See [`JobSpec::said_bytes`].
    pub(super) said_bytes: u64,
    /// What those read that have not ended.
    pub(super) input_bytes: u64,
}

/// What is kept of jobs that have ended, in case that they are tried again. It takes nothing of anybody's share, and goes when there is need for room.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kept {
    jobs: OrdSet<JobId>,
    bytes: u64,
}

impl Share {
    /// Of one job that says this, so often.
    pub(crate) fn of(spec: &JobSpec, count: u64) -> Share {
        Share { jobs: count, said_bytes: spec.said_bytes().saturating_mul(count), input_bytes: 0 }
    }

    /// Of so many bytes to read.
    pub(crate) fn input(bytes: u64) -> Share {
        Share { input_bytes: bytes, ..Share::default() }
    }

    pub(crate) fn and(self, more: Share) -> Share {
        Share {
            jobs: self.jobs.saturating_add(more.jobs),
            said_bytes: self.said_bytes.saturating_add(more.said_bytes),
            input_bytes: self.input_bytes.saturating_add(more.input_bytes),
        }
    }

    fn less(self, gone: Share) -> Share {
        Share {
            jobs: self.jobs.saturating_sub(gone.jobs),
            said_bytes: self.said_bytes.saturating_sub(gone.said_bytes),
            input_bytes: self.input_bytes.saturating_sub(gone.input_bytes),
        }
    }
}

/// Would a user have more than is left, if he had `own` of what all have together?
fn is_too_much(own: u64, all: u64, most: u64) -> bool {
    own.saturating_add(all) > most
}

/// `what`: of what he would have `own`.
fn refused(what: &str, (own, all, most): (u64, u64, u64), print: fn(u64) -> String, advice: &str) -> Refusal {
    let may = most.saturating_sub(all.saturating_sub(own)) / 2;
    let (own, may) = (print(own), print(may));
    Refusal::no_space(format!(
        "no capacity: the jobs of one user may have {may} {what} beside those of others, and would have {own}: {advice}"
    ))
}

impl Jobs {
    /// What the jobs of this user have.
    fn share_of(&self, owner: &str) -> Share {
        self.shares.get(owner).copied().unwrap_or_default()
    }

    /// Decoding gives each job a copy of its owner's name: one for all of them is enough.
    pub(crate) fn share_names(&mut self) {
        let ids: Vec<JobId> = self.all.keys().copied().collect();
        for id in ids {
            if let Some(job) = self.all.get_mut(&id)
                && let Some((name, _)) = self.shares.get_key_value(&job.owner)
            {
                Arc::make_mut(job).owner = name.clone();
            }
        }
    }

    fn change_share(&mut self, owner: &Arc<str>, change: impl Fn(Share) -> Share) {
        self.all_shares = change(self.all_shares);
        let own = change(self.share_of(owner));
        if own == Share::default() {
            self.shares.remove(owner);
        } else if let Some(share) = self.shares.get_mut(owner) {
            // `insert` would replace the key too, which is the copy of the name that the user's jobs share.
            *share = own;
        } else {
            self.shares.insert(owner.clone(), own);
        }
    }

    /// A job of this user has so much more.
    pub(super) fn take_share(&mut self, owner: &Arc<str>, more: Share) {
        self.change_share(owner, |share| share.and(more));
    }

    /// A job of this user has so much less.
    pub(super) fn give_back_share(&mut self, owner: &Arc<str>, gone: Share) {
        self.change_share(owner, |share| share.less(gone));
    }

    /// What a job reads is needed no more, but kept; or it is needed again.
    pub(super) fn keep_input(&mut self, job: &Job) {
        let Some(bytes) = self.inputs.get(&job.id).map(JobInput::len).filter(|bytes| *bytes > 0) else { return };
        if job.state.is_final() {
            self.kept_inputs.jobs.insert(job.id);
            self.kept_inputs.bytes = self.kept_inputs.bytes.saturating_add(bytes);
            self.give_back_share(&job.owner, Share::input(bytes));
        } else if self.kept_inputs.jobs.remove(&job.id).is_some() {
            self.kept_inputs.bytes = self.kept_inputs.bytes.saturating_sub(bytes);
            self.take_share(&job.owner, Share::input(bytes));
        }
    }

    /// What a job reads is gone.
    pub(super) fn forget_input(&mut self, id: JobId) {
        let (Some(input), Some(job)) = (self.inputs.remove(&id), self.all.get(&id).cloned()) else { return };
        if self.kept_inputs.jobs.remove(&id).is_some() {
            self.kept_inputs.bytes = self.kept_inputs.bytes.saturating_sub(input.len());
        } else {
            self.give_back_share(&job.owner, Share::input(input.len()));
        }
    }

    /// Each user's share, that of all, and what is kept, as the jobs have them.
    pub(crate) fn counted_shares(&self) -> (OrdMap<Arc<str>, Share>, Share, Kept) {
        let (mut shares, mut all, mut kept) = (BTreeMap::<&Arc<str>, Share>::new(), Share::default(), Kept::default());
        for job in self.all.values() {
            let input = self.inputs.get(&job.id).map_or(0, JobInput::len);
            let is_kept = job.state.is_final() && input > 0;
            if is_kept {
                kept.jobs.insert(job.id);
                kept.bytes += input;
            }
            let one = Share::of(&job.spec, 1).and(Share::input(if is_kept { 0 } else { input }));
            let share = shares.entry(&job.owner).or_default();
            (*share, all) = (share.and(one), all.and(one));
        }
        (shares.into_iter().map(|(owner, share)| (owner.clone(), share)).collect(), all, kept)
    }
}

impl Work<'_> {
    /// Is there room for what this user's next job says, as often as it is made?
    pub(super) fn check_share(&self, owner: &str, spec: &JobSpec) -> Result<(), Refusal> {
        let more = Share::of(spec, u64::from(spec.count.unwrap_or_default()) + 1);
        let (own, all) = (self.state.jobs.share_of(owner).and(more), self.state.jobs.all_shares.and(more));
        if is_too_much(own.jobs, all.jobs, JOBS_MAX) {
            let (numbers, advice) = ((own.jobs, all.jobs, JOBS_MAX), "delete some, or keep= less");
            return Err(refused("places", numbers, |jobs| jobs.to_string(), advice));
        }
        if is_too_much(own.said_bytes, all.said_bytes, SAID_BYTES_MAX) {
            let numbers = (own.said_bytes, all.said_bytes, SAID_BYTES_MAX);
            let advice = "delete some, keep= less, or give what is long as input";
            return Err(refused("of commands and variables", numbers, mib, advice));
        }
        Ok(())
    }

    /// Is there room for so much more that this user's jobs read? What is kept of jobs that have ended goes for it, the oldest first.
    pub(super) fn make_room_for_input(&mut self, owner: &str, bytes: u64) -> Result<(), Refusal> {
        let all = self.check_input(owner, bytes)?;
        while all.saturating_add(self.state.jobs.kept_inputs.bytes) > INPUTS_BYTES_MAX
            && let Some(oldest) = self.state.jobs.kept_inputs.jobs.get_min().copied()
        {
            self.state.jobs.forget_input(oldest);
        }
        Ok(())
    }

    /// Is there room in this user's share for what a job that has ended was given to read?
    pub(super) fn check_input_again(&self, job: &Job) -> Result<(), Refusal> {
        let Some(input) = self.state.jobs.inputs.get(&job.id).filter(|_| job.state.is_final()) else { return Ok(()) };
        self.check_input(&job.owner, input.len()).map(drop)
    }

    /// What all jobs would read with so much more of this user's.
    fn check_input(&self, owner: &str, bytes: u64) -> Result<u64, Refusal> {
        let (jobs, more) = (&self.state.jobs, Share::input(bytes));
        let (own, all) = (jobs.share_of(owner).and(more).input_bytes, jobs.all_shares.and(more).input_bytes);
        if is_too_much(own, all, INPUTS_BYTES_MAX) {
            return Err(refused("to read", (own, all, INPUTS_BYTES_MAX), mib, "wait until some have ended"));
        }
        Ok(all)
    }
}

fn mib(bytes: u64) -> String {
    format!("{:.1} MiB", bytes as f64 / f64::from(1 << 20))
}
