//! Job arrays: one parent job for many members.

use super::cluster::{Cluster, node_verb, user};
use super::jobs::{cluster, ended, job_spec, job_verb, started};
use blixard::engine::state::rules::RULES_CALLS;
use blixard::engine::state::{
    Command, ExitKind, InputMode, InputStep, JobId, JobSpec, JobState, JobVerb, NodeVerb, Principal, Reply,
};
use blixard::text::Code;
use proptest::prelude::*;

fn new_job(spec: JobSpec) -> Command {
    Command::JobNew { request: Box::new(spec.into()), key: None }
}

fn array_of(count: u32) -> JobSpec {
    JobSpec { count: Some(count), ..job_spec() }
}

pub fn limited(count: u32, running_max: u32) -> JobSpec {
    let mut spec = array_of(count);
    spec.extras.running_max = Some(running_max);
    spec
}

#[test]
fn array_creates_members_and_dependents_wait_for_all() {
    let mut cluster = cluster();
    let array = cluster.create_job(array_of(3));
    let members: Vec<u64> = cluster.expect_job(array).members().map(|id| id.0).collect();
    assert_eq!(members, [array + 1, array + 2, array + 3]);
    for (index, member) in members.iter().enumerate() {
        let member = cluster.expect_job(*member);
        assert_eq!(member.array_parent(), Some(JobId(array)));
        assert_eq!((member.index, member.spec.count), (Some(index as u32), None));
        assert_eq!(member.state, JobState::Assigned);
    }
    let last = cluster.create_job(JobSpec { after: [JobId(array)].into(), ..job_spec() });
    for member in members {
        assert_eq!((cluster.job_state(array), cluster.job_state(last)), (JobState::Pending, JobState::Pending));
        cluster.job_report(member, ended(ExitKind::Code(0))).unwrap();
    }
    cluster.advance(1);
    assert_eq!((cluster.job_state(array), cluster.job_state(last)), (JobState::Succeeded, JobState::Assigned));
    assert_eq!(cluster.expect_job(array).attempt, 0, "the array itself is never assigned");
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::Delete));
    assert_eq!(cluster.state.jobs.iter().count(), 1, "the members are deleted with the array");
}

