//! The verb `update`: its steps, what ends it, and a model with faults at every step.

use super::volumes::{attach, create, next_report, run, settle};
use super::*;
use crate::cluster::{node_up, node_verb, verb};
use crate::reschedule::renew;
use crate::services::{self, add_containers, changes, with};
use blixard::engine::state::call::Note;
use blixard::engine::state::operation::OperationState;
use blixard::engine::state::operation::update::fallback;
use blixard::engine::state::vm::visitors::holds_visitors;
use proptest::prelude::*;
use proptest::sample::select;

pub(super) fn update_to(image: &str, rollback: bool) -> VmVerb {
    VmVerb::Update { image: Some(image.to_owned()), rollback, options: Default::default() }
}

/// VM 1 runs the image `a` on beta, with the volume `data`.
pub(super) fn serving(attributes: &str) -> Cluster {
    serving_in(four_nodes(), attributes)
}

/// Under newer rules, the serving node derives these warnings.
fn storing_warnings(attributes: &str) -> Cluster {
    serving_in(four_nodes_storing_warnings(), attributes)
}

fn serving_in(nodes: Cluster, attributes: &str) -> Cluster {
    let mut cluster = add_containers(nodes);
    run_on_beta(&mut cluster, with(&format!("image=a disk=8M {attributes}")));
    create(&mut cluster, "data").unwrap();
    assert!(run(&mut cluster, 1, attach("data")));
    serve(&mut cluster);
    cluster
}

/// Plays the agent until the entry point runs steadily.
pub(super) fn serve(cluster: &mut Cluster) {
    settle(cluster);
    node_report(cluster, 1, services::running(&[])).unwrap();
}

pub(super) fn check(cluster: &mut Cluster, state: HealthState) {
    node_report(cluster, 1, VmReport::Health { state, reason: "tcp:80: refused".to_owned() }).unwrap();
}

pub(super) fn crash(cluster: &mut Cluster) {
    node_report(cluster, 1, VmReport::Failed { message: "exit status 1".to_owned(), may_retry: true }).unwrap();
}

pub(super) fn call(cluster: &mut Cluster, vm_verb: VmVerb) -> CallId {
    match cluster.submit_all(user("root"), vec![verb(1, vm_verb), Command::Call]).unwrap().last() {
        Some(Reply::Created(id)) => CallId(*id),
        reply => panic!("{reply:?}"),
    }
}

#[track_caller]
pub(super) fn assert_failed(cluster: &Cluster, id: CallId, text: &str) {
    let failure = cluster.state.answer_to_call(id).expect("it is still running").unwrap_err();
    assert!(failure.message.contains(text), "{failure}");
}

fn warnings(cluster: &Cluster, id: CallId) -> String {
    let notes = cluster.state.calls.get(id).unwrap().notes.iter();
    notes.filter_map(|note| if let Note::Warning(text) = note { Some(&**text) } else { None }).collect()
}

/// Each with its image.
pub(super) fn snapshots(cluster: &Cluster) -> String {
    let all = cluster.expect_vm(1).volume.snapshots().iter();
    Vec::from_iter(all.map(|one| format!("{}={}", one.name, one.image().unwrap()))).join(" ")
}

fn is_holding(cluster: &Cluster) -> bool {
    holds_visitors(cluster.expect_vm(1), &cluster.state)
}

#[test]
fn it_is_done_only_when_the_check_passes() {
    let mut cluster = serving("check=tcp:80");
    let id = call(&mut cluster, update_to("b", false));
    assert_eq!((cluster.expect_vm(1).power.actual(), snapshots(&cluster)), (ActualState::Stopping, String::new()));
    node_report(&mut cluster, 1, VmReport::Ended).unwrap();
    assert_eq!(cluster.expect_vm(1).spec.image, "a", "the snapshot is not ready");
    assert_eq!(allocated(&cluster, BETA).0, cluster.expect_vm(1).spec.memory_bytes, "nothing may take its place");
    serve(&mut cluster);
    let vm = cluster.expect_vm(1);
    assert_eq!((vm.effective_spec().image.as_str(), snapshots(&cluster).as_str()), ("b", "before-update-1=a"));
    assert_eq!(cluster.state.volumes.in_snapshot(vm, vm.volume.snapshots()[0].id).count(), 1);
    assert!(cluster.state.answer_to_call(id).is_none() && is_holding(&cluster));

    check(&mut cluster, HealthState::Healthy);
    assert_eq!((cluster.state.answer_to_call(id), is_holding(&cluster)), (Some(Ok(())), false));
    assert_eq!(warnings(&cluster, id), "");
}

