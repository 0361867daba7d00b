//! Job queues: fairness, limits, ordering and aging, a comparison with the model, and the memory cost of a waiting job.

use super::queue_model::Model;
use blixard::engine::state::queue::dispatch::{
    AGING_INTERVAL_MS, FIT_TESTS_MAX, PopResult, QUEUES_MAX, QueueKey, ReadyQueues,
};
use blixard::engine::state::queue::settings::{QueueChanges, QueueSettings, WAITING_MAX_DEFAULT};
use blixard::text::attrs::parse_line;
use blixard::text::{Code, Refusal};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

/// Pushes a job with a scheduling class of its own.
fn push(ready: &mut ReadyQueues, job: u64, queue: &str, user: &str, priority: u8, now_ms: u64) -> bool {
    ready.push(job, QueueKey { queue, user, class: job }, priority, now_ms)
}

fn place(user: &str, class: u64) -> QueueKey<'_> {
    QueueKey { queue: "q", user, class }
}

fn set(ready: &mut ReadyQueues, queue: &str, line: &str, now_ms: u64) {
    ready.set(queue, &changes(line).unwrap_or_else(|r| panic!("{r}")), now_ms);
}

fn changes(line: &str) -> Result<QueueChanges, Refusal> {
    QueueChanges::parse(&parse_line(line).unwrap())
}

/// Pops all jobs that can start now, in order, assuming that all fit and none ends.
fn pop_all(ready: &mut ReadyQueues, now_ms: u64) -> Vec<u64> {
    let next = |ready: &mut ReadyQueues| match ready.pop(now_ms, |_| true) {
        PopResult::Job(job) => Some(job),
        PopResult::Again => panic!("everything fits"),
        PopResult::Wait(_) => None,
    };
    std::iter::from_fn(|| next(ready)).collect()
}

#[test]
fn jobs_pop_by_priority_then_fifo() {
    let mut ready = ReadyQueues::default();
    for (job, priority) in [(1, 0), (2, 5), (3, 9), (4, 5), (5, 9), (6, 0), (7, 200)] {
        assert!(push(&mut ready, job, "q", "ann", priority, 0));
    }
    assert!(!push(&mut ready, 3, "other", "bob", 9, 0), "the job is already waiting");
    assert_eq!((ready.waiting(), ready.is_waiting(3), ready.is_running(3)), (7, true, false));
    assert_eq!(pop_all(&mut ready, 0), [3, 5, 7, 2, 4, 1, 6]);
    assert_eq!((ready.waiting(), ready.running(), ready.is_running(3)), (0, 7, true));
    assert!(!push(&mut ready, 3, "q", "ann", 9, 0), "the job is already running");
    assert!(!ready.remove(3, place("ann", 3), 0) && ready.ended(3, 0) && !ready.ended(3, 0));
    assert!(push(&mut ready, 3, "q", "ann", 9, 0), "an ended job can be pushed again");
}

#[test]
fn waiting_raises_priority() {
    let order = |wait_ms| {
        let mut ready = ReadyQueues::default();
        push(&mut ready, 1, "q", "ann", 3, 0);
        push(&mut ready, 2, "q", "ann", 5, wait_ms);
        pop_all(&mut ready, wait_ms)
    };
    assert_eq!(order(2 * AGING_INTERVAL_MS - 1), [2, 1]);
    assert_eq!(order(2 * AGING_INTERVAL_MS), [1, 2], "equal priority after aging, and older");
}

#[test]
fn queue_and_user_limits_are_enforced() {
    let mut ready = ReadyQueues::default();
    set(&mut ready, "q", "running-max=3 per-user-max=2", 0);
    for job in 1..=10 {
        push(&mut ready, job, "q", "ann", 5, 0);
    }
    push(&mut ready, 11, "q", "bob", 0, 0);
    push(&mut ready, 12, "q", "bob", 0, 0);
    assert_eq!(pop_all(&mut ready, 0), [1, 2, 11], "ann reaches her limit, then the queue reaches its own");
    assert_eq!((ready.counts("q"), ready.running_of("q", "ann"), ready.running_of("q", "bob")), ((9, 3), 2, 1));
    ready.ended(11, 0);
    assert_eq!(pop_all(&mut ready, 0), [12]);
    ready.ended(12, 0);
    assert_eq!(pop_all(&mut ready, 0), [0_u64; 0], "only ann's jobs are waiting");
    ready.ended(1, 0);
    assert_eq!(pop_all(&mut ready, 0), [3]);
    set(&mut ready, "q", "running-max=none per-user-max=4", 0);
    assert_eq!(pop_all(&mut ready, 0), [4, 5]);
    set(&mut ready, "q", "per-user-max=1", 0);
    ready.ended(2, 0);
    assert_eq!(pop_all(&mut ready, 0), [0_u64; 0], "ann is over the new limit");
    set(&mut ready, "q", "per-user-max=none", 0);
    assert_eq!(pop_all(&mut ready, 0), [6, 7, 8, 9, 10]);
    assert_eq!(ready.check(0), Ok(()));
}

