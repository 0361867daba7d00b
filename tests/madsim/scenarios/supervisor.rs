//! The real supervisor, with children that fail a random number of times.

use crate::{random, trace};
use blixard_util::supervisor::{LimitAction, RestartMode, RestartPolicy, Supervisor};
use futures::FutureExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use tokio::sync::CancellationToken;
use tokio::task::spawn;
use tokio::time::{Instant, sleep};

/// The child that stops last.
const LAST: &str = "child/0";
const RESTART_DELAY: Duration = Duration::from_millis(50);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Each child is restarted up to its limit and then given up exactly once, whatever the others do.
pub async fn restart() {
    let supervisor = Supervisor::new();
    let watcher = supervisor.clone();
    let escalated = spawn(async move {
        sleep_until_a_restart().await;
        watcher.escalated().await
    });
    let children = start_children(&supervisor).await;
    sleep(Duration::from_secs(1)).await;
    for child in &children {
        assert_eq!(child.runs.load(Relaxed), child.restarts() + 1, "{child:?}");
        assert_eq!(child.given_up.load(Relaxed), child.exceeds_limit(), "{child:?}");
        assert_eq!(child.is_running(), !child.exceeds_limit() && child.ending != Ending::Exits, "{child:?}");
    }
    let total = |count: fn(&Child) -> usize| children.iter().map(|child| count(child) as u64).sum::<u64>();
    let counts = supervisor.task_counts().pop().unwrap_or_default();
    assert_eq!(counts.live, total(|child| child.is_running().into()));
    assert_eq!(counts.restarts, total(Child::restarts));
    assert_eq!(counts.failures, counts.restarts + total(|child| child.exceeds_limit().into()));
    let mut fatal = children.iter().filter(|c| c.exceeds_limit() && c.policy.on_limit == LimitAction::Escalate);
    match escalated.now_or_never().transpose().unwrap() {
        None => assert_eq!(fatal.count(), 0, "a failure did not escalate"),
        Some(reason) => {
            trace(format!("escalated: {reason}"));
            assert!(fatal.any(|child| reason.contains(&child.name)), "{reason}");
            assert_eq!(supervisor.escalated().await, reason, "the first reason must stay");
        }
    }
    for child in &children {
        supervisor.forget(&child.name);
        let name_is_taken = supervisor.start(&child.name, RestartPolicy::ACTOR, |_| async { Ok(()) }).is_err();
        assert_eq!(name_is_taken, child.is_running(), "{child:?}");
    }
}

/// A stop at any moment waits for the children, spares the last one, restarts none and leaves none behind.
pub async fn shutdown() {
    let supervisor = Supervisor::with_last(&[LAST]);
    let children = start_children(&supervisor).await;
    sleep_until_a_restart().await;
    if random::one_in(5) {
        trace("dropped the supervisor");
        drop(supervisor);
    } else if random::one_in(2) {
        check_stop(&children, supervisor.stop()).await;
    } else {
        check_stop(&children[1..], supervisor.stop_first()).await;
        check_stop(&children[..1], supervisor.stop()).await;
    }
    check_gone(&children).await;
}

async fn check_stop(children: &[Arc<Child>], stop: impl Future<Output = ()>) {
    let cooperative: Vec<_> = children.iter().filter(|child| child.ending != Ending::Hangs).collect();
    for child in children {
        child.stop_requested.store(true, Relaxed);
        if !child.is_running() && (1..=child.restarts()).contains(&child.runs.load(Relaxed)) {
            trace(format!("{} is stopped between runs", child.name));
        }
    }
    let limit = if cooperative.len() == children.len() { RESTART_DELAY } else { STOP_TIMEOUT };
    let started = Instant::now();
    stop.await;
    assert!(started.elapsed() < limit + RESTART_DELAY, "the stop took {:?} of simulated time", started.elapsed());
    for child in cooperative {
        assert!(!child.is_running(), "the stop did not wait for {child:?}");
    }
    check_gone(children).await;
}

