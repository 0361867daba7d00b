//! `retry dependents=yes`.

use super::cluster::{Cluster, user};
use super::jobs::{cluster, ended, job_spec, job_verb};
use blixard::engine::state::JobState::{Assigned, Cancelled, Pending};
use blixard::engine::state::{Command, ExitKind, InputMode, JobId, JobSpec, JobVerb};
use blixard::text::Code;

fn after(jobs: &[u64]) -> JobSpec {
    JobSpec { after: jobs.iter().copied().map(JobId).collect(), ..job_spec() }
}

fn exit(cluster: &mut Cluster, job: u64, code: u8) {
    cluster.job_report(job, ended(ExitKind::Code(code))).unwrap();
}

fn retry(job: u64) -> Command {
    job_verb(job, JobVerb::RetryWithDependents)
}

#[test]
fn a_chain_is_revived_through_arrays_and_runs_in_order() {
    for retries_member in [false, true] {
        let mut cluster = cluster();
        let first = cluster.create_job(JobSpec { count: Some(1), ..job_spec() });
        let array = cluster.create_job(JobSpec { count: Some(2), ..after(&[first]) });
        let last = cluster.create_job(after(&[array]));
        exit(&mut cluster, first + 1, 1);
        assert_eq!(cluster.job_state(last), Cancelled);
        cluster.submit_ok(user("ann"), retry(first + u64::from(retries_member)));
        for job in [first + 1, array + 1, array + 2] {
            assert_eq!([job, array, last].map(|job| cluster.job_state(job)), [Assigned, Pending, Pending]);
            exit(&mut cluster, job, 0);
        }
        assert_eq!(cluster.job_state(last), Assigned);
    }
}

#[test]
fn a_job_with_another_reason_stays_cancelled() {
    let mut cluster = cluster();
    let [one, two] = [(); 2].map(|()| cluster.create_job(job_spec()));
    let (both, unwanted) = (cluster.create_job(after(&[one, two])), cluster.create_job(after(&[one])));
    cluster.submit_ok(user("root"), Command::JobNew { request: Box::new(after(&[one]).into()), key: None });
    let states = |cluster: &Cluster| [both, unwanted, unwanted + 1].map(|job| cluster.job_state(job));
    cluster.submit_ok(user("ann"), job_verb(unwanted, JobVerb::Cancel));
    exit(&mut cluster, one, 1);
    exit(&mut cluster, two, 1);
    cluster.submit_ok(user("ann"), retry(one));
    assert_eq!(states(&cluster), [Cancelled; 3], "a second failure, a user's cancellation, and another owner");
    cluster.submit_ok(user("ann"), retry(two));
    assert_eq!(states(&cluster), [Pending, Cancelled, Cancelled]);
}

#[test]
fn dependents_can_follow_a_plain_retry() {
    let mut cluster = cluster();
    let first = cluster.create_job(job_spec());
    let second = cluster.create_job(after(&[first]));
    exit(&mut cluster, first, 1);
    cluster.submit_ok(user("ann"), job_verb(first, JobVerb::Retry));
    exit(&mut cluster, first, 0);
    assert_eq!(cluster.job_state(second), Cancelled);
    cluster.submit_ok(user("ann"), retry(first));
    assert_eq!(cluster.job_state(second), Assigned);
    assert_eq!(cluster.submit_err(user("ann"), retry(first)).0, Code::Busy);
}

#[test]
fn a_dependent_without_its_files_is_not_revived() {
    let mut cluster = cluster();
    let first = cluster.create_job(job_spec());
    exit(&mut cluster, first, 1);
    let late = cluster.create_job(JobSpec { input: InputMode::Files, count: Some(2), ..after(&[first]) });
    let (code, message) = cluster.submit_err(user("ann"), retry(first));
    assert!(code == Code::Busy && message.contains(&format!("job {late} ")), "{message}");
    cluster.submit_ok(user("ann"), job_verb(late, JobVerb::Delete));
    cluster.submit_ok(user("ann"), retry(first));
}
