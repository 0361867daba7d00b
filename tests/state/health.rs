//! The replicated health of VMs and nodes: when a result counts, when it expires, and the limit on restarts.

use crate::cluster::{Cluster, NODE, new_vm, node_up, spec, user};
use blixard::engine::state::HealthState::{Degraded, Healthy, Unhealthy, Unknown};
use blixard::engine::state::rules::{RULES_CALLS, RULES_MONITORING};
use blixard::engine::state::vm::{HEALTH_RESTARTS_MAX, STABLE_UPTIME_MS, is_left_unhealthy};
use blixard::engine::state::{
    Command, HealthCheck, HealthState, NodePart, NodeProblem, OnUnhealthy, Principal, Reply, SpecChanges, State,
    VmReport, VmSpec, VmVerb,
};
use blixard::text::Code;

fn checked() -> VmSpec {
    VmSpec { checks: vec![HealthCheck::Agent], on_unhealthy: Some(OnUnhealthy::Restart), ..spec() }
}

fn report(cluster: &mut Cluster, vm: u64, state: HealthState) -> Reply {
    cluster.report(vm, VmReport::Health { state, reason: "agent: no".to_owned() }).unwrap()
}

fn set(cluster: &mut Cluster, changes: SpecChanges) {
    cluster.verb(1, VmVerb::Set { name: None, changes }).unwrap();
}

/// Makes VM 1 unhealthy and requests its restart. Returns whether it was restarted.
fn fail(cluster: &mut Cluster) -> bool {
    report(cluster, 1, Unhealthy);
    let is_restarted = cluster.report(1, VmReport::RestartUnhealthy).unwrap() == Reply::Done;
    cluster.report(1, VmReport::Started { pid: 7 }).unwrap();
    is_restarted
}

#[test]
fn only_a_change_of_a_running_vm_with_checks_is_recorded() {
    let mut cluster = Cluster::new();
    let [vm, unchecked] = [checked(), spec()].map(|spec| cluster.running_vm(spec));
    let stopped = cluster.running_vm(checked());
    cluster.verb(stopped, VmVerb::Kill).unwrap();
    let replies = [vm, vm, unchecked, stopped].map(|vm| report(&mut cluster, vm, Degraded));
    assert_eq!(replies, [Reply::Done, Reply::Unchanged, Reply::Unchanged, Reply::Unchanged]);
    let health = [vm, unchecked, stopped].map(|vm| cluster.expect_vm(vm).health());
    assert_eq!(health, [Some(Degraded), None, Some(Unknown)]);
    assert_eq!(cluster.events.last().unwrap().kind.to_string(), "degraded agent: no");
    assert_eq!(cluster.report(vm, VmReport::RestartUnhealthy), Ok(Reply::Unchanged));
    assert_eq!([Degraded, Unknown, Healthy].map(|health| cluster.state.vms.count_in_health(health)), [1, 1, 0]);
    assert_eq!(State::decode(&cluster.state.encode()).as_ref(), Ok(&cluster.state));
    assert_eq!(new_vm(None, checked()).since(), RULES_MONITORING);
}

#[test]
fn an_early_failure_has_no_event_and_replaces_no_result() {
    let mut cluster = Cluster::new();
    let vm = cluster.running_vm(checked());
    let early = || VmReport::EarlyCheckFailure { reason: "agent: not yet".to_owned() };
    let events = cluster.events.len();
    cluster.report(vm, early()).unwrap();
    let health = cluster.expect_vm(vm).power.last_health().unwrap();
    assert_eq!((health.state, &*health.reason, cluster.events.len()), (Unknown, "agent: not yet", events));
    report(&mut cluster, vm, Unhealthy);
    assert_eq!(cluster.report(vm, early()), Ok(Reply::Unchanged));
}

#[test]
fn a_result_expires_with_the_run_that_it_describes() {
    let mut healthy = Cluster::new();
    healthy.running_vm(checked());
    healthy.report(1, VmReport::GuestReady).unwrap();
    let renewal = Command::LeaseRenew { counter: 1, length_ms: 5_000, claim: Default::default() };
    healthy.submit_ok(Principal::Agent, renewal);
    report(&mut healthy, 1, Healthy);
    let changes: [fn(&mut Cluster); 6] = [
        |cluster| _ = cluster.verb(1, VmVerb::Restart).unwrap(),
        |cluster| _ = cluster.report(1, VmReport::GuestReset).unwrap(),
        |cluster| {
            cluster.report(1, VmReport::Paused).unwrap();
            cluster.report(1, VmReport::Resumed).unwrap();
        },
        |cluster| set(cluster, SpecChanges { checks: Some(vec!["tcp:22".parse().unwrap()]), ..Default::default() }),
        |cluster| {
            cluster.submit_ok(Principal::Agent, Command::NodeDown);
            report(cluster, 1, Healthy);
        },
        |cluster| _ = cluster.submit_ok(Principal::Agent, Command::LeaseExpire { node: NODE, counter: 1 }),
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut cluster = healthy.clone();
        change(&mut cluster);
        assert_eq!(cluster.expect_vm(1).health(), Some(Unknown), "change {index}");
    }
    set(&mut healthy, SpecChanges { check_rise: Some(9), ..Default::default() });
    assert_eq!(healthy.expect_vm(1).health(), Some(Healthy));
    set(&mut healthy, SpecChanges { checks: Some(Vec::new()), ..Default::default() });
    assert_eq!(healthy.expect_vm(1).health(), None);
}

