//! Named tasks and threads that belong to an owner: the leaves of the supervision tree. No other module may spawn.
//!
//! Each belongs to a [`TaskKind`], which counts it while it lives, and logs and counts its panic. The owner holds a
//! handle, whose drop ends the task and through which it learns of a failure:
//!
//! | Start | The owner | Use |
//! |---|---|---|
//! | [`TaskKind::link`] | waits for [`LinkedTask::failed`] | a loop that serves its owner |
//! | [`TaskKind::spawn`] | awaits the result | work that must run in parallel |
//! | [`TaskSet::spawn`] | reaps the results | one task per connection |
//! | [`TaskKind::thread`] | joins it, or sees its channel close | blocking loops |
//!
//! A task that can simply be run again is a child of the [supervisor](crate::supervisor) instead.
//!
//! The counts belong to the process, so nodes that share one, as in tests, share them. No decision depends on them.

use futures::FutureExt;
use parking_lot::Mutex;
use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, Id, JoinError, JoinSet};
use tokio_util::task::AbortOnDropHandle;

/// The kinds that have been used in this process.
static KINDS: Mutex<Vec<&'static TaskKind>> = Mutex::new(Vec::new());

/// A kind of task or thread. Declare it as `static QMP: TaskKind = TaskKind::new("qmp");`, with a unique name.
#[derive(Debug)]
pub struct TaskKind {
    name: &'static str,
    live: AtomicU64,
    failures: AtomicU64,
    registered: Once,
}

/// The counts of one kind of task, supervised or linked.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskCount {
    pub kind: String,
    /// The tasks that exist now.
    pub live: u64,
    /// Restarts by the supervisor. The restart of a linked task counts for its owner.
    pub restarts: u64,
    /// Panics, errors and unexpected exits.
    pub failures: u64,
}

/// The counts of the kinds that have been used in this process, sorted by name.
pub fn counts() -> Vec<TaskCount> {
    let mut counts: Vec<_> = KINDS.lock().iter().map(|k| k.count()).collect();
    counts.sort_by(|a, b| a.kind.cmp(&b.kind));
    counts
}

/// One status line for each kind that has live tasks or has had a failure.
pub fn status_lines() -> Vec<String> {
    let line = |TaskCount { kind, live, failures, .. }| format!("linked/{kind} {live} failures={failures}");
    counts().into_iter().filter(|count| count.live > 0 || count.failures > 0).map(line).collect()
}

impl TaskKind {
    pub const fn new(name: &'static str) -> TaskKind {
        TaskKind { name, live: AtomicU64::new(0), failures: AtomicU64::new(0), registered: Once::new() }
    }

    /// Spawns a task that serves its owner. `Ok` is an expected end; an error or a panic is a failure.
    pub fn link(&'static self, work: impl Future<Output = Result<(), String>> + Send + 'static) -> LinkedTask {
        let (sender, failure) = watch::channel(None);
        let report = move |ended: Result<Result<(), String>, String>| {
            let ended = ended.and_then(|result| result.map_err(|error| self.record_failure(&error)));
            sender.send_replace(ended.err());
        };
        LinkedTask { failure, _task: spawn_uncounted(&Handle::current(), self.track(work).map(report)) }
    }

    /// Spawns a task whose result the owner awaits.
    pub fn spawn<T: Send + 'static>(&'static self, work: impl Future<Output = T> + Send + 'static) -> Task<T> {
        self.spawn_on(&Handle::current(), work)
    }

    /// Like [`TaskKind::spawn`], from a thread that may be outside the runtime.
    pub fn spawn_on<T: Send + 'static>(
        &'static self,
        runtime: &Handle,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Task<T> {
        Task(spawn_uncounted(runtime, self.track(work)))
    }

    /// Spawns a thread with this kind's name. A thread cannot be aborted, so `work` must return once its owner is gone,
    /// usually because a channel closes.
    #[expect(clippy::disallowed_methods, reason = "the thread is counted")]
    pub fn thread<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<std::thread::JoinHandle<Result<T, String>>> {
        std::thread::Builder::new().name(self.name.to_owned()).spawn(self.track_blocking(work))
    }

    /// Counts a future that the caller runs, and turns its panic into an error.
    pub fn track<F: Future>(&'static self, work: F) -> impl Future<Output = Result<F::Output, String>> + use<F> {
        let live = Live::new(self);
        // Combinators, because an async block would store `work` twice.
        AssertUnwindSafe(work).catch_unwind().map(move |ended| live.end(ended))
    }

    /// Like [`TaskKind::track`], for blocking work.
    pub fn track_blocking<T, F: FnOnce() -> T>(
        &'static self,
        work: F,
    ) -> impl FnOnce() -> Result<T, String> + use<T, F> {
        let live = Live::new(self);
        move || live.end(catch_unwind(AssertUnwindSafe(work)))
    }

    /// Logs and counts a failure, and returns the message for the owner.
    pub fn record_failure(&self, failure: &str) -> String {
        self.failures.fetch_add(1, Ordering::Relaxed);
        crate::error!(task = %self.name, %failure, "task failed");
        format!("the task {} failed: {failure}", self.name)
    }

    pub fn count(&self) -> TaskCount {
        let (live, failures) = (self.live.load(Ordering::Relaxed), self.failures.load(Ordering::Relaxed));
        TaskCount { kind: self.name.to_owned(), live, restarts: 0, failures }
    }
}