#[test]
fn it_needs_the_vms_of_after() {
    let mut cluster = storing_warnings("");
    cluster.submit_ok(user("root"), Command::VmNew { name: Some("db".into()), spec: with(""), key: None });
    cluster.submit_ok(user("root"), services::set(1, changes("after=db")));
    let (code, message) = cluster.submit_err(user("root"), verb(1, update_to("b", true)));
    assert!(code == Code::Busy && message.contains("'db' of after="), "{message}");
    cluster.verb(2, VmVerb::Start).unwrap();
    cluster.verb(1, update_to("b", true)).unwrap();

    let rename = verb(2, VmVerb::Set { name: Some("main".into()), changes: changes("") });
    let replies = cluster.submit_all(user("root"), vec![rename, Command::Call]).unwrap();
    let Some(Reply::Created(id)) = replies.last() else { panic!("{replies:?}") };
    assert!(warnings(&cluster, CallId(*id)).contains("still has the old name 'db'"));
}

#[test]
fn it_warns_of_the_other_changes_that_it_applies() {
    let mut cluster = storing_warnings("check=tcp:80 file=/a:640:app:=old");
    let id = call(&mut cluster, VmVerb::Set { name: None, changes: changes("file=/a:=new") });
    assert!(warnings(&cluster, id).contains("file=/a:640:app of"), "{}", warnings(&cluster, id));
    let id = call(&mut cluster, update_to("b", true));
    assert!(warnings(&cluster, id).contains("also applies file"), "{}", warnings(&cluster, id));
}

#[test]
fn without_a_check_it_warns_and_with_nothing_newer_it_does_nothing() {
    let mut cluster = storing_warnings("");
    let version = cluster.expect_vm(1).version;
    let nothing = call(&mut cluster, VmVerb::Update { image: None, rollback: true, options: Default::default() });
    assert_eq!((cluster.state.answer_to_call(nothing), cluster.expect_vm(1).version), (Some(Ok(())), version));

    let id = call(&mut cluster, update_to("b", false));
    serve(&mut cluster);
    assert_eq!(cluster.state.answer_to_call(id), Some(Ok(())));
    assert!(warnings(&cluster, id).contains("only knows whether its process keeps running"));
}

#[test]
fn it_takes_the_newest_version_and_follows_its_renaming() {
    let mut cluster = serving("");
    crate::image_updates::update(&mut cluster, '1');
    cluster.verb(1, VmVerb::Update { image: None, rollback: false, options: Default::default() }).unwrap();
    crate::image_updates::update(&mut cluster, '2');
    cluster.submit_ok(user("root"), Command::ImagePrune { name: "a".into() });
    serve(&mut cluster);
    assert_eq!(cluster.expect_vm(1).spec.image, "a.11111111");
    assert_eq!(snapshots(&cluster), "before-update-1=a.aaaaaaaa");
}

#[test]
fn a_failure_names_the_way_back_which_starts_the_old_version() {
    let mut cluster = serving("restart=never");
    let id = call(&mut cluster, update_to("b", false));
    settle(&mut cluster);
    crash(&mut cluster);
    assert_failed(&cluster, id, "exit status 1; to go back, write 'rollback'");

    assert!(run(&mut cluster, 1, VmVerb::Revert { name: "before-update-1".into(), with_image: true }));
    let vm = cluster.expect_vm(1);
    assert_eq!(
        (vm.power.actual(), vm.effective_spec().image.as_str(), fallback(vm, cluster.state.rules())),
        (ActualState::Running, "a", None)
    );
}

#[test]
fn a_second_update_does_not_hide_that_the_first_has_failed() {
    let mut cluster = storing_warnings("check=tcp:80");
    call(&mut cluster, update_to("b", false));
    serve(&mut cluster);
    check(&mut cluster, HealthState::Unhealthy);
    let again = call(&mut cluster, update_to("b", false));
    assert!(warnings(&cluster, again).contains("its last update has failed: its check fails: tcp:80: refused"));
}

#[test]
fn after_a_rollback_to_a_broken_version_it_names_the_last_good_one() {
    let mut cluster = serving("check=tcp:80");
    check(&mut cluster, HealthState::Healthy);
    for (image, rollback) in [("b", false), ("c", true)] {
        cluster.verb(1, update_to(image, rollback)).unwrap();
        while cluster.expect_vm(1).operations.has(OperationKind::Update) {
            serve(&mut cluster);
            check(&mut cluster, HealthState::Unhealthy);
        }
    }
    let vm = cluster.expect_vm(1);
    assert_eq!((vm.spec.image.as_str(), &*fallback(vm, cluster.state.rules()).unwrap().name), ("b", "before-update-1"));
}

