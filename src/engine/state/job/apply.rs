//! Applies the commands of jobs: creation, verbs, input and reports.

use super::JobChange;
use super::access::{check_control, check_target_vm_access};
use super::admission::{check_job_environment, insert_job, new_job_id};
use super::arrays::{change_each_member, create_array, delete_members, retry_array};
use super::eviction::recall::not_recalled;
use super::eviction::remove_evicted_job;
use super::input::{TAIL_BYTES_MAX, close_input};
use super::lifecycle::{apply_job_change, charge_job_changes, store_job};
use super::lost_results::retry_lost;
use super::quota::JobQuotaUsage;
use super::recurring::create_recurring_job;
use super::retry::retry_job;
use super::retry_dependents::retry_with_dependents;
use super::stored_input::{HeldPart, PART_BYTES_MAX, StagedPart, StoredInput, check_input_limit};
use crate::family::inherit;
use crate::job::spec::syntax::check_env_rules;
use crate::network::named_hosts;
use crate::scheduler::capacity::capacity_freed;
use crate::transaction::Transaction;
use crate::{
    Conditions, EventKind, EvictedJob, InputMode, InputPart, InputStep, Job, JobId, JobInput, JobReport, JobRequest,
    JobStopReason, JobVerb, NodeId, Permission, Reply,
};
use blixard_text::Refusal;
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

pub(crate) fn create_job(tx: &mut Transaction<'_>, request: &JobRequest) -> Result<Reply, Refusal> {
    let now = tx.cx.now;
    let user = &*tx.account();
    let route = tx.state.routes.route(&request.route_query(user, tx.rules())).into_result()?;
    let mut spec = request.routed(&route);
    if let Some(parent) = tx.guest() {
        spec = inherit::job(tx.state, parent, spec)?;
    }
    check_env_rules(&spec.env, tx.rules())?;
    spec.check()?;
    spec.check_array_request(tx.rules())?;
    spec.check_schedule_request(tx.rules())?;
    check_job_environment(tx, &spec)?;
    spec.image.iter().try_for_each(|image| tx.check_may_boot(image))?;
    spec.secrets.iter().try_for_each(|secret| tx.state.secret_for(user, &secret.name).map(drop))?;
    named_hosts::check_job(tx.state, &spec)?;
    if let Some(vm) = spec.vm {
        tx.check_vm_permission(vm, Permission::Control)?;
    }
    tx.state.check_may_queue(user, &spec, spec.count.unwrap_or(1).into())?;
    tx.state.jobs.check_quota(user, &spec)?;
    let id = new_job_id(tx, &spec.queue, user)?;
    let rule = route.rule.map(Arc::new);
    if let Some(count) = spec.count {
        return create_array(tx, Job::new(id, spec, rule, user, 0, now), count);
    }
    let (unmet, failed) = tx.state.jobs.register_dependencies(id, &spec)?;
    if spec.input != InputMode::None {
        tx.state.jobs.inputs.insert(id, JobInput::default());
    }
    let mut job = Job::new(id, spec, rule, user, unmet, now);
    job.await_files(tx.rules());
    if job.spec.schedule.is_some() {
        create_recurring_job(tx, job, request);
    } else {
        insert_job(tx, job, failed);
    }
    Ok(Reply::Created(id.0))
}

pub(crate) fn job_verb(
    tx: &mut Transaction<'_>,
    id: JobId,
    verb: &JobVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    if let Some(job) = tx.state.jobs.evicted(id) {
        return evicted_job_verb(tx, &job, verb, conditions);
    }
    let mut job = tx.state.jobs.existing(id)?;
    check_control(tx, id)?;
    conditions.check_version(format_args!("job {id}"), job.version)?;
    if verb.is_retry() {
        check_target_vm_access(tx, job.spec.vm)?;
    }
    let change = match verb {
        JobVerb::Go => close_input(tx, &mut job)?,
        JobVerb::Cancel if job.array.is_some() => return change_each_member(tx, &job, |_, job| Ok(job.cancel())),
        JobVerb::Cancel => job.cancel(),
        JobVerb::Retry if job.array.is_some() => retry_array(tx, &mut job)?,
        JobVerb::Retry => retry_job(tx, &mut job)?,
        JobVerb::RetryWithDependents => return retry_with_dependents(tx, job),
        JobVerb::RetryLost => return retry_lost(tx, job),
        JobVerb::Delete => {
            let change = tx.state.jobs.deletion_of(&job)?;
            delete_members(tx, id, job.member_count())?;
            change
        }
    };
    Ok(apply_job_change(tx, job, change))
}