#[test]
fn rate_limit_spaces_out_starts() {
    let mut ready = ReadyQueues::default();
    set(&mut ready, "q", "per-second=4", 1_000_000);
    for job in 1..=9 {
        push(&mut ready, job, "q", "ann", 5, 1_000_000);
    }
    assert_eq!(pop_all(&mut ready, 1_000_000), [1, 2, 3, 4]);
    assert_eq!(ready.pop(1_000_000, |_| true), PopResult::Wait(Some(1_000_250)), "the time of the next token");
    assert_eq!(ready.pop(1_000_249, |_| true), PopResult::Wait(Some(1_000_250)));
    assert_eq!(ready.check(1_000_249), Ok(()));
    assert_eq!(pop_all(&mut ready, 1_000_250), [5]);
    assert_eq!(pop_all(&mut ready, 1_000_900), [6, 7]);
    assert_eq!(ready.pop(1_000_900, |_| true), PopResult::Wait(Some(1_001_000)), "a partial token is kept");
    // Changing the rate keeps the tokens already spent.
    set(&mut ready, "q", "per-second=1", 1_000_900);
    assert_eq!(ready.pop(1_000_900, |_| true), PopResult::Wait(Some(1_001_300)));
    set(&mut ready, "q", "per-second=none", 1_000_900);
    assert_eq!(pop_all(&mut ready, 1_000_900), [8, 9]);
}

#[test]
fn paused_queue_starts_nothing_until_resumed() {
    let mut ready = ReadyQueues::default();
    push(&mut ready, 1, "q", "ann", 5, 0);
    push(&mut ready, 2, "r", "ann", 5, 0);
    ready.pause("q", true, 0);
    assert_eq!(pop_all(&mut ready, 0), [2]);
    push(&mut ready, 3, "q", "bob", 5, 0);
    assert_eq!(pop_all(&mut ready, 0), [0_u64; 0]);
    assert!(ready.settings("q").paused);
    ready.pause("q", false, 0);
    assert_eq!(pop_all(&mut ready, 0), [1, 3]);
}

#[test]
fn purge_drops_waiting_jobs_but_not_later_ones() {
    let mut ready = ReadyQueues::default();
    (1..=10).for_each(|job| assert!(push(&mut ready, job, "q", if job % 2 == 0 { "ann" } else { "bob" }, 5, 0)));
    push(&mut ready, 11, "r", "ann", 5, 0);
    assert_eq!(ready.pop(0, |job| job > 1), PopResult::Job(2), "job 1 is skipped");
    ready.purge("q", 0);
    push(&mut ready, 12, "q", "ann", 0, 0);
    assert_eq!(pop_all(&mut ready, 0), [11, 12]);
    let purged: BTreeSet<u64> = ready.purged("q").collect();
    assert_eq!(purged, [1, 3, 4, 5, 6, 7, 8, 9, 10].into());
    assert_eq!((ready.purged("unknown").count(), ready.check(0)), (0, Ok(())));
}

#[test]
fn full_queue_rejects_jobs() {
    let mut ready = ReadyQueues::default();
    set(&mut ready, "q", "waiting-max=2", 0);
    push(&mut ready, 1, "q", "ann", 5, 0);
    assert_eq!(ready.check_admission("q", "ann", 1), Ok(()));
    let refusal = ready.check_admission("q", "ann", 2).unwrap_err();
    assert_eq!(refusal.code, Code::NoSpace);
    assert_eq!(refusal.message, "no capacity: 1 jobs wait in the queue 'q', and its waiting-max is 2");
    assert_eq!(pop_all(&mut ready, 0), [1]);
    assert_eq!(ready.check_admission("q", "ann", 2), Ok(()), "running jobs do not count as waiting");
    for n in 1..QUEUES_MAX {
        set(&mut ready, &format!("q{n}"), "weight=2", 0);
    }
    assert_eq!(
        ready.check_admission("one-more", "ann", 1).unwrap_err().message,
        "no capacity: 1000 queues are the most"
    );
    assert_eq!(ready.check_admission("q7", "ann", 1), Ok(()));
}

