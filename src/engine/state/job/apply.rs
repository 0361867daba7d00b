//! Commands about jobs, with what they touch beside the job itself: who waits for whom, whose turn it is, what time brings, what is promised
//! on nodes.
//!
//! What follows from an entry is decided at its end, by [`Transaction::settle_jobs`], in bounded portions, as for VMs (`moves.rs`).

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

/// Jobs that are looked at in one entry for one purpose.
const JOB_BATCH_MAX: usize = 256;
/// How often in one entry a queue is asked that has not looked at all of its jobs, of which it looks at some each time.
const RESCANS_MAX: u32 = 3;
/// When a queue that has not looked at all of its jobs goes on, in milliseconds.
const RESCAN_DELAY_MS: u64 = 50;

/// All jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Jobs {
    pub(crate) all: OrdMap<JobId, Arc<Job>>,
    pub(crate) last: u64,
    pub(crate) inputs: OrdMap<JobId, JobInput>,
    /// Those that are ready, and those that have a node.
    pub(crate) queue: ReadyQueues,
    /// The queues that are named, by number.
    pub(crate) queues: OrdMap<u64, QueueRecord>,
    /// The number of the newest: none is given twice.
    pub(crate) last_queue: u64,
    pub(crate) queue_numbers: OrdMap<Arc<str>, u64>,
    /// What jobs were ever run with, by number.
    pub(crate) adapters: OrdMap<u64, AdapterRecord>,
    /// Those that have failed as often as they may, by queue.
    pub(crate) dead: OrdSet<(Arc<str>, JobId)>,
    /// Those of each node.
    pub(crate) placed: OrdSet<(NodeId, JobId)>,
    /// When time brings something, and to which.
    pub(crate) due: OrdSet<(u64, JobId)>,
    /// When the schedules of jobs are due, and of which.
    pub(crate) scheduled: OrdSet<(u64, JobId)>,
    /// Who is waited for, and by whom.
    #[serde(rename = "awaited")]
    pub(crate) dependents: OrdSet<(JobId, JobId)>,
    /// Those that have ended and whose end those that wait for it have not all heard of.
    #[serde(rename = "telling")]
    pub(crate) notifying: OrdSet<JobId>,
    /// CPUs that jobs have on each node.
    pub(crate) cpus: OrdMap<NodeId, u64>,
    /// When a queue may begin the next one, in milliseconds of the cluster's time.
    pub(crate) wait_until_ms: Option<u64>,
    /// Room that is kept for a job that smaller ones would pass for ever, or for a VM.
    #[serde(rename = "kept")]
    pub(crate) reservation: Option<CapacityReservation>,
    /// Not before this is such room looked for again, in milliseconds of the cluster's time.
    #[serde(rename = "look_for_room_ms")]
    pub(crate) next_reservation_search_ms: u64,
    /// What is being done to all jobs of a queue.
    #[serde(rename = "sweeps")]
    pub(crate) bulk_ops: OrdMap<(Arc<str>, QueueBulkOp), BulkCursor>,
    /// What those of each user have of the room that all share.
    #[serde(rename = "shares")]
    pub(crate) usage_by_user: OrdMap<Arc<str>, JobQuotaUsage>,
    /// And what all have.
    #[serde(rename = "all_shares")]
    pub(crate) total_usage: JobQuotaUsage,
    #[serde(rename = "kept_inputs")]
    pub(crate) retained_inputs: RetainedInputs,
}

impl State {
    /// A job.
    pub fn job(&self, id: JobId) -> Option<&Arc<Job>> {
        self.jobs.all.get(&id)
    }

    /// All jobs, by number.
    pub fn jobs(&self) -> impl ExactSizeIterator<Item = &Arc<Job>> + DoubleEndedIterator {
        self.jobs.all.values()
    }

