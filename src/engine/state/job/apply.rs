//! Applies job commands, and maintains the job indexes: dependencies, ready queues, timers and allocated node
//! resources.
//!
//! The consequences of an entry are processed at its end by [`Transaction::settle_jobs`], in bounded batches, as they
//! are for VMs.

use super::input::JobInput;
use super::quota::{JobQuotaUsage, RetainedInputs};
use super::{Job, JobChange, JobState};
use crate::engine::state::apply::Transaction;
use crate::engine::state::queue::apply::QueueRecord;
use crate::engine::state::queue::bulk::{BulkCursor, QueueBulkOp};
use crate::engine::state::queue::dispatch::{PopResult, ReadyQueues};
use crate::engine::state::scheduler::job_placement::JobPlacement;
use crate::engine::state::scheduler::reschedule::update_index;
use crate::engine::state::scheduler::reservation::CapacityReservation;
use crate::engine::state::{
    AccessTarget, AdapterRecord, Conditions, DependencyCondition, EventKind, InputMode, JobId, JobReport, JobRequest,
    JobSpec, JobVerb, NodeId, ObjectKind, Operation, Reply, State, Subject,
};
use crate::text::Refusal;
use crate::util::mutants::{Mutant, injected};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use std::ops::Bound;
use std::sync::Arc;

/// The most jobs that one entry processes in each phase of [`Transaction::settle_jobs`].
const JOB_BATCH_MAX: usize = 256;
/// How often one entry resumes an incomplete scan of the ready queues. Each scan examines a bounded number of jobs.
const RESCANS_MAX: u32 = 3;
/// The delay before unfinished scheduling work continues in another entry.
const RESCAN_DELAY_MS: u64 = 50;

/// All jobs and their indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Jobs {
    pub(crate) all: OrdMap<JobId, Arc<Job>>,
    pub(crate) last: u64,
    pub(crate) inputs: OrdMap<JobId, JobInput>,
    /// The ready jobs, and the counts of active ones.
    pub(crate) queue: ReadyQueues,
    /// The queue registry, by ID.
    pub(crate) queues: OrdMap<u64, QueueRecord>,
    /// The highest queue ID so far. IDs are never reused.
    pub(crate) last_queue: u64,
    pub(crate) queue_numbers: OrdMap<Arc<str>, u64>,
    /// Every adapter that a node has ever announced, by ID.
    pub(crate) adapters: OrdMap<u64, AdapterRecord>,
    /// Dead-letter jobs, by queue.
    pub(crate) dead: OrdSet<(Arc<str>, JobId)>,
    /// Active jobs, by node.
    pub(crate) placed: OrdSet<(NodeId, JobId)>,
    /// Job timers: (cluster time, job).
    pub(crate) due: OrdSet<(u64, JobId)>,
    /// The next check of each recurring job: (cluster time, job).
    pub(crate) scheduled: OrdSet<(u64, JobId)>,
    /// (dependency, dependent) pairs.
    #[serde(rename = "awaited")]
    pub(crate) dependents: OrdSet<(JobId, JobId)>,
    /// Finished jobs whose dependents have not all been notified yet.
    #[serde(rename = "telling")]
    pub(crate) notifying: OrdSet<JobId>,
    /// The CPUs allocated to jobs on each node.
    pub(crate) cpus: OrdMap<NodeId, u64>,
    /// The cluster time at which the scheduler must run again even if nothing changes.
    pub(crate) wait_until_ms: Option<u64>,
    /// Capacity reserved for a job or VM that smaller jobs would otherwise starve.
    #[serde(rename = "kept")]
    pub(crate) reservation: Option<CapacityReservation>,
    /// The earliest cluster time of the next search for a reservation.
    #[serde(rename = "look_for_room_ms")]
    pub(crate) next_reservation_search_ms: u64,
    /// Bulk operations on whole queues that are in progress.
    #[serde(rename = "sweeps")]
    pub(crate) bulk_ops: OrdMap<(Arc<str>, QueueBulkOp), BulkCursor>,
    /// Quota usage per user.
    #[serde(rename = "shares")]
    pub(crate) usage_by_user: OrdMap<Arc<str>, JobQuotaUsage>,
    /// The total quota usage.
    #[serde(rename = "all_shares")]
    pub(crate) total_usage: JobQuotaUsage,
    #[serde(rename = "kept_inputs")]
    pub(crate) retained_inputs: RetainedInputs,
}