fn evicted_job_verb(
    tx: &mut Transaction<'_>,
    job: &EvictedJob,
    verb: &JobVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    check_control(tx, job.id)?;
    conditions.check_version(format_args!("job {}", job.id), job.version)?;
    match verb {
        JobVerb::Go => Ok(Reply::Unchanged),
        JobVerb::Cancel => {
            let members = tx.state.jobs.member_ids(job.id, job.member_count).len();
            charge_job_changes(tx, members).map(|()| Reply::Unchanged)
        }
        JobVerb::Retry | JobVerb::RetryWithDependents | JobVerb::RetryLost => Err(not_recalled(job.id)),
        JobVerb::Delete => {
            delete_members(tx, job.id, job.member_count)?;
            remove_evicted_job(tx, job.id);
            Ok(Reply::Done)
        }
    }
}

/// The job, if the user may write its input, and the tail of that input.
fn job_with_input(tx: &Transaction<'_>, id: JobId) -> Result<(Job, JobInput), Refusal> {
    let (vm, job) = match tx.state.jobs.evicted(id) {
        Some(stub) => (stub.vm, None),
        None => tx.state.jobs.existing(id).map(|job| (job.spec.vm, Some(job)))?,
    };
    check_control(tx, id)?;
    check_target_vm_access(tx, vm)?;
    let Some(job) = job.filter(|job| !job.state.is_final()) else {
        return Err(Refusal::busy(format!("job {id} cannot accept input: it has finished")));
    };
    let has_input = job.spec.input != InputMode::None;
    let holder = job.input_holder();
    if has_input && holder != id {
        let parent = if job.index.is_some() { "array" } else { "schedule" };
        return Err(Refusal::invalid(format!(
            "invalid write: job {id} reads the input of its {parent}; write to jobs/{holder}/in"
        )));
    }
    // The parent of an array has no stop reason: it ends when its members have.
    let has_array_failed = has_input && job.array.is_some() && tx.state.jobs.input(id).is_none();
    if has_array_failed || job.stop_reason == Some(JobStopReason::InputFailed) {
        return Err(Refusal::busy(format!("job {id} cannot accept input: an earlier write has failed it")));
    }
    let Some(input) = tx.state.jobs.inputs.get(&id).cloned() else {
        return Err(Refusal::invalid(format!(
            "invalid write: job {id} was created without input; create a job with in=open"
        )));
    };
    Ok((job, input))
}

fn input_closed(id: JobId) -> Refusal {
    Refusal::busy(format!("job {id} is busy: its input is already closed"))
}

/// Appends to a job's input, and closes it if `end` is set.
pub(crate) fn append_job_input(tx: &mut Transaction<'_>, id: JobId, bytes: &[u8], end: bool) -> Result<Reply, Refusal> {
    let (mut job, mut input) = job_with_input(tx, id)?;
    if input.is_closed() {
        return if bytes.is_empty() { Ok(Reply::Unchanged) } else { Err(input_closed(id)) };
    }
    let added_bytes = bytes.len() as u64;
    check_input_limit(tx.state.jobs.input_bytes(id) + added_bytes)?;
    if input.len() + added_bytes > TAIL_BYTES_MAX {
        let remedy = match !tx.rules().stores_job_input() {
            true => "until every node is upgraded (rules 18), which raises it to 1 GiB",
            false => "in the log",
        };
        let limit_kib = TAIL_BYTES_MAX >> 10;
        return Err(Refusal::no_space(format!("no capacity: input exceeds the limit of {limit_kib} KiB {remedy}")));
    }
    // Closing the input needs no quota and always succeeds.
    if added_bytes > 0 {
        tx.state.jobs.reserve_input_space(&job.owner, added_bytes)?;
    }
    if !bytes.is_empty() {
        input.push(bytes);
    }
    tx.state.jobs.charge_quota(&job.owner, JobQuotaUsage::input(added_bytes));
    tx.state.jobs.inputs.insert(id, input);
    let change = if end { close_input(tx, &mut job)? } else { JobChange::Changed(EventKind::Set) };
    Ok(apply_job_change(tx, job, change))
}