#[test]
fn a_rollback_keeps_the_failed_state_until_a_later_update_is_done() {
    let mut cluster = serving("check=tcp:80");
    check(&mut cluster, HealthState::Healthy);
    assert!(run(
        &mut cluster,
        1,
        VmVerb::Snapshot { name: Some("own".into()), origin: SnapshotOrigin::User, note: None }
    ));
    let id = call(&mut cluster, update_to("b", true));
    serve(&mut cluster);
    check(&mut cluster, HealthState::Unhealthy);
    serve(&mut cluster);
    assert!(cluster.state.answer_to_call(id).is_none() && is_holding(&cluster));
    check(&mut cluster, HealthState::Healthy);
    assert_failed(&cluster, id, "refused; it was rolled back to image a, which has reverted only this VM and its");
    assert_eq!(snapshots(&cluster), "own=a before-update-2=a failed-update-3=b");
    assert_eq!((cluster.expect_vm(1).effective_spec().image.as_str(), is_holding(&cluster)), ("a", false));

    call(&mut cluster, update_to("c", true));
    serve(&mut cluster);
    assert_eq!(cluster.expect_vm(1).volume.snapshots().len(), 4);
    check(&mut cluster, HealthState::Healthy);
    settle(&mut cluster);
    assert_eq!(snapshots(&cluster), "own=a before-update-4=a");
}

#[test]
fn a_check_that_cannot_be_made_fails_it_in_the_end() {
    let mut cluster = serving("check=tcp:80");
    let id = call(&mut cluster, update_to("b", false));
    serve(&mut cluster);
    check(&mut cluster, HealthState::Unknown);
    let deadline_ms = cluster.expect_vm(1).operations.update().unwrap().deadline_ms().unwrap();
    assert!(cluster.state.answer_to_call(id).is_none());
    cluster.now_ms = deadline_ms;
    for node in BETA..=DELTA {
        renew(&mut cluster, node);
    }
    assert_failed(&cluster, id, "its check has not passed in time: tcp:80: refused");
}

#[test]
fn without_its_snapshot_the_old_version_runs_again_even_if_the_new_one_was_set() {
    let mut cluster = serving("");
    cluster.verb(1, set(changes("image=b"))).unwrap();
    let id = call(&mut cluster, VmVerb::Update { image: None, rollback: false, options: Default::default() });
    tell_node(&mut cluster, BETA, NodeVerb::Cordon);
    node_report(&mut cluster, 1, VmReport::Ended).unwrap();
    end_job(&mut cluster, DiskJobOutcome::Failed("no space".to_owned()));
    assert_failed(&cluster, id, "no space");
    let vm = cluster.expect_vm(1);
    assert_eq!((vm.power.actual(), vm.spec.image.as_str()), (ActualState::Starting, "a"));
}

#[test]
fn it_waits_for_a_backups_snapshot_before_it_stops_the_vm() {
    let mut cluster = serving("");
    back_up(&mut cluster).unwrap();
    call(&mut cluster, update_to("b", false));
    assert_eq!((cluster.expect_vm(1).power.actual(), is_holding(&cluster)), (ActualState::Running, false));
    finish_job(&mut cluster);
    assert_eq!(cluster.expect_vm(1).power.actual(), ActualState::Stopping);
}

#[test]
fn a_call_wakes_a_sleeper_so_that_it_can_shut_down() {
    let mut cluster = serving("idle=10s");
    assert_eq!(sleep::idle(&mut cluster), "asleep");
    assert_refused(&mut cluster, 1, update_to("b", false), Code::Busy, "cannot shut down");
    let id = call(&mut cluster, update_to("b", false));
    // The guest resumes, reports its service, and then boots with the new image.
    serve(&mut cluster);
    serve(&mut cluster);
    assert_eq!((cluster.state.answer_to_call(id), cluster.expect_vm(1).spec.image.as_str()), (Some(Ok(())), "b"));
}

