//! The schedules, zones and nodes of backup plans.

use crate::cluster::{Cluster, START_MS, user};
use blixard::engine::state::backup::{PlanChanges, Task};
use blixard::engine::state::restore::FirstNode;
use blixard::engine::state::rules::RULES_VOLUMES;
use blixard::engine::state::{Command, Plan, PlanVerb, Principal};

fn tell(verb: PlanVerb) -> Command {
    Command::Plan { name: "nightly".to_owned(), verb }
}

pub fn new_plan(every: &str) -> Command {
    let changes = PlanChanges { dir: Some("/backups".to_owned()), every: Some(every.to_owned()), ..Default::default() };
    tell(PlanVerb::New(changes.into()))
}

pub fn plan(cluster: &Cluster) -> &Plan {
    cluster.state.plans.named("nightly").unwrap()
}

#[test]
fn a_late_run_does_not_shift_an_interval() {
    let mut cluster = Cluster::new();
    cluster.submit_ok(user("root"), new_plan("1h"));
    let due_ms = plan(&cluster).next_ms(Task::Backup).unwrap();
    assert_eq!(due_ms, START_MS + 3_600_000);
    cluster.now_ms = due_ms + 60_000;
    cluster.submit_ok(Principal::Agent, tell(PlanVerb::Due { task: Task::Backup, due_ms }));
    assert_eq!(plan(&cluster).next_ms(Task::Backup), Some(due_ms + 3_600_000));
}

#[test]
fn only_a_new_plan_counts_days_in_the_zone_of_its_schedule() {
    for (mut cluster, zone) in [(Cluster::new(), "Europe/Berlin"), (Cluster::under_rules(RULES_VOLUMES), "UTC")] {
        cluster.submit_ok(user("root"), new_plan("0 1 * * * Europe/Berlin"));
        assert_eq!(plan(&cluster).keep_zone(), zone);
    }
}

#[test]
fn a_schedule_that_an_older_node_cannot_read_waits_for_the_upgrade() {
    for every in ["1d", "daily", "02:00", "CRON_TZ=UTC 0 2 * * *"] {
        assert!(Cluster::under_rules(RULES_VOLUMES).submit(user("root"), new_plan(every)).is_err(), "{every}");
        Cluster::new().submit_ok(user("root"), new_plan(every));
    }
}

#[test]
fn a_plan_without_its_node_is_refused_with_the_remedy() {
    let mut cluster = Cluster::new();
    cluster.submit_ok(user("root"), new_plan("daily"));
    let mut state = cluster.state.restored(&FirstNode { name: "omega", address: "", release: "1", now_ms: 0 }).unwrap();
    let node = state.nodes.iter().next().unwrap().id;
    for verb in [PlanVerb::Resume, PlanVerb::Start(Task::Backup)] {
        assert!(state.clone().rehearse(node, user("root"), tell(verb)).unwrap_err().message.contains("node=NAME"));
    }
    let moved = PlanChanges { node: Some("omega".to_owned()), ..PlanChanges::default() };
    for verb in [PlanVerb::Set(moved.into()), PlanVerb::Resume] {
        state.rehearse(node, user("root"), tell(verb)).unwrap();
    }
}
