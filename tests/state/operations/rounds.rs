//! The rounds of a frequent plan: lateness, quiet success, and the save before a host's shutdown.

use super::backups::pass_time;
use super::exposure::{on, run_plan, saved, tell_plan};
use super::*;
use crate::cluster::node_up;
use crate::services::changes;
use blixard::engine::state::backup::{PlanChanges, PlanReport, PlanVerb, Round, Task};

const MINUTE_MS: u64 = 60_000;

fn plan(cluster: &Cluster) -> Plan {
    cluster.state.plans.named("away").unwrap().clone()
}

/// VMs 1 and 2 run on beta, and the plan `away` on gamma saves them every minute.
fn replicated() -> Cluster {
    let mut cluster = running();
    run_on_beta(&mut cluster, with_disk());
    let changes = PlanChanges { every: Some("1m".to_owned()), ..*on("gamma") };
    tell_plan(&mut cluster, "away", PlanVerb::New(changes.into()));
    cluster
}

fn next_round(cluster: &mut Cluster) -> Round {
    pass_time(cluster, MINUTE_MS);
    let verb = PlanVerb::Due { task: Task::Backup, due_ms: plan(cluster).next_ms(Task::Backup).unwrap() };
    cluster.submit_ok(Principal::Agent, Command::Plan { name: "away".to_owned(), verb });
    plan(cluster).rounds().unwrap().latest
}

fn report(cluster: &mut Cluster, run: u64, report: PlanReport) {
    tell_plan(cluster, "away", PlanVerb::Report { task: Task::Backup, run, report });
}

fn save(cluster: &mut Cluster, vm: u64, round: Round) {
    report(cluster, round.id, PlanReport::SavedInRound { vm: VmId(vm), requested_ms: round.requested_ms, error: None });
}

fn error_of(cluster: &Cluster, vm: u64) -> Option<&str> {
    cluster.expect_vm(vm).recovery.backup_error()
}

#[test]
fn only_the_vm_that_misses_two_rounds_is_overdue_and_only_until_it_catches_up() {
    let mut cluster = replicated();
    let first = next_round(&mut cluster);
    report(&mut cluster, first.id, PlanReport::Started { mount: "/".to_owned() });
    save(&mut cluster, 2, first);
    let second = next_round(&mut cluster);
    save(&mut cluster, 2, second);
    assert!(!plan(&cluster).is_overdue());
    assert!(plan(&cluster).has_saved(cluster.expect_vm(2), second.id));

    let third = next_round(&mut cluster);
    assert!(plan(&cluster).is_overdue() && plan(&cluster).backup.run.unwrap().id == first.id);
    assert!(error_of(&cluster, 1).unwrap().contains("overdue"));
    assert_eq!(error_of(&cluster, 2), None);

    save(&mut cluster, 1, third);
    next_round(&mut cluster);
    assert_eq!((plan(&cluster).is_overdue(), error_of(&cluster, 1)), (false, None));
}

#[test]
fn a_save_counts_after_its_run_has_ended_but_not_after_a_cancel() {
    let mut ended = replicated();
    let round = next_round(&mut ended);
    let mut cancelled = ended.clone();
    report(&mut ended, round.id, PlanReport::Ended { error: None });
    tell_plan(&mut cancelled, "away", PlanVerb::Cancel);
    let has_saved = [ended, cancelled].map(|mut cluster| {
        save(&mut cluster, 1, round);
        plan(&cluster).has_saved(cluster.expect_vm(1), round.id)
    });
    assert_eq!(has_saved, [true, false]);
}

#[test]
fn successful_saves_displace_nothing_and_a_failed_one_is_recorded() {
    let mut cluster = saved();
    let recorded = |cluster: &Cluster| {
        let operations = cluster.state.operations.iter().filter(|record| !record.is_routine).count();
        (cluster.expect_vm(1).events().count(), cluster.archive.len(), operations)
    };
    let (before, live_before) = (recorded(&cluster), cluster.events.len());
    for _ in 0..20 {
        run_plan(&mut cluster, "away");
    }
    assert_eq!(recorded(&cluster), before);
    assert!(cluster.state.operations.iter().filter(|record| record.is_routine).count() <= 16);
    let live = cluster.events[live_before..].iter().filter(|event| event.subject == Subject::Vm(VmId(1)));
    assert_eq!(live.filter(|event| event.kind == EventKind::OperationDone(OperationKind::Backup)).count(), 20);

    let backup = OperationRequest::Backup { vm: VmId(1), plan: Some(plan(&cluster).id) };
    let backup = request(&mut cluster, "root", backup).unwrap();
    end_job(&mut cluster, DiskJobOutcome::Failed("no space".to_owned()));
    assert!(cluster.expect_vm(1).events().any(|event| event.kind.to_string().contains("no space")));
    assert!(!cluster.state.operations.get(backup).unwrap().is_routine);
}