#[test]
fn array_verbs_apply_to_every_member() {
    let mut cluster = cluster();
    let array = cluster.create_job(array_of(3));
    cluster.job_report(array + 1, started()).unwrap();
    cluster.job_report(array + 2, ended(ExitKind::Code(0))).unwrap();
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::Cancel));
    assert_eq!(cluster.job_state(array), JobState::Pending, "active members have to end first");
    for member in [array + 1, array + 3] {
        cluster.job_report(member, ended(ExitKind::Ended)).unwrap();
    }
    assert_eq!(cluster.job_state(array), JobState::Cancelled);
    assert_eq!(cluster.expect_job(array).error.as_deref(), Some("2 of its 3 jobs did not succeed"));
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::Retry));
    let states = |cluster: &Cluster| (0..4).map(|index| cluster.job_state(array + index)).collect::<Vec<_>>();
    assert_eq!(states(&cluster), [JobState::Pending, JobState::Assigned, JobState::Succeeded, JobState::Assigned]);
    cluster.job_report(array + 1, ended(ExitKind::Code(1))).unwrap();
    // Retry a single member while others are still unfinished.
    cluster.submit_ok(user("ann"), job_verb(array + 1, JobVerb::Retry));
    cluster.job_report(array + 3, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(cluster.job_state(array), JobState::Pending);
    cluster.job_report(array + 1, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(cluster.job_state(array), JobState::Succeeded);
    assert_eq!(cluster.submit_err(user("ann"), job_verb(array, JobVerb::Retry)).0, Code::Busy);
}

#[test]
fn work_per_write_is_bounded() {
    let mut cluster = cluster();
    cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
    let lines = |count| (0..count).map(|_| new_job(array_of(1_000))).collect::<Vec<_>>();
    assert_eq!(cluster.submit_all(user("ann"), lines(17)).unwrap_err().code, Code::NoSpace);
    let dependencies: Vec<JobId> = (0..100).map(|_| JobId(cluster.create_job(job_spec()))).collect();
    let waiting =
        |count: usize| vec![new_job(JobSpec { after: dependencies.iter().copied().collect(), ..array_of(100) }); count];
    assert_eq!(
        cluster.submit_all(user("ann"), waiting(2)).unwrap_err().code,
        Code::NoSpace,
        "dependencies count towards the limit"
    );
    cluster.submit_all(user("ann"), waiting(1)).unwrap();
    let array = cluster.create_job(array_of(1_000));
    let cancels = |count| (0..count).map(|_| job_verb(array, JobVerb::Cancel)).collect::<Vec<_>>();
    assert_eq!(cluster.submit_all(user("ann"), cancels(17)).unwrap_err().code, Code::NoSpace);
    cluster.submit_all(user("ann"), cancels(1)).unwrap();
    while cluster.state.next_due_ms().is_some_and(|due| due <= cluster.now_ms) {
        cluster.submit_ok(Principal::Agent, Command::JobsDue);
    }
    assert_eq!(cluster.job_state(array), JobState::Cancelled, "the cancellation completes without further writes");
}

#[test]
fn arrays_are_bounded_and_created_atomically() {
    let mut cluster = cluster();
    for count in [0, 1_001] {
        assert_eq!(cluster.submit_err(user("ann"), new_job(array_of(count))).0, Code::Invalid);
    }
    assert_eq!(cluster.submit_err(user("ann"), new_job(JobSpec { count: None, ..limited(2, 1) })).0, Code::Invalid);
    cluster.submit_ok(user("root"), node_verb(1, NodeVerb::Cordon));
    let Reply::Created(first) = cluster.submit_ok(user("ann"), new_job(array_of(1_000))) else { panic!() };
    let after = (first + 1..first + 18).map(JobId).collect();
    let (code, message) = cluster.submit_err(user("ann"), new_job(JobSpec { after, ..array_of(1_000) }));
    assert_eq!((code, message.contains("limit of 16384 dependencies")), (Code::Invalid, true), "{message}");
    cluster.submit_ok(user("ann"), job_verb(first, JobVerb::Cancel));
    for _ in 0..4 {
        cluster.advance(1);
    }
    assert_eq!(cluster.job_state(first), JobState::Cancelled);
    let changes = blixard::engine::state::QueueChanges { waiting_max: Some(5), ..Default::default() };
    let verb = blixard::engine::state::QueueVerb::Set(changes);
    cluster.submit_ok(user("root"), Command::Queue { name: "small".to_owned(), verb });
    let before = cluster.state.jobs.iter().count();
    let small = JobSpec { queue: "small".into(), ..array_of(6) };
    assert_eq!(cluster.submit_err(user("ann"), new_job(small)).0, Code::NoSpace);
    assert_eq!(cluster.state.jobs.iter().count(), before);
}

/// The array's summary stays correct after members are removed.
#[test]
fn removed_members_keep_their_outcome() {
    let mut cluster = cluster();
    let array = cluster.create_job(array_of(3));
    cluster.job_report(array + 1, ended(ExitKind::Code(1))).unwrap();
    cluster.job_report(array + 2, ended(ExitKind::Code(0))).unwrap();
    cluster.submit_ok(user("ann"), job_verb(array + 1, JobVerb::Delete));
    cluster.job_report(array + 3, ended(ExitKind::Code(1))).unwrap();
    cluster.advance(1);
    assert_eq!(cluster.job_state(array), JobState::Failed);
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::Retry));
    cluster.job_report(array + 3, ended(ExitKind::Code(0))).unwrap();
    cluster.advance(1);
    assert_eq!(cluster.job_state(array), JobState::Failed);
    assert_eq!(cluster.expect_job(array).error.as_deref(), Some("1 of its 3 jobs did not succeed"));
}

