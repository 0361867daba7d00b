//! Applies the commands of jobs: creation, verbs, input and reports.

use super::admission::{check_job_environment, insert_job, new_job_id};
use super::arrays::{change_each_member, create_array, retry_array};
use super::input::INPUT_BYTES_MAX;
use super::lifecycle::{apply_job_change, store_job};
use super::quota::JobQuotaUsage;
use super::recurring::create_recurring_job;
use super::retry::retry_job;
use crate::engine::state::transaction::Transaction;
use crate::engine::state::{
    AccessTarget, Conditions, EventKind, InputMode, Job, JobId, JobInput, JobReport, JobRequest, JobVerb, Operation,
    Reply,
};
use crate::text::Refusal;
use crate::util::mutants::{Mutant, injected};
use std::sync::Arc;

pub(in crate::engine::state) fn create_job(tx: &mut Transaction<'_>, request: &JobRequest) -> Result<Reply, Refusal> {
    let (now, user) = (tx.cx.now, tx.user());
    let route = tx.state.routes.route(&request.route_query(user)).into_result()?;
    let spec = request.routed(&route);
    spec.check()?;
    check_job_environment(tx, &spec)?;
    if let Some(vm) = spec.vm {
        tx.check_permission(AccessTarget::Vm(vm), Operation::Control, format_args!("vms/{vm}"))?;
    }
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
    let job = Job::new(id, spec, rule, user, unmet, now);
    if job.spec.schedule.is_some() {
        create_recurring_job(tx, job, request);
    } else {
        insert_job(tx, job, failed);
    }
    Ok(Reply::Created(id.0))
}

pub(in crate::engine::state) fn job_verb(
    tx: &mut Transaction<'_>,
    id: JobId,
    verb: &JobVerb,
    conditions: &Conditions,
) -> Result<Reply, Refusal> {
    let mut job = tx.state.jobs.existing(id)?;
    tx.check_permission(AccessTarget::Job(id), Operation::Control, format_args!("job {id}"))?;
    conditions.check_version(format_args!("job {id}"), job.version)?;
    if *verb == JobVerb::Retry {
        check_target_vm_access(tx, &job)?;
    }
    let change = match verb {
        JobVerb::Go => tx.state.jobs.close_input(&job),
        JobVerb::Cancel if job.array.is_some() => return change_each_member(tx, &job, |_, job| Ok(job.cancel())),
        JobVerb::Cancel => job.cancel(),
        JobVerb::Retry if job.array.is_some() => retry_array(tx, &mut job)?,
        JobVerb::Retry => retry_job(tx, &mut job)?,
        JobVerb::Delete => {
            let change = tx.state.jobs.deletion_of(&job)?;
            change_each_member(tx, &job, |tx, job| tx.state.jobs.deletion_of(job))?;
            change
        }
    };
    Ok(apply_job_change(tx, job, change))
}

/// Appends to a job's input, and closes it if `end` is set.
pub(in crate::engine::state) fn append_job_input(
    tx: &mut Transaction<'_>,
    id: JobId,
    bytes: &[u8],
    end: bool,
) -> Result<Reply, Refusal> {
    let job = tx.state.jobs.existing(id)?;
    tx.check_permission(AccessTarget::Job(id), Operation::Control, format_args!("job {id}"))?;
    check_target_vm_access(tx, &job)?;
    if job.state.is_final() {
        return Err(Refusal::busy(format!("job {id} cannot accept input (busy): it has finished")));
    }
    let Some(mut input) = tx.state.jobs.inputs.get(&id).cloned() else {
        return Err(Refusal::invalid(format!(
            "invalid write: job {id} was created without input; create a job with in=open"
        )));
    };
    if input.is_closed() {
        if bytes.is_empty() {
            return Ok(Reply::Unchanged);
        }
        return Err(Refusal::busy(format!("job {id} is busy: its input is already closed")));
    }
    let added_bytes = bytes.len() as u64;
    if input.len() + added_bytes > INPUT_BYTES_MAX {
        return Err(Refusal::no_space(format!(
            "no capacity: input exceeds the limit of {} KiB; pass larger input as a file",
            INPUT_BYTES_MAX >> 10
        )));
    }
    // Closing the input needs no quota and always succeeds.
    if added_bytes > 0 {
        tx.state.jobs.reserve_input_space(&job.owner, added_bytes)?;
    }
    if !bytes.is_empty() {
        input.push(bytes);
    }
    if end {
        input.close();
    }
    tx.state.jobs.charge_quota(&job.owner, JobQuotaUsage::input(added_bytes));
    tx.state.jobs.inputs.insert(id, input);
    store_job(tx, job, EventKind::Set);
    Ok(Reply::Done)
}

/// Controlling a job that runs inside an existing VM also controls that VM, so the user must still have that right.
fn check_target_vm_access(tx: &Transaction<'_>, job: &Job) -> Result<(), Refusal> {
    match job.spec.vm.filter(|vm| tx.state.vms.get(*vm).is_some()) {
        Some(vm) => tx.check_permission(AccessTarget::Vm(vm), Operation::Control, format_args!("vms/{vm}")),
        None => Ok(()),
    }
}

pub(in crate::engine::state) fn job_report(
    tx: &mut Transaction<'_>,
    id: JobId,
    attempt: u64,
    report: &JobReport,
) -> Result<Reply, Refusal> {
    let mut job = tx.state.jobs.existing(id)?;
    if job.node != Some(tx.cx.node) && !injected(Mutant::JobAttempt) {
        return Err(Refusal::denied(format!("no permission: job {id} is not on node {}", tx.cx.node)));
    }
    if attempt != job.attempt && !injected(Mutant::JobAttempt) {
        let message = format!("job {id} is at attempt {}, but the report is about attempt {attempt}", job.attempt);
        return Err(Refusal::stale(message));
    }
    let change = job.report(report, tx.cx.now, tx.cx.seq);
    Ok(apply_job_change(tx, job, change))
}
