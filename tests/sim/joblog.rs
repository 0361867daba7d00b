//! What the log says of jobs, entry by entry, in the plainest words and by nothing that the code under test has counted: when a job may have a
//! node, why it ended, that it stays ended.

use crate::attempts::{Attempts, Does, token_in};
use crate::queuelog::QueueLog;
use blixard::engine::state::{
    Command, Entry, ExitHow, Job, JobId, JobReport, JobSpec, JobState, JobVerb, Node, NodeId, OnLost, QueueVerb, Reply,
    Schedule, State, When,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// As the documentation has it: one that was lost so often is dead.
const LOSSES_MOST: u64 = 10;

/// So much waiting counts as a level of priority.
const LEVEL_MS: u64 = 60_000;
/// Of more jobs in a queue some are passed over for once: it looks at 64 in a go, and goes on behind them with the next one.
const LOOKED_AT: usize = 32;

/// What is known of a job, whether it still is or not.
#[derive(Debug, Clone)]
pub struct Known {
    pub spec: JobSpec,
    /// How often it was begun anew by its user.
    pub retried: u64,
    /// Where each attempt was given to.
    pub assigned: BTreeMap<u64, NodeId>,
    /// Its ends: the entry, when, and how.
    pub ends: Vec<(u64, u64, JobState)>,
    /// Was it ever told to be cancelled?
    pub cancelled: bool,
    /// What its input is, and whether that is all.
    pub input: Vec<u8>,
    pub closed: bool,
    pub gone: bool,
    /// Attempts that failed, and that were lost, since it was begun anew.
    failures: u64,
    losses: u64,
    /// Attempts in that time.
    tries: u64,
    /// The pause after its last attempt ends between these.
    not_before_ms: u64,
    paused_until_ms: u64,
    /// Since which entry it is ready, or was when it got its node, and since when, in milliseconds of the cluster's time.
    ready: (u64, u64),
}

impl Known {
    fn new(spec: JobSpec) -> Known {
        Known {
            spec,
            retried: 0,
            assigned: BTreeMap::new(),
            ends: Vec::new(),
            cancelled: false,
            input: Vec::new(),
            closed: false,
            gone: false,
            failures: 0,
            losses: 0,
            tries: 0,
            not_before_ms: 0,
            paused_until_ms: 0,
            ready: (0, 0),
        }
    }

    fn begin_anew(&mut self) {
        self.retried += 1;
        (self.failures, self.losses, self.tries) = (0, 0, 0);
        (self.not_before_ms, self.paused_until_ms, self.cancelled) = (0, 0, false);
    }
}

/// See the module.
#[derive(Default)]
pub struct JobLog {
    all: BTreeMap<u64, Known>,
    /// Attempts that were given to a node.
    pub assigned: u64,
    pub ended: u64,
    pub lost: u64,
    pub retried: u64,
    pub removed: u64,
}

fn is_open(node: &Node) -> bool {
    node.up && !node.lease.expired && node.schedule == Schedule::Open
}

/// Why a job should not be on this node, whatever room there is.
fn unfit(spec: &JobSpec, node: &Node) -> Option<String> {
    if !is_open(node) {
        return Some("it takes none".to_owned());
    }
    if spec.node.as_ref().is_some_and(|name| *name != node.name) {
        return Some(format!("it is not {:?}", spec.node));
    }
    if node.offers.adapters.is_empty() {
        return Some("it can run none".to_owned());
    }
    spec.need.iter().find(|label| !node.labels.contains(label)).map(|label| format!("it has no label {label}"))
}

/// Memory that a job takes of its node: its folder lies there, too.
fn memory_of(spec: &JobSpec) -> u64 {
    spec.memory_bytes + spec.disk_bytes
}

/// CPUs and memory of a node that jobs have.
pub fn taken_by_jobs(state: &State, id: NodeId) -> (u64, u64) {
    let there = state.jobs().filter(|job| job.active() && job.node == Some(id));
    there.fold((0, 0), |sum, job| (sum.0 + u64::from(job.spec.cpus), sum.1 + memory_of(&job.spec)))
}

fn reports_on(entry: &Entry, id: JobId) -> impl Iterator<Item = &JobReport> {
    entry.commands.iter().filter_map(move |command| match command {
        Command::JobReport { job, report, .. } if *job == id => Some(report),
        _ => None,
    })
}

/// Is it, which had ended, to begin anew: by itself, or as one of the dead of its queue?
fn is_retried(entry: &Entry, old: &Job) -> bool {
    let of_queue = |command: &Command| matches!(command, Command::Queue { name, verb: QueueVerb::Retry } if **name == *old.spec.queue);
    let is_told = |job| tells(entry, job, &JobVerb::Retry);
    let (of_queue, is_array) = (entry.commands.iter().any(of_queue), old.members().next().is_some());
    is_told(old.id) || old.members().any(is_told) || ((old.is_dead_letter() || is_array) && of_queue)
}

/// Do these two fit on the same nodes, whatever else is there?
pub fn same_wishes(a: &JobSpec, b: &JobSpec) -> bool {
    (&a.need, &a.node) == (&b.need, &b.node)
        && (a.cpus, a.memory_bytes, a.disk_bytes) == (b.cpus, b.memory_bytes, b.disk_bytes)
}

fn tells(entry: &Entry, id: JobId, wanted: &JobVerb) -> bool {
    entry
        .commands
        .iter()
        .any(|command| matches!(command, Command::Job { job, verb, .. } if *job == id && verb == wanted))
}

impl JobLog {
    pub fn known(&self, job: u64) -> Option<&Known> {
        self.all.get(&job)
    }

    pub fn all(&self) -> impl Iterator<Item = (u64, &Known)> {
        self.all.iter().map(|(id, known)| (*id, known))
    }

    /// An entry has led from one state to the next: what is wrong with what it says of jobs. `replies`: None, it was refused.
    pub fn look(
        &mut self,
        before: &State,
        after: &State,
        entry: &Entry,
        replies: Option<&[Reply]>,
        queues: &QueueLog,
        attempts: &Attempts,
    ) -> Vec<String> {
        let mut wrong = Vec::new();
        for (command, reply) in entry.commands.iter().zip(replies.unwrap_or_default()) {
            self.command(before, entry, command, reply, &mut wrong);
            if let (Command::Queue { name, verb }, Reply::Done) = (command, reply) {
                self.queue_told(before, after, name, *verb);
            }
        }
        let mut placed = Vec::new();
        for (old, new) in after.jobs_changed_since(before) {
            match (old, new) {
                (old, Some(new)) => {
                    self.changed(after, entry, old.map(AsRef::as_ref), new, attempts, &mut wrong);
                    if new.attempt > old.map_or(0, |old| old.attempt) {
                        placed.push(new.clone());
                    }
                }
                (Some(old), None) => self.gone(after, entry, old, &mut wrong),
                (None, None) => {}
            }
        }
        for job in placed {
            self.placed(after, &job, &mut wrong);
            wrong.extend(self.overtaken(after, &job, queues));
        }
        wrong
    }

    /// What is said to a queue is said to its jobs: to those that wait in it, or to its dead ones.
    fn queue_told(&mut self, before: &State, after: &State, name: &str, verb: QueueVerb) {
        for job in before.jobs().filter(|job| job.spec.queue.as_ref() == name) {
            let Some(known) = self.all.get_mut(&job.id.0) else { continue };
            known.cancelled |= verb == QueueVerb::Purge && job.state == JobState::Ready;
            let is_open = after.job(job.id).is_some_and(|job| !job.state.is_final());
            if verb == QueueVerb::Retry && job.is_dead_letter() && is_open {
                self.retried += 1;
                known.begin_anew();
            }
        }
    }

    /// A command that was taken.
    fn command(&mut self, before: &State, entry: &Entry, command: &Command, reply: &Reply, wrong: &mut Vec<String>) {
        match (command, reply) {
            (Command::JobNew { ask, .. }, Reply::Created(id)) if !self.all.contains_key(id) => {
                let mut spec = ask.spec.clone();
                let default = JobSpec::default();
                spec.cpus = ask.cpus.unwrap_or(default.cpus);
                spec.memory_bytes = ask.memory_bytes.unwrap_or(default.memory_bytes);
                spec.timeout_ms = ask.timeout_ms;
                self.all.insert(*id, Known::new(spec));
            }
            (Command::JobInput { job, bytes, end }, Reply::Done) => {
                if let Some(known) = self.all.get_mut(&job.0) {
                    if known.closed {
                        wrong.push(format!("job {job} is given more to read after the end of that"));
                    }
                    known.input.extend_from_slice(bytes);
                    known.closed |= end;
                }
            }
            (Command::Job { job, verb, .. }, Reply::Done) => {
                if let Some(known) = self.all.get_mut(&job.0) {
                    known.closed |= *verb == JobVerb::Go;
                    known.cancelled |= *verb == JobVerb::Cancel;
                    if *verb == JobVerb::Retry {
                        self.retried += 1;
                        known.begin_anew();
                    }
                }
            }
            (Command::JobReport { job, attempt, .. }, reply) => {
                let was = before.job(*job).map(|job| (job.attempt, job.node, job.active()));
                let is_right =
                    matches!(was, Some((number, node, _)) if number == *attempt && node == Some(entry.id.node));
                if !is_right {
                    wrong.push(format!(
                        "a report about attempt {attempt} of job {job} by node {} is taken, which is at {was:?}",
                        entry.id.node
                    ));
                }
                if *reply == Reply::Done && was.is_some_and(|(_, _, active)| !active) {
                    wrong.push(format!("a report about job {job} takes effect, which runs nowhere"));
                }
            }
            _ => {}
        }
    }

    fn changed(
        &mut self,
        after: &State,
        entry: &Entry,
        old: Option<&Job>,
        new: &Job,
        attempts: &Attempts,
        wrong: &mut Vec<String>,
    ) {
        // What a schedule makes is as the schedule is, but for that.
        let of = new.run_of.filter(|_| old.is_none()).and_then(|of| self.all.get(&of.0));
        if let Some(run) = of.map(|of| Known::new(JobSpec { schedule: None, ..of.spec.clone() })) {
            self.all.insert(new.id.0, run);
        }
        let Some(known) = self.all.get_mut(&new.id.0) else {
            wrong.push(format!("job {} is there, and nobody made it", new.id));
            return;
        };
        let now = after.now().millis();
        if let Some(old) = old.filter(|old| old.state.is_final())
            && old.state != new.state
            && !is_retried(entry, old)
        {
            wrong.push(format!("job {} was {} and is {}, and nobody asked for that", new.id, old.state, new.state));
        }
        let was_ready = old.is_some_and(|old| old.state == JobState::Ready);
        if !was_ready && (new.state == JobState::Ready || new.attempt > old.map_or(0, |old| old.attempt)) {
            known.ready = (after.seq(), now);
        }
        let was_active = old.filter(|old| old.active());
        if let Some(old) = was_active.filter(|old| !new.active() || new.attempt != old.attempt) {
            let failed = reports_on(entry, new.id).any(|report| match report {
                JobReport::Ended { exit } => exit.how != ExitHow::Code(0),
                JobReport::Refused { .. } => true,
                _ => false,
            });
            let returned = reports_on(entry, new.id).any(|report| matches!(report, JobReport::Returned { .. }));
            let nth = if failed { &mut known.failures } else { &mut known.losses };
            *nth += 1;
            let doubled = known.spec.backoff_ms.saturating_mul(1 << (*nth - 1).min(20)).min(600_000);
            // Up to a quarter longer, by chance.
            (known.not_before_ms, known.paused_until_ms) = (now + doubled, now + doubled + doubled / 4);
            self.lost += u64::from(!failed && new.state != JobState::Succeeded);
            if !failed && !returned && known.spec.on_lost == OnLost::Fail && !new.state.is_final() {
                wrong.push(format!("job {} was lost at attempt {}, and is tried again", new.id, old.attempt));
            }
        }
        if new.state.is_final() && old.is_none_or(|old| old.state != new.state) {
            self.ended += 1;
            known.ends.push((after.seq(), now, new.state));
            wrong.extend(unearned(known, entry, new, now));
        }
        if let Some(how) = new.exit.as_ref().map(|exit| exit.how).filter(|_| old.is_none_or(|old| old.exit != new.exit))
        {
            wrong.extend(wrong_exit(known, new, how, attempts));
        }
    }

    fn gone(&mut self, after: &State, entry: &Entry, old: &Job, wrong: &mut Vec<String>) {
        let Some(known) = self.all.get_mut(&old.id.0) else { return };
        known.gone = true;
        self.removed += 1;
        let kept = known.ends.last().map(|(_, at, _)| at + known.spec.keep_ms);
        if !tells(entry, old.id, &JobVerb::Delete) && kept.is_none_or(|until| until > after.now().millis()) {
            wrong.push(format!("job {} is gone before its time: it is kept until {kept:?}", old.id));
        }
        if !old.state.is_final() {
            wrong.push(format!("job {} is gone, and was {}", old.id, old.state));
        }
    }

    /// It was given to a node.
    fn placed(&mut self, after: &State, job: &Job, wrong: &mut Vec<String>) {
        let (id, now) = (job.id, after.now().millis());
        let Some(node) = job.node else {
            wrong.push(format!("job {id} is given to no node"));
            return;
        };
        self.assigned += 1;
        let unmet: Vec<JobId> = {
            // Whoever asks for it once more asks for it however those have ended.
            let however = job.spec.when == When::AnyEnd || self.all.get(&id.0).is_some_and(|known| known.retried > 0);
            let ok = |(_, _, state): &(u64, u64, JobState)| however || *state == JobState::Succeeded;
            let is_met = |on: &JobId| self.all.get(&on.0).is_some_and(|on| on.ends.iter().any(ok));
            job.spec.after.iter().filter(|on| !is_met(on)).copied().collect()
        };
        let Some(known) = self.all.get_mut(&id.0) else { return };
        known.assigned.insert(job.attempt, node);
        known.tries += 1;
        let mut say = |what: String| wrong.push(format!("job {id} is given to node {node}: {what}"));
        if !unmet.is_empty() {
            say(format!("it waits for {unmet:?}, of {:?}, which have not ended as they should", job.spec.when));
        }
        if known.spec.at_ms.is_some_and(|at| now < at) {
            say(format!("at {now}, before its at={:?}", known.spec.at_ms));
        }
        if known.spec.deadline_ms.is_some_and(|deadline| deadline <= now) {
            say(format!("at {now}, after its deadline={:?}", known.spec.deadline_ms));
        }
        if now < known.not_before_ms {
            say(format!("at {now}, in the pause before its next try, which ends at {}", known.not_before_ms));
        }
        if known.failures > u64::from(known.spec.retries) || known.losses > LOSSES_MOST {
            say(format!(
                "after {} failures and {} losses, with retries={}",
                known.failures, known.losses, known.spec.retries
            ));
        }
        match after.node(node) {
            Some(node) => unfit(&job.spec, node).into_iter().for_each(&mut say),
            None => say("it is gone".to_owned()),
        }
    }

    /// One that went before another one of the same wishes, which is still ready: that one has a higher priority, and has not come so much later
    /// that waiting makes up for it; or it has the same, and came earlier. Whoever runs as many as a user may lets others go first.
    fn overtaken(&self, after: &State, job: &Job, queues: &QueueLog) -> Option<String> {
        let same = |other: &Job| {
            let is_same = other.spec.queue == job.spec.queue && same_wishes(&other.spec, &job.spec);
            is_same && queues.user_may(after, other)
        };
        let since = |job: &Job| self.all.get(&job.id.0).map_or((u64::MAX, u64::MAX), |known| known.ready);
        let goes_first = |other: &Job| match other.spec.priority.cmp(&job.spec.priority) {
            std::cmp::Ordering::Greater => {
                let levels = u64::from(other.spec.priority - job.spec.priority);
                since(other).1 < since(job).1.saturating_add(levels * LEVEL_MS)
            }
            std::cmp::Ordering::Equal => since(other).0 < since(job).0,
            std::cmp::Ordering::Less => false,
        };
        let in_queue = |other: &&Arc<Job>| !other.state.is_final() && other.spec.queue == job.spec.queue;
        if after.jobs().filter(in_queue).count() > LOOKED_AT {
            return None;
        }
        let first = after.jobs().find(|other| other.state == JobState::Ready && same(other) && goes_first(other))?;
        Some(format!("job {} has a node before job {}, whose turn it was", job.id, first.id))
    }

    /// Jobs whose time has come and that have not ended, though there is a node for them or they have one; or whose time to go has come.
    pub fn unsettled(&self, state: &State, queues: &QueueLog, room: impl Fn(&Node) -> (u64, u64)) -> Option<String> {
        let now = state.now().millis();
        if let Some(node) = state.nodes().find(|node| node.is_there() && !node.offers.broken.is_empty()) {
            return Some(format!("node {} leaves {:?} alone", node.id, node.offers.broken));
        }
        let waiting: BTreeSet<JobId> = state.jobs().filter(|job| !job.state.is_final()).map(|job| job.id).collect();
        for job in state.jobs() {
            let known = self.all.get(&job.id.0)?;
            match job.state {
                JobState::Pending if job.spec.after.iter().any(|on| waiting.contains(on)) => {}
                // The cluster's time stands still when most clocks were set back.
                JobState::Pending if known.paused_until_ms.max(known.spec.at_ms.unwrap_or(0)) > now => {}
                JobState::Assigned | JobState::Running if known.spec.deadline_ms.is_some_and(|at| at > now) => {}
                JobState::Ready if queues.waits_for_time(state, &job.spec.queue) => {}
                // Those that run are looked at themselves: they may go on until a deadline that is far.
                JobState::Ready if queues.waits_for_others(state, job) => {}
                JobState::Ready => {
                    let fits = |node: &&Node| {
                        let (cpus, memory) = room(node);
                        unfit(&job.spec, node).is_none()
                            && u64::from(job.spec.cpus) <= cpus
                            && memory_of(&job.spec) <= memory
                    };
                    if let Some(node) = state.nodes().find(fits) {
                        return Some(format!("job {} is ready, and node {} would do", job.id, node.id));
                    }
                }
                end if end.is_final() => {
                    let until = known.ends.last().map_or(0, |(_, at, _)| at + known.spec.keep_ms);
                    if now > until + 5_000 {
                        return Some(format!("job {} is still there, and was kept until {until}; it is {now}", job.id));
                    }
                }
                other => return Some(format!("job {} is {other}: {job:?}", job.id)),
            }
        }
        None
    }
}

/// Why a job should not have ended as it has.
fn unearned(known: &Known, entry: &Entry, job: &Job, now: u64) -> Option<String> {
    let reported = |wanted: fn(&JobReport) -> bool| reports_on(entry, job.id).any(wanted);
    let late = known.spec.deadline_ms.is_some_and(|deadline| deadline <= now);
    let earned = match job.state {
        JobState::Succeeded => reported(|r| matches!(r, JobReport::Ended { exit } if exit.how == ExitHow::Code(0))),
        JobState::Cancelled => known.cancelled || !job.spec.after.is_empty(),
        JobState::TimedOut => {
            late || reported(|r| matches!(r, JobReport::Ended { exit } if exit.how == ExitHow::TimedOut))
        }
        JobState::Dead => known.failures > u64::from(known.spec.retries) || known.losses > LOSSES_MOST,
        _ => known.failures + known.losses > 0,
    };
    (!earned).then(|| format!("job {} is {}, for no reason: {known:?}", job.id, job.state))
}

/// An attempt ended in a way in which it can't.
fn wrong_exit(known: &Known, job: &Job, how: ExitHow, attempts: &Attempts) -> Option<String> {
    let does = token_in(&known.spec.env).and_then(|token| attempts.meant(token))?;
    let code = match does {
        Does::Ends { code, .. } => *code,
        Does::Copies => 0,
    };
    let printed = match does {
        Does::Ends { prints, .. } => prints.len(),
        Does::Copies => known.input.len(),
    };
    let bytes = job.exit.as_ref().map_or(0, |exit| exit.out_bytes);
    match how {
        ExitHow::Code(ended) if ended == code && bytes == printed as u64 => None,
        ExitHow::TimedOut if known.spec.timeout_ms.is_some() => None,
        ExitHow::Ended if job.ending.is_some() => None,
        _ => Some(format!("job {} ended with {how} and {bytes} bytes, and should with {code} and {printed}", job.id)),
    }
}
