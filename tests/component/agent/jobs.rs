//! Jobs on one host, whose agent is cut off at any moment.

use super::bed::{Bed, pass, root};
use blixard::engine::adapters::Which;
use blixard::engine::state::job::schedule::{Missed, Overlap, Schedule};
use blixard::engine::state::{
    By, Command, Conditions, Event, Input, Job, JobId, JobSpec, JobState, JobVerb, NodeId, OnLost, Reply, Subject, What,
};
use blixard::engine::{Events, LocalHost};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

fn spec(line: &str) -> JobSpec {
    JobSpec { argv: JobSpec::shell(line), memory_bytes: 16 << 20, disk_bytes: 1 << 20, ..JobSpec::default() }
}

impl Bed {
    async fn job(&self, spec: JobSpec) -> JobId {
        let new = Command::JobNew { ask: Box::new(spec.into()), key: None };
        match self.engine.submit(root(), vec![new]).await.unwrap().as_slice() {
            [Reply::Created(id)] => JobId(*id),
            other => panic!("{other:?}"),
        }
    }

    async fn tell_job(&self, job: JobId, verb: JobVerb) {
        let command = Command::Job { job, verb, conditions: Conditions::default() };
        self.engine.submit(root(), vec![command]).await.unwrap();
    }

    async fn write(&self, job: JobId, bytes: &[u8], end: bool) {
        self.engine.submit(root(), vec![Command::JobInput { job, bytes: bytes.to_vec(), end }]).await.unwrap();
    }

    fn job_is(&self, job: JobId) -> Arc<Job> {
        self.engine.state().job(job).unwrap().clone()
    }

    async fn job_becomes(&self, job: JobId, state: JobState) -> Arc<Job> {
        let mut changes = self.engine.changes();
        let become_so = changes.wait_for(|_| self.engine.state().job(job).is_some_and(|job| job.state == state));
        let timely = tokio::time::timeout(Duration::from_secs(4 * 3_600), become_so).await.is_ok();
        assert!(timely, "not {state}: {:?} {:#?}", self.engine.state().job(job), self.status());
        self.job_is(job)
    }

    async fn printed(&self, job: &Job, which: Which) -> Option<String> {
        let agent = self.agent.as_ref().unwrap();
        let mut output = agent.job_output(job.id, job.attempt, which).await.unwrap()?;
        let mut text = Vec::new();
        loop {
            let part = output.read(text.len() as u64, 3).await.unwrap();
            if part.is_empty() {
                return Some(String::from_utf8(text).unwrap());
            }
            text.extend(part);
        }
    }