#[test]
fn one_user_cannot_fill_a_queue_for_others() {
    let mut ready = ReadyQueues::default();
    assert_eq!(ready.check_admission("q", "ann", WAITING_MAX_DEFAULT), Ok(()));
    assert!(ready.check_admission("q", "ann", WAITING_MAX_DEFAULT + 1).is_err());
    set(&mut ready, "q", "waiting-max=200", 0);
    // `push` does not enforce the limit, so the queue can be over it.
    assert!((1..=300).all(|job| push(&mut ready, job, "q", "ann", 5, 0)));
    assert!(ready.check_admission("q", "ann", 1).is_err() && ready.check_admission("q", "bob", 3).is_err());
    assert_eq!(ready.check_admission("q", "bob", 2), Ok(()));
    push(&mut ready, 301, "q", "bob", 5, 0);
    assert_eq!((ready.check_admission("q", "bob", 1), ready.check_admission("q", "bob", 2).is_err()), (Ok(()), true));
    assert_eq!(ready.check(0), Ok(()));
}

#[test]
fn idle_unconfigured_queues_are_dropped() {
    let mut ready = ReadyQueues::default();
    set(&mut ready, "kept", "weight=2", 0);
    for job in 0..3_000 {
        push(&mut ready, job, &format!("q{job}"), "ann", 5, 0);
        assert_eq!(pop_all(&mut ready, 0), [job]);
        ready.ended(job, 0);
        assert!(ready.queues().count() <= 3, "{}", ready.queues().count());
    }
    assert_eq!(ready.pop(0, |_| true), PopResult::Wait(None));
    assert_eq!(ready.queues().collect::<Vec<_>>(), ["kept"]);
    assert_eq!(ready.settings("q1"), QueueSettings::default());
}

#[test]
fn each_queue_has_its_settings_and_counts() {
    let mut ready = ReadyQueues::default();
    set(&mut ready, "q", "running-max=9 per-user-max=3 per-second=50 weight=7 waiting-max=1000", 0);
    ready.pause("q", true, 0);
    push(&mut ready, 1, "q", "ann", 5, 0);
    let limits =
        |of: QueueSettings| (of.paused, of.running_max, of.per_user_max, of.per_second, of.weight, of.waiting_max);
    assert_eq!(limits(ready.settings("q")), (true, Some(9), Some(3), Some(50), 7, 1000));
    assert_eq!(limits(ready.settings("r")), (false, None, None, None, 1, 100_000));
    assert_eq!([ready.counts("q"), ready.counts("r")], [(1, 0), (0, 0)]);
}

#[test]
fn invalid_changes_are_rejected() {
    let error = |line: &str| changes(line).unwrap_err().message;
    let known = "running-max, per-user-max, per-second, weight, waiting-max, allow-isolation";
    assert_eq!(error("# nothing"), format!("invalid set: no attribute was given; expected one or more of {known}"));
    assert_eq!(
        error("wieght=3"),
        format!("invalid attribute of set 'wieght': did you mean 'weight'? expected one of: {known}")
    );
    assert!(error("!weight=3").starts_with("invalid attribute of set 'weight'"));
    assert_eq!(error("weight"), "invalid attribute 'weight': a value is missing, as in weight=10");
    assert_eq!(error("weight=0"), "invalid weight=0: it must be between 1 and 1000");
    assert_eq!(error("weight=none"), "invalid weight=none: it must be between 1 and 1000");
    assert_eq!(error("weight=+3"), "invalid weight=+3: it must be between 1 and 1000");
    assert_eq!(error("running-max=0"), "invalid running-max=0: it must be between 1 and 1000000, or none");
    assert_eq!(error("per-user-max=x"), "invalid per-user-max=x: it must be between 1 and 1000000, or none");
    assert_eq!(error("per-second=10001"), "invalid per-second=10001: it must be between 1 and 10000, or none");
    assert_eq!(error("waiting-max=9999999"), "invalid waiting-max=9999999: it must be between 1 and 1000000");
    assert!(error("allow-isolation=vm,jail").contains("isolation 'jail'"), "{}", error("allow-isolation=vm,jail"));
    assert_eq!(changes("allow-isolation=pool,vm").unwrap().to_string(), " allow-isolation=vm,pool");
    let twice = [parse_line("weight=1").unwrap(), parse_line("weight=2").unwrap()].concat();
    assert!(QueueChanges::parse(&twice).unwrap_err().message.ends_with("'weight' is given twice"));
}

/// A queue of 503 jobs. The tests treat the first 500 as not fitting.
fn long_queue() -> ReadyQueues {
    let mut ready = ReadyQueues::default();
    (1..=503).for_each(|job| assert!(push(&mut ready, job, "q", &format!("u{}", job % 7), 5, 0)));
    ready
}