#[test]
fn what_would_disturb_it_or_cannot_work_is_refused() {
    assert_refused(&mut running(), 1, update_to("tiny", false), Code::Invalid, "does not run a container image");
    assert_refused(&mut serving("protect=yes"), 1, update_to("b", false), Code::Busy, "protected");
    let mut cluster = serving("");
    assert_refused(&mut cluster, 1, update_to("nope", false), Code::NotFound, "nope");
    let mut full = cluster.clone();
    for _ in 0..31 {
        take(&mut full);
    }
    assert_refused(&mut full, 1, update_to("b", true), Code::NoSpace, "31 of 32 snapshots");

    let first = call(&mut cluster, update_to("b", false));
    let repeated = call(&mut cluster, update_to("b", false));
    for other in [VmVerb::Start, VmVerb::Restart, SNAPSHOT, set(changes("image=c")), update_to("c", false)] {
        assert_refused(&mut cluster, 1, other, Code::Busy, "updating to image b");
    }
    assert!(cluster.submit_err(user("root"), Command::ImageForget { name: "b".into() }).1.contains("busy"));
    assert!(run(&mut cluster, 1, VmVerb::Stop { grace_ms: None }));
    assert_failed(&cluster, first, "the VM was stopped");
    assert_failed(&cluster, repeated, "the VM was stopped");
    assert_eq!((cluster.expect_vm(1).power.actual(), allocated(&cluster, BETA).0), (ActualState::Stopped, 0));
}

#[test]
fn it_does_not_block_a_failover() {
    let mut cluster = add_containers(four_nodes());
    share_storage(&mut cluster);
    run_on_beta(&mut cluster, with("image=a disk=8M ha=restart"));
    serve(&mut cluster);
    let id = call(&mut cluster, update_to("b", true));
    node_report(&mut cluster, 1, VmReport::Ended).unwrap();
    expire_lease(&mut cluster, BETA);
    assert_failed(&cluster, id, "its node was lost");
    let vm = cluster.expect_vm(1);
    assert_eq!((vm.power.actual(), node_of(&cluster, 1), &*vm.spec.image), (ActualState::Starting, Some(GAMMA), "a"));
}

#[test]
fn visitors_wait_through_a_restart_but_not_through_a_crash_loop() {
    let mut cluster = serving("");
    cluster.verb(1, VmVerb::Restart).unwrap();
    settle(&mut cluster);
    assert!(is_holding(&cluster), "its entry point has not started");
    serve(&mut cluster);
    assert!(!is_holding(&cluster));
    for failures in 1..=4 {
        crash(&mut cluster);
        assert_eq!(is_holding(&cluster), failures < 4);
        node_report(&mut cluster, 1, VmReport::RetryDue).unwrap();
    }
    assert!(run(&mut cluster, 1, VmVerb::Kill));
    assert!(!is_holding(&cluster));
}

