//! Arrays: one job that stands for many.

use super::cluster::{Cluster, node_verb, user};
use super::jobs::{cluster, ended, job_spec, job_verb, started};
use blixard::engine::state::{By, Command, ExitHow, Input, JobId, JobSpec, JobState, JobVerb, NodeVerb, Reply};
use blixard::text::Code;
use proptest::prelude::*;

fn ask(spec: JobSpec) -> Command {
    Command::JobNew { ask: Box::new(spec.into()), key: None }
}

fn of(count: u32) -> JobSpec {
    JobSpec { count: Some(count), ..job_spec() }
}

#[test]
fn one_line_makes_all_and_whoever_waits_for_it_waits_for_all() {
    let mut cluster = cluster();
    let array = cluster.job(of(3));
    let members: Vec<u64> = cluster.job_is(array).members().map(|id| id.0).collect();
    assert_eq!(members, [array + 1, array + 2, array + 3]);
    for (index, member) in members.iter().enumerate() {
        let member = cluster.job_is(*member);
        assert_eq!(member.member_of(), Some(JobId(array)));
        assert_eq!((member.index, member.spec.count), (Some(index as u32), None));
        assert_eq!(member.state, JobState::Assigned);
    }
    let last = cluster.job(JobSpec { after: [JobId(array)].into(), ..job_spec() });
    for member in members {
        assert_eq!((cluster.in_state(array), cluster.in_state(last)), (JobState::Pending, JobState::Pending));
        cluster.job_report(member, ended(ExitHow::Code(0))).unwrap();
    }
    cluster.pass(1);
    assert_eq!((cluster.in_state(array), cluster.in_state(last)), (JobState::Succeeded, JobState::Assigned));
    assert_eq!(cluster.job_is(array).attempt, 0, "it never had a node");
    cluster.done(user("ann"), job_verb(array, JobVerb::Delete));
    assert_eq!(cluster.state.jobs().count(), 1, "its jobs go with it");
}

#[test]
fn what_is_said_to_it_is_said_to_each() {
    let mut cluster = cluster();
    let array = cluster.job(of(3));
    cluster.job_report(array + 1, started()).unwrap();
    cluster.job_report(array + 2, ended(ExitHow::Code(0))).unwrap();
    cluster.done(user("ann"), job_verb(array, JobVerb::Cancel));
    assert_eq!(cluster.in_state(array), JobState::Pending, "one has to end first");
    for member in [array + 1, array + 3] {
        cluster.job_report(member, ended(ExitHow::Ended)).unwrap();
    }
    assert_eq!(cluster.in_state(array), JobState::Cancelled);
    assert_eq!(cluster.job_is(array).error.as_deref(), Some("2 of its 3 jobs did not succeed"));
    cluster.done(user("ann"), job_verb(array, JobVerb::Retry));
    let states = |cluster: &Cluster| (0..4).map(|nth| cluster.in_state(array + nth)).collect::<Vec<_>>();
    assert_eq!(states(&cluster), [JobState::Pending, JobState::Assigned, JobState::Succeeded, JobState::Assigned]);
    cluster.job_report(array + 1, ended(ExitHow::Code(1))).unwrap();
    // One alone is tried again while the others are not over.
    cluster.done(user("ann"), job_verb(array + 1, JobVerb::Retry));
    cluster.job_report(array + 3, ended(ExitHow::Code(0))).unwrap();
    assert_eq!(cluster.in_state(array), JobState::Pending);
    cluster.job_report(array + 1, ended(ExitHow::Code(0))).unwrap();
    assert_eq!(cluster.in_state(array), JobState::Succeeded);
    assert_eq!(cluster.refused(user("ann"), job_verb(array, JobVerb::Retry)).0, Code::Busy);
}

#[test]
fn what_one_write_makes_and_changes_is_bounded() {
    let mut cluster = cluster();
    cluster.done(user("root"), node_verb(1, NodeVerb::Cordon));
    let lines = |count| (0..count).map(|_| ask(of(1_000))).collect::<Vec<_>>();
    assert_eq!(cluster.all(user("ann"), lines(17)).unwrap_err().code, Code::NoSpace);
    let waits: Vec<JobId> = (0..100).map(|_| JobId(cluster.job(job_spec()))).collect();
    let waiting = |count: usize| vec![ask(JobSpec { after: waits.iter().copied().collect(), ..of(100) }); count];
    assert_eq!(cluster.all(user("ann"), waiting(2)).unwrap_err().code, Code::NoSpace, "a wait is work, too");
    cluster.all(user("ann"), waiting(1)).unwrap();
    let array = cluster.job(of(1_000));
    let cancels = |count| (0..count).map(|_| job_verb(array, JobVerb::Cancel)).collect::<Vec<_>>();
    assert_eq!(cluster.all(user("ann"), cancels(17)).unwrap_err().code, Code::NoSpace);
    cluster.all(user("ann"), cancels(1)).unwrap();
    while cluster.state.next_due_ms().is_some_and(|due| due <= cluster.now_ms) {
        cluster.done(By::Agent, Command::JobsDue);
    }
    assert_eq!(cluster.in_state(array), JobState::Cancelled, "nobody else has to write anything");
}

