//! Accepted risks: who may accept one, and how long that lasts.

use crate::cluster::{Cluster, new_vm, spec, user, verb};
use crate::jobs::{job_spec, job_verb};
use crate::plans::new_plan;
use crate::secrets::with_token;
use blixard::engine::state::hook::HookChanges;
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::RULES_SWEEPS;
use blixard::engine::state::*;
use blixard::text::Code;

const RISK: &str = "unverified";

fn accept(name: &str, subject: &Subject) -> Command {
    Command::Risk { name: name.to_owned(), subject: Some(subject.clone()), is_accepted: true }
}

fn for_cluster(is_accepted: bool) -> Command {
    Command::Risk { name: RISK.to_owned(), subject: None, is_accepted }
}

fn is_accepted(state: &State, subject: &Subject) -> bool {
    state.is_risk_accepted(RISK, Some(subject))
}

/// A cluster with one object of several kinds. Each comes with whether ann owns it, and the command that deletes it.
fn objects() -> (Cluster, Vec<(Subject, bool, Command)>) {
    let (mut cluster, _) = with_token();
    let hook = HookChanges { url: Some("https://chat.example/".to_owned()), ..HookChanges::default() };
    let volume = VolumeChanges { bytes: Some(1 << 20), ..VolumeChanges::default() };
    let job = JobSpec { at_ms: Some(cluster.now_ms + 60_000), ..job_spec() };
    for command in [
        new_vm(None, spec()),
        Command::HookNew { name: None, changes: hook, key: None },
        Command::VolumeNew { name: "data".to_owned(), source: VolumeSource::Empty, changes: volume },
        Command::JobNew { request: Box::new(job.into()), key: None },
        job_verb(1, JobVerb::Cancel),
    ] {
        cluster.submit_ok(user("ann"), command);
    }
    cluster.submit_ok(user("root"), new_plan("daily"));
    cluster.submit_ok(Principal::Agent, crate::cluster::image("spare"));
    let conditions = Conditions::default();
    let objects = vec![
        (Subject::Vm(VmId(1)), true, verb(1, VmVerb::Delete)),
        (Subject::Job(JobId(1)), true, job_verb(1, JobVerb::Delete)),
        (Subject::Hook(HookId(1)), true, Command::Hook { hook: HookId(1), verb: HookVerb::Delete }),
        (
            Subject::Volume("data".into()),
            true,
            Command::Volume { volume: VolumeId(1), verb: VolumeVerb::Delete, conditions },
        ),
        (Subject::Secret("token".into()), true, Command::Secret { name: "token".into(), verb: SecretVerb::Delete }),
        (Subject::Plan("nightly".into()), false, Command::Plan { name: "nightly".into(), verb: PlanVerb::Delete }),
        (Subject::Image("spare".into()), false, Command::ImageForget { name: "spare".into() }),
        (Subject::User("eve".into()), false, Command::UserDelete { name: "eve".into() }),
    ];
    (cluster, objects)
}

#[test]
fn an_owner_or_admin_accepts_a_risk_until_its_object_is_deleted() {
    let (mut cluster, objects) = objects();
    for (subject, is_anns, deletion) in objects {
        for other in ["bob", "eve", "none"] {
            assert_eq!(cluster.submit_err(user(other), accept(RISK, &subject)).0, Code::Denied, "{subject}");
        }
        assert_eq!(cluster.clone().submit(user("ann"), accept(RISK, &subject)).is_ok(), is_anns, "{subject}");
        assert!(!is_accepted(&cluster.state, &subject));
        assert_eq!(cluster.submit_ok(user("root"), accept(RISK, &subject)), Reply::Done);
        assert_eq!(cluster.submit_ok(user("root"), accept(RISK, &subject)), Reply::Unchanged);
        assert_eq!(cluster.state.accepted_risks_seq(), cluster.state.seq() - 1);
        assert!(is_accepted(&State::decode(&cluster.state.encode()).unwrap(), &subject));
        assert!(
            !cluster.state.is_risk_accepted(RISK, None) && !cluster.state.is_risk_accepted("other", Some(&subject))
        );

        cluster.submit_ok(user("root"), deletion);
        assert!(!is_accepted(&cluster.state, &subject), "{subject}");
        assert_eq!(cluster.state.accepted_risks_seq(), cluster.state.seq());
        assert_eq!(cluster.submit_err(user("root"), accept(RISK, &subject)).0, Code::NotFound, "{subject}");
    }
}

#[test]
fn an_admin_accepts_a_risk_for_every_object() {
    let mut cluster = Cluster::new();
    let vm = Subject::Vm(VmId(cluster.create_vm(spec())));
    assert_eq!(cluster.submit_err(user("ann"), for_cluster(true)).0, Code::Denied);
    cluster.submit_ok(user("root"), for_cluster(true));
    assert!(cluster.state.is_risk_accepted(RISK, None) && is_accepted(&cluster.state, &vm));
    cluster.submit_ok(user("root"), for_cluster(false));
    assert!(!is_accepted(&cluster.state, &vm));
    assert_eq!(Cluster::under_rules(RULES_SWEEPS).submit_err(user("root"), for_cluster(true)).0, Code::Again);
}

#[test]
fn a_confined_user_cannot_tell_a_hidden_object_from_a_missing_one() {
    let (mut cluster, objects) = objects();
    cluster.submit_ok(user("ann"), new_vm(None, spec()));
    let within = Some(vec![VmId(2)]);
    let confine = Command::UserChange { name: "ann".into(), role: None, uid: None, within, quota: Default::default() };
    cluster.submit_ok(user("root"), confine);
    cluster.submit_ok(user("ann"), accept(RISK, &Subject::Vm(VmId(2))));
    for (subject, _, deletion) in objects {
        let hidden = cluster.submit_err(user("ann"), accept(RISK, &subject));
        cluster.submit_ok(user("root"), deletion);
        assert_eq!(hidden.0, Code::NotFound);
        assert_eq!(hidden, cluster.submit_err(user("ann"), accept(RISK, &subject)));
    }
}

#[test]
fn names_are_plain_and_limited() {
    let mut cluster = Cluster::new();
    let vm = Subject::Vm(VmId(cluster.create_vm(spec())));
    for name in ["", "two words", &"a".repeat(200)] {
        assert_eq!(cluster.submit_err(user("root"), accept(name, &vm)).0, Code::Invalid);
    }
    cluster.submit_all(user("root"), (0..32).map(|n| accept(&format!("risk-{n}"), &vm)).collect()).unwrap();
    assert_eq!(cluster.submit_err(user("root"), accept(RISK, &vm)).0, Code::NoSpace);
}

#[test]
fn a_restore_keeps_all_acceptances_but_those_of_the_old_nodes() {
    let mut cluster = Cluster::new();
    let subjects = [Subject::Vm(VmId(cluster.create_vm(spec()))), Subject::Node(NodeId(1), "alpha".into())];
    for subject in &subjects {
        cluster.submit_ok(user("root"), accept(RISK, subject));
    }
    let restored = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    assert_eq!(subjects.map(|subject| is_accepted(&restored, &subject)), [true, false]);
}
