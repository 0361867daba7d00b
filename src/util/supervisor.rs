//! Task supervisor, after Erlang/OTP's `one_for_one` supervisors. Its children are restarted when they exit or panic.
//! Every other task belongs to an owner: see [`super::task`].
//!
//! Each child has a restart policy and an intensity: a maximum number of restarts per time window. Beyond that, the
//! child is given up, so that one VM's actor harms no other, or the failure escalates and the process exits to be
//! restarted. The design is crash-only: guests keep running.

use crate::mutants::{Mutant, injected};
use crate::task::{self, TaskCount, describe_panic, spawn_uncounted};
use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// The most children of one supervisor: one per VM on the host, with headroom.
pub const CHILDREN_MAX: usize = 200_000;
/// The total time that the children get to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay before a restart, so that a child that fails immediately cannot occupy a core.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// When a child is restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestartMode {
    /// Always: the child should run as long as the process does.
    Permanent,
    /// Only after an error or a panic.
    Transient,
}

/// The action taken when a child exceeds its restart limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitAction {
    /// The process must exit.
    Escalate,
    /// The child stays down, and the status shows it.
    GiveUp,
}

/// A child's restart policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestartPolicy {
    pub mode: RestartMode,
    /// The most restarts allowed within `window`.
    pub restarts_max: usize,
    pub window: Duration,
    pub on_limit: LimitAction,
}

impl RestartPolicy {
    /// For tasks that the process cannot run without.
    pub const VITAL: RestartPolicy = RestartPolicy {
        mode: RestartMode::Permanent,
        restarts_max: 5,
        window: Duration::from_secs(60),
        on_limit: LimitAction::Escalate,
    };
    /// For the actor of one VM or job.
    pub const ACTOR: RestartPolicy = RestartPolicy {
        mode: RestartMode::Transient,
        restarts_max: 5,
        window: Duration::from_secs(60),
        on_limit: LimitAction::GiveUp,
    };
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChildHealth {
    Running,
    /// Holds the last failure.
    GivenUp(String),
}

#[derive(Debug)]
struct Child {
    health: ChildHealth,
    restarts: u64,
    last_failure: Option<String>,
    task: Option<AbortOnDropHandle<()>>,
}

#[derive(Debug)]
struct SupervisorShared {
    children: Mutex<BTreeMap<Arc<str>, Child>>,
    /// The restarts and failures per kind, including those of children that have exited since.
    totals: Mutex<BTreeMap<String, TaskCount>>,
    escalated: watch::Sender<Option<String>>,
    stop: CancellationToken,
    /// Cancels all children except those in `last`.
    stop_first: CancellationToken,
    last: &'static [&'static str],
}

/// A handle to a supervisor. Its children stop on [`Supervisor::stop`], or when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Supervisor(Arc<SupervisorShared>);

/// A handle that does not keep the children alive, for use by the children and their shared state.
#[derive(Debug, Clone)]
pub struct WeakSupervisor(Weak<SupervisorShared>);

impl WeakSupervisor {
    pub fn upgrade(&self) -> Option<Supervisor> {
        self.0.upgrade().map(Supervisor)
    }
}

impl Default for Supervisor {
    fn default() -> Supervisor {
        Supervisor::new()
    }
}

impl Supervisor {
    pub fn new() -> Supervisor {
        Supervisor::with_last(&[])
    }