#[test]
fn arrays_are_bounded_and_made_whole_or_not_at_all() {
    let mut cluster = cluster();
    for count in [0, 1_001] {
        assert_eq!(cluster.refused(user("ann"), ask(of(count))).0, Code::Invalid);
    }
    assert_eq!(cluster.refused(user("ann"), ask(JobSpec { input: Input::Open, ..of(2) })).0, Code::Invalid);
    cluster.done(user("root"), node_verb(1, NodeVerb::Cordon));
    let Reply::Created(first) = cluster.done(user("ann"), ask(of(1_000))) else { panic!() };
    let after = (first + 1..first + 18).map(JobId).collect();
    let (code, sentence) = cluster.refused(user("ann"), ask(JobSpec { after, ..of(1_000) }));
    assert_eq!((code, sentence.contains("16384 waits")), (Code::Invalid, true), "{sentence}");
    cluster.done(user("ann"), job_verb(first, JobVerb::Cancel));
    for _ in 0..4 {
        cluster.pass(1);
    }
    assert_eq!(cluster.in_state(first), JobState::Cancelled);
    let most = blixard::engine::state::QueueChanges { waiting_max: Some(5), ..Default::default() };
    let verb = blixard::engine::state::QueueVerb::Set(most);
    cluster.done(user("root"), Command::Queue { name: "small".to_owned(), verb });
    let before = cluster.state.jobs().count();
    let small = JobSpec { queue: "small".into(), ..of(6) };
    assert_eq!(cluster.refused(user("ann"), ask(small)).0, Code::NoSpace);
    assert_eq!(cluster.state.jobs().count(), before);
}

/// What it says of them stays true when some are gone.
#[test]
fn those_that_are_gone_have_ended_as_they_did() {
    let mut cluster = cluster();
    let array = cluster.job(JobSpec { keep_ms: 60_000, ..of(3) });
    cluster.job_report(array + 1, ended(ExitHow::Code(1))).unwrap();
    cluster.job_report(array + 2, ended(ExitHow::Code(0))).unwrap();
    cluster.pass(100_000);
    assert!(cluster.state.job(JobId(array + 1)).is_none(), "its time is over");
    cluster.job_report(array + 3, ended(ExitHow::Code(1))).unwrap();
    cluster.pass(1);
    assert_eq!(cluster.in_state(array), JobState::Failed);
    cluster.done(user("ann"), job_verb(array, JobVerb::Retry));
    cluster.job_report(array + 3, ended(ExitHow::Code(0))).unwrap();
    cluster.pass(1);
    assert_eq!(cluster.in_state(array), JobState::Failed);
    assert_eq!(cluster.job_is(array).error.as_deref(), Some("1 of its 3 jobs did not succeed"));
}

proptest! {
    /// In whatever order they end, are cancelled and tried again: it has succeeded if, and only if, each has in the end.
    #[test]
    fn it_ends_as_its_jobs_have(steps in proptest::collection::vec((1_u64..5, 0_u8..4), 0..40)) {
        let mut cluster = cluster();
        let array = cluster.job(of(4));
        for (nth, what) in steps {
            // What can't be said or done now is refused.
            let _ = match what {
                0 => cluster.job_report(array + nth, ended(ExitHow::Code(0))),
                1 => cluster.job_report(array + nth, ended(ExitHow::Code(1))),
                2 => cluster.one(user("ann"), job_verb(array + nth, JobVerb::Cancel)),
                _ => cluster.one(user("ann"), job_verb(array + nth, JobVerb::Retry)),
            };
        }
        let states: Vec<JobState> = (1..5).map(|nth| cluster.in_state(array + nth)).collect();
        let expected = if states.iter().any(|state| !state.is_final()) {
            JobState::Pending
        } else if states.contains(&JobState::Failed) {
            JobState::Failed
        } else if states.contains(&JobState::Cancelled) {
            JobState::Cancelled
        } else {
            JobState::Succeeded
        };
        prop_assert_eq!(cluster.in_state(array), expected, "{:?}", states);
    }
}