#[test]
fn unplaceable_jobs_are_skipped_in_bounded_passes() {
    let mut ready = long_queue();
    let mut examined = Vec::new();
    let mut pass_count = 0;
    while ready.pop(0, |job| {
        examined.push(job);
        job > 500
    }) == PopResult::Again
    {
        pass_count += 1;
        assert!(examined.len() as u64 <= pass_count * FIT_TESTS_MAX);
        assert_eq!(ready.check(0), Ok(()));
    }
    assert_eq!((pass_count, ready.is_running(501)), (500 / FIT_TESTS_MAX, true));
    assert_eq!(examined, (1..=501).collect::<Vec<_>>(), "in order, each once");
    examined.clear();
    assert_eq!(
        ready.pop(0, |job| {
            examined.push(job);
            job > 500
        }),
        PopResult::Job(502)
    );
    assert_eq!(examined, [502], "skipped jobs are not examined again");
    assert_eq!(
        ready.pop(0, |job| {
            examined.push(job);
            job > 500
        }),
        PopResult::Job(503)
    );
    assert_eq!(ready.pop(0, |_| true), PopResult::Wait(None));
    ready.capacity_freed(0);
    assert_eq!(ready.pop(0, |_| true), PopResult::Job(1));
    assert!(ready.remove(2, place("u2", 2), 0));
    assert_eq!(ready.pop(0, |_| true), PopResult::Job(3));
}

#[test]
fn scan_reaches_the_tail_despite_frequent_restarts() {
    let mut ready = long_queue();
    let passes = (1..100).find(|_| {
        ready.capacity_freed(0);
        // New jobs keep arriving, and do not fit either.
        let job = 1_000 + ready.waiting() as u64;
        push(&mut ready, job, "q", "new", 5, 0);
        ready.pop(0, |job| (501..=503).contains(&job)) == PopResult::Job(501)
    });
    assert_eq!(passes, Some(500 / FIT_TESTS_MAX + 1));
    // The scan then returns to the head, despite the new arrivals.
    let first = (1..100).find(|n| {
        ready.capacity_freed(0);
        push(&mut ready, 2_000 + n, "q", "new", 5, 0);
        ready.pop(0, |job| job == 1) == PopResult::Job(1)
    });
    assert!(first.is_some_and(|passes| passes <= 2), "{first:?}");
}

#[test]
fn scan_returns_to_the_head_despite_new_arrivals() {
    let mut ready = ReadyQueues::default();
    (1..=200).for_each(|job| assert!(push(&mut ready, job, "q", "ann", 5, 0)));
    while ready.pop(0, |_| false) == PopResult::Again {}
    (201..=1_000).for_each(|job| assert!(push(&mut ready, job, "q", "bob", 5, 0)));
    let passes = (1..).find(|_| {
        ready.capacity_freed(0);
        ready.pop(0, |job| job == 1 || job > 200) == PopResult::Job(1)
    });
    assert_eq!(passes, Some(1));
    // A long scan is resumed first, but only up to the jobs that existed when it started.
    ready.capacity_freed(0);
    let next: Vec<_> = (0..3).map(|_| ready.pop(0, |job| job > 200)).collect();
    assert_eq!(next, [PopResult::Again, PopResult::Again, PopResult::Again]);
    ready.capacity_freed(0);
    (1_001..=2_000).for_each(|job| assert!(push(&mut ready, job, "q", "cyd", 5, 0)));
    let order: Vec<_> = (0..801).map(|_| ready.pop(0, |job| job == 2 || job > 200)).collect();
    assert_eq!(order.last(), Some(&PopResult::Job(2)));
    assert_eq!(order[..800], (201..=1_000).map(PopResult::Job).collect::<Vec<_>>());
}

#[test]
fn blocked_queue_does_not_block_others() {
    let mut ready = ReadyQueues::default();
    push(&mut ready, 1, "large", "ann", 9, 0);
    push(&mut ready, 2, "small", "ann", 0, 0);
    assert_eq!(ready.pop(0, |job| job == 2), PopResult::Job(2));
    assert_eq!(ready.pop(0, |_| true), PopResult::Wait(None), "capacity has not grown");
    ready.ended(2, 0);
    assert_eq!(ready.pop(0, |_| true), PopResult::Job(1));
}

/// Ten thousand unplaceable jobs of one class cost the other queue nothing, however often capacity is freed.
#[test]
fn unplaceable_class_does_not_slow_other_queues() {
    let mut ready = ReadyQueues::default();
    (0..10_000).for_each(|job| assert!(ready.push(job, QueueKey { queue: "crowd", user: "ann", class: 1 }, 9, 0)));
    while ready.pop(0, |_| false) == PopResult::Again {}
    for job in 10_000..10_500 {
        push(&mut ready, job, "others", "bob", 0, 0);
        let mut examined = 0;
        let next = ready.pop(0, |job| {
            examined += 1;
            job >= 10_000
        });
        assert_eq!(next, PopResult::Job(job));
        assert!(examined <= 2, "examined {examined} jobs");
        assert!(ready.ended(job, 0));
    }
    assert_eq!(ready.pop(0, |_| true), PopResult::Job(0));
}