async fn check_gone(children: &[Arc<Child>]) {
    // An aborted task is dropped when it is next scheduled.
    sleep(Duration::from_millis(1)).await;
    for child in children {
        assert_eq!(Arc::strong_count(child), 1, "a task is left of {child:?}");
    }
}

/// Wakes at about the time when children fail or restart.
async fn sleep_until_a_restart() {
    for _ in 0..random::below(4) {
        sleep(RESTART_DELAY).await;
    }
    random::pauses_below(4).await;
}

async fn start_children(supervisor: &Supervisor) -> Vec<Arc<Child>> {
    let children: Vec<_> = (0..2 + random::below(5)).map(Child::random).map(Arc::new).collect();
    for child in &children {
        let runner = child.clone();
        let handler = child.clone();
        let start = move |stop| runner.clone().run(stop);
        supervisor.start_with_handler(&child.name, child.policy, start, |_failure| handler.give_up()).unwrap();
        random::pause().await;
    }
    children
}

/// What a child does after its failures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    AwaitsStop,
    Hangs,
    Exits,
}

#[derive(Debug)]
struct Child {
    name: String,
    policy: RestartPolicy,
    failures: usize,
    ending: Ending,
    runs: AtomicUsize,
    /// Stays set if the run is aborted.
    running: AtomicBool,
    given_up: AtomicBool,
    stop_requested: AtomicBool,
}

impl Child {
    fn random(index: usize) -> Child {
        let ending = [Ending::AwaitsStop, Ending::AwaitsStop, Ending::Hangs, Ending::Exits][random::below(4)];
        let is_actor = ending == Ending::Exits || random::one_in(2);
        let policy = if is_actor { RestartPolicy::ACTOR } else { RestartPolicy::VITAL };
        Child {
            name: format!("child/{index}"),
            policy: RestartPolicy { restarts_max: random::below(4), ..policy },
            failures: random::below(4),
            ending,
            runs: 0.into(),
            running: false.into(),
            given_up: false.into(),
            stop_requested: false.into(),
        }
    }

    fn restarts(&self) -> usize {
        self.failures.min(self.policy.restarts_max)
    }

    fn exceeds_limit(&self) -> bool {
        self.failures > self.policy.restarts_max
    }

    fn is_running(&self) -> bool {
        self.running.load(Relaxed)
    }

    async fn run(self: Arc<Self>, stop: CancellationToken) -> Result<(), String> {
        let name = &self.name;
        let run = self.runs.fetch_add(1, Relaxed);
        trace(format!("{name} starts run {run}"));
        assert!(!self.running.swap(true, Relaxed), "{name} runs twice");
        assert!(run == 0 || !self.stop_requested.load(Relaxed), "{name} was restarted after the stop");
        random::pause().await;
        if run < self.failures {
            self.running.store(false, Relaxed);
            return self.fail();
        }
        match self.ending {
            Ending::Exits => {}
            Ending::Hangs => std::future::pending().await,
            Ending::AwaitsStop => {
                stop.cancelled().await;
                assert!(self.stop_requested.load(Relaxed), "{name} was stopped too early");
                random::pause().await;
                trace(format!("{name} stopped cleanly"));
            }
        }
        self.running.store(false, Relaxed);
        Ok(())
    }

    fn fail(&self) -> Result<(), String> {
        match random::below(3) {
            // Unlike `panic!`, this skips the hook that fails the seed.
            0 => std::panic::resume_unwind(Box::new("injected")),
            1 if self.policy.mode == RestartMode::Permanent => Ok(()),
            _ => Err("injected".to_owned()),
        }
    }

    async fn give_up(self: Arc<Self>) {
        assert!(!self.stop_requested.load(Relaxed), "a failure of {} after the stop was counted", self.name);
        random::pause().await;
        trace(format!("{} is given up", self.name));
        self.given_up.store(true, Relaxed);
    }
}