/// Counts one task until it is dropped.
struct Live(&'static TaskKind);

impl Live {
    fn new(kind: &'static TaskKind) -> Live {
        kind.registered.call_once(|| KINDS.lock().push(kind));
        kind.live.fetch_add(1, Ordering::Relaxed);
        Live(kind)
    }

    fn end<T>(self, ended: std::thread::Result<T>) -> Result<T, String> {
        ended.map_err(|panic| self.0.record_failure(&describe_panic(&*panic)))
    }
}

impl Drop for Live {
    fn drop(&mut self) {
        self.0.live.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A task that serves its owner. Dropping the handle aborts it.
#[derive(Debug)]
#[must_use = "dropping the handle aborts the task"]
pub struct LinkedTask {
    failure: watch::Receiver<Option<String>>,
    _task: AbortOnDropHandle<()>,
}

impl LinkedTask {
    /// Resolves with the reason if the task fails or has failed. Never resolves after an expected end.
    pub async fn failed(&self) -> String {
        match self.ended().await {
            Err(failure) => failure,
            Ok(()) => std::future::pending().await,
        }
    }

    /// Resolves when the task has ended.
    pub async fn ended(&self) -> Result<(), String> {
        // The only change is the task's last action, and an error means that it has already ended.
        let _ = self.failure.clone().changed().await;
        self.failure().map_or(Ok(()), Err)
    }

    /// The reason, if the task has failed.
    pub fn failure(&self) -> Option<String> {
        self.failure.borrow().clone()
    }
}

/// A task with a result, which is an error if it panics. Dropping the handle aborts it.
#[derive(Debug)]
#[must_use = "dropping the handle aborts the task"]
pub struct Task<T>(AbortOnDropHandle<Result<T, String>>);

impl<T> Task<T> {
    /// Lets the task outlive the handle, which can still be awaited. The task must end by itself: it needs a deadline,
    /// or must watch its owner.
    pub fn detach(self) -> DetachedTask<T> {
        DetachedTask(self.0.detach())
    }

    pub fn is_finished(&self) -> bool {
        self.0.is_finished()
    }
}

impl<T> Future for Task<T> {
    type Output = Result<T, String>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0.poll_unpin(context).map(flatten)
    }
}

/// A [`Task`] that keeps running when this handle is dropped.
#[derive(Debug)]
pub struct DetachedTask<T>(tokio::task::JoinHandle<Result<T, String>>);

impl<T> DetachedTask<T> {
    pub async fn join(self) -> Result<T, String> {
        flatten(self.0.await)
    }
}

fn flatten<T>(joined: Result<Result<T, String>, JoinError>) -> Result<T, String> {
    joined.unwrap_or_else(|error| Err(error.to_string()))
}

/// Tasks of one kind with one owner. Dropping the set aborts them.
#[derive(Debug)]
pub struct TaskSet {
    kind: &'static TaskKind,
    tasks: JoinSet<Result<(), String>>,
}

impl TaskSet {
    pub fn new(kind: &'static TaskKind) -> TaskSet {
        TaskSet { kind, tasks: JoinSet::new() }
    }

    #[expect(clippy::disallowed_methods, reason = "the task is counted")]
    pub fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.tasks.spawn(self.kind.track(work.boxed()))
    }

    /// Waits for a task to end, and removes it. Its result is an error if it panicked, but not if it was aborted.
    /// Returns `None` if the set is empty. Cancel safe.
    pub async fn join_next(&mut self) -> Option<(Id, Result<(), String>)> {
        Some(match self.tasks.join_next_with_id().await? {
            Ok(ended) => ended,
            Err(error) if error.is_cancelled() => (error.id(), Ok(())),
            // A destructor panicked during an abort.
            Err(error) => (error.id(), Err(self.kind.record_failure(&error.to_string()))),
        })
    }

    /// The number of tasks, including those that have ended but have not been joined.
    pub fn len(&self) -> usize {
        self.tasks.len()
    }

    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// Aborts all tasks, and waits until they have been dropped.
    pub async fn shutdown(&mut self) {
        self.tasks.shutdown().await;
    }
}

/// Spawns a task that the caller counts, and whose panics it catches.
#[expect(clippy::disallowed_methods, reason = "the caller counts the task")]
pub(super) fn spawn_uncounted<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    // Boxed, so that tokio's task code is generated for each result type and not for each future.
    AbortOnDropHandle::new(runtime.spawn(work.boxed()))
}