/// Jobs of distinct classes are each examined, and the other queue starts its jobs in between.
#[test]
fn scan_of_many_classes_interleaves_with_other_queues() {
    let mut ready = ReadyQueues::default();
    (0..1_000).for_each(|job| assert!(push(&mut ready, job, "crowd", "ann", 9, 0)));
    (1_000..2_000).for_each(|job| assert!(push(&mut ready, job, "others", "bob", 0, 0)));
    let mut started = 0;
    for pass in 1..=100 {
        match ready.pop(0, |job| job >= 999) {
            PopResult::Job(999) => {
                assert!((10..=20).contains(&started), "{started} other jobs started in {pass} passes");
                return;
            }
            PopResult::Job(job) => {
                started += 1;
                assert!(ready.ended(job, 0), "the job was running");
            }
            next => assert_eq!(next, PopResult::Again),
        }
    }
    panic!("the last job was never examined");
}

/// There is one slot, and other jobs always wait for it. A job behind many unplaceable classes still gets it.
#[test]
fn job_behind_many_classes_gets_a_contended_slot() {
    for (backlog, before) in [(64, 0), (200, 0), (1, 63)] {
        let mut ready = ReadyQueues::default();
        (0..before).for_each(|job| assert!(push(&mut ready, 5_000 + job, "a", "ann", 9, 0)));
        (0..=backlog).for_each(|job| assert!(push(&mut ready, job, "crowd", "ann", 9, 0)));
        (1_000..2_000).for_each(|job| assert!(push(&mut ready, job, "others", "bob", 0, 0)));
        let mut running = None;
        let rounds = (1..100).find(|_| {
            running.take().into_iter().for_each(|job| assert!(ready.ended(job, 0)));
            loop {
                let is_free = running.is_none();
                match ready.pop(0, |job| is_free && (backlog..5_000).contains(&job)) {
                    PopResult::Job(job) => running = Some(job),
                    PopResult::Again => {}
                    PopResult::Wait(_) => return running == Some(backlog),
                }
            }
        });
        assert!(rounds.is_some_and(|rounds| rounds <= 10), "behind {backlog}: {rounds:?}");
    }
}

/// A scan resumes with the job that it did not reach, and then returns to the head.
#[test]
fn head_of_a_queue_is_not_skipped_forever() {
    let mut ready = ReadyQueues::default();
    (0..63).for_each(|job| assert!(push(&mut ready, 5_000 + job, "a", "ann", 9, 0)));
    push(&mut ready, 1, "q", "ann", 9, 0);
    (100..1_000).for_each(|job| assert!(push(&mut ready, job, "q", "bob", 0, 0)));
    (2_000..2_100).for_each(|job| assert!(push(&mut ready, job, "z", "cyd", 0, 0)));
    assert_eq!(ready.pop(0, |_| false), PopResult::Again, "the pass ends at the head of q");
    assert_eq!(ready.pop(0, |job| (2_000..5_000).contains(&job)), PopResult::Job(2_000));
    ready.capacity_freed(0);
    let order: Vec<PopResult> = (0..9).map(|_| ready.pop(0, |job| job < 2_000)).collect();
    assert!(order.contains(&PopResult::Job(1)), "{order:?}");
}

/// Two queues compete for a single slot, while a third starts jobs elsewhere at the same rate.
#[test]
fn contended_slot_is_shared_by_weight() {
    for weight in [1, 4] {
        let mut ready = ReadyQueues::default();
        set(&mut ready, "a", &format!("weight={weight}"), 0);
        (0..3_000)
            .for_each(|job| assert!(push(&mut ready, job, ["a", "b", "elsewhere"][job as usize % 3], "ann", 5, 0)));
        let mut started = [0_u64; 3];
        for _ in 0..500 {
            let mut taken = [false; 2];
            let mut running = Vec::new();
            loop {
                match ready.pop(0, |job| !taken[usize::from(job % 3 == 2)]) {
                    PopResult::Job(job) => {
                        taken[usize::from(job % 3 == 2)] = true;
                        started[job as usize % 3] += 1;
                        running.push(job);
                    }
                    PopResult::Again => {}
                    PopResult::Wait(_) => break,
                }
            }
            running.into_iter().for_each(|job| assert!(ready.ended(job, 0)));
        }
        let share = 500 / (weight + 1);
        assert!(started[1].abs_diff(share) <= share / 4, "with weight {weight} to 1: {started:?}");
        assert_eq!(started[0] + started[1], 500);
    }
}

