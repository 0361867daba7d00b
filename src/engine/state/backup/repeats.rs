//! Repeated failures: a plan with `every=1m` that keeps failing must not send a hook a message every minute.
//!
//! Hooks get the first failure of each hour, and every failure of a run that a user has asked for. The `events` files
//! and the history get all. The reasons are not compared, because their wording differs between releases.

use super::{Plan, PlanEvent, Task, record_of};
use crate::transaction::context::Context;
use crate::{Event, EventKind, OperationKind, State, Subject, Vm};

const PERIOD_MS: u64 = 3_600_000;

/// Whether hooks have had a failure of this task in the current period, with no success since.
pub(super) fn is_repeating(state: &State, plan: &Plan, task: Task) -> bool {
    let task = plan.task(task);
    let period = state.now().millis() / PERIOD_MS;
    let has_failed_lately = task.last_failure_ms.is_some_and(|last_ms| last_ms / PERIOD_MS == period);
    has_failed_lately && !task.run.is_some_and(|run| run.is_manual)
}

/// The same for the saves of one VM. A VM that begins to fail is news, although its plan was failing already.
pub(super) fn is_repeating_for(state: &State, plan: &Plan, vm: &Vm) -> bool {
    is_repeating(state, plan, Task::Backup) && record_of(vm, plan.id).is_some_and(|record| record.error.is_some())
}

/// True for an event of this entry that hooks do not get.
pub(crate) fn is_repeated_failure(state: &State, cx: &Context, event: &Event) -> bool {
    match (&event.kind, &event.subject) {
        (EventKind::Plan(kind @ (PlanEvent::BackupFailed | PlanEvent::VerifyFailed), _), subject) => {
            cx.repeated_failures.contains(&(subject.clone(), *kind))
        }
        // The operation of a save fails before the plan's node reports that.
        (EventKind::OperationFailed(OperationKind::Backup, _), Subject::Vm(id)) => {
            let Some(vm) = state.vms.get(*id) else { return false };
            state.plans.iter().any(|plan| plan.backup.run.is_some() && is_repeating_for(state, plan, vm))
        }
        _ => false,
    }
}