    /// Children with these names keep running until [`Supervisor::stop`], because the others need them to shut down
    /// cleanly.
    pub fn with_last(last: &'static [&'static str]) -> Supervisor {
        let stop = CancellationToken::new();
        let (stop_first, escalated) = (stop.child_token(), watch::Sender::new(None));
        let (children, totals) = (Mutex::default(), Mutex::default());
        Supervisor(Arc::new(SupervisorShared { children, totals, escalated, stop, stop_first, last }))
    }

    pub fn downgrade(&self) -> WeakSupervisor {
        WeakSupervisor(Arc::downgrade(&self.0))
    }

    fn children(&self) -> MutexGuard<'_, BTreeMap<Arc<str>, Child>> {
        self.0.children.lock()
    }

    /// Starts a child. `start` creates its future for each run, and the token signals it to stop.
    ///
    /// Fails if the name is taken or there are too many children.
    pub fn start<F, R>(&self, name: &str, policy: RestartPolicy, start: F) -> Result<(), String>
    where
        F: Fn(CancellationToken) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), String>> + Send + 'static,
    {
        self.start_with_handler(name, policy, start, |_failure| std::future::ready(()))
    }

    /// Like [`Supervisor::start`], but calls `on_give_up` with the last failure if the child is given up.
    pub fn start_with_handler<F, R, G, T>(
        &self,
        name: &str,
        policy: RestartPolicy,
        start: F,
        on_give_up: G,
    ) -> Result<(), String>
    where
        F: Fn(CancellationToken) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), String>> + Send + 'static,
        G: FnOnce(String) -> T + Send + 'static,
        T: Future<Output = ()> + Send + 'static,
    {
        let name: Arc<str> = name.into();
        let mut children = self.children();
        if children.contains_key(&name) {
            return Err(format!("the task {name} already exists"));
        }
        if children.len() >= CHILDREN_MAX {
            return Err(format!("no capacity: the limit is {CHILDREN_MAX} tasks"));
        }
        let child = Child { health: ChildHealth::Running, restarts: 0, last_failure: None, task: None };
        children.insert(name.clone(), child);
        // A weak reference: a task must not keep its own supervisor alive.
        let runner = ChildRunner { name: name.clone(), shared: Arc::downgrade(&self.0), policy };
        let stop = if self.0.last.contains(&&*name) { &self.0.stop } else { &self.0.stop_first };
        let task = spawn_uncounted(&Handle::current(), runner.run(start, on_give_up, stop.child_token()));
        if let Some(child) = children.get_mut(&name) {
            child.task = Some(task);
        }
        Ok(())
    }

    /// Removes a child that has been given up. A running child is not affected.
    pub fn forget(&self, name: &str) {
        let mut children = self.children();
        if children.get(name).is_some_and(|child| child.health != ChildHealth::Running) {
            children.remove(name);
        }
    }

    /// Waits until a failure escalates, and returns the reason.
    pub async fn escalated(&self) -> String {
        let mut escalated = self.0.escalated.subscribe();
        // Do not hold the watch guard across an await: the future would not be `Send`.
        let reason = match escalated.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone(),
            Err(_ended) => None,
        };
        match reason {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }

    /// Status lines. Children named `KIND/NUMBER` are counted per kind, and listed only if they have failed. Every
    /// other child gets its own line.
    pub fn status_lines(&self) -> Vec<String> {
        let children = self.children();
        let mut lines = Vec::new();
        let mut kinds: BTreeMap<&str, usize> = BTreeMap::new();
        for (name, child) in children.iter() {
            let kind = name.split_once('/').map(|(kind, _)| kind);
            if let Some(kind) = kind {
                *kinds.entry(kind).or_default() += 1;
            }
            if kind.is_some() && child.restarts == 0 && child.health == ChildHealth::Running {
                continue;
            }
            let health = match &child.health {
                ChildHealth::Running => "running".to_owned(),
                ChildHealth::GivenUp(reason) => format!("given up: {reason}"),
            };
            let last = child.last_failure.as_ref().map(|f| format!(" last-failure={f:?}")).unwrap_or_default();
            lines.push(format!("{name} {health} restarts={}{last}", child.restarts));
        }
        lines.extend(kinds.iter().map(|(kind, count)| format!("{kind}/* {count}")));
        lines
    }

    /// The counts of all tasks and threads per kind, sorted: the children, whose kind is their name up to a slash, and
    /// the linked tasks of this process. Restarts and failures never decrease.
    pub fn task_counts(&self) -> Vec<TaskCount> {
        let mut counts = self.0.totals.lock().clone();
        for (name, child) in self.children().iter() {
            counts.entry(kind_of(name).to_owned()).or_default().live += u64::from(child.health == ChildHealth::Running);
        }
        for linked in task::counts() {
            let count = counts.entry(linked.kind).or_default();
            count.live += linked.live;
            count.failures += linked.failures;
        }
        counts.into_iter().map(|(kind, count)| TaskCount { kind, ..count }).collect()
    }

    /// Signals all children to stop, and waits for them up to [`STOP_TIMEOUT`].
    pub async fn stop(&self) {
        self.0.stop.cancel();
        let children = std::mem::take(&mut *self.children());
        Supervisor::join_children(children).await;
    }

    /// Like [`Supervisor::stop`], but spares the children that stop last. Other children started after this are
    /// cancelled at once.
    pub async fn stop_first(&self) {
        self.0.stop_first.cancel();
        let stopping = {
            let mut children = self.children();
            let (last, stopping) =
                std::mem::take(&mut *children).into_iter().partition(|(name, _)| self.0.last.contains(&&**name));
            *children = last;
            stopping
        };
        Supervisor::join_children(stopping).await;
    }

    async fn join_children(children: BTreeMap<Arc<str>, Child>) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        for task in children.into_values().filter_map(|child| child.task) {
            // On timeout the handle is dropped, which aborts the task.
            let _ = tokio::time::timeout_at(deadline, task).await;
        }
    }
}

