//! The jobs of the cluster and their indexes.

use super::eviction::EvictedJobs;
use super::quota::{JobQuotaUsage, RetainedInputs};
use super::stored_input::StoredInput;
use crate::rules::Rules;
use crate::support::index::{Counts, differences, update_index};
use crate::support::sub_state::stored_as;
use crate::transaction::context::Context;
use crate::user::usage::{Usage, UsageByOwner};
use crate::{Change, EventKind, Job, JobId, JobInput, JobState, NodeId, ObjectKind, Subject, VmId};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use std::ops::Bound;
use std::sync::Arc;

/// All jobs, with their input, indexes and quotas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Jobs {
    /// The resident jobs.
    pub(super) all: OrdMap<JobId, Arc<Job>>,
    pub(super) last_id: u64,
    pub(super) inputs: OrdMap<JobId, JobInput>,
    /// What precedes the entry in `inputs`, for jobs with large input.
    pub(super) stored_inputs: OrdMap<JobId, StoredInput>,
    /// Dead-letter jobs, by queue.
    pub(super) dead: OrdSet<(Arc<str>, JobId)>,
    /// Active jobs, by node.
    pub(super) placed: OrdSet<(NodeId, JobId)>,
    /// Job timers: (cluster time, job).
    pub(super) due: OrdSet<(u64, JobId)>,
    /// The next check of each recurring job: (cluster time, job).
    pub(super) scheduled: OrdSet<(u64, JobId)>,
    /// (dependency, dependent) pairs.
    pub(super) dependents: OrdSet<(JobId, JobId)>,
    /// Finished jobs whose dependents have not all been notified yet.
    pub(super) notifying: OrdSet<JobId>,
    pub(super) usage_by_user: OrdMap<Arc<str>, JobQuotaUsage>,
    pub(super) total_usage: JobQuotaUsage,
    pub(super) retained_inputs: RetainedInputs,
    pub(super) evicted: EvictedJobs,
    /// The resident jobs that may be evicted, oldest first: (entry of the last change, job).
    pub(super) evictable: OrdSet<(u64, JobId)>,
    pub(super) counts: JobCounts,
}

/// Counters that keep the cost of the status files and quota checks independent of the number of jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct JobCounts {
    active_by_node: Counts<NodeId>,
    active_by_adapter: Counts<Arc<str>>,
    dead_by_queue: Counts<Arc<str>>,
    by_vm: Counts<VmId>,
    schedules: OrdSet<JobId>,
    by_owner: UsageByOwner,
    /// In the order of [`JobState::ALL`]. An array, because every transition changes it.
    by_state: [usize; JobState::ALL.len()],
}

impl JobCounts {
    pub(super) fn of(jobs: &Jobs) -> JobCounts {
        let mut counts = JobCounts::default();
        jobs.iter().for_each(|job| counts.update(None, Some(job)));
        counts
    }

    fn update(&mut self, old: Option<&Job>, new: Option<&Job>) {
        let node = |job: &Job| job.node.filter(|_| job.is_active());
        self.active_by_node.update(old.and_then(node), new.and_then(node));
        let adapter = |job: &Job| job.adapter.as_ref().filter(|_| job.is_active()).cloned();
        self.active_by_adapter.update(old.and_then(adapter), new.and_then(adapter));
        let queue = |job: &Job| job.is_dead_letter().then(|| Arc::from(&*job.spec.queue));
        self.dead_by_queue.update(old.and_then(queue), new.and_then(queue));
        let vm = |job: &Job| job.spec.vm.filter(|_| job.is_active() || job.state == JobState::Ready);
        self.by_vm.update(old.and_then(vm), new.and_then(vm));
        let schedule = |job: &Job| (job.runs.is_some() && !job.state.is_final()).then_some(job.id);
        update_index(&mut self.schedules, old.and_then(schedule), new.and_then(schedule));
        self.by_owner.update(old.map(Job::charge), new.map(Job::charge));
        for (job, change) in [(old, -1), (new, 1)] {
            if let Some(count) = job.and_then(|job| self.by_state.get_mut(job.state as usize)) {
                *count = count.saturating_add_signed(change);
            }
        }
    }
}

stored_as!(Jobs {
    all: jobs.all,
    last_id: jobs.last,
    inputs: jobs.inputs,
    stored_inputs: jobs.stored_inputs,
    dead: jobs.dead,
    placed: jobs.placed,
    due: jobs.due,
    scheduled: jobs.scheduled,
    dependents: jobs.awaited,
    notifying: jobs.telling,
    usage_by_user: jobs.shares,
    total_usage: jobs.all_shares,
    retained_inputs: jobs.kept_inputs,
    evicted: jobs.evicted,
} derived { evictable: Jobs::find_evictable, counts: JobCounts::of });

impl Jobs {
    /// A resident job. See [`Jobs::evicted`] for the others.
    pub fn get(&self, id: JobId) -> Option<&Arc<Job>> {
        self.all.get(&id)
    }

    /// The state of a job, resident or evicted.
    pub fn state_of(&self, id: JobId) -> Option<JobState> {
        self.get(id).map(|job| job.state).or_else(|| self.evicted(id).map(|job| job.state))
    }