#[test]
fn a_member_gives_up_its_slot_during_a_backoff() {
    use JobState::{Assigned, Pending, Succeeded};
    let mut cluster = cluster();
    let array = cluster.create_job(JobSpec { retries: 1, ..limited(3, 1) });
    let states = |cluster: &Cluster| [1, 2, 3].map(|index| cluster.job_state(array + index));
    cluster.job_report(array + 1, ended(ExitKind::Code(1))).unwrap();
    cluster.advance(10_000);
    assert_eq!(states(&cluster), [Pending, Assigned, Pending]);
    cluster.job_report(array + 2, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(states(&cluster), [Assigned, Succeeded, Pending]);
}

#[test]
fn the_parent_holds_the_input_until_it_is_removed() {
    let mut cluster = cluster();
    let array = cluster.create_job(JobSpec { input: InputMode::Open, ..array_of(2) });
    let input = |job| Command::JobInput { job: JobId(job), bytes: b"data".to_vec(), end: true };
    assert!(cluster.submit_err(user("ann"), input(array + 1)).1.contains(&format!("write to jobs/{array}/in")));
    cluster.submit_ok(user("ann"), input(array));
    cluster.job_report(array + 1, ended(ExitKind::Code(0))).unwrap();
    for retried in [array, array + 2] {
        cluster.job_report(array + 2, ended(ExitKind::Code(1))).unwrap();
        cluster.submit_ok(user("ann"), job_verb(retried, JobVerb::Retry));
        assert_eq!([0, 1, 2].map(|index| cluster.state.jobs.input_bytes(JobId(array + index))), [4, 0, 0]);
    }
    cluster.job_report(array + 2, ended(ExitKind::Code(0))).unwrap();
    assert_eq!(cluster.state.jobs.input_bytes(JobId(array)), 4);
    cluster.submit_ok(user("ann"), job_verb(array, JobVerb::Delete));
    assert_eq!(cluster.state.jobs.input(JobId(array)), None);
}

#[test]
fn a_failed_upload_fails_every_member() {
    let mut cluster = cluster();
    let array = cluster.create_job(JobSpec { input: InputMode::Files, ..limited(2, 1) });
    let step = InputStep::Fail { message: "no space".to_owned() };
    cluster.submit_ok(user("ann"), Command::JobInputStore { job: JobId(array), step });
    for job in array..=array + 2 {
        assert_eq!(cluster.job_state(job), JobState::Failed);
        assert!(cluster.submit_err(user("ann"), job_verb(job, JobVerb::Retry)).1.contains("its input"));
    }
}

#[test]
fn older_rules_refuse_sweeps() {
    let mut cluster = Cluster::under_rules(RULES_CALLS);
    for (command, code) in [
        (new_job(JobSpec { input: InputMode::Open, ..array_of(2) }), Code::Invalid),
        (new_job(limited(2, 1)), Code::Again),
        (job_verb(1, JobVerb::RetryWithDependents), Code::Again),
    ] {
        let (refused, message) = cluster.submit_err(user("ann"), command);
        assert!(refused == code && message.contains("rules 27"), "{message}");
    }
}

proptest! {
    /// For any order of exits, cancellations and retries, the array succeeds exactly if all members finally succeed.
    #[test]
    fn array_state_follows_its_members(
        steps in proptest::collection::vec((1_u64..5, 0_u8..4), 0..40),
        limit in 0_u32..4,
    ) {
        let mut cluster = cluster();
        let array = cluster.create_job(if limit == 0 { array_of(4) } else { limited(4, limit) });
        for (index, action) in steps {
            // Steps that are illegal in the current state are rejected.
            let _ = match action {
                0 => cluster.job_report(array + index, ended(ExitKind::Code(0))),
                1 => cluster.job_report(array + index, ended(ExitKind::Code(1))),
                2 => cluster.submit(user("ann"), job_verb(array + index, JobVerb::Cancel)),
                _ => cluster.submit(user("ann"), job_verb(array + index, JobVerb::Retry)),
            };
            // No slot stays free while a member waits.
            let members = || (1..5).map(|index| cluster.expect_job(array + index));
            let unfinished = members().filter(|job| !job.state.is_final()).count();
            let slots = if limit == 0 { 4 } else { limit as usize };
            prop_assert_eq!(members().filter(|job| job.is_active()).count(), unfinished.min(slots));
        }
        let states: Vec<JobState> = (1..5).map(|index| cluster.job_state(array + index)).collect();
        let expected = if states.iter().any(|state| !state.is_final()) {
            JobState::Pending
        } else if states.contains(&JobState::Failed) {
            JobState::Failed
        } else if states.contains(&JobState::Cancelled) {
            JobState::Cancelled
        } else {
            JobState::Succeeded
        };
        prop_assert_eq!(cluster.job_state(array), expected, "{:?}", states);
    }
}