impl State {
    pub fn job(&self, id: JobId) -> Option<&Arc<Job>> {
        self.jobs.all.get(&id)
    }

    /// All jobs, in ID order.
    pub fn jobs(&self) -> impl ExactSizeIterator<Item = &Arc<Job>> + DoubleEndedIterator {
        self.jobs.all.values()
    }

    /// The jobs with an ID greater than `after`, in ID order.
    pub fn jobs_after(&self, after: JobId) -> impl Iterator<Item = &Arc<Job>> {
        self.jobs.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, job)| job)
    }

    /// True if a job with this ID exists or once existed.
    pub fn job_ever_existed(&self, id: JobId) -> bool {
        (1..=self.jobs.last).contains(&id.0)
    }

    /// The jobs that are assigned to or running on a node, in ID order.
    pub fn jobs_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Job>> {
        let placed = self.jobs.placed.range((node, JobId(0))..=(node, JobId(u64::MAX)));
        placed.filter_map(|(_, job)| self.jobs.all.get(job))
    }

    /// The jobs that differ from `older`, as (before, after) in no particular order. The cost is proportional to the
    /// changes.
    pub fn jobs_changed_since<'a>(&'a self, older: &'a State) -> impl Iterator<Item = JobDiff<'a>> {
        older.jobs.all.diff(&self.jobs.all).map(|item| match item {
            imbl::ordmap::DiffItem::Add(_, job) => (None, Some(job)),
            imbl::ordmap::DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            imbl::ordmap::DiffItem::Remove(_, job) => (Some(job), None),
        })
    }

    /// None if the job takes no input, or its input has been deleted.
    pub fn job_input(&self, id: JobId) -> Option<&JobInput> {
        self.jobs.inputs.get(&id)
    }

    /// The cluster time at which jobs next need an entry in order to make progress.
    pub fn next_due_ms(&self) -> Option<u64> {
        let first = self.jobs.due.get_min().map(|(ms, _)| *ms);
        // One entry notifies a limited number of dependents; the rest need another entry at once.
        let notifying = (!self.jobs.notifying.is_empty()).then(|| self.now.millis());
        first.into_iter().chain(self.jobs.wait_until_ms).chain(notifying).min()
    }

    /// The job with the earliest timer. Many may be due together, and one entry handles only some of them.
    pub fn next_due_job(&self) -> Option<JobId> {
        self.jobs.due.get_min().map(|(_, id)| *id)
    }

    pub(crate) fn owner_of_job(&self, id: JobId) -> Option<&str> {
        self.jobs.all.get(&id).map(|job| &*job.owner)
    }
}

/// A job before and after a change; None where it does not exist.
pub type JobDiff<'a> = (Option<&'a Arc<Job>>, Option<&'a Arc<Job>>);