    fn attempts_kept(&self, job: JobId) -> Vec<String> {
        let entries = std::fs::read_dir(self.folder.path().join("data/jobs")).unwrap();
        let attempt =
            |name: &str| Some(name.strip_prefix(&format!("{job}-"))?.strip_suffix("-simulated").unwrap().to_owned());
        let mut names: Vec<String> =
            entries.filter_map(|entry| attempt(entry.unwrap().file_name().to_str().unwrap())).collect();
        names.sort();
        names
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_runs_once_and_what_it_printed_stays_until_it_is_deleted() {
    let bed = Bed::new().await;
    let id = bed.job(spec("echo to be or not")).await;
    let job = bed.job_becomes(id, JobState::Succeeded).await;
    assert_eq!(bed.printed(&job, Which::Out).await.as_deref(), Some("to be or not\n"));
    assert_eq!(bed.printed(&job, Which::Err).await.as_deref(), Some(""));
    assert_eq!((bed.jobs.starts_of(id.0), bed.attempts_kept(id)), (1, vec!["1".to_owned()]));
    bed.tell_job(id, JobVerb::Delete).await;
    pass(Duration::from_secs(1)).await;
    assert_eq!(bed.attempts_kept(id), Vec::<String>::new());
    assert_eq!(bed.printed(&job, Which::Out).await, None);
}

#[tokio::test(start_paused = true)]
async fn that_it_has_begun_is_told_with_its_end_if_that_comes_at_once() {
    let bed = Bed::new().await;
    for (line, together) in [("true", true), ("sleep 5ms", true), ("sleep 50ms", false)] {
        let before = bed.engine.state().seq();
        let id = bed.job(spec(line)).await;
        let job = bed.job_becomes(id, JobState::Succeeded).await;
        let Events::Some(events) = bed.engine.events_after(before, 100) else { panic!("events are lost") };
        let is_begin = |event: &&Event| event.subject == Subject::Job(id) && matches!(event.what, What::Running { .. });
        let begins: Vec<bool> = events.iter().filter(is_begin).map(|event| event.seq == job.changed_seq).collect();
        assert_eq!((begins, job.adapter.as_deref()), (vec![together], Some("simulated")), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn one_that_fails_is_tried_again_and_only_its_last_attempt_is_kept() {
    let bed = Bed::new().await;
    let id = bed.job(JobSpec { retries: 2, backoff_ms: 1_000, ..spec("exit 3") }).await;
    let job = bed.job_becomes(id, JobState::Dead).await;
    assert_eq!((job.attempt, bed.jobs.starts_of(id.0), bed.attempts_kept(id)), (3, 3, vec!["3".to_owned()]));
    bed.tell_job(id, JobVerb::Retry).await;
    assert_eq!(bed.job_becomes(id, JobState::Dead).await.attempt, 6);
}

#[tokio::test(start_paused = true)]
async fn time_begins_it_ends_it_and_takes_it_away() {
    let bed = Bed::new().await;
    let now = bed.engine.state().now().millis();
    let later = bed.job(JobSpec { at_ms: Some(now + 3_600_000), keep_ms: 60_000, ..spec("true") }).await;
    let long = bed.job(JobSpec { timeout_ms: Some(5_000), ..spec("sleep 1h") }).await;
    let late = bed.job(JobSpec { deadline_ms: Some(now + 7_000), ..spec("sleep 1h") }).await;
    assert_eq!(
        bed.job_becomes(long, JobState::TimedOut).await.error.as_deref(),
        Some("it took longer than its timeout")
    );
    bed.job_becomes(late, JobState::TimedOut).await;
    assert_eq!(bed.job_is(later).state, JobState::Pending);
    let done = bed.job_becomes(later, JobState::Succeeded).await;
    assert!(done.changed.millis() >= now + 3_600_000);
    pass(Duration::from_secs(61)).await;
    assert!(bed.engine.state().job(later).is_none(), "its result is kept for a minute");
    assert_eq!(bed.attempts_kept(later), Vec::<String>::new());
    assert!(bed.jobs.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn one_that_is_cancelled_ends_also_while_nobody_looks_after_it() {
    let mut bed = Bed::new().await;
    let id = bed.job(spec("sleep 10h")).await;
    bed.job_becomes(id, JobState::Running).await;
    bed.crash_agent().await;
    bed.tell_job(id, JobVerb::Cancel).await;
    pass(Duration::from_secs(60)).await;
    assert_eq!((bed.job_is(id).state, bed.jobs.running().len()), (JobState::Running, 1), "nobody is there to end it");
    bed.start_agent().await;
    bed.job_becomes(id, JobState::Cancelled).await;
    assert!(bed.jobs.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn what_it_reads_is_whole_however_often_its_agent_is_cut_off() {
    let mut bed = Bed::new().await;
    let id = bed.job(JobSpec { input: Input::Open, ..spec("cat") }).await;
    let mut whole = String::new();
    for nth in 0..40 {
        let line = format!("line {nth}\n");
        bed.write(id, line.as_bytes(), false).await;
        whole.push_str(&line);
        for _ in 0..nth {
            tokio::task::yield_now().await;
        }
        bed.crash_agent().await;
        bed.start_agent().await;
    }
    bed.write(id, b"", true).await;
    let job = bed.job_becomes(id, JobState::Succeeded).await;
    assert_eq!(bed.printed(&job, Which::Out).await, Some(whole));
    assert_eq!(bed.jobs.starts_of(id.0), 1);
}

#[tokio::test(start_paused = true)]
async fn when_its_host_falls_it_begins_again_or_has_failed_as_it_was_made() {
    let mut bed = Bed::new().await;
    let again = bed.job(spec("sleep 1h")).await;
    let once = bed.job(JobSpec { on_lost: OnLost::Fail, ..spec("sleep 1h") }).await;
    bed.job_becomes(again, JobState::Running).await;
    bed.job_becomes(once, JobState::Running).await;
    bed.crash_agent().await;
    bed.jobs.fall();
    bed.start_agent().await;
    let failed = bed.job_becomes(once, JobState::Failed).await;
    assert_eq!(failed.error.as_deref(), Some("its host has fallen while it ran"));
    assert_eq!(bed.job_becomes(again, JobState::Succeeded).await.losses, 1);
    assert_eq!((bed.jobs.starts_of(again.0), bed.jobs.starts_of(once.0)), (2, 1));
}

/// At every point at which the agent waits.
#[tokio::test(start_paused = true)]
async fn cut_off_at_any_point_each_job_ends_once_and_nothing_is_left() {
    let mut bed = Bed::new().await;
    for point in 0..60 {
        let line = ["true", "exit 3", "sleep 50ms", "echo x"][point % 4];
        let id = bed.job(JobSpec { on_lost: OnLost::Fail, ..spec(line) }).await;
        for _ in 0..point {
            tokio::task::yield_now().await;
        }
        bed.crash_agent().await;
        bed.start_agent().await;
        let state = if line == "exit 3" { JobState::Failed } else { JobState::Succeeded };
        let job = bed.job_becomes(id, state).await;
        assert_eq!((job.attempt, bed.jobs.starts_of(id.0)), (1, 1), "{line} cut off after {point}");
        bed.tell_job(id, JobVerb::Delete).await;
    }
    pass(Duration::from_secs(1)).await;
    assert_eq!(std::fs::read_dir(bed.folder.path().join("data/jobs")).unwrap().count(), 0);
    assert!(bed.jobs.running().is_empty());
    bed.engine.state().check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn what_is_left_of_jobs_that_are_no_more_goes_at_the_next_start() {
    let mut bed = Bed::new().await;
    let id = bed.job(spec("true")).await;
    bed.job_becomes(id, JobState::Succeeded).await;
    bed.crash_agent().await;
    bed.tell_job(id, JobVerb::Delete).await;
    assert_eq!(bed.attempts_kept(id).len(), 1);
    bed.start_agent().await;
    pass(Duration::from_secs(1)).await;
    assert_eq!(bed.attempts_kept(id), Vec::<String>::new());
}

fn every(text: &str, overlap: Overlap, now_ms: u64) -> Option<Box<Schedule>> {
    Schedule::parse(None, Some(text), Missed::Once, overlap, now_ms).unwrap().map(Box::new)
}

#[tokio::test(start_paused = true)]
async fn a_schedule_makes_a_job_each_time_and_none_while_the_last_one_runs() {
    let mut bed = Bed::new().await;
    let now = bed.engine.state().now().millis();
    let id =
        bed.job(JobSpec { schedule: every("10m", Overlap::No, now), keep_ms: 86_400_000, ..spec("sleep 1m") }).await;
    let made = |bed: &Bed| -> Vec<Arc<Job>> {
        bed.engine.state().jobs().filter(|job| job.run_of == Some(id)).cloned().collect()
    };
    pass(Duration::from_secs(599)).await;
    assert_eq!((bed.job_is(id).state, made(&bed).len()), (JobState::Pending, 0));
    pass(Duration::from_secs(3_030)).await;
    let runs = made(&bed);
    assert_eq!(runs.len(), 6);
    for (nth, run) in (1..).zip(&runs) {
        let late = run.created.millis() - (now + nth * 600_000);
        assert!(late < 1_000 && run.owner == bed.job_is(id).owner, "{nth}: {late} ms late");
    }
    // Nobody is there for three hours: those that were missed are one.
    bed.crash_agent().await;
    pass(Duration::from_secs(3 * 3_600)).await;
    assert_eq!(made(&bed).len(), 6);
    bed.start_agent().await;
    pass(Duration::from_secs(61)).await;
    assert_eq!(made(&bed).len(), 7);
    assert_eq!(bed.job_is(id).runs.as_ref().unwrap().made, 7);
    bed.tell_job(id, JobVerb::Cancel).await;
    pass(Duration::from_secs(3_600)).await;
    assert_eq!(made(&bed).len(), 7, "a cancelled schedule makes no more");
    bed.engine.state().check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn runs_that_take_longer_than_their_interval_wait_for_each_other_or_not() {
    let bed = Bed::new().await;
    let at_once = |id: JobId| {
        bed.jobs
            .running()
            .iter()
            .filter(|order| bed.engine.state().job(JobId(order.job)).is_some_and(|job| job.run_of == Some(id)))
            .count()
    };
    for (overlap, together, runs) in [(Overlap::No, 1, 7..=8), (Overlap::Yes, 2, 11..=12)] {
        let now = bed.engine.state().now().millis();
        let id = bed.job(JobSpec { schedule: every("10s", overlap, now), ..spec("sleep 15s") }).await;
        let mut most = 0;
        for _ in 0..120 {
            pass(Duration::from_secs(1)).await;
            most = most.max(at_once(id));
        }
        // As many as this host has CPUs for.
        assert_eq!(most, together.min(bed.engine.state().node(NodeId(1)).unwrap().cpus as usize));
        let made = bed.job_is(id).runs.as_ref().unwrap().made;
        assert!(runs.contains(&made), "{made} in two minutes with overlap={overlap}");
        bed.tell_job(id, JobVerb::Cancel).await;
        pass(Duration::from_secs(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn what_was_given_up_for_lost_ends_when_its_node_hears_of_that_and_what_it_printed_stays() {
    let mut bed = Bed::new().await;
    let id = bed.job(JobSpec { on_lost: OnLost::Fail, input: Input::Open, ..spec("cat") }).await;
    bed.write(id, b"so far", false).await;
    bed.job_becomes(id, JobState::Running).await;
    // A node that is alone renews no lease by itself.
    let renew = async |bed: &Bed, counter| {
        let renewal = Command::LeaseRenew { counter, length_ms: 10_000, claim: bed.engine.claim() };
        bed.engine.submit(By::Agent, vec![renewal]).await.unwrap();
    };
    renew(&bed, 1).await;
    for agent_hears_of_it in [true, false] {
        if !agent_hears_of_it {
            renew(&bed, 2).await;
            bed.tell_job(id, JobVerb::Retry).await;
            bed.job_becomes(id, JobState::Running).await;
            pass(Duration::from_secs(1)).await;
            bed.crash_agent().await;
        }
        let counter = bed.engine.state().node(NodeId(1)).unwrap().lease.counter;
        let reply =
            bed.engine.submit(By::Agent, vec![Command::LeaseExpire { node: NodeId(1), counter }]).await.unwrap();
        assert_eq!(reply, [Reply::Done]);
        let job = bed.job_becomes(id, JobState::Failed).await;
        if !agent_hears_of_it {
            assert_eq!(bed.jobs.running().len(), 1, "nobody is there to end it");
            bed.start_agent().await;
        }
        pass(Duration::from_secs(1)).await;
        assert!(bed.jobs.running().is_empty());
        assert_eq!(bed.printed(&job, Which::Out).await.as_deref(), Some("so far"));
    }
}

#[tokio::test(start_paused = true)]
async fn what_can_t_be_looked_after_is_ended_and_given_up_however_long_that_takes() {
    let mut bed = Bed::new().await;
    let id = bed.job(JobSpec { on_lost: OnLost::Fail, ..spec("sleep 10h") }).await;
    bed.job_becomes(id, JobState::Running).await;
    bed.crash_agent().await;
    bed.adapter_fails.store(12, Ordering::SeqCst);
    bed.start_agent().await;
    let job = bed.job_becomes(id, JobState::Failed).await;
    assert!(job.error.as_deref().unwrap().contains("failed again and again: it does not work now"), "{job:?}");
    assert_eq!((bed.jobs.starts_of(id.0), bed.jobs.running().len()), (1, 0));
    bed.tell_job(id, JobVerb::Retry).await;
    bed.job_becomes(id, JobState::Running).await;
}

#[tokio::test(start_paused = true)]
async fn what_is_left_of_one_that_has_gone_is_removed_also_when_that_fails_often() {
    let bed = Bed::new().await;
    let id = bed.job(spec("true")).await;
    bed.job_becomes(id, JobState::Succeeded).await;
    bed.adapter_fails.store(12, Ordering::SeqCst);
    bed.tell_job(id, JobVerb::Delete).await;
    pass(Duration::from_secs(600)).await;
    assert_eq!(bed.attempts_kept(id), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn what_fails_too_often_is_offered_no_more_until_it_works_and_no_job_has_failed_for_that() {
    let bed = Bed::new().await;
    bed.start_fails.store(5, Ordering::SeqCst);
    let begun = tokio::time::Instant::now();
    let id = bed.job(JobSpec { on_lost: OnLost::Fail, backoff_ms: 100, ..spec("true") }).await;
    let mut changes = bed.engine.changes();
    let offers = || bed.engine.state().node(NodeId(1)).unwrap().offers.clone();
    let rests = changes.wait_for(|_| !offers().broken.is_empty());
    tokio::time::timeout(Duration::from_secs(60), rests).await.unwrap().unwrap();
    assert_eq!((offers().adapters.len(), &*offers().broken[0].why), (0, "it does not work now"));
    assert_eq!(bed.start_fails.load(Ordering::SeqCst), 2, "three in a row");
    assert!(bed.status().iter().any(|(key, why)| key == "missing" && why.contains("has failed too often")));
    let job = bed.job_becomes(id, JobState::Succeeded).await;
    assert_eq!((job.failures, job.losses, bed.jobs.starts_of(id.0)), (0, 5, 1));
    // Each of the two that were let through first has failed, and closed it for twice as long.
    assert!((70..75).contains(&begun.elapsed().as_secs()), "{:?}", begun.elapsed());
    assert_eq!(offers().broken, []);
}