#[test]
fn a_vm_that_keeps_failing_is_left_alone_until_it_recovers_or_a_user_acts() {
    let mut exhausted = Cluster::new();
    exhausted.running_vm(checked());
    for _ in 0..HEALTH_RESTARTS_MAX {
        // A brief recovery does not count.
        report(&mut exhausted, 1, Healthy);
        assert!(fail(&mut exhausted));
    }
    assert!(!fail(&mut exhausted) && is_left_unhealthy(exhausted.expect_vm(1)));
    assert!(exhausted.events.last().unwrap().kind.to_string().starts_with("unhealthy and left alone after 5 restarts"));
    let remedies: [fn(&mut Cluster); 3] = [
        |cluster| {
            cluster.verb(1, VmVerb::Restart).unwrap();
            cluster.report(1, VmReport::Started { pid: 7 }).unwrap();
        },
        |cluster| set(cluster, SpecChanges { check_fall: Some(9), ..Default::default() }),
        |cluster| {
            report(cluster, 1, Healthy);
            cluster.now_ms += STABLE_UPTIME_MS;
        },
    ];
    for (index, remedy) in remedies.into_iter().enumerate() {
        let mut cluster = exhausted.clone();
        remedy(&mut cluster);
        assert!(fail(&mut cluster), "remedy {index}");
        assert_eq!(cluster.expect_vm(1).power.health_restarts(), 1);
    }
    set(&mut exhausted, SpecChanges { on_unhealthy: Some(OnUnhealthy::Nothing), ..Default::default() });
    assert!(!fail(&mut exhausted));
}

#[test]
fn a_problem_of_the_network_keeps_its_remedy() {
    let mut cluster = Cluster::new();
    let problem = |part| NodeProblem::new(part, Degraded, &"x".repeat(600));
    let problems = vec![problem(NodePart::Gateway), problem(NodePart::Network)];
    cluster.submit_ok(Principal::Agent, Command::NodeHealth { problems });
    let length = |part| cluster.state.nodes.get(NODE).unwrap().problem(part).unwrap().reason.len();
    assert!(length(NodePart::Gateway) <= 240 && length(NodePart::Network) == 600);
}

#[test]
fn a_problem_of_the_shared_storage_is_marked_or_else_known_by_its_wording() {
    let disk = |reason: &str| NodeProblem::new(NodePart::Disk, Degraded, reason);
    let marked = || NodeProblem { on_shared_storage: true, ..disk("it is not mounted") };
    let is_shared = |cluster: &mut Cluster, problem: NodeProblem| {
        cluster.submit_ok(Principal::Agent, Command::NodeHealth { problems: vec![problem] });
        cluster.state.nodes.get(NODE).unwrap().problem(NodePart::Disk).unwrap().concerns_shared_storage()
    };
    let mut cluster = Cluster::new();
    assert!(is_shared(&mut cluster, marked()));
    assert!(!is_shared(&mut cluster, disk("it is not mounted")));

    let mut older = Cluster::under_rules(RULES_CALLS);
    older.submit_err(Principal::Agent, Command::NodeHealth { problems: vec![marked()] });
    assert!(is_shared(&mut older, disk("the shared storage /srv is not available: it is not mounted")));
}

#[test]
fn a_node_has_the_health_of_its_worst_part_while_it_is_up() {
    let mut cluster = Cluster::new();
    let health = |cluster: &Cluster| cluster.state.node_health(cluster.state.nodes.get(NODE).unwrap());
    let problems = |parts: &[(NodePart, HealthState)]| Command::NodeHealth {
        problems: parts.iter().map(|&(part, state)| NodeProblem::new(part, state, "bad")).collect(),
    };
    let both = problems(&[(NodePart::Disk, Unhealthy), (NodePart::Clock, Degraded)]);
    assert_eq!(health(&cluster), Healthy);
    assert_eq!(cluster.submit_err(user("root"), both.clone()).0, Code::Denied);
    assert_eq!(cluster.submit_err(Principal::Agent, problems(&[(NodePart::Disk, Degraded); 2])).0, Code::Invalid);
    let replies = [both.clone(), both].map(|command| cluster.submit_ok(Principal::Agent, command));
    assert_eq!(replies, [Reply::Done, Reply::Unchanged]);
    assert_eq!(cluster.events.last().unwrap().kind.to_string(), "unhealthy disk: bad; clock: bad");
    for (command, expected) in [(Command::NodeDown, Unknown), (node_up("boot-1"), Unhealthy), (problems(&[]), Healthy)]
    {
        cluster.submit_ok(Principal::Agent, command);
        assert_eq!(health(&cluster), expected);
    }
}