impl Transaction<'_> {
    pub(crate) fn job_new(&mut self, request: &JobRequest) -> Result<Reply, Refusal> {
        self.check_permission(AccessTarget::Cluster, Operation::Create, "jobs/new")?;
        let (now, user) = (self.state.now, self.user().to_owned());
        let route = self.state.routes.route(&request.route_query(&user)).into_result()?;
        let spec = request.routed(&route);
        spec.check()?;
        self.check_job_environment(&spec)?;
        if let Some(vm) = spec.vm {
            self.check_permission(AccessTarget::Vm(vm), Operation::Control, format_args!("vms/{vm}"))?;
        }
        self.check_quota(&user, &spec)?;
        let id = self.new_job_id(&spec.queue, &user)?;
        let rule = route.rule.map(Arc::new);
        if let Some(count) = spec.count {
            return self.array_new(Job::new(id, spec, rule, &user, 0, now), count);
        }
        let (unmet, failed) = self.register_dependencies(id, &spec)?;
        if spec.input != InputMode::None {
            self.state.jobs.inputs.insert(id, JobInput::default());
        }
        let job = Job::new(id, spec, rule, &user, unmet, now);
        if job.spec.schedule.is_some() {
            self.create_recurring_job(job, request);
        } else {
            self.insert_job(job, failed);
        }
        Ok(Reply::Created(id.0))
    }

    /// Looks up and validates a dependency.
    pub(super) fn dependency_job(&self, id: JobId, when: DependencyCondition) -> Result<&Arc<Job>, Refusal> {
        let missing = || Refusal::not_found(format!("job {id} was not found, so it cannot be used in after="));
        let job = self.state.job(id).ok_or_else(missing)?;
        if job.spec.schedule.is_some() && when == DependencyCondition::AllOk {
            return Err(Refusal::invalid(format!(
                "invalid after={id}: that job is a schedule, which never succeeds; name one of its runs, or use \
                 when=any-end"
            )));
        }
        Ok(job)
    }

    /// Registers a new job's dependencies. Returns the number of unfinished ones, plus one if any did not succeed, and
    /// the first that did not.
    pub(super) fn register_dependencies(&mut self, id: JobId, spec: &JobSpec) -> Result<(u32, Option<JobId>), Refusal> {
        let (mut unmet, mut failed) = (0, None);
        for dependency in &spec.after {
            match self.dependency_job(*dependency, spec.when)?.state {
                JobState::Succeeded => {}
                state if state.is_final() => failed = failed.or(Some(*dependency)),
                _ => {
                    unmet += 1;
                    self.state.jobs.dependents.insert((*dependency, id));
                }
            }
        }
        Ok((unmet + u32::from(failed.is_some()), failed))
    }

    /// Stores a new job. `failed` is a dependency that has already finished without success.
    pub(super) fn insert_job(&mut self, job: Job, failed: Option<JobId>) {
        let id = job.id;
        self.put_job(job, EventKind::Created);
        let with_failed_dependency = failed.and_then(|failed| Some((failed, Job::clone(self.state.job(id)?))));
        if let Some((failed, mut job)) = with_failed_dependency {
            let change = job.dependency_finished(failed, false);
            self.apply_job_change(job, change);
        }
    }

    /// Allocates a job ID if the queue has capacity.
    pub(super) fn new_job_id(&mut self, queue: &str, owner: &str) -> Result<JobId, Refusal> {
        self.state.jobs.queue.check_admission(queue, owner, 1)?;
        self.ensure_queue(queue)?;
        self.state.jobs.last += 1;
        Ok(JobId(self.state.jobs.last))
    }

    /// Replaces the routing rules, or appends to them.
    pub(crate) fn routes_write(&mut self, text: &str, add: bool) -> Result<Reply, Refusal> {
        let routes = &self.state.routes;
        let written = if add { routes.appended(text)? } else { routes.replaced(text)? };
        if written.version() == routes.version() {
            return Ok(Reply::Unchanged);
        }
        self.state.routes = written;
        self.event(Subject::Routes, EventKind::Set);
        self.touch(ObjectKind::Job);
        Ok(Reply::Done)
    }

    pub(super) fn existing_job(&self, id: JobId) -> Result<Job, Refusal> {
        match self.state.job(id) {
            Some(job) => Ok(Job::clone(job)),
            None if self.state.job_ever_existed(id) => {
                Err(Refusal::not_found(format!("job {id} was not found: it has been deleted or has expired")))
            }
            None => Err(Refusal::not_found(format!("job {id} was not found: no job has ever had this ID"))),
        }
    }

    pub(crate) fn job_verb(&mut self, id: JobId, verb: &JobVerb, conditions: &Conditions) -> Result<Reply, Refusal> {
        let mut job = self.existing_job(id)?;
        self.check_permission(AccessTarget::Job(id), Operation::Control, format_args!("job {id}"))?;
        conditions.check_version(format_args!("job {id}"), job.version)?;
        if *verb == JobVerb::Retry {
            self.check_target_vm_access(&job)?;
        }
        let change = match verb {
            JobVerb::Go => self.close_input(&job),
            JobVerb::Cancel if job.array.is_some() => return self.change_each_member(&job, |_, job| Ok(job.cancel())),
            JobVerb::Cancel => job.cancel(),
            JobVerb::Retry if job.array.is_some() => self.retry_array(&mut job)?,
            JobVerb::Retry => self.retry_job(&mut job)?,
            JobVerb::Delete => {
                let change = self.delete_job(&job)?;
                self.change_each_member(&job, |work, job| work.delete_job(job))?;
                change
            }
        };
        Ok(self.apply_job_change(job, change))
    }

    /// A finished job must not change until all its dependents have been notified of its outcome.
    pub(super) fn check_dependents_notified(&self, id: JobId) -> Result<(), Refusal> {
        if self.state.jobs.notifying.contains(&id) {
            let message = format!("job {id} is busy: its dependents are being notified; try again");
            return Err(Refusal::busy(message));
        }
        Ok(())
    }

    fn delete_job(&self, job: &Job) -> Result<JobChange, Refusal> {
        self.check_dependents_notified(job.id)?;
        job.delete()
    }

    /// Retries a job. It waits for its unfinished dependencies and ignores the finished ones.
    pub(crate) fn retry_job(&mut self, job: &mut Job) -> Result<JobChange, Refusal> {
        job.array_parent().map_or(Ok(()), |array| self.check_dependents_notified(array))?;
        let was = job.state;
        let change = self.retry_without_parent(job)?;
        self.reopen_array_parent(job, was);
        Ok(change)
    }

    /// Like [`Transaction::retry_job`], but does not update the array parent.
    pub(super) fn retry_without_parent(&mut self, job: &mut Job) -> Result<JobChange, Refusal> {
        self.check_dependents_notified(job.id)?;
        self.check_isolation(&job.spec)?;
        if job.spec.input != InputMode::None && self.state.job_input(job.id).is_none() && job.state.may_be_retried() {
            let message = format!(
                "job {} cannot be retried (busy): its input was evicted to make space for other jobs; create a new job",
                job.id
            );
            return Err(Refusal::busy(message));
        }
        self.check_input_quota_for_retry(job)?;
        let is_unfinished = |id: &&JobId| self.state.job(**id).is_some_and(|job| !job.state.is_final());
        let (unfinished, ended): (Vec<JobId>, Vec<JobId>) = job.spec.after.iter().partition(is_unfinished);
        // The outcome of a dependency that ran is ignored, because the user who retries knows it. A cancelled chain
        // must be retried in order, however.
        let never_started = |id: &&JobId| {
            self.state
                .job(**id)
                .is_some_and(|job| job.state == JobState::Cancelled && job.attempt == 0 && job.array.is_none())
        };
        if let Some(first) = ended.iter().find(never_started)
            && job.spec.when == DependencyCondition::AllOk
            && job.state.may_be_retried()
        {
            return Err(Refusal::busy(format!(
                "job {} cannot be retried yet (busy): its dependency, job {first}, was cancelled before it started; \
                 retry that job first",
                job.id
            )));
        }
        let change = job.retry(u32::try_from(unfinished.len()).unwrap_or(u32::MAX), self.state.now)?;
        self.state.jobs.dependents.extend(unfinished.into_iter().map(|id| (id, job.id)));
        for id in ended {
            self.state.jobs.dependents.remove(&(id, job.id));
        }
        Ok(change)
    }

    pub(crate) fn job_report(&mut self, id: JobId, attempt: u64, report: &JobReport) -> Result<Reply, Refusal> {
        let mut job = self.existing_job(id)?;
        if job.node != Some(self.node) && !injected(Mutant::JobAttempt) {
            return Err(Refusal::denied(format!("no permission: job {id} is not on node {}", self.node)));
        }
        if attempt != job.attempt && !injected(Mutant::JobAttempt) {
            let message = format!("job {id} is at attempt {}, but the report is about attempt {attempt}", job.attempt);
            return Err(Refusal::stale(message));
        }
        let change = job.report(report, self.state.now, self.seq);
        Ok(self.apply_job_change(job, change))
    }

    pub(crate) fn apply_job_change(&mut self, job: Job, change: JobChange) -> Reply {
        match change {
            JobChange::Unchanged => return Reply::Unchanged,
            JobChange::Changed(event) => self.put_job(job, event),
            JobChange::Remove => self.remove_job(&job),
        }
        Reply::Done
    }

    /// Stores a changed job, emits its event and updates all indexes.
    pub(super) fn put_job(&mut self, mut job: Job, event: EventKind) {
        let (now, old) = (self.state.now, self.state.jobs.all.get(&job.id).cloned());
        job.version += 1;
        (job.changed, job.changed_seq) = (now, self.seq);
        job.history.push(self.seq, now, &event);
        self.index_job(old.as_deref(), Some(&job));
        if old.is_none() {
            self.touch_members(ObjectKind::Job);
            self.adjust_queue_job_count(&job.spec.queue, |jobs| jobs.saturating_add(1));
            self.state.jobs.charge_quota(&job.owner, JobQuotaUsage::of(&job.spec, 1));
            // Intern the owner's name.
            if let Some((name, _)) = self.state.jobs.usage_by_user.get_key_value(&job.owner) {
                job.owner = name.clone();
            }
        }
        if job.state == JobState::Succeeded {
            self.state.jobs.remove_input(job.id);
        }
        let was_final = old.is_some_and(|old| old.state.is_final());
        if job.state.is_final() != was_final {
            self.state.jobs.update_input_retention(&job);
        }
        let has_ended = job.state.is_final() && !was_final;
        if has_ended {
            // It no longer waits for its dependencies.
            for dependency in &job.spec.after {
                self.state.jobs.dependents.remove(&(*dependency, job.id));
            }
        }
        if has_ended && self.dependents_of(job.id).next().is_some() {
            self.state.jobs.notifying.insert(job.id);
        }
        self.event(Subject::Job(job.id), event);
        let job = Arc::new(job);
        self.state.jobs.all.insert(job.id, job.clone());
        if has_ended {
            self.on_run_finished(&job);
        }
    }

    fn remove_job(&mut self, job: &Job) {
        self.state.jobs.remove_input(job.id);
        if let Some(old) = self.state.jobs.all.remove(&job.id) {
            self.index_job(Some(&old), None);
            self.adjust_queue_job_count(&old.spec.queue, |jobs| jobs.saturating_sub(1));
            self.state.jobs.release_quota(&old.owner, JobQuotaUsage::of(&old.spec, 1));
        }
        self.event(Subject::Job(job.id), EventKind::Removed);
    }

    fn index_job(&mut self, old: Option<&Job>, new: Option<&Job>) {
        let jobs = &mut self.state.jobs;
        let due = |job: Option<&Job>| job.and_then(|job| Some((job.due_ms()?, job.id)));
        update_index(&mut jobs.due, due(old), due(new));
        let scheduled = |job: Option<&Job>| job.and_then(|job| Some((job.scheduled_ms()?, job.id)));
        update_index(&mut jobs.scheduled, scheduled(old), scheduled(new));
        let place = |job: Option<&Job>| job.and_then(|job| Some((job.allocation()?.0, job.id)));
        update_index(&mut jobs.placed, place(old), place(new));
        let holds = |job: Option<&Job>| job.and_then(Job::allocation);
        let (before, now) = (holds(old), holds(new));
        if before != now {
            if let Some((node, held)) = before.filter(|_| !injected(Mutant::JobRoomKept)) {
                self.adjust_node_allocation(node, |sum| sum.minus(held));
                self.adjust_job_cpus(node, |cpus| cpus.saturating_sub(held.cpus));
                self.capacity_freed();
            }
            if let Some((node, held)) = now {
                self.adjust_node_allocation(node, |sum| sum.plus(held));
                self.adjust_job_cpus(node, |cpus| cpus.saturating_add(held.cpus));
            }
        }
        self.enqueue(old, new);
    }

    /// Updates the ready queues and the dead-letter index. Starting a job needs no update, because the queue has
    /// already popped it.
    fn enqueue(&mut self, old: Option<&Job>, new: Option<&Job>) {
        let (now_ms, jobs) = (self.state.now.millis(), &mut self.state.jobs);
        let dead =
            |job: Option<&Job>| job.filter(|job| job.is_dead_letter()).map(|job| (Arc::from(&*job.spec.queue), job.id));
        update_index(&mut jobs.dead, dead(old), dead(new));
        let Some(id) = old.or(new).map(|job| job.id.0) else { return };
        let was = |state: JobState| old.is_some_and(|old| old.state == state);
        match new {
            Some(new) if new.state == JobState::Ready && !was(JobState::Ready) => {
                if old.is_some_and(Job::is_active) {
                    jobs.queue.ended(id, now_ms);
                }
                let priority = if injected(Mutant::JobTurn) { 0 } else { new.spec.priority };
                jobs.queue.push(id, new.queue_key(), priority, now_ms);
            }
            Some(new) if new.state == JobState::Ready || new.is_active() => {}
            _ if was(JobState::Ready) => {
                old.map(|old| jobs.queue.remove(id, old.queue_key(), now_ms));
            }
            _ => {
                jobs.queue.ended(id, now_ms);
            }
        }
    }

    fn adjust_job_cpus(&mut self, node: NodeId, change: impl FnOnce(u64) -> u64) {
        let cpus = &mut self.state.jobs.cpus;
        match change(cpus.get(&node).copied().unwrap_or_default()) {
            0 => cpus.remove(&node),
            some => cpus.insert(node, some),
        };
    }

    /// The jobs that wait for this one.
    fn dependents_of(&self, id: JobId) -> impl Iterator<Item = JobId> {
        self.state.jobs.dependents.range((id, JobId(0))..=(id, JobId(u64::MAX))).map(|(_, dependents)| *dependents)
    }

    /// Notifies the ready queues that capacity may have become available.
    pub(crate) fn job_capacity_freed(&mut self) {
        let now_ms = self.state.now.millis();
        self.state.jobs.queue.capacity_freed(now_ms);
    }

    /// Marks every active attempt on a node as lost.
    pub(crate) fn mark_jobs_lost(&mut self, node: NodeId, message: &str) {
        let active: Vec<Arc<Job>> = self.state.jobs_on(node).filter(|job| job.is_active()).cloned().collect();
        for job in active {
            let mut job = Job::clone(&job);
            let change = job.attempt_lost(message, self.state.now, self.seq);
            self.apply_job_change(job, change);
        }
    }

    /// Processes the consequences of the entry's commands and of elapsed time.
    pub(crate) fn settle_jobs(&mut self) {
        self.fire_job_timers();
        self.notify_dependents();
        self.continue_bulk_ops();
        self.assign_ready();
        if !self.state.jobs.bulk_ops.is_empty() {
            self.state.jobs.wait_until_ms = Some(self.rescan_at_ms());
        }
    }

    fn fire_job_timers(&mut self) {
        let now = self.state.now;
        let jobs = &self.state.jobs;
        let due_ids = jobs.due.iter().take_while(|(ms, _)| *ms <= now.millis()).map(|(_, id)| *id);
        // A job does not expire until its dependents are notified, nor in the entry that finished it, so its final
        // state is observable even with keep=0s.
        let has_just_ended =
            |id| jobs.all.get(&id).is_some_and(|job| job.state.is_final() && job.changed_seq == self.seq);
        let is_retained = |id: &JobId| jobs.notifying.contains(id) || has_just_ended(*id);
        let due_ids: Vec<JobId> = due_ids.filter(|id| !is_retained(id)).take(JOB_BATCH_MAX).collect();
        for id in due_ids {
            let Some(mut job) = self.state.job(id).map(|job| Job::clone(job)) else { continue };
            let change = job.on_timer(now);
            self.apply_job_change(job, change);
        }
    }

    fn notify_dependents(&mut self) {
        let mut left = JOB_BATCH_MAX;
        // A notified job may finish as a result, and have dependents of its own.
        while let Some(id) = self.state.jobs.notifying.get_min().copied().filter(|_| left > 0) {
            let Some(ended) = self.state.job(id).map(|job| job.state) else {
                self.state.jobs.notifying.remove(&id);
                continue;
            };
            let dependents: Vec<JobId> = self.dependents_of(id).take(left).collect();
            left -= dependents.len();
            for dependent in dependents {
                self.state.jobs.dependents.remove(&(id, dependent));
                let Some(mut job) = self.state.job(dependent).map(|job| Job::clone(job)) else { continue };
                let change = match job.array {
                    Some(_) => job.member_ended(ended),
                    None => job.dependency_finished(id, ended == JobState::Succeeded),
                };
                self.apply_job_change(job, change);
            }
            if self.dependents_of(id).next().is_none() {
                self.state.jobs.notifying.remove(&id);
            }
        }
    }

    /// Assigns ready jobs to nodes in queue order while there is capacity.
    fn assign_ready(&mut self) {
        self.revalidate_reservation();
        let mut starved = Vec::new();
        let until_ms = self.dispatch_ready(&mut starved);
        self.reserve_for_jobs(&starved);
        self.state.jobs.wait_until_ms = until_ms.into_iter().chain(self.state.next_reservation_check_ms()).min();
    }

    /// Returns the time at which to run again even if nothing changes. Appends to `starved` the jobs that did not fit
    /// although they have waited a long time.
    fn dispatch_ready(&mut self, starved: &mut Vec<Arc<Job>>) -> Option<u64> {
        let mut rescans = 0;
        for _ in 0..JOB_BATCH_MAX {
            let mut queue = std::mem::take(&mut self.state.jobs.queue);
            let (mut found, state) = (None, &self.state);
            let next = queue.pop(state.now.millis(), |id| {
                let Some(job) = state.job(JobId(id)) else { return false };
                found = state.place_job(job).map(|placement| (job.clone(), placement));
                starved.extend((found.is_none() && state.is_starved(job)).then(|| job.clone()));
                found.is_some()
            });
            self.state.jobs.queue = queue;
            if let Some((job, placement)) = found {
                self.apply_job_placement(&job, placement);
            }
            match next {
                PopResult::Job(_) => {}
                PopResult::Wait(until_ms) => return until_ms,
                PopResult::Again if rescans < RESCANS_MAX => rescans += 1,
                PopResult::Again => break,
            }
        }
        // More work remains than one entry may do. The delay is short enough to go unnoticed, and long enough to let
        // other entries through.
        Some(self.rescan_at_ms())
    }

    fn apply_job_placement(&mut self, job: &Job, placement: JobPlacement) {
        let mut job = Job::clone(job);
        let event = match placement {
            JobPlacement::Start(node) => {
                self.consume_reservation(&job, node);
                job.assign(node)
            }
            JobPlacement::Unplaceable(reason) => {
                self.state.jobs.queue.ended(job.id.0, self.state.now.millis());
                job.fail_unplaceable(&reason)
            }
        };
        self.put_job(job, event);
    }

    fn rescan_at_ms(&self) -> u64 {
        self.state.now.millis().saturating_add(RESCAN_DELAY_MS)
    }
}
