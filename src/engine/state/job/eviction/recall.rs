//! Recall: brings evicted jobs back into the state for a `retry` in the same entry.
//!
//! The submitter reads [`Jobs::needed_for_retry`] from the archive, and puts [`Jobs::recall_command`] before the verb.
//! If a job is evicted or changes in between, the entry is refused with EAGAIN and the submitter starts over.

use super::stub::{EvictedJob, NO_EXPIRY};
use crate::transaction::Transaction;
use crate::{ArchiveRecord, Command, History, Job, JobExit, JobId, JobInput, JobSpec, JobStopReason, Jobs, Reply};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use std::sync::Arc;

/// The largest packed [`Member`], so that all members of an array fit in one entry.
const MEMBER_BYTES_MAX: usize = 224;

/// The fields of an array member that neither its stub nor its parent has. The encoding is positional, so they never
/// change.
#[derive(Serialize, Deserialize)]
struct Member {
    id: JobId,
    version: u64,
    stop_reason: Option<JobStopReason>,
    failures: u32,
    losses: u32,
    adapter: Option<Arc<str>>,
    exit: Option<Arc<JobExit>>,
    error: Option<Arc<str>>,
    history: History,
}

fn pack_member(job: &Job) -> Option<Vec<u8>> {
    let Job { id, version, stop_reason, failures, losses, adapter, exit, error, history, .. } = job.clone();
    postcard::to_stdvec(&Member { id, version, stop_reason, failures, losses, adapter, exit, error, history }).ok()
}

/// True if the member is small enough to be recalled together with all the others of its array.
pub(super) fn fits_in_array(member: &Job) -> bool {
    // A packed member has no field for its former nodes.
    member.former_nodes.is_empty() && pack_member(member).is_some_and(|bytes| bytes.len() <= MEMBER_BYTES_MAX)
}

/// The refusal of a `retry` for which the job was not recalled, or not in its current version.
pub(in crate::job) fn not_recalled(id: JobId) -> Refusal {
    Refusal::again(format!("job {id} is busy: it has just been moved to the history database; try again"))
}

impl Jobs {
    /// The evicted jobs that `retry` of this job needs: itself, or the unsuccessful members of its array.
    pub fn needed_for_retry(&self, id: JobId) -> Vec<JobId> {
        let Some(job) = self.get(id) else { return self.evicted(id).map(|job| job.id).into_iter().collect() };
        let Some(last) = job.members().last().filter(|_| job.state.may_be_retried()) else { return Vec::new() };
        let members = self.evicted.after(id).take_while(|member| member.id <= last);
        members.filter(|member| member.state.may_be_retried()).map(|member| member.id).collect()
    }

    /// The command that must precede `retry` of this job, given the archive's copies of [`Jobs::needed_for_retry`].
    /// None if there are none.
    pub fn recall_command(&self, id: JobId, archived: Vec<Job>) -> Option<Command> {
        let Some(array) = self.get(id).filter(|_| !archived.is_empty()) else {
            return archived.into_iter().next().map(|job| Command::RecallJob(Box::new(job)));
        };
        let evicted = archived.into_iter().filter_map(|job| self.evicted(job.id)?.resolve(job));
        // The others are next in line for eviction, and may be gone by the time that the entry is applied.
        let resident = array.members().filter_map(|id| self.get(id));
        let resident = resident.filter(|job| job.state.may_be_retried() && job.is_evictable());
        let members = evicted.map(|job| pack_member(&job)).chain(resident.map(|job| pack_member(job)));
        Some(Command::RecallMembers { array: id, members: members.flatten().map(ByteBuf::from).collect() })
    }
}

pub(crate) fn recall_job(tx: &mut Transaction<'_>, archived: &Job) -> Result<Reply, Refusal> {
    let Some(stub) = tx.state.jobs.evicted(archived.id) else { return Ok(Reply::Unchanged) };
    let job = stub.resolve(archived.clone()).ok_or_else(|| not_recalled(stub.id))?;
    make_resident(tx, &stub, job);
    Ok(Reply::Done)
}

pub(crate) fn recall_members(tx: &mut Transaction<'_>, array: JobId, members: &[ByteBuf]) -> Result<Reply, Refusal> {
    let Some(parent) = tx.state.jobs.get(array).cloned() else { return Ok(Reply::Unchanged) };
    let spec = Arc::new(JobSpec { count: None, ..JobSpec::clone(&parent.spec) });
    let invalid = || Refusal::invalid(format!("invalid member of array {array}"));
    let mut reply = Reply::Unchanged;
    for packed in members {
        let Member { id, version, stop_reason, failures, losses, adapter, exit, error, history } =
            postcard::from_bytes(packed).map_err(|_| invalid())?;
        let index = id.0.checked_sub(array.0 + 1).and_then(|index| u32::try_from(index).ok());
        let index = index.filter(|index| *index < parent.member_count()).ok_or_else(invalid)?;
        let Some(stub) = tx.state.jobs.evicted(id) else { continue };
        if version != stub.version {
            return Err(not_recalled(id));
        }
        let member = stub.to_member(&parent, &spec, index);
        let job = Job { stop_reason, failures, losses, adapter, exit, error, history, ..member };
        make_resident(tx, &stub, job);
        reply = Reply::Done;
    }
    Ok(reply)
}

impl EvictedJob {
    /// The member with this index, as far as its stub and its parent have its fields.
    pub(in crate::job) fn to_member(&self, parent: &Job, spec: &Arc<JobSpec>, index: u32) -> Job {
        Job {
            state: self.state,
            attempt: self.attempt,
            version: self.version,
            node: self.node,
            not_before_ms: None,
            index: Some(index),
            changed: self.changed,
            changed_seq: self.changed_seq,
            expires_with_array: self.keep_ms == NO_EXPIRY,
            ..Job::new(self.id, spec.clone(), parent.rule.clone(), &self.owner, 0, parent.created)
        }
    }
}

pub(in crate::job) fn make_resident(tx: &mut Transaction<'_>, stub: &EvictedJob, job: Job) {
    let jobs = &mut tx.state.jobs;
    jobs.evicted.remove(stub.id);
    if let Some(closed) = stub.empty_input {
        jobs.inputs.insert(stub.id, JobInput::empty(closed).clone());
    }
    jobs.replace(Job { owner: stub.owner.clone(), ..job });
    tx.cx.archive(ArchiveRecord::DropJob(stub.id));
}