#[derive(Debug, Clone)]
enum Step {
    Update(&'static str, bool),
    Rollback,
    /// The next report of a working agent, for a service that works.
    Agent,
    Crash,
    Unhealthy,
    JobFails,
    Verb(Box<VmVerb>),
    Backup,
    Cancel,
    Node(NodeVerb),
    Lose,
    Down,
    Up(&'static str),
}

fn any_step() -> impl Strategy<Value = Step> {
    let verbs = vec![VmVerb::Start, VmVerb::Kill, VmVerb::Restart, VmVerb::Pause, SNAPSHOT, migrate("gamma")];
    let faults = vec![Step::Crash, Step::Unhealthy, Step::JobFails, Step::Backup, Step::Cancel, Step::Lose, Step::Down];
    prop_oneof![
        4 => (select(vec!["a", "b", "c"]), any::<bool>()).prop_map(|(image, rollback)| Step::Update(image, rollback)),
        1 => Just(Step::Rollback),
        30 => Just(Step::Agent),
        6 => select(faults),
        1 => select(verbs).prop_map(|verb| Step::Verb(verb.into())),
        1 => select(vec![NodeVerb::Cordon, NodeVerb::Undrain]).prop_map(Step::Node),
        3 => select(vec!["boot-1", "boot-2"]).prop_map(Step::Up),
    ]
}

fn agent_report(vm: &Vm) -> Option<VmReport> {
    if vm.power.retries().due_ms.is_some() && vm.operations.disk_job().is_none() {
        return Some(VmReport::RetryDue);
    }
    if vm.power.is_preparing_service() && vm.power.is_running() {
        return Some(services::running(&[]));
    }
    let passes = VmReport::Health { state: HealthState::Healthy, reason: String::new() };
    next_report(vm).or((vm.power.is_running()).then_some(passes))
}

/// Refusals are expected. The fixture checks the invariants after each entry.
fn play(cluster: &mut Cluster, step: &Step) {
    let vm = cluster.expect_vm(1).clone();
    let has_agent = cluster.state.nodes.get(NodeId(BETA)).unwrap().is_live();
    match step {
        Step::Update(image, rollback) => drop(cluster.verb(1, update_to(image, *rollback))),
        Step::Rollback => drop(cluster.verb(1, VmVerb::Rollback)),
        Step::Verb(verb) => drop(cluster.verb(1, VmVerb::clone(verb))),
        Step::Backup => drop(back_up(cluster)),
        Step::Cancel => {
            if let Some(id) = vm.operations.iter().last().and_then(|operation| operation.id) {
                drop(tell(cluster, id, OperationVerb::Cancel));
            }
        }
        Step::Node(verb) => drop(cluster.submit(user("root"), node_verb(BETA, *verb))),
        Step::Lose => expire_lease(cluster, BETA),
        Step::Down => drop(submit_from(cluster, BETA, Command::NodeDown)),
        Step::Up(boot) => {
            submit_from(cluster, BETA, node_up(boot)).unwrap();
            renew(cluster, BETA);
        }
        _ if !has_agent => {}
        Step::Agent => {
            if !volumes::finish_volume_work(cluster)
                && let Some(report) = agent_report(&vm)
            {
                drop(node_report(cluster, 1, report));
            }
        }
        Step::Crash => crash(cluster),
        Step::Unhealthy => check(cluster, HealthState::Unhealthy),
        Step::JobFails if vm.operations.disk_job().is_some() => end_job(cluster, DiskJobOutcome::Failed("full".into())),
        Step::JobFails => {}
    }
}

fn check_step(before: &State, after: &State) {
    let (old, new) = (before.vms.get(VmId(1)).unwrap(), after.vms.get(VmId(1)).unwrap());
    let was_reverted = old.operations.has(OperationKind::Revert);
    // A cancelled update takes back an image that has not run yet, so the data needs no snapshot.
    let returns_to_last_image = old.boot.last_image() == Some(&new.spec.image);
    if new.spec.image != old.spec.image && !was_reverted && !returns_to_last_image {
        let newest = new.volume.snapshots().iter().rfind(|one| one.name.starts_with("before-update")).unwrap();
        let has_written_the_data = newest.image() == Some(&new.spec.image);
        assert!(newest.phase == SnapshotPhase::Ready || has_written_the_data, "another image needs a snapshot");
        assert!(!old.power.is_active(), "that snapshot is of the stopped VM");
    }
    if !was_reverted && new.operations.has(OperationKind::Revert) {
        let newest = new.volume.snapshots().iter().rfind(|one| !one.is_temporary).unwrap();
        let saves_present = newest.name.starts_with("failed-update") || newest.origin == SnapshotOrigin::Rollback;
        assert!(saves_present && newest.phase == SnapshotPhase::Ready);
    }
    if let Some(Operation { id: Some(id), work: Work::Update(update), .. }) = old.operations.get(OperationKind::Update)
        && after.operations.get(*id).unwrap().state() == OperationState::Done
    {
        assert_eq!((new.health(), &new.effective_spec().image), (Some(HealthState::Healthy), &update.image));
    }
}

#[test]
fn a_cancelled_update_returns_to_the_image_that_ran_last() {
    let mut cluster = serving("check=tcp:80 restart=always");
    // The host reboots before the service of `b` has run, and the rollback's snapshot fails.
    let first = [Step::Update("b", true), Step::Agent, Step::Agent, Step::Agent, Step::Up("boot-2"), Step::Agent];
    let second = [Step::JobFails, Step::Agent, Step::Update("a", false), Step::Agent, Step::Cancel];
    for step in first.into_iter().chain(second) {
        let before = cluster.state.clone();
        play(&mut cluster, &step);
        check_step(&before, &cluster.state);
    }
    let vm = cluster.expect_vm(1);
    assert_eq!((&*vm.spec.image, vm.boot.last_image()), ("a", Some("a")));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: ProptestConfig::default().cases.div_ceil(2),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn it_always_ends_and_leaves_the_service_running(steps in proptest::collection::vec(any_step(), 1..80)) {
        let mut cluster = serving("check=tcp:80 restart=always");
        let is_left_alone = steps.iter().all(|step| !matches!(step, Step::Verb(_)));
        let healing = [Step::Up("boot-1"), Step::Node(NodeVerb::Undrain)];
        for step in steps.into_iter().chain(healing).chain(std::iter::repeat_n(Step::Agent, 40)) {
            let before = cluster.state.clone();
            play(&mut cluster, &step);
            check_step(&before, &cluster.state);
        }
        prop_assert_eq!(&State::decode(&cluster.state.encode()).unwrap(), &cluster.state);
        let vm = cluster.expect_vm(1);
        prop_assert!(!vm.operations.has(OperationKind::Update), "{:?}", vm);
        prop_assert!(!is_left_alone || vm.health() == Some(HealthState::Healthy), "{:?}", vm);
    }
}
