//! Restoring a backup as the first state of a new cluster: any state restores consistently and keeps its meaning.

use crate::cluster::{Cluster, spec, user};
use crate::jobs::job_spec;
use crate::model_check::check_against_model;
use crate::steps::Step;
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::schedule::{JobSchedule, MissedPolicy, OverlapPolicy};
use blixard::engine::state::{
    ActualState, Command, DesiredState, Entry, EntryId, JobId, JobSpec, JobState, NodeRole, Principal, RaftId, Role,
    State, User, Vm, VmId,
};
use blixard::util::clock::HybridTime;
use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence;

const FIRST: FirstNode<'static> = FirstNode { name: "omega", address: "omega!5640", release: "1", now_ms: 0 };

fn check_vm(old: &Vm, new: &Vm, seq: u64) {
    assert_eq!((&new.name, &new.spec, new.ip), (&old.name, &old.spec, old.ip));
    assert_eq!((new.power.generation(), new.power.desired()), (old.power.generation(), old.power.desired()));
    assert!(
        !new.power.is_active() && new.power.actual() != ActualState::Waiting && new.power.retries().due_ms.is_none(),
        "no VM starts on its own"
    );
    let was_to_run = matches!(old.power.desired(), DesiredState::Running | DesiredState::Paused);
    assert_eq!(new.power.actual() == ActualState::Failed, was_to_run, "{old:?}");
    if old.power.node().is_none() && old.is_settled() {
        assert_eq!(new, old, "an unplaced VM is unchanged");
        return;
    }
    assert_eq!((new.power.node(), new.version, new.changed_seq), (None, old.version + 1, seq));
    let error = new.power.error().unwrap();
    assert!(error.contains("it was on node 'alpha'") || old.power.actual() == ActualState::Waiting, "{error}");
}

/// Checks the parts that a restore must keep and the parts that it must change.
fn check(before: &State) {
    let after = before.restored(&FIRST).unwrap();
    after.check().unwrap();
    assert_eq!(after.seq(), before.seq() + 1);
    let node = after.nodes.iter().next().unwrap();
    assert_eq!((after.nodes.iter().len(), node.name.as_str(), node.raft), (1, "omega", RaftId(1)));
    assert!(before.nodes.iter().all(|old| old.id < node.id), "node ids are not reused");
    assert!(!node.up && after.nodes.last_entry_of(node.id) == Some((0, 0)), "the new node has submitted nothing yet");
    let without_tokens = |user: &User| User { tokens: Vec::new(), ..user.clone() };
    assert!(after.users.iter().cloned().eq(before.users.iter().map(without_tokens)));
    assert!(after.images.iter().map(|image| &image.name).eq(before.images.iter().map(|image| &image.name)));
    for old in before.vms.iter() {
        match after.vms.get(old.id) {
            Some(new) => check_vm(old, new, after.seq()),
            None => assert_eq!(old.power.actual(), ActualState::Deleting, "{old:?}"),
        }
    }
    assert_eq!(after.scheduler.allocated(node.id), Default::default());
    // The restored state can be backed up again.
    assert_eq!(State::decode(&after.encode()).unwrap(), after);
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: Some(Box::new(FileFailurePersistence::WithSource("regressions"))),
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_state_restores_consistently(steps in proptest::collection::vec(any::<Step>(), 1..100)) {
        check(&check_against_model(&steps).state);
    }
}

#[test]
fn restore_keeps_schedules_and_cancels_other_jobs() {
    let mut cluster = crate::jobs::cluster();
    let every = JobSchedule::parse(None, Some("1h"), MissedPolicy::All, OverlapPolicy::No, cluster.now_ms)
        .unwrap()
        .map(Box::new);
    let schedule = cluster.create_job(JobSpec { schedule: every, ..job_spec() });
    let (running, waiting) =
        (cluster.create_job(job_spec()), cluster.create_job(JobSpec { at_ms: Some(u64::MAX), ..job_spec() }));
    let two_days_later = cluster.now_ms + 2 * 86_400_000;
    let mut state = cluster.state.restored(&FirstNode { now_ms: two_days_later, ..FIRST }).unwrap();
    state.check().unwrap();
    let node = state.nodes.iter().next().unwrap().id;
    let (id, at) = (EntryId { node, boot: 1, n: 1 }, HybridTime::from_millis(two_days_later + 1));
    let entry = Entry { id, at, by: Principal::Agent, commands: vec![Command::JobsDue] };
    state = state.apply(state.seq() + 1, &entry).0;
    let state_of = |job: u64| state.jobs.get(JobId(job)).map(|job| job.state);
    assert_eq!([state_of(running), state_of(waiting)], [Some(JobState::Cancelled); 2]);
    assert_eq!(state_of(schedule), Some(JobState::Pending));
    let (_version, due) = state.runs_due(JobId(schedule), two_days_later + 1).unwrap();
    assert!(due.runs_ms.is_empty(), "earlier runs belong to the old cluster");
    assert!(state.jobs.scheduled().any(|(_, job)| job == JobId(schedule)));
}

#[test]
fn restore_drops_invitations_and_keeps_confinements() {
    let mut cluster = Cluster::new();
    let vm = VmId(cluster.create_vm(spec()));
    let (secret_sha256, expires_ms) = ([7; 32], cluster.now_ms + 3_600_000);
    cluster.submit_ok(user("root"), Command::InviteNew { secret_sha256, role: NodeRole::Voter, expires_ms });
    let (name, role, uid) = ("ann".to_owned(), Role::Operator, Some(1));
    cluster.submit_ok(user("root"), Command::UserSetWithin { name, role, uid, within: vec![vm] });
    let state = cluster.state.restored(&FIRST).unwrap();
    assert!(cluster.state.nodes.knows_token(&secret_sha256) && !state.nodes.knows_token(&secret_sha256));
    assert_eq!(state.users.confined_vms("ann"), Some(&[vm][..]));
}

#[test]
fn invalid_node_name_is_rejected() {
    let state = check_against_model(&[]).state;
    for name in ["", "Omega", "42", "new"] {
        assert!(state.restored(&FirstNode { name, ..FIRST }).is_err(), "{name}");
    }
}
