//! Jobs on one host, with the agent crashing at arbitrary points.

use super::fixture::{Fixture, advance, root};
use blixard::engine::adapters::OutputStream;
use blixard::engine::state::schedule::{JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{
    Command, Conditions, Event, EventKind, InputMode, Job, JobId, JobReport, JobSpec, JobState, JobVerb, NodeId,
    OnLost, Principal, Reply, SettingsChanges, Subject,
};
use blixard::engine::{Events, LocalJobs};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

fn spec(line: &str) -> JobSpec {
    JobSpec { argv: JobSpec::shell(line), memory_bytes: 16 << 20, disk_bytes: 1 << 20, ..JobSpec::default() }
}

impl Fixture {
    async fn new_job(&self, spec: JobSpec) -> JobId {
        let new = Command::JobNew { request: Box::new(spec.into()), key: None };
        match self.engine.submit(root(), vec![new]).await.unwrap().as_slice() {
            [Reply::Created(id)] => JobId(*id),
            other => panic!("{other:?}"),
        }
    }

    async fn send_job(&self, job: JobId, verb: JobVerb) {
        let command = Command::Job { job, verb, conditions: Conditions::default() };
        self.engine.submit(root(), vec![command]).await.unwrap();
    }

    async fn write_stdin(&self, job: JobId, bytes: &[u8], end: bool) {
        self.engine.submit(root(), vec![Command::JobInput { job, bytes: bytes.to_vec(), end }]).await.unwrap();
    }

    async fn evict_ended_jobs(&self) {
        let changes = SettingsChanges { resident_jobs: Some(0), ..SettingsChanges::default() };
        self.engine.submit(root(), vec![Command::SettingsSet { changes }]).await.unwrap();
        assert_eq!(self.engine.state().jobs.iter().len(), 0);
    }

    fn get_job(&self, job: JobId) -> Arc<Job> {
        self.engine.state().jobs.get(job).unwrap().clone()
    }

    async fn wait_for_job(&self, job: JobId, state: JobState) -> Arc<Job> {
        let mut changes = self.engine.changes();
        let reached = changes.wait_for(|_| self.engine.state().jobs.get(job).is_some_and(|job| job.state == state));
        let in_time = tokio::time::timeout(Duration::from_secs(4 * 3_600), reached).await.is_ok();
        assert!(in_time, "not {state}: {:?} {:#?}", self.engine.state().jobs.get(job), self.status());
        self.get_job(job)
    }

    async fn read_output(&self, job: &Job, which: OutputStream) -> Option<String> {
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

    fn stored_attempts(&self, job: JobId) -> Vec<String> {
        let entries = std::fs::read_dir(self.dir.path().join("data/jobs")).unwrap();
        let attempt =
            |name: &str| Some(name.strip_prefix(&format!("{job}-"))?.trim_end_matches("-simulated").to_owned());
        let mut names: Vec<String> =
            entries.filter_map(|entry| attempt(entry.unwrap().file_name().to_str().unwrap())).collect();
        names.sort();
        names
    }
}

#[tokio::test(start_paused = true)]
async fn job_runs_once_and_keeps_its_output_until_deleted() {
    let fixture = Fixture::new().await;
    let id = fixture.new_job(spec("echo to be or not")).await;
    let job = fixture.wait_for_job(id, JobState::Succeeded).await;
    assert_eq!(fixture.read_output(&job, OutputStream::Out).await.as_deref(), Some("to be or not\n"));
    assert_eq!(fixture.read_output(&job, OutputStream::Err).await.as_deref(), Some(""));
    assert_eq!((fixture.jobs.starts_of(id.0), fixture.stored_attempts(id)), (1, vec!["1".to_owned()]));
    fixture.send_job(id, JobVerb::Delete).await;
    advance(Duration::from_secs(1)).await;
    assert_eq!(fixture.stored_attempts(id), Vec::<String>::new());
    assert_eq!(fixture.read_output(&job, OutputStream::Out).await, None);
}

#[tokio::test(start_paused = true)]
async fn evicted_job_keeps_its_output_until_it_expires() {
    let mut fixture = Fixture::new().await;
    let mut jobs = Vec::new();
    for keep_ms in [60_000, 120_000] {
        let id = fixture.new_job(JobSpec { keep_ms, ..spec("echo kept") }).await;
        jobs.push(fixture.wait_for_job(id, JobState::Succeeded).await);
    }
    fixture.evict_ended_jobs().await;
    fixture.crash_agent().await;
    fixture.start_agent().await;
    for (seconds, kept) in [(1, [true, true]), (60, [false, true]), (60, [false, false])] {
        advance(Duration::from_secs(seconds)).await;
        for (job, is_kept) in jobs.iter().zip(kept) {
            let output = fixture.read_output(job, OutputStream::Out).await;
            assert_eq!(output.as_deref(), is_kept.then_some("kept\n"), "job {}", job.id);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lost_attempt_is_stopped_although_its_job_has_been_evicted() {
    let mut fixture = Fixture::new().await;
    let job = fixture.new_job(JobSpec { on_lost: OnLost::Fail, ..spec("sleep 1h") }).await;
    fixture.wait_for_job(job, JobState::Running).await;
    fixture.crash_agent().await;
    let lost = Command::JobReport { job, attempt: 1, report: JobReport::Lost { message: "lost".to_owned() } };
    fixture.engine.submit(Principal::Agent, vec![lost]).await.unwrap();
    fixture.evict_ended_jobs().await;
    assert!(!fixture.jobs.running().is_empty());
    fixture.start_agent().await;
    advance(Duration::from_secs(11)).await;
    assert!(fixture.jobs.running().is_empty());
    assert_eq!(fixture.stored_attempts(job), ["1"]);
}

#[tokio::test(start_paused = true)]
async fn short_job_reports_start_and_exit_in_one_entry() {
    let fixture = Fixture::new().await;
    for (line, together) in [("true", true), ("sleep 5ms", true), ("sleep 50ms", false)] {
        let before = fixture.engine.state().seq();
        let id = fixture.new_job(spec(line)).await;
        let job = fixture.wait_for_job(id, JobState::Succeeded).await;
        let Events::Some(events) = fixture.engine.events_after(before, 100) else { panic!("events were lost") };
        let is_start =
            |event: &&Event| event.subject == Subject::Job(id) && matches!(event.kind, EventKind::Running { .. });
        let starts: Vec<bool> = events.iter().filter(is_start).map(|event| event.seq == job.changed_seq).collect();
        assert_eq!((starts, job.adapter.as_deref()), (vec![together], Some("simulated")), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn failed_job_is_retried_and_earlier_attempts_keep_only_their_output() {
    let fixture = Fixture::new().await;
    let id = fixture.new_job(JobSpec { retries: 2, backoff_ms: 1_000, ..spec("exit 3") }).await;
    let job = fixture.wait_for_job(id, JobState::Dead).await;
    assert_eq!((job.attempt, fixture.jobs.starts_of(id.0)), (3, 3));
    assert_eq!(fixture.stored_attempts(id), ["1-output", "2-output", "3"]);
    fixture.send_job(id, JobVerb::Retry).await;
    assert_eq!(fixture.wait_for_job(id, JobState::Dead).await.attempt, 6);
}

#[tokio::test(start_paused = true)]
async fn start_time_timeout_deadline_and_retention_apply() {
    let fixture = Fixture::new().await;
    let now = fixture.engine.state().now().millis();
    let later = fixture.new_job(JobSpec { at_ms: Some(now + 3_600_000), keep_ms: 60_000, ..spec("true") }).await;
    let long = fixture.new_job(JobSpec { timeout_ms: Some(5_000), ..spec("sleep 1h") }).await;
    let late = fixture.new_job(JobSpec { deadline_ms: Some(now + 7_000), ..spec("sleep 1h") }).await;
    assert_eq!(fixture.wait_for_job(long, JobState::TimedOut).await.error.as_deref(), Some("it exceeded its timeout"));
    fixture.wait_for_job(late, JobState::TimedOut).await;
    assert_eq!(fixture.get_job(later).state, JobState::Pending);
    let done = fixture.wait_for_job(later, JobState::Succeeded).await;
    assert!(done.changed.millis() >= now + 3_600_000);
    advance(Duration::from_secs(61)).await;
    assert!(fixture.engine.state().jobs.get(later).is_none(), "its result is kept for a minute");
    assert_eq!(fixture.stored_attempts(later), Vec::<String>::new());
    assert!(fixture.jobs.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn cancel_while_the_agent_is_down_applies_after_restart() {
    let mut fixture = Fixture::new().await;
    let id = fixture.new_job(spec("sleep 10h")).await;
    fixture.wait_for_job(id, JobState::Running).await;
    fixture.crash_agent().await;
    fixture.send_job(id, JobVerb::Cancel).await;
    advance(Duration::from_secs(60)).await;
    assert_eq!(
        (fixture.get_job(id).state, fixture.jobs.running().len()),
        (JobState::Running, 1),
        "no agent is running to stop it"
    );
    fixture.start_agent().await;
    fixture.wait_for_job(id, JobState::Cancelled).await;
    assert!(fixture.jobs.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn stdin_is_complete_across_agent_crashes() {
    let mut fixture = Fixture::new().await;
    let id = fixture.new_job(JobSpec { input: InputMode::Open, ..spec("cat") }).await;
    let mut whole = String::new();
    for index in 0..40 {
        let line = format!("line {index}\n");
        fixture.write_stdin(id, line.as_bytes(), false).await;
        whole.push_str(&line);
        for _ in 0..index {
            tokio::task::yield_now().await;
        }
        fixture.crash_agent().await;
        fixture.start_agent().await;
    }
    fixture.write_stdin(id, b"", true).await;
    let job = fixture.wait_for_job(id, JobState::Succeeded).await;
    assert_eq!(fixture.read_output(&job, OutputStream::Out).await, Some(whole));
    assert_eq!(fixture.jobs.starts_of(id.0), 1);
}

#[tokio::test(start_paused = true)]
async fn host_crash_retries_or_fails_the_job_per_on_lost() {
    let mut fixture = Fixture::new().await;
    let again = fixture.new_job(spec("sleep 1h")).await;
    let once = fixture.new_job(JobSpec { on_lost: OnLost::Fail, ..spec("sleep 1h") }).await;
    fixture.wait_for_job(again, JobState::Running).await;
    fixture.wait_for_job(once, JobState::Running).await;
    fixture.crash_agent().await;
    fixture.jobs.crash();
    fixture.start_agent().await;
    let failed = fixture.wait_for_job(once, JobState::Failed).await;
    assert_eq!(failed.error.as_deref(), Some("the host crashed while the job was running"));
    assert_eq!(fixture.wait_for_job(again, JobState::Succeeded).await.losses, 1);
    assert_eq!((fixture.jobs.starts_of(again.0), fixture.jobs.starts_of(once.0)), (2, 1));
}

/// Crashes the agent at each of its await points.
#[tokio::test(start_paused = true)]
async fn job_runs_exactly_once_wherever_the_agent_crashes() {
    let mut fixture = Fixture::new().await;
    for point in 0..60 {
        let line = ["true", "exit 3", "sleep 50ms", "echo x"][point % 4];
        let id = fixture.new_job(JobSpec { on_lost: OnLost::Fail, ..spec(line) }).await;
        for _ in 0..point {
            tokio::task::yield_now().await;
        }
        fixture.crash_agent().await;
        fixture.start_agent().await;
        let state = if line == "exit 3" { JobState::Failed } else { JobState::Succeeded };
        let job = fixture.wait_for_job(id, state).await;
        assert_eq!((job.attempt, fixture.jobs.starts_of(id.0)), (1, 1), "{line}: crash at point {point}");
        fixture.send_job(id, JobVerb::Delete).await;
    }
    advance(Duration::from_secs(1)).await;
    assert_eq!(std::fs::read_dir(fixture.dir.path().join("data/jobs")).unwrap().count(), 0);
    assert!(fixture.jobs.running().is_empty());
    fixture.engine.state().check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn files_of_deleted_jobs_are_removed_at_startup() {
    let mut fixture = Fixture::new().await;
    let id = fixture.new_job(spec("true")).await;
    fixture.wait_for_job(id, JobState::Succeeded).await;
    fixture.crash_agent().await;
    fixture.send_job(id, JobVerb::Delete).await;
    assert_eq!(fixture.stored_attempts(id).len(), 1);
    fixture.start_agent().await;
    advance(Duration::from_secs(1)).await;
    assert_eq!(fixture.stored_attempts(id), Vec::<String>::new());
}

fn every(text: &str, overlap: OverlapPolicy, now_ms: u64) -> Option<Box<JobSchedule>> {
    JobSchedule::parse(None, Some(text), MissedPolicy::Once, overlap, now_ms).unwrap().map(Box::new)
}

#[tokio::test(start_paused = true)]
async fn schedule_creates_one_run_per_interval_and_merges_missed_runs() {
    let mut fixture = Fixture::new().await;
    let now = fixture.engine.state().now().millis();
    let id = fixture
        .new_job(JobSpec { schedule: every("10m", OverlapPolicy::No, now), keep_ms: 86_400_000, ..spec("sleep 1m") })
        .await;
    let created = |fixture: &Fixture| -> Vec<Arc<Job>> {
        fixture.engine.state().jobs.iter().filter(|job| job.run_of == Some(id)).cloned().collect()
    };
    advance(Duration::from_secs(599)).await;
    assert_eq!((fixture.get_job(id).state, created(&fixture).len()), (JobState::Pending, 0));
    advance(Duration::from_secs(3_030)).await;
    let runs = created(&fixture);
    assert_eq!(runs.len(), 6);
    for (index, run) in (1..).zip(&runs) {
        let late = run.created.millis() - (now + index * 600_000);
        assert!(late < 1_000 && run.owner == fixture.get_job(id).owner, "{index}: {late} ms late");
    }
    // The agent is down for three hours. The missed runs collapse into one.
    fixture.crash_agent().await;
    advance(Duration::from_secs(3 * 3_600)).await;
    assert_eq!(created(&fixture).len(), 6);
    fixture.start_agent().await;
    advance(Duration::from_secs(61)).await;
    assert_eq!(created(&fixture).len(), 7);
    assert_eq!(fixture.get_job(id).runs.as_ref().unwrap().created, 7);
    fixture.send_job(id, JobVerb::Cancel).await;
    advance(Duration::from_secs(3_600)).await;
    assert_eq!(created(&fixture).len(), 7, "a cancelled schedule creates no more runs");
    fixture.engine.state().check().unwrap();
}

#[tokio::test(start_paused = true)]
async fn long_runs_follow_the_overlap_policy() {
    let fixture = Fixture::new().await;
    let concurrent = |id: JobId| {
        fixture
            .jobs
            .running()
            .iter()
            .filter(|order| fixture.engine.state().jobs.get(JobId(order.job)).is_some_and(|job| job.run_of == Some(id)))
            .count()
    };
    for (overlap, together, runs) in [(OverlapPolicy::No, 1, 7..=8), (OverlapPolicy::Yes, 2, 11..=12)] {
        let now = fixture.engine.state().now().millis();
        let id = fixture.new_job(JobSpec { schedule: every("10s", overlap, now), ..spec("sleep 15s") }).await;
        let mut peak = 0;
        for _ in 0..120 {
            advance(Duration::from_secs(1)).await;
            peak = peak.max(concurrent(id));
        }
        // Limited by the host's CPU count.
        assert_eq!(peak, together.min(fixture.engine.state().nodes.get(NodeId(1)).unwrap().cpus as usize));
        let created = fixture.get_job(id).runs.as_ref().unwrap().created;
        assert!(runs.contains(&created), "{created} in two minutes with overlap={overlap}");
        fixture.send_job(id, JobVerb::Cancel).await;
        advance(Duration::from_secs(60)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn attempt_declared_lost_is_killed_and_keeps_its_output() {
    let mut fixture = Fixture::new().await;
    let id = fixture.new_job(JobSpec { on_lost: OnLost::Fail, input: InputMode::Open, ..spec("cat") }).await;
    fixture.write_stdin(id, b"so far", false).await;
    fixture.wait_for_job(id, JobState::Running).await;
    // A single node does not renew its lease automatically.
    let renew = async |fixture: &Fixture, counter| {
        let renewal = Command::LeaseRenew { counter, length_ms: 10_000, claim: fixture.engine.claim() };
        fixture.engine.submit(Principal::Agent, vec![renewal]).await.unwrap();
    };
    renew(&fixture, 1).await;
    for agent_is_up in [true, false] {
        if !agent_is_up {
            renew(&fixture, 2).await;
            fixture.send_job(id, JobVerb::Retry).await;
            fixture.wait_for_job(id, JobState::Running).await;
            advance(Duration::from_secs(1)).await;
            fixture.crash_agent().await;
        }
        let counter = fixture.engine.state().nodes.get(NodeId(1)).unwrap().lease.counter;
        let reply = fixture
            .engine
            .submit(Principal::Agent, vec![Command::LeaseExpire { node: NodeId(1), counter }])
            .await
            .unwrap();
        assert_eq!(reply, [Reply::Done]);
        let job = fixture.wait_for_job(id, JobState::Failed).await;
        if !agent_is_up {
            assert_eq!(fixture.jobs.running().len(), 1, "no agent is running to stop it");
            fixture.start_agent().await;
        }
        advance(Duration::from_secs(1)).await;
        assert!(fixture.jobs.running().is_empty());
        assert_eq!(fixture.read_output(&job, OutputStream::Out).await.as_deref(), Some("so far"));
    }
}

#[tokio::test(start_paused = true)]
async fn unadoptable_attempt_is_eventually_killed_and_failed() {
    let mut fixture = Fixture::new().await;
    let id = fixture.new_job(JobSpec { on_lost: OnLost::Fail, ..spec("sleep 10h") }).await;
    fixture.wait_for_job(id, JobState::Running).await;
    fixture.crash_agent().await;
    fixture.adapter_failures.store(12, Ordering::SeqCst);
    fixture.start_agent().await;
    let job = fixture.wait_for_job(id, JobState::Failed).await;
    assert!(job.error.as_deref().unwrap().contains("failed repeatedly: it does not work now"), "{job:?}");
    assert_eq!((fixture.jobs.starts_of(id.0), fixture.jobs.running().len()), (1, 0));
    fixture.send_job(id, JobVerb::Retry).await;
    fixture.wait_for_job(id, JobState::Running).await;
}

#[tokio::test(start_paused = true)]
async fn lost_attempt_is_killed_however_often_that_fails() {
    let mut fixture = Fixture::new().await;
    let job = fixture.new_job(JobSpec { on_lost: OnLost::Fail, ..spec("sleep 10h") }).await;
    fixture.wait_for_job(job, JobState::Running).await;
    fixture.crash_agent().await;
    let lost = Command::JobReport { job, attempt: 1, report: JobReport::Lost { message: "lost".to_owned() } };
    fixture.engine.submit(Principal::Agent, vec![lost]).await.unwrap();
    fixture.adapter_failures.store(12, Ordering::SeqCst);
    fixture.start_agent().await;
    advance(Duration::from_secs(600)).await;
    assert!(fixture.jobs.running().is_empty());
}

#[tokio::test(start_paused = true)]
async fn cleanup_of_a_deleted_job_is_retried() {
    let fixture = Fixture::new().await;
    let id = fixture.new_job(spec("true")).await;
    fixture.wait_for_job(id, JobState::Succeeded).await;
    fixture.adapter_failures.store(12, Ordering::SeqCst);
    fixture.send_job(id, JobVerb::Delete).await;
    advance(Duration::from_secs(600)).await;
    assert_eq!(fixture.stored_attempts(id), Vec::<String>::new());
}

#[tokio::test(start_paused = true)]
async fn failing_adapter_is_disabled_without_failing_jobs() {
    let fixture = Fixture::new().await;
    fixture.start_failures.store(5, Ordering::SeqCst);
    let started = tokio::time::Instant::now();
    let id = fixture.new_job(JobSpec { on_lost: OnLost::Fail, backoff_ms: 100, ..spec("true") }).await;
    let mut changes = fixture.engine.changes();
    let offers = || fixture.engine.state().nodes.get(NodeId(1)).unwrap().offers.clone();
    let disabled = changes.wait_for(|_| !offers().broken.is_empty());
    tokio::time::timeout(Duration::from_secs(60), disabled).await.unwrap().unwrap();
    assert_eq!((offers().adapters.len(), &*offers().broken[0].reason), (0, "it does not work now"));
    assert_eq!(fixture.start_failures.load(Ordering::SeqCst), 2, "three in a row");
    assert!(fixture.status().iter().any(|(key, reason)| key == "missing" && reason.contains("has failed too often")));
    let job = fixture.wait_for_job(id, JobState::Succeeded).await;
    assert_eq!((job.failures, job.losses, fixture.jobs.starts_of(id.0)), (0, 5, 1));
    // Both trial attempts failed, and each doubled the time for which the adapter is disabled.
    assert!((70..75).contains(&started.elapsed().as_secs()), "{:?}", started.elapsed());
    assert_eq!(offers().broken, []);
}