/// Runs and restarts one child.
struct ChildRunner {
    name: Arc<str>,
    shared: Weak<SupervisorShared>,
    policy: RestartPolicy,
}

impl ChildRunner {
    async fn run<F, R, G, T>(self, start: F, on_give_up: G, stop: CancellationToken)
    where
        F: Fn(CancellationToken) -> R + Send + Sync + 'static,
        R: Future<Output = Result<(), String>> + Send + 'static,
        G: FnOnce(String) -> T + Send + 'static,
        T: Future<Output = ()> + Send + 'static,
    {
        let mut restarts: VecDeque<Instant> = VecDeque::new();
        loop {
            // Box the future so that it takes memory only while it runs. Panics while creating it are caught too.
            let result = AssertUnwindSafe(async { Box::pin(start(stop.clone())).await }).catch_unwind().await;
            let failure = match result {
                _ if stop.is_cancelled() => return,
                Ok(Ok(())) if self.policy.mode == RestartMode::Transient => return self.deregister(),
                Ok(Ok(())) => "it exited unexpectedly".to_owned(),
                Ok(Err(reason)) => reason,
                Err(panic) => describe_panic(&*panic),
            };
            crate::error!(task = %self.name, %failure, "task failed");
            let now = Instant::now();
            restarts.push_back(now);
            while restarts.front().is_some_and(|at| now.duration_since(*at) > self.policy.window) {
                restarts.pop_front();
            }
            let too_often = restarts.len() > self.policy.restarts_max;
            self.record_failure(&failure, too_often);
            if too_often {
                tokio::select! {
                    () = on_give_up(failure) => {}
                    () = stop.cancelled() => {}
                }
                return;
            }
            let is_due = tokio::select! {
                biased;
                () = tokio::time::sleep(RESTART_DELAY) => true,
                () = stop.cancelled() => false,
            };
            // The stop may also have come between the timer's expiry and this task's turn.
            if stop.is_cancelled() && !(is_due && injected(Mutant::RestartAfterStop)) {
                return;
            }
        }
    }

    fn deregister(&self) {
        let Some(shared) = self.shared.upgrade() else { return };
        shared.children.lock().remove(&self.name);
    }

    fn record_failure(&self, failure: &str, too_often: bool) {
        let Some(shared) = self.shared.upgrade() else { return };
        let mut children = shared.children.lock();
        if let Some(child) = children.get_mut(&self.name) {
            child.restarts += u64::from(!too_often);
            child.last_failure = Some(failure.to_owned());
            if too_often {
                child.health = ChildHealth::GivenUp(failure.to_owned());
            }
        }
        drop(children);
        let mut totals = shared.totals.lock();
        let total = totals.entry(kind_of(&self.name).to_owned()).or_default();
        total.restarts += u64::from(!too_often);
        total.failures += 1;
        drop(totals);
        if too_often && self.policy.on_limit == LimitAction::Escalate {
            let reason =
                format!("the task {} failed more than {} times: {failure}", self.name, self.policy.restarts_max);
            shared.escalated.send_if_modified(|slot| {
                let first = slot.is_none();
                slot.get_or_insert(reason);
                first
            });
        }
    }
}