pub(crate) fn store_job_input(tx: &mut Transaction<'_>, id: JobId, step: &InputStep) -> Result<Reply, Refusal> {
    match step {
        InputStep::Stage { part, tail_bytes, target } => stage_part(tx, id, part, *tail_bytes, *target),
        InputStep::Commit { part } => commit_part(tx, id, part),
        InputStep::Copies { hashes, present } => {
            tx.require_agent()?;
            let Some(stored) = tx.state.jobs.stored_inputs.get_mut(&id) else { return Ok(Reply::Unchanged) };
            stored.set_copies(tx.cx.node, *present, |part| hashes.contains(&part.sha256));
            resume_drains(tx);
            Ok(Reply::Done)
        }
        // Without its input, a retry is refused instead of waiting for the rest.
        InputStep::Fail { .. } if tx.state.jobs.was_cancelled_with_open_input(id) => {
            check_control(tx, id)?;
            tx.state.jobs.remove_input(id);
            Ok(Reply::Done)
        }
        InputStep::Fail { message } => {
            let (mut job, input) = job_with_input(tx, id)?;
            if input.is_closed() || job.stop_reason.is_some() {
                return Ok(Reply::Unchanged);
            }
            tx.state.jobs.remove_input(id);
            if job.array.is_some() {
                change_each_member(tx, &job, |_, member| {
                    let is_ending = member.state.is_final() || member.stop_reason.is_some();
                    Ok(if is_ending { JobChange::Unchanged } else { member.fail_for_input(message) })
                })?;
                return Ok(Reply::Done);
            }
            let change = job.fail_for_input(message);
            Ok(apply_job_change(tx, job, change))
        }
    }
}

/// Makes the drains check again whether they must wait for a copy of a job's input.
pub(crate) fn resume_drains(tx: &mut Transaction<'_>) {
    if tx.state.nodes.draining().next().is_some() {
        capacity_freed(tx);
    }
}

fn stage_part(
    tx: &mut Transaction<'_>,
    id: JobId,
    part: &InputPart,
    tail_bytes: u64,
    target: Option<NodeId>,
) -> Result<Reply, Refusal> {
    let (job, input) = job_with_input(tx, id)?;
    if input.is_closed() {
        return Err(input_closed(id));
    }
    // The hash becomes a file name on other nodes.
    let is_hash = part.sha256.len() == 64 && part.sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_hash || part.bytes <= tail_bytes || part.bytes > PART_BYTES_MAX {
        return Err(Refusal::invalid(format!("invalid part of the input of job {id}")));
    }
    if (part.start, tail_bytes) != (tx.state.jobs.stored_input_bytes(id), input.len()) {
        return Err(input_changed(id));
    }
    tx.state.jobs.make_room_for_part(&job, part)?;
    let held = HeldPart { part: part.clone(), nodes: vec![tx.cx.node] };
    tx.state.jobs.stored_inputs.entry(id).or_default().stage(StagedPart { held, tail_bytes, target, seq: tx.cx.seq });
    Ok(Reply::Done)
}

fn commit_part(tx: &mut Transaction<'_>, id: JobId, part: &InputPart) -> Result<Reply, Refusal> {
    let (job, input) = job_with_input(tx, id)?;
    if input.is_closed() {
        return Err(input_closed(id));
    }
    let is_staged = |stored: &&mut StoredInput| {
        stored.staged().is_some_and(|staged| staged.held.part == *part && staged.tail_bytes == input.len())
    };
    tx.state.jobs.stored_inputs.get_mut(&id).filter(is_staged).ok_or_else(|| input_changed(id))?.commit();
    tx.state.jobs.release_quota(&job.owner, JobQuotaUsage::input(input.len()));
    tx.state.jobs.inputs.insert(id, JobInput::default());
    store_job(tx, job, EventKind::Set);
    Ok(Reply::Done)
}

fn input_changed(id: JobId) -> Refusal {
    Refusal::stale(format!("the input of job {id} did not match: another writer has changed it"))
}

pub(crate) fn job_report(
    tx: &mut Transaction<'_>,
    id: JobId,
    attempt: u64,
    report: &JobReport,
) -> Result<Reply, Refusal> {
    if let Some(job) = tx.state.jobs.evicted(id) {
        return check_reporter(tx, id, attempt, (job.node, job.attempt)).map(|()| Reply::Unchanged);
    }
    let mut job = tx.state.jobs.existing(id)?;
    check_reporter(tx, id, attempt, (job.node, job.attempt))?;
    let change = job.report(report, tx.cx.now, tx.cx.seq);
    Ok(apply_job_change(tx, job, change))
}

/// Checks that a report is about the job's current attempt, and from its node.
fn check_reporter(
    tx: &Transaction<'_>,
    id: JobId,
    attempt: u64,
    (node, current): (Option<NodeId>, u64),
) -> Result<(), Refusal> {
    if node != Some(tx.cx.node) && !injected(Mutant::JobAttempt) {
        return Err(Refusal::denied(format!("no permission: job {id} is not on node {}", tx.cx.node)));
    }
    if attempt != current && !injected(Mutant::JobAttempt) {
        let message = format!("job {id} is at attempt {current}, but the report is about attempt {attempt}");
        return Err(Refusal::stale(message));
    }
    Ok(())
}