pub(super) fn describe_panic(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    format!("it panicked: {}", text.unwrap_or("see the daemon's log"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::pending;
    use std::time::Duration;
    use tokio::sync::oneshot;
    use tokio::time::{sleep, timeout};

    fn live_and_failed(kind: &TaskKind) -> (u64, u64) {
        let count = counts().into_iter().find(|count| count.kind == kind.name).unwrap();
        (count.live, count.failures)
    }

    async fn panics<T>() -> T {
        panic!("injected")
    }

    #[tokio::test(start_paused = true)]
    async fn a_linked_task_reports_panics_and_errors_but_not_an_expected_end() {
        static KIND: TaskKind = TaskKind::new("test-link");
        let panicking = KIND.link(panics());
        for _ in 0..2 {
            assert_eq!(panicking.failed().await, "the task test-link failed: it panicked: injected");
        }
        let failing = KIND.link(async { Err("no disk".to_owned()) });
        assert_eq!(failing.failed().await, "the task test-link failed: no disk");
        let ending = KIND.link(async { Ok(()) });
        assert_eq!(ending.ended().await, Ok(()));
        assert!(timeout(Duration::from_secs(1), ending.failed()).await.is_err());
        assert_eq!(live_and_failed(&KIND), (0, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_end_with_their_owner_unless_detached() {
        static KIND: TaskKind = TaskKind::new("test-owner");
        let mut set = TaskSet::new(&KIND);
        set.spawn(pending());
        let owner = (KIND.link(pending()), KIND.spawn(pending::<()>()), set);
        KIND.spawn(sleep(Duration::from_secs(10))).detach();
        assert_eq!(live_and_failed(&KIND), (4, 0));
        drop(owner);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(live_and_failed(&KIND), (1, 0));
        sleep(Duration::from_secs(10)).await;
        assert_eq!(live_and_failed(&KIND), (0, 0));
    }

    #[tokio::test]
    async fn a_panic_is_the_result_of_a_task_and_an_abort_is_no_failure() {
        static KIND: TaskKind = TaskKind::new("test-result");
        let failure = Err("the task test-result failed: it panicked: injected".to_owned());
        assert_eq!(KIND.spawn(async { 7 }).await, Ok(7));
        assert_eq!(KIND.spawn(panics::<()>()).await, failure);
        assert_eq!(KIND.spawn(panics::<()>()).detach().join().await, failure);
        let mut set = TaskSet::new(&KIND);
        let (waiting, panicking) = (set.spawn(pending()), set.spawn(panics()));
        assert_eq!(set.join_next().await, Some((panicking.id(), failure)));
        waiting.abort();
        assert_eq!(set.join_next().await, Some((waiting.id(), Ok(()))));
        assert_eq!((set.join_next().await, live_and_failed(&KIND)), (None, (0, 3)));
    }

    #[test]
    fn a_thread_is_named_and_counted() {
        static KIND: TaskKind = TaskKind::new("test-thread");
        let (owner, dropped) = oneshot::channel::<()>();
        let work = move || assert!(dropped.blocking_recv().is_ok(), "in {:?}", std::thread::current().name());
        let thread = KIND.thread(work).unwrap();
        assert_eq!(live_and_failed(&KIND), (1, 0));
        drop(owner);
        assert!(thread.join().unwrap().unwrap_err().ends_with("it panicked: in Some(\"test-thread\")"));
        assert_eq!(live_and_failed(&KIND), (0, 1));
    }
}