    /// The owner of a job, resident or evicted.
    pub fn owner_of(&self, id: JobId) -> Option<&str> {
        self.get(id).map(|job| &*job.owner).or_else(|| self.evicted.owner(id))
    }

    /// The number of jobs, resident or evicted.
    pub fn count(&self) -> usize {
        self.all.len() + self.evicted.len()
    }

    /// True if a job with this ID exists or once existed.
    pub fn ever_existed(&self, id: JobId) -> bool {
        (1..=self.last_id).contains(&id.0)
    }

    /// The resident jobs, in ID order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Job>> + DoubleEndedIterator {
        self.all.values()
    }

    /// The resident jobs with an ID greater than `after`, in ID order.
    pub fn after(&self, after: JobId) -> impl Iterator<Item = &Arc<Job>> {
        self.all.range((Bound::Excluded(after), Bound::Unbounded)).map(|(_, job)| job)
    }

    /// The resident jobs that differ from `older`, as (before, after) in no particular order. The cost is proportional
    /// to the changes.
    pub fn changed_since<'a>(&'a self, older: &'a Jobs) -> impl Iterator<Item = Change<'a, Arc<Job>>> {
        differences(&older.all, &self.all)
    }

    /// The jobs that are assigned to or running on a node, in ID order.
    pub fn on_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Job>> {
        let placed = self.placed.range((node, JobId(0))..=(node, JobId(u64::MAX)));
        placed.filter_map(|(_, job)| self.all.get(job))
    }

    /// The tail of the job's input. None if the job takes no input, or its input has been deleted.
    pub fn input(&self, id: JobId) -> Option<&JobInput> {
        let of_stub = || self.evicted(id)?.empty_input.map(JobInput::empty);
        self.inputs.get(&id).or_else(|| if self.all.contains_key(&id) { None } else { of_stub() })
    }

    /// The queue's dead-letter jobs, newest first.
    pub fn dead_letters(&self, name: &str) -> impl Iterator<Item = &Arc<Job>> {
        let dead = self.dead.range((Arc::from(name), JobId(0))..=(Arc::from(name), JobId(u64::MAX)));
        dead.rev().filter_map(|(_, id)| self.get(*id))
    }

    pub fn count_in(&self, state: JobState) -> usize {
        self.counts.by_state.get(state as usize).copied().unwrap_or(0) + self.evicted.count_in(state)
    }

    /// The number of attempts running with an adapter.
    pub fn count_running_with(&self, adapter: &str) -> usize {
        self.counts.active_by_adapter.get(adapter)
    }

    /// The number of jobs that are assigned to or running on a node.
    pub fn count_on(&self, node: NodeId) -> usize {
        self.counts.active_by_node.get(&node)
    }

    /// The number of a queue's dead-letter jobs.
    pub fn count_dead_letters(&self, queue: &str) -> usize {
        self.counts.dead_by_queue.get(queue)
    }

    /// The jobs that run in this VM, or are ready to.
    pub fn count_for_vm(&self, vm: VmId) -> usize {
        self.counts.by_vm.get(&vm)
    }

    pub(crate) fn usage_by(&self, owner: &str) -> Usage {
        self.counts.by_owner.get(owner)
    }

    /// The (cluster time, job) of every schedule's next check, earliest first.
    pub fn scheduled(&self) -> impl Iterator<Item = (u64, JobId)> {
        self.scheduled.iter().copied()
    }

    /// The recurring jobs that have not ended, in ID order. Unlike [`Jobs::scheduled`], also those that await a run.
    pub fn schedules(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.counts.schedules.iter().filter_map(|id| self.get(*id))
    }

    /// The job with the earliest timer. Many may be due together, and one entry handles only some of them.
    pub fn next_due(&self) -> Option<JobId> {
        self.first_timer().map(|(_, id)| id)
    }

    fn first_timer(&self) -> Option<(u64, JobId)> {
        self.due.get_min().copied().into_iter().chain(self.evicted.next_expiry()).min()
    }

    pub(super) fn find_evictable(&self) -> OrdSet<(u64, JobId)> {
        self.iter().filter(|job| job.is_evictable()).map(|job| (job.changed_seq, job.id)).collect()
    }

    pub(crate) fn existing(&self, id: JobId) -> Result<Job, Refusal> {
        match self.get(id) {
            Some(job) => Ok(Job::clone(job)),
            None if self.ever_existed(id) => {
                Err(Refusal::not_found(format!("job {id} was not found: it has been deleted or has expired")))
            }
            None => Err(Refusal::not_found(format!("job {id} was not found: no job has ever had this ID"))),
        }
    }

    /// True if the job exists and has not finished.
    pub(crate) fn is_unfinished(&self, id: JobId) -> bool {
        self.get(id).is_some_and(|job| !job.state.is_final())
    }

    /// The IDs of a queue's dead-letter jobs that are greater than `after`, in order.
    pub(crate) fn dead_letters_after(&self, queue: &str, after: JobId) -> impl Iterator<Item = JobId> {
        let key = |id| (Arc::from(queue), JobId(id));
        self.dead.range(key(after.0.saturating_add(1))..=key(u64::MAX)).map(|(_, id)| *id)
    }

    /// The cluster time at which a timer or a dependent next needs an entry.
    pub(crate) fn next_due_ms(&self, now: HybridTime) -> Option<u64> {
        // One entry notifies a limited number of dependents; the rest need another entry at once.
        let notifying = (!self.notifying.is_empty()).then(|| now.millis());
        self.first_timer().map(|(ms, _)| ms).into_iter().chain(notifying).min()
    }

    pub(crate) fn skip_ids(&mut self, count: u64) {
        self.last_id += count;
    }
}