fn kind_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(kind, _)| kind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicU64, Ordering};
    use tokio::sync::Notify;

    /// A child that fails `failures` times, alternating panics and errors, then notifies and keeps running.
    fn failing(
        failures: u64,
    ) -> (Arc<Notify>, impl Fn(CancellationToken) -> futures::future::BoxFuture<'static, Result<(), String>>) {
        let (count, runs) = (Arc::new(AtomicU64::new(0)), Arc::new(Notify::new()));
        let slot = runs.clone();
        let start = move |stop: CancellationToken| {
            let (n, runs) = (count.fetch_add(1, Ordering::Relaxed), runs.clone());
            async move {
                match n {
                    n if n >= failures => {
                        runs.notify_one();
                        stop.cancelled().await;
                        Ok(())
                    }
                    n if n % 2 == 0 => panic!("number {n}"),
                    n => Err(format!("number {n}")),
                }
            }
            .boxed()
        };
        (slot, start)
    }

    #[tokio::test(start_paused = true)]
    async fn a_failing_child_is_restarted_without_affecting_others() {
        let supervisor = Supervisor::new();
        let (steady_runs, steady) = failing(0);
        let (runs, shaky) = failing(4);
        supervisor.start("steady", RestartPolicy::VITAL, steady).unwrap();
        supervisor.start("shaky", RestartPolicy::VITAL, shaky).unwrap();
        steady_runs.notified().await;
        runs.notified().await;
        let lines = supervisor.status_lines();
        assert_eq!(lines, ["shaky running restarts=4 last-failure=\"number 3\"", "steady running restarts=0"]);
        supervisor.stop().await;
        assert!(supervisor.status_lines().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn too_many_failures_escalate_or_are_given_up() {
        let supervisor = Supervisor::new();
        let (_, actor) = failing(100);
        supervisor.start("vm/1", RestartPolicy::ACTOR, actor).unwrap();
        let (runs, fine) = failing(0);
        supervisor.start("vm/2", RestartPolicy::ACTOR, fine).unwrap();
        runs.notified().await;
        let (_, vital) = failing(100);
        supervisor.start("vital", RestartPolicy::VITAL, vital).unwrap();
        let reason = supervisor.escalated().await;
        assert!(reason.starts_with("the task vital failed more than 5 times"), "{reason}");
        let lines = supervisor.status_lines().join("\n");
        assert!(lines.contains("vm/1 given up: number 5"), "{lines}");
        assert!(lines.contains("vm/* 2") && !lines.contains("vm/2 "), "{lines}");
        supervisor.forget("vm/1");
        let vms = TaskCount { kind: "vm".to_owned(), live: 1, restarts: 5, failures: 6 };
        assert!(supervisor.task_counts().contains(&vms), "{:?}", supervisor.task_counts());
    }

    #[tokio::test(start_paused = true)]
    async fn failures_outside_the_window_do_not_count() {
        let supervisor = Supervisor::new();
        let count = Arc::new(AtomicU64::new(0));
        let counted = count.clone();
        let start = move |_| {
            let n = counted.fetch_add(1, Ordering::Relaxed);
            async move {
                tokio::time::sleep(Duration::from_secs(30)).await;
                if n < 50 { Err("again".to_owned()) } else { Ok(()) }
            }
        };
        supervisor
            .start("slow", RestartPolicy { mode: RestartMode::Transient, ..RestartPolicy::VITAL }, start)
            .unwrap();
        assert!(tokio::time::timeout(Duration::from_secs(30 * 60), supervisor.escalated()).await.is_err());
        assert_eq!(count.load(Ordering::Relaxed), 51);
        assert!(supervisor.status_lines().is_empty(), "the child has exited");
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_children_share_one_stop_timeout() {
        let supervisor = Supervisor::new();
        for n in 0..100 {
            supervisor.start(&format!("deaf/{n}"), RestartPolicy::ACTOR, |_| std::future::pending()).unwrap();
        }
        let started = Instant::now();
        supervisor.stop().await;
        assert!(started.elapsed() < STOP_TIMEOUT * 2, "{:?}", started.elapsed());
        assert!(supervisor.status_lines().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn drop_aborts_children_and_forget_removes_only_failed_ones() {
        let supervisor = Supervisor::new();
        let (held, weak) = (Arc::new(()), supervisor.downgrade());
        let reference = held.clone();
        let start = move |_| {
            let reference = reference.clone();
            async move {
                std::future::pending::<()>().await;
                drop(reference);
                Ok(())
            }
        };
        supervisor.start("lasting", RestartPolicy::VITAL, start).unwrap();
        supervisor.forget("lasting");
        assert_eq!(supervisor.status_lines(), ["lasting running restarts=0"]);
        let (slot, receiver) = tokio::sync::oneshot::channel();
        let on_give_up = move |failure| async move { slot.send(failure).unwrap() };
        supervisor
            .start_with_handler("failing", RestartPolicy::ACTOR, |_| async { Err("again".to_owned()) }, on_give_up)
            .unwrap();
        assert_eq!(receiver.await.unwrap(), "again");
        supervisor.forget("failing");
        assert_eq!(supervisor.status_lines(), ["lasting running restarts=0"]);
        drop(supervisor);
        assert!(weak.upgrade().is_none());
        tokio::time::sleep(Duration::from_millis(1)).await;
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
