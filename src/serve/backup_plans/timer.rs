//! Follows the schedules of backup plans on the leader, which so notices a backup whose node is down.

use blixard_engine::{Engine, report};
use blixard_engine_agent::for_each_key;
use blixard_engine_state::backup::{PlanReport, Task};
use blixard_engine_state::{Command, ObjectKind, Plan, PlanVerb, State};
use std::time::Duration;

/// The longest sleep. The wall clock may jump, and this node may become the leader.
const RECHECK_MS: u64 = 10_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Deadline {
    Due(Task),
    Overdue { run: u64 },
}

pub(super) async fn run(engine: &Engine) -> Result<(), String> {
    let all = |state: &State| state.plans.iter().flat_map(deadlines).collect();
    for_each_key(engine, ObjectKind::Plan, all, |(name, due_ms, deadline)| {
        wait_and_report(engine, name, due_ms, deadline)
    })
    .await
}

fn deadlines(plan: &Plan) -> impl Iterator<Item = (String, u64, Deadline)> {
    let due = Task::ALL.iter().filter_map(|task| Some((plan.next_ms(*task)?, Deadline::Due(*task))));
    let overdue = plan.overdue_ms().zip(plan.backup.run.map(|run| Deadline::Overdue { run: run.id }));
    due.chain(overdue).map(|(due_ms, deadline)| (plan.name.to_string(), due_ms, deadline))
}

/// The report removes the deadline, and so ends this.
async fn wait_and_report(engine: &Engine, name: String, due_ms: u64, deadline: Deadline) {
    let verb = match deadline {
        Deadline::Due(task) => PlanVerb::Due { task, due_ms },
        Deadline::Overdue { run } => PlanVerb::Report { task: Task::Backup, run, report: PlanReport::Overdue },
    };
    let command = [Command::Plan { name, verb }];
    loop {
        let cluster_ms = match deadline {
            Deadline::Due(_) => engine.state().clocks.wall().cluster_ms(due_ms),
            Deadline::Overdue { .. } => due_ms,
        };
        let left_ms = engine.time().map_or(RECHECK_MS, |now| cluster_ms.saturating_sub(now.millis()));
        if left_ms == 0 && engine.health().is_leading() {
            let _deleted = report(engine, &command).await;
        }
        tokio::time::sleep(Duration::from_millis(if left_ms == 0 { RECHECK_MS } else { left_ms.min(RECHECK_MS) }))
            .await;
    }
}