impl Jobs {
    /// Stores a new or changed job under a new version and emits the event. Returns its old and new values.
    pub(super) fn store(
        &mut self,
        cx: &mut Context,
        mut job: Job,
        event: EventKind,
        rules: Rules,
    ) -> (Option<Arc<Job>>, Arc<Job>) {
        let old = self.all.get(&job.id).cloned();
        job.record_change(cx.seq, cx.now, &event);
        self.index(old.as_deref(), Some(&job));
        if old.is_none() {
            cx.touch_members(ObjectKind::Job);
            self.charge_quota(&job.owner, JobQuotaUsage::of(&job.spec, 1));
            // Intern the owner's name.
            if let Some((name, _)) = self.usage_by_user.get_key_value(&job.owner) {
                job.owner = name.clone();
            }
        }
        // `retry lost=yes` needs the input of an array.
        let keeps_input = job.array.is_some() && rules.keeps_arrays_whole();
        if job.state == JobState::Succeeded && !keeps_input {
            self.remove_input(job.id);
        }
        let was_final = old.as_ref().is_some_and(|old| old.state.is_final());
        if job.state.is_final() != was_final {
            self.update_input_retention(&job);
        }
        let has_ended = job.state.is_final() && !was_final;
        if has_ended {
            // It no longer waits for its dependencies.
            for dependency in &job.spec.after {
                self.dependents.remove(&(*dependency, job.id));
            }
        }
        if has_ended && self.dependents_of(job.id).next().is_some() {
            self.notifying.insert(job.id);
        }
        cx.owned_event(Subject::Job(job.id), event, Some(job.owner.clone()), None);
        let job = Arc::new(job);
        self.all.insert(job.id, job.clone());
        (old, job)
    }

    pub(super) fn remove(&mut self, cx: &mut Context, id: JobId) -> Option<Arc<Job>> {
        self.remove_input(id);
        let old = self.all.remove(&id);
        if let Some(old) = &old {
            self.index(Some(old), None);
            self.release_quota(&old.owner, JobQuotaUsage::of(&old.spec, 1));
        }
        cx.owned_event(Subject::Job(id), EventKind::Removed, old.as_ref().map(|job| job.owner.clone()), None);
        old
    }

    /// Stores a recalled job, or a job in a preview, without a new version or an event.
    pub(crate) fn replace(&mut self, job: Job) {
        let new = Arc::new(job);
        let old = self.all.insert(new.id, new.clone());
        self.index(old.as_deref(), Some(&new));
    }

    pub(super) fn allocate_id(&mut self) -> JobId {
        self.last_id += 1;
        JobId(self.last_id)
    }

    pub(super) fn index(&mut self, old: Option<&Job>, new: Option<&Job>) {
        let due = |job: &Job| Some((job.due_ms()?, job.id));
        update_index(&mut self.due, old.and_then(due), new.and_then(due));
        let scheduled = |job: &Job| Some((job.scheduled_ms()?, job.id));
        update_index(&mut self.scheduled, old.and_then(scheduled), new.and_then(scheduled));
        let placed = |job: &Job| Some((job.allocation()?.0, job.id));
        update_index(&mut self.placed, old.and_then(placed), new.and_then(placed));
        let dead = |job: &Job| job.is_dead_letter().then(|| (Arc::from(&*job.spec.queue), job.id));
        update_index(&mut self.dead, old.and_then(dead), new.and_then(dead));
        let evictable = |job: &Job| job.is_evictable().then_some((job.changed_seq, job.id));
        update_index(&mut self.evictable, old.and_then(evictable), new.and_then(evictable));
        self.counts.update(old, new);
    }
}

impl Job {
    /// When a finished job ended. It may have changed since, as in a restore.
    pub fn ended(&self) -> HybridTime {
        let is_end = |kind: &EventKind| {
            use EventKind::{Cancelled, Dead, Failed, Succeeded, TimedOut};
            matches!(kind, Succeeded | Failed(_) | Cancelled | TimedOut | Dead(_))
        };
        self.history.iter().filter(|(_, _, kind)| is_end(kind)).last().map_or(self.changed, |(_, at, _)| at)
    }

    /// Gives it a new version and appends the event to its history.
    pub(super) fn record_change(&mut self, seq: u64, now: HybridTime, event: &EventKind) {
        self.version += 1;
        (self.changed, self.changed_seq) = (now, seq);
        self.history.push(seq, now, event);
    }
}
