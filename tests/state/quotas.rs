//! Per-user quotas: one user cannot exhaust the queues, the state or the input space for the others.

use crate::cluster::{Cluster, user};
use crate::jobs::{cluster, ended, job_spec, job_verb, started};
use blixard::engine::state::{Command, ExitKind, InputMode, JobId, JobSpec, JobVerb, Principal, Reply};
use blixard::text::Code;

const DAY_MS: u64 = 86_400_000;

fn array(count: u32, spec: JobSpec) -> JobSpec {
    JobSpec { count: Some(count), ..spec }
}

#[test]
fn finished_jobs_release_their_dependencies() {
    let mut cluster = cluster();
    let others: Vec<JobId> = (0..16)
        .map(|_| JobId(cluster.create_job(JobSpec { at_ms: Some(cluster.now_ms + DAY_MS), ..job_spec() })))
        .collect();
    let before = cluster.state.encode().len();
    for _ in 0..3 {
        let dependent =
            cluster.create_job(array(500, JobSpec { after: others.clone().into(), keep_ms: 0, ..job_spec() }));
        cluster.submit_ok(user("ann"), job_verb(dependent, JobVerb::Cancel));
        for _ in 0..10 {
            cluster.advance(1);
        }
    }
    assert_eq!(cluster.state.jobs.iter().count(), 16);
    let after = cluster.state.encode().len();
    assert!(after < before + 1_000, "{before} bytes, and then {after}");
}

#[test]
fn an_array_does_not_wait_for_itself() {
    let mut cluster = cluster();
    let first = cluster.create_job(job_spec());
    let spec = array(2, JobSpec { after: [JobId(first + 1)].into(), ..job_spec() });
    let new_job = Command::JobNew { request: Box::new(spec.into()), key: None };
    assert_eq!(cluster.submit_err(user("ann"), new_job).0, Code::NotFound);
}

#[test]
fn job_specs_of_one_user_leave_space_for_others() {
    let mut cluster = cluster();
    let spec =
        JobSpec { argv: JobSpec::shell(&"x".repeat(16_000)), at_ms: Some(cluster.now_ms + DAY_MS), ..job_spec() };
    // Each array takes 15 MiB.
    let new_job = || Command::JobNew { request: Box::new(array(1_000, spec.clone()).into()), key: None };
    let mut created = Vec::new();
    for (name, arrays) in [("ann", 8), ("bob", 4), ("root", 2)] {
        created.extend((0..arrays).map(|_| cluster.submit_ok(user(name), new_job())));
        let (code, message) = cluster.submit_err(user(name), new_job());
        assert_eq!((code, message.contains("beside those of others")), (Code::NoSpace, true), "{message}");
    }
    // The heaviest user is blocked until their usage drops. A light user can continue.
    let small = || Command::JobNew { request: Box::new(job_spec().into()), key: None };
    cluster.submit_err(user("ann"), small());
    cluster.submit_ok(user("root"), small());
    for array in created.iter().take(2) {
        let Reply::Created(array) = array else { panic!("{array:?}") };
        cluster.submit_ok(user("ann"), job_verb(*array, JobVerb::Cancel));
        // Each entry processes only some of the cancelled members.
        (0..4).for_each(|_| cluster.advance(1));
        cluster.submit_ok(user("ann"), job_verb(*array, JobVerb::Delete));
    }
    cluster.submit_err(user("ann"), new_job());
    cluster.submit_ok(user("root"), new_job());
}

/// Creates a job that starts tomorrow and has 1 MiB of input. Returns its id.
fn job_with_input(cluster: &mut Cluster, name: &str) -> Result<u64, Code> {
    let spec = JobSpec { input: InputMode::Open, at_ms: Some(cluster.now_ms + DAY_MS), ..job_spec() };
    let new_job = Command::JobNew { request: Box::new(spec.into()), key: None };
    let Reply::Created(job) = cluster.submit_ok(user(name), new_job) else { panic!("no job") };
    let inputs = Command::JobInput { job: JobId(job), bytes: vec![0; 1 << 20], end: true };
    cluster.submit(user(name), inputs).map(|_done| job).map_err(|refusal| refusal.code)
}

#[test]
fn job_input_of_one_user_leaves_space_for_others() {
    let mut cluster = cluster();
    let inputs: Vec<u64> = std::iter::from_fn(|| job_with_input(&mut cluster, "ann").ok()).collect();
    assert_eq!((inputs.len(), job_with_input(&mut cluster, "ann")), (128, Err(Code::NoSpace)));
    assert_eq!(std::iter::from_fn(|| job_with_input(&mut cluster, "bob").ok()).count(), 64);
    // A user over quota can still close an input.
    let last = cluster.state.jobs.iter().rfind(|job| &*job.owner == "ann").unwrap().id;
    cluster.submit_ok(user("ann"), Command::JobInput { job: last, bytes: Vec::new(), end: true });
    for job in &inputs[..2] {
        cluster.submit_ok(user("ann"), job_verb(*job, JobVerb::Cancel));
        cluster.submit_ok(user("ann"), job_verb(*job, JobVerb::Delete));
    }
    assert_eq!(job_with_input(&mut cluster, "ann"), Err(Code::NoSpace));
    assert!(job_with_input(&mut cluster, "bob").is_ok());
}

#[test]
fn retained_input_is_evicted_for_new_input() {
    const MIB: usize = 1 << 20;
    let mut cluster = cluster();
    let open = JobSpec { input: InputMode::Open, ..job_spec() };
    let write_input = |job, bytes| Command::JobInput { job: JobId(job), bytes: vec![0; bytes], end: true };
    let failed: Vec<u64> = (0..256)
        .map(|_| {
            let job = cluster.create_job(open.clone());
            cluster.submit_ok(user("ann"), write_input(job, MIB));
            cluster.job_report(job, started()).unwrap();
            cluster.job_report(job, ended(ExitKind::Code(1))).unwrap();
            job
        })
        .collect();
    let next = cluster.create_job(open);
    cluster.submit_ok(user("ann"), write_input(next, MIB));
    let (code, message) = cluster.submit_err(user("ann"), job_verb(failed[0], JobVerb::Retry));
    assert_eq!((code, message.contains("evicted to make space")), (Code::Busy, true), "{message}");
    cluster.submit_ok(user("ann"), job_verb(failed[1], JobVerb::Retry));
    cluster.submit_ok(Principal::Agent, Command::JobsDue);
}
