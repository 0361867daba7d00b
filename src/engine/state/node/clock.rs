//! Moves deadlines and schedules when the clocks have stepped.

use crate::clocks::ClockReport;
use crate::job::clock_step::{postpone_jobs, rebase_schedules};
use crate::transaction::Transaction;
use crate::vm::expiry::postpone_expiries;
use crate::{NodeId, ObjectKind, Reply};
use blixard_util::clock::FORWARD_STEP_MAX_MS;

/// A smaller correction of the wall time must not repeat a run.
const REWIND_MS_MIN: u64 = 60_000;

/// Without this, a VM that got `expires=1h` while the time was held back would be deleted within minutes.
pub(crate) fn follow_step(tx: &mut Transaction<'_>) {
    if let Some(step) = tx.state.clocks.take_step() {
        postpone_expiries(tx, step);
        postpone_jobs(tx, step);
        tx.state.operations.postpone_deadlines(step.by_ms);
    }
}

pub(crate) fn report_clock(tx: &mut Transaction<'_>, node: NodeId, report: ClockReport) -> Reply {
    let old_ms = tx.state.wall_ms();
    tx.state.clocks.record(&tx.state.nodes, node, report);

    let new_ms = tx.state.wall_ms();
    let has_gone_back = old_ms.saturating_sub(new_ms) >= REWIND_MS_MIN;
    // The wall clocks were the wrong ones, so no run was missed in between.
    let is_corrected = new_ms.saturating_sub(old_ms) > FORWARD_STEP_MAX_MS && new_ms == tx.cx.now.millis();
    if has_gone_back || is_corrected {
        rebase_schedules(tx, old_ms, new_ms);
        tx.state.plans.rewind(new_ms);
        tx.cx.touch(ObjectKind::Plan);
    }
    Reply::Done
}