#[test]
fn a_vm_that_powers_off_with_its_host_is_saved_once_more() {
    let mut cluster = replicated();
    cluster.verb(1, set(changes("ha=restore max-loss=5m"))).unwrap();
    let scheduled = next_round(&mut cluster);
    submit_from(&mut cluster, BETA, Command::NodeShuttingDown).unwrap();
    for vm in [1, 2] {
        node_report(&mut cluster, vm, VmReport::PoweredOff).unwrap();
    }
    assert_eq!([1, 2].map(|vm| plan(&cluster).owes_final_save(VmId(vm))), [true, false]);
    assert!(!cluster.expect_vm(1).power.is_active());

    save(&mut cluster, 1, scheduled);
    assert!(plan(&cluster).owes_final_save(VmId(1)), "that save had begun while it ran");
    let last = plan(&cluster).rounds().unwrap().round_for(VmId(1));
    save(&mut cluster, 1, last);
    assert!(!plan(&cluster).owes_final_save(VmId(1)));

    submit_from(&mut cluster, BETA, node_up("boot-2")).unwrap();
    assert_eq!((cluster.expect_vm(1).power.actual(), node_of(&cluster, 1)), (ActualState::Starting, Some(BETA)));
}

#[test]
fn a_vm_without_a_process_is_saved_before_the_shutdown_only_if_it_has_run_since_its_backup() {
    let mut cluster = saved();
    cluster.verb(1, set(changes("ha=restore max-loss=5m"))).unwrap();
    // ha= takes effect at the next start.
    for verb in [VmVerb::Kill, VmVerb::Start, VmVerb::Suspend] {
        assert!(super::volumes::run(&mut cluster, 1, verb));
    }
    let mut saved_since = cluster.clone();
    run_plan(&mut saved_since, "away");
    let is_owed = [cluster, saved_since].map(|mut cluster| {
        submit_from(&mut cluster, BETA, Command::NodeShuttingDown).unwrap();
        plan(&cluster).owes_final_save(VmId(1))
    });
    assert_eq!(is_owed, [true, false]);
}

#[test]
fn a_hook_gets_the_failures_of_a_failing_plan_once_an_hour() {
    let mut cluster = replicated();
    let events = Some(vec!["*.backup-failed".to_owned()]);
    let changes = hook::HookChanges { url: Some("https://chat.example/".to_owned()), events, ..Default::default() };
    cluster.submit_ok(user("root"), Command::HookNew { name: None, changes, key: None });
    let backlog = |cluster: &Cluster| cluster.state.hooks.backlog();
    // Fails the saves of these VMs and the run. Returns the number of new messages.
    let fail = |cluster: &mut Cluster, round: Round, failing: &[u64]| {
        let (before, error) = (backlog(cluster), Some("the disk is full".to_owned()));
        for vm in [1, 2] {
            let error = error.clone().filter(|_| failing.contains(&vm));
            report(
                cluster,
                round.id,
                PlanReport::SavedInRound { vm: VmId(vm), requested_ms: round.requested_ms, error },
            );
        }
        report(cluster, round.id, PlanReport::Ended { error: error.filter(|_| !failing.is_empty()) });
        backlog(cluster) - before
    };
    let run = |cluster: &mut Cluster, failing: &[u64]| {
        let round = next_round(cluster);
        fail(cluster, round, failing)
    };
    assert_eq!(run(&mut cluster, &[1]), 2, "the VM and the plan");
    assert_eq!(run(&mut cluster, &[1]), 0);
    assert!(cluster.events.last().unwrap().kind.to_string().starts_with("backup-failed"), "readers get each one");
    assert_eq!(run(&mut cluster, &[1, 2]), 1, "another VM");
    assert_eq!((0..60).map(|_| run(&mut cluster, &[1, 2])).sum::<usize>(), 3);

    tell_plan(&mut cluster, "away", PlanVerb::Start(Task::Backup));
    let manual = plan(&cluster).rounds().unwrap().latest;
    assert_eq!(fail(&mut cluster, manual, &[1]), 2);
    assert_eq!([run(&mut cluster, &[]), run(&mut cluster, &[1])], [0, 2], "a failure after a success");
}