    /// The jobs with a number greater than `after`, by number.
    pub fn jobs_after(&self, after: JobId) -> impl Iterator<Item = &Arc<Job>> {
        self.jobs.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, job)| job)
    }

    /// Is, or was, there a job of this number?
    pub fn job_ever_existed(&self, id: JobId) -> bool {
        (1..=self.jobs.last).contains(&id.0)
    }

    /// The jobs that are assigned to a node, or run there, by number.
    pub fn jobs_on(&self, node: NodeId) -> impl Iterator<Item = &Arc<Job>> {
        let placed = self.jobs.placed.range((node, JobId(0))..=(node, JobId(u64::MAX)));
        placed.filter_map(|(_, job)| self.jobs.all.get(job))
    }

    /// What is not the same job in `older`: (before, now) of each, in no particular order. It costs as much as has changed.
    pub fn jobs_changed_since<'a>(&'a self, older: &'a State) -> impl Iterator<Item = JobDiff<'a>> {
        older.jobs.all.diff(&self.jobs.all).map(|item| match item {
            imbl::ordmap::DiffItem::Add(_, job) => (None, Some(job)),
            imbl::ordmap::DiffItem::Update { old: (_, old), new: (_, new) } => (Some(old), Some(new)),
            imbl::ordmap::DiffItem::Remove(_, job) => (Some(job), None),
        })
    }

    /// What a job is given to read; None: nothing, and nothing comes.
    pub fn job_input(&self, id: JobId) -> Option<&JobInput> {
        self.jobs.inputs.get(&id)
    }

    /// When the next entry brings some job something, in milliseconds of the cluster's time.
    pub fn next_due_ms(&self) -> Option<u64> {
        let first = self.jobs.due.get_min().map(|(ms, _)| *ms);
        // One entry tells so many of the ends of others; the rest hear of them with the next one.
        let notifying = (!self.jobs.notifying.is_empty()).then(|| self.now.millis());
        first.into_iter().chain(self.jobs.wait_until_ms).chain(notifying).min()
    }

    /// To which job time brings something next: many may be due at once, of which one entry sees to some.
    pub fn next_due_job(&self) -> Option<JobId> {
        self.jobs.due.get_min().map(|(_, id)| *id)
    }

    pub(crate) fn owner_of_job(&self, id: JobId) -> Option<&str> {
        self.jobs.all.get(&id).map(|job| &*job.owner)
    }
}

