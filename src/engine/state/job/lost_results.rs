//! Results that are lost with their node, and `retry lost=yes`, which runs their jobs again.

use super::eviction::recall::make_resident;
use super::lifecycle::{apply_job_change, charge_job_changes};
use super::retry::{reopen_array_parent, retry_without_parent};
use crate::transaction::Transaction;
use crate::{History, InputMode, Job, JobId, JobSpec, JobState, JobSummary, Jobs, Node, NodeId, Reply, State};
use blixard_text::Refusal;
use std::collections::BTreeSet;
use std::sync::Arc;

impl JobSummary {
    /// True if the job has ended with an attempt that left output and files on its node.
    pub fn has_results(self) -> bool {
        self.state.is_final() && self.has_exit
    }
}

impl Jobs {
    /// The jobs that have results on this node, with an array in place of its members. It reads all jobs.
    pub fn with_results_on(&self, node: NodeId) -> BTreeSet<JobId> {
        let mut found = BTreeSet::new();
        let mut last_array: Option<JobSummary> = None;
        for job in self.ids_after(JobId(0)).filter_map(|id| self.summary(id)) {
            if job.member_count > 0 {
                last_array = Some(job);
            }
            if job.has_results() && job.node == Some(node) {
                let parent = last_array.filter(|array| job.id.0 <= array.id.0 + u64::from(array.member_count));
                found.insert(parent.unwrap_or(job).id);
            }
        }
        found
    }
}

impl State {
    /// True if the job's results are on a node that is down or has left, or were left behind by a restore.
    pub fn has_lost_results(&self, job: JobSummary) -> bool {
        let node = job.node.and_then(|id| self.nodes.get(id));
        job.has_results() && !node.is_some_and(Node::is_live)
    }
}

pub(super) fn retry_lost(tx: &mut Transaction<'_>, job: Job) -> Result<Reply, Refusal> {
    let id = job.id;
    // The parent must wait for the member again, and only the job that the verb names is sure to be in memory.
    if let Some(array) = job.array_parent() {
        return Err(Refusal::invalid(format!("invalid lost=: job {id} is a member of array {array}; retry the array")));
    }
    let candidates = job.members().chain([id]).filter_map(|id| tx.state.jobs.summary(id));
    let lost: Vec<JobId> = candidates.filter(|job| tx.state.has_lost_results(*job)).map(|job| job.id).collect();
    if lost.is_empty() {
        return Err(Refusal::busy(format!(
            "job {id} cannot be retried with lost=yes: it has no results on a node that is down or has left"
        )));
    }
    if job.spec.input != InputMode::None && tx.state.jobs.input(job.input_holder()).is_none() {
        return Err(Refusal::busy(format!(
            "job {id} cannot be retried: its input is no longer stored; submit it anew"
        )));
    }
    if job.array.is_none() {
        return run_again(tx, job);
    }
    tx.state.jobs.check_dependents_notified(id)?;
    charge_job_changes(tx, lost.len())?;
    let spec = Arc::new(JobSpec { count: None, ..JobSpec::clone(&job.spec) });
    for (index, member) in (0..).zip(job.members()).filter(|(_, member)| lost.contains(member)) {
        if let Some(stub) = tx.state.jobs.evicted(member) {
            make_resident(tx, &stub, stub.to_member(&job, &spec, index));
        }
        // One entry has no room for the past of a thousand evicted members, so every member starts without it.
        let member = tx.state.jobs.existing(member)?;
        run_again(tx, Job { history: History::default(), former_nodes: Default::default(), adapter: None, ..member })?;
    }
    Ok(Reply::Done)
}

fn run_again(tx: &mut Transaction<'_>, ended: Job) -> Result<Reply, Refusal> {
    let outcome = ended.state;
    // Without its results, a job is retried like one that has failed.
    let mut job = Job { state: JobState::Failed, ..ended };
    let change = retry_without_parent(tx, &mut job)?;
    reopen_array_parent(tx, &job, outcome);
    Ok(apply_job_change(tx, job, change))
}