/// Resident memory of this process in bytes.
fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4_096
}

/// Measures a queue entry without its job: with few users, with one user per job, and after loading a snapshot.
#[test]
fn queue_entry_uses_little_memory() {
    const JOBS: u64 = 100_000;
    let mut kept = Vec::new();
    for users in [10, JOBS] {
        let before = resident_bytes();
        let mut ready = ReadyQueues::default();
        for job in 0..JOBS {
            push(&mut ready, job, "q", &format!("user-{}", job % users), (job % 10) as u8, job);
        }
        let each = (resident_bytes().saturating_sub(before)) / JOBS;
        assert!((16..1_024).contains(&each), "{users} users: {each} bytes per job");
        let bytes = postcard::to_stdvec(&ready).unwrap();
        let before = resident_bytes();
        let read: ReadyQueues = postcard::from_bytes(&bytes).unwrap();
        let again = (resident_bytes().saturating_sub(before)) / JOBS;
        println!("{users} users: {each} bytes per job, {again} after loading, {} encoded", bytes.len() as u64 / JOBS);
        assert!(again < 1_024, "{users} users: {again} bytes per job after loading");
        assert_eq!(read.counts("q"), (JOBS, 0));
        kept.push((ready, read));
    }
}

#[derive(Debug, Clone)]
enum Step {
    Push { queue: usize, user: usize, priority: u8 },
    PushMany { queue: usize, count: usize },
    Remove(prop::sample::Index),
    Pop { room: u64 },
    Ended(prop::sample::Index),
    CapacityGrew,
    Set { queue: usize, changes: QueueChanges },
    Pause { queue: usize, paused: bool },
    Advance(u64),
}

const QUEUES: [&str; 3] = ["batch", "default", "night"];
const USERS: [&str; 3] = ["ann", "bob", "cyd"];

fn any_changes() -> impl Strategy<Value = QueueChanges> {
    let limit = || proptest::option::of(proptest::option::of(1_u64..6));
    (limit(), limit(), limit(), proptest::option::of(1_u64..10)).prop_map(
        |(running_max, per_user_max, per_second, weight)| QueueChanges {
            running_max,
            per_user_max,
            per_second,
            weight,
            ..QueueChanges::default()
        },
    )
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..3_usize, 0..3_usize, 0..10_u8)
            .prop_map(|(queue, user, priority)| Step::Push { queue, user, priority }),
        1 => (0..3_usize, 1..90_usize).prop_map(|(queue, count)| Step::PushMany { queue, count }),
        1 => any::<prop::sample::Index>().prop_map(Step::Remove),
        9 => (0..6_u64).prop_map(|capacity| Step::Pop { room: capacity }),
        3 => any::<prop::sample::Index>().prop_map(Step::Ended),
        1 => Just(Step::CapacityGrew),
        1 => (0..3_usize, any_changes()).prop_map(|(queue, changes)| Step::Set { queue, changes }),
        1 => (0..3_usize, any::<bool>()).prop_map(|(queue, paused)| Step::Pause { queue, paused }),
        2 => prop_oneof![0..400_u64, 0..3 * AGING_INTERVAL_MS].prop_map(Step::Advance),
    ]
}

/// Job sizes range from 0 to 5, so a capacity of 5 fits any job.
fn size_of(job: u64) -> u64 {
    job * 7 % 6
}

/// One class per size or, with `are_many`, more classes than one pass examines.
fn class_of(job: u64, are_many: bool) -> u64 {
    if are_many { job % 300 } else { size_of(job) }
}