/// A job before and after; None: it was not there, or is no more.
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

    /// One that others are to wait for.
    pub(super) fn dependency_job(&self, id: JobId, when: DependencyCondition) -> Result<&Arc<Job>, Refusal> {
        let missing = || Refusal::not_found(format!("job {id} was not found, so that none can be after it"));
        let job = self.state.job(id).ok_or_else(missing)?;
        if job.spec.schedule.is_some() && when == DependencyCondition::AllOk {
            return Err(Refusal::invalid(format!(
                "invalid after={id}: that is a schedule, which never succeeds; name one of the jobs that it makes, or say when=any-end"
            )));
        }
        Ok(job)
    }

    /// How many of those that a job waits for have not ended, or did not succeed, and one that did not.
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

    /// Stores one that has just been made. `failed`: one that it waits for has ended without success.
    pub(super) fn insert_job(&mut self, job: Job, failed: Option<JobId>) {
        let id = job.id;
        self.put_job(job, EventKind::Created);
        let with_failed_dependency = failed.and_then(|failed| Some((failed, Job::clone(self.state.job(id)?))));
        if let Some((failed, mut job)) = with_failed_dependency {
            let change = job.dependency_finished(failed, false);
            self.apply_job_change(job, change);
        }
    }

    /// The number of the next job, if there is room for it in its queue.
    pub(super) fn new_job_id(&mut self, queue: &str, owner: &str) -> Result<JobId, Refusal> {
        self.state.jobs.queue.check_admission(queue, owner, 1)?;
        self.ensure_queue(queue)?;
        self.state.jobs.last += 1;
        Ok(JobId(self.state.jobs.last))
    }

    /// The routes as they are written, or more of them.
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
                Err(Refusal::not_found(format!("job {id} was not found: it has been deleted, or its time is over")))
            }
            None => Err(Refusal::not_found(format!("job {id} was not found: there never was one"))),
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

    /// Those that wait for it hear of its end before it is anything else.
    pub(super) fn check_dependents_notified(&self, id: JobId) -> Result<(), Refusal> {
        if self.state.jobs.notifying.contains(&id) {
            let message = format!("job {id} is busy: those that wait for it are being told; try again");
            return Err(Refusal::busy(message));
        }
        Ok(())
    }

    fn delete_job(&self, job: &Job) -> Result<JobChange, Refusal> {
        self.check_dependents_notified(job.id)?;
        job.delete()
    }

    /// Once more: it waits for those that have not ended, and hears of the others no more.
    pub(crate) fn retry_job(&mut self, job: &mut Job) -> Result<JobChange, Refusal> {
        job.array_parent().map_or(Ok(()), |array| self.check_dependents_notified(array))?;
        let was = job.state;
        let change = self.retry_without_parent(job)?;
        self.reopen_array_parent(job, was);
        Ok(change)
    }

    /// As [`Transaction::retry_job`], but for the array that it is of.
    pub(super) fn retry_without_parent(&mut self, job: &mut Job) -> Result<JobChange, Refusal> {
        self.check_dependents_notified(job.id)?;
        self.check_isolation(&job.spec)?;
        if job.spec.input != InputMode::None && self.state.job_input(job.id).is_none() && job.state.may_be_retried() {
            let message = format!(
                "job {} can't be tried again (busy): what it was given to read had to make room for others; make a new one",
                job.id
            );
            return Err(Refusal::busy(message));
        }
        self.check_input_quota_for_retry(job)?;
        let is_unfinished = |id: &&JobId| self.state.job(**id).is_some_and(|job| !job.state.is_final());
        let (unfinished, ended): (Vec<JobId>, Vec<JobId>) = job.spec.after.iter().partition(is_unfinished);
        // How one has ended that had its chance is not asked: whoever tries again knows. But of a chain the first comes first.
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
                "job {} can't be tried again yet (busy): job {first}, which it comes after, was cancelled before it began; retry that one first",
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
            let message = format!("job {id} is at attempt {}, and the report is about {attempt}", job.attempt);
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

    /// Stores a changed job, with all that follows from the change.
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
            // One copy of the name for all jobs of a user.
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
            // It waits for nobody any more.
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

    /// Puts a job where it belongs in its queue. What has begun, its queue has begun.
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

    /// Those that wait for this one.
    fn dependents_of(&self, id: JobId) -> impl Iterator<Item = JobId> {
        self.state.jobs.dependents.range((id, JobId(0))..=(id, JobId(u64::MAX))).map(|(_, dependents)| *dependents)
    }

    /// There may be room for jobs now where there was none.
    pub(crate) fn job_capacity_freed(&mut self) {
        let now_ms = self.state.now.millis();
        self.state.jobs.queue.capacity_freed(now_ms);
    }

    /// Each job of a node of which nobody knows any more what became of it.
    pub(crate) fn mark_jobs_lost(&mut self, node: NodeId, message: &str) {
        let active: Vec<Arc<Job>> = self.state.jobs_on(node).filter(|job| job.is_active()).cloned().collect();
        for job in active {
            let mut job = Job::clone(&job);
            let change = job.attempt_lost(message, self.state.now, self.seq);
            self.apply_job_change(job, change);
        }
    }

    /// What follows from what has happened, and from the time.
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
        // Those of whose end somebody is to hear stay until then. With keep=0s, too, there is a state in which it has ended.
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
        // Who hears of it may end by that, and has others who wait.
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

    /// Gives nodes to those that are ready, in the turns of their queues, as far as there is room.
    fn assign_ready(&mut self) {
        self.revalidate_reservation();
        let mut starved = Vec::new();
        let until_ms = self.dispatch_ready(&mut starved);
        self.reserve_for_jobs(&starved);
        self.state.jobs.wait_until_ms = until_ms.into_iter().chain(self.state.next_reservation_check_ms()).min();
    }

    /// Returns when there is something to do even if nothing happens. `starved`: those for which there was no room, though they have waited for long.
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
        // There is more to look at than one entry may: it is gone on with at the next one, so soon that nobody has to wait for it, and not so
        // soon that there are no other entries.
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