proptest! {
    #[test]
    fn queues_match_the_model(are_many: bool, steps in proptest::collection::vec(any_step(), 1..120)) {
        let (mut ready, mut model, mut now_ms, mut last) = (ReadyQueues::default(), Model::default(), 0, 0);
        for step in steps {
            match step {
                Step::Push { queue, user, priority } => {
                    last += 1;
                    let place = QueueKey { queue: QUEUES[queue], user: USERS[user], class: class_of(last, are_many) };
                    prop_assert!(ready.push(last, place, priority, now_ms));
                    model.push(last, place, priority);
                }
                Step::PushMany { queue, count } => for n in 0..count {
                    last += 1;
                    let place = QueueKey { queue: QUEUES[queue], user: USERS[n % 3], class: class_of(last, are_many) };
                    prop_assert!(ready.push(last, place, 5, now_ms));
                    model.push(last, place, 5);
                },
                Step::Remove(index) => {
                    let waiting = model.waiting();
                    if !waiting.is_empty() {
                        let job = *index.get(&waiting);
                        let (queue, user) = model.remove(job);
                        let place = QueueKey { queue: &queue, user: &user, class: class_of(job, are_many) };
                        prop_assert!(ready.remove(job, place, now_ms));
                    }
                }
                Step::Pop { room: capacity } => {
                    let (mut examined, mut expected) = (Vec::new(), Vec::new());
                    let fits = |job: u64| size_of(job) <= capacity;
                    let next = ready.pop(now_ms, |job| { examined.push(job); fits(job) });
                    let model_next = model.pop(fits, &mut expected);
                    prop_assert_eq!(examined, expected, "the same jobs are examined");
                    match next {
                        PopResult::Wait(until_ms) => {
                            prop_assert_eq!(model_next, PopResult::Wait(None));
                            prop_assert!(until_ms.is_none_or(|until_ms| until_ms > now_ms));
                        }
                        found => prop_assert_eq!(found, model_next),
                    }
                }
                Step::Ended(index) => {
                    let running = model.running();
                    if !running.is_empty() {
                        let job = *index.get(&running);
                        prop_assert!(ready.ended(job, now_ms));
                        model.ended(job);
                    }
                }
                Step::CapacityGrew => {
                    ready.capacity_freed(now_ms);
                    model.capacity_grew();
                }
                Step::Set { queue, changes } => {
                    ready.set(QUEUES[queue], &changes, now_ms);
                    model.set(QUEUES[queue], &changes);
                }
                Step::Pause { queue, paused } => {
                    ready.pause(QUEUES[queue], paused, now_ms);
                    model.pause(QUEUES[queue], paused);
                }
                Step::Advance(ms) => {
                    now_ms += ms;
                    model.advance(ms);
                }
            }
            prop_assert_eq!(ready.check(now_ms), Ok(()));
            for queue in QUEUES {
                for user in USERS {
                    let (waiting, running) = ready.counts(queue);
                    prop_assert_eq!((waiting, running, ready.running_of(queue, user)), model.counts(queue, user));
                }
            }
        }
        let read: ReadyQueues = postcard::from_bytes(&postcard::to_stdvec(&ready).unwrap()).unwrap();
        prop_assert_eq!(read, ready);
    }

    /// Every start respects the limits in force, and no interval has more starts than the rate allows.
    #[test]
    fn limits_are_never_exceeded(
        changes in any_changes(), steps in proptest::collection::vec((0..3_usize, 0..300_u64, any::<bool>()), 1..150)
    ) {
        let (mut ready, mut now_ms, mut starts, mut running) = (ReadyQueues::default(), 5_000, Vec::new(), Vec::new());
        ready.set("q", &changes, now_ms);
        let settings = ready.settings("q");
        for (job, (user, wait_ms, end)) in steps.into_iter().enumerate() {
            now_ms += wait_ms;
            push(&mut ready, job as u64, "q", USERS[user], 5, now_ms);
            if end && !running.is_empty() {
                ready.ended(running.remove(0), now_ms);
            }
            while let PopResult::Job(job) = ready.pop(now_ms, |_| true) {
                running.push(job);
                starts.push(now_ms);
                prop_assert!(settings.running_max.is_none_or(|max| ready.counts("q").1 <= max));
                for user in USERS {
                    prop_assert!(settings.per_user_max.is_none_or(|max| ready.running_of("q", user) <= max));
                }
            }
        }
        if let Some(per_second) = settings.per_second {
            for (first, from) in starts.iter().enumerate() {
                for (count, until) in starts[first..].iter().enumerate() {
                    let before = count as u64;
                    prop_assert!(before < per_second + per_second * (until - from) / 1_000);
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Backlogged queues share starts by weight, to within one start per queue. This also bounds the wait of each
    /// queue.
    #[test]
    fn starts_are_shared_by_weight(
        weights in proptest::collection::vec(1_u64..20, 2..6),
        rounds in 1_usize..20,
        slots in 1_usize..8,
    ) {
        let mut ready = ReadyQueues::default();
        let total_weight: u64 = weights.iter().sum();
        let starts = total_weight * rounds as u64;
        for (queue, weight) in weights.iter().enumerate() {
            set(&mut ready, &format!("q{queue}"), &format!("weight={weight}"), 0);
            for n in 0..starts {
                assert!(push(&mut ready, n * 10 + queue as u64, &format!("q{queue}"), "ann", 5, 0));
            }
        }
        let (mut served, mut running) = (vec![0_u64; weights.len()], std::collections::VecDeque::new());
        for start in 1..=starts {
            let PopResult::Job(job) = ready.pop(0, |_| true) else { panic!("jobs are waiting") };
            served[(job % 10) as usize] += 1;
            running.push_back(job);
            if running.len() > slots {
                ready.ended(running.pop_front().unwrap(), 0);
            }
            for (count, weight) in served.iter().zip(&weights) {
                // count = start * weight / in_all, in integer arithmetic.
                let off = (count * total_weight).abs_diff(start * weight);
                prop_assert!(off <= total_weight * weights.len() as u64, "{served:?} of {weights:?} after {start}");
            }
        }
    }

    /// An idle queue accumulates no credit: afterwards it gets no more than its share.
    #[test]
    fn idle_queue_accumulates_no_credit(idle in 1_u64..200, weight in 1_u64..10) {
        let mut ready = ReadyQueues::default();
        set(&mut ready, "a", &format!("weight={weight}"), 0);
        set(&mut ready, "b", "weight=1", 0);
        (0..400).for_each(|job| assert!(push(&mut ready, job, "a", "ann", 5, 0)));
        (0..idle).for_each(|_| assert!(matches!(ready.pop(0, |_| true), PopResult::Job(_))));
        (1_000..1_040).for_each(|job| assert!(push(&mut ready, job, "b", "ann", 5, 0)));
        let next: Vec<u64> = (0..2 * (weight + 1))
            .map(|_| match ready.pop(0, |_| true) { PopResult::Job(job) => job, _ => 0 })
            .collect();
        let of_b = next.iter().filter(|job| **job >= 1_000).count();
        prop_assert!((1..=3).contains(&of_b), "{of_b} of {}", next.len());
    }
}

proptest! {
    /// A job of the lowest priority is only overtaken by jobs that arrived before it, or within nine aging steps after
    /// it.
    #[test]
    fn low_priority_job_does_not_starve(
        before in 0_u64..20,
        arrivals in proptest::collection::vec((0..AGING_INTERVAL_MS, 0..10_u8), 1..200),
    ) {
        let (mut ready, mut now_ms) = (ReadyQueues::default(), 0);
        (0..before).for_each(|job| assert!(push(&mut ready, 1_000 + job, "q", "ann", 9, 0)));
        push(&mut ready, 1, "q", "bob", 0, 0);
        let (mut may_pass, mut passed, mut started) = (before, 0, false);
        for (job, (wait_ms, priority)) in arrivals.into_iter().enumerate() {
            now_ms += wait_ms;
            push(&mut ready, 2_000 + job as u64, "q", "cyd", priority, now_ms);
            may_pass += u64::from(now_ms < 9 * AGING_INTERVAL_MS);
            if let PopResult::Job(job) = ready.pop(now_ms, |_| true) {
                started |= job == 1;
                passed += u64::from(!started);
                ready.ended(job, now_ms);
            }
        }
        prop_assert!(passed <= may_pass, "{passed} of {may_pass}");
        prop_assert!(started || passed == may_pass || now_ms < 9 * AGING_INTERVAL_MS || ready.is_waiting(1));
        while let PopResult::Job(job) = ready.pop(now_ms, |_| true) {
            started |= job == 1;
            passed += u64::from(!started);
            prop_assert!(passed <= may_pass);
        }
        prop_assert!(started);
    }

    /// Each job that was pushed and not removed is popped once, in arrival order within a priority.
    #[test]
    fn each_job_pops_once_in_order(
        jobs in proptest::collection::vec((0..3_usize, 0..3_usize, 0..10_u8, any::<bool>()), 1..200)
    ) {
        let mut ready = ReadyQueues::default();
        let mut expected = BTreeMap::new();
        for (job, (queue, user, priority, removed)) in jobs.iter().enumerate() {
            push(&mut ready, job as u64, QUEUES[*queue], USERS[*user], *priority, 0);
            if *removed {
                let place = QueueKey { queue: QUEUES[*queue], user: USERS[*user], class: job as u64 };
                prop_assert!(ready.remove(job as u64, place, 0));
            } else {
                expected.insert(job as u64, (*queue, *priority));
            }
        }
        let out = pop_all(&mut ready, 0);
        prop_assert_eq!(out.iter().collect::<BTreeSet<_>>(), expected.keys().collect::<BTreeSet<_>>());
        prop_assert_eq!(out.len(), expected.len());
        for (queue, _) in QUEUES.iter().enumerate() {
            let of_queue = |job: &&u64| expected[*job].0 == queue;
            let order: Vec<_> = out.iter().filter(of_queue).map(|job| (9 - expected[job].1, *job)).collect();
            prop_assert!(order.is_sorted(), "{order:?}");
        }
    }

    #[test]
    fn changes_round_trip_through_text(original in any_changes()) {
        prop_assume!(original != QueueChanges::default());
        prop_assert_eq!(changes(&original.to_string()), Ok(original));
    }
}
