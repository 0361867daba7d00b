//! What `ha=restore` costs, and why it could not act for a VM.

use blixard_engine_state::backup::Task;
use blixard_engine_state::schedule::{Recurrence, parse_every};
use blixard_engine_state::{HaPolicy, ObjectKind, Plan, State, Vm};
use blixard_text::duration;

const COSTS: &str = "with ha=restore, the loss of its node leaves the writes since the last backup behind, and the \
                     loss of the quorum kills the VM";

/// `max-loss=` also has to cover a run of the plan, and the time until a dead node counts as lost.
const MARGIN_MS: u64 = 30_000;

pub(super) fn of(state: &State, vm: &Vm) -> Option<String> {
    if vm.spec.ha != HaPolicy::Restore {
        return None;
    }
    match obstacle(state, vm) {
        Some(obstacle) => Some(format!("{COSTS}; ha=restore may be unable to act, because {obstacle}")),
        None => Some(COSTS.to_owned()),
    }
}

/// The last entry that may have changed the warning without changing the VM.
pub(super) fn changed_seq(state: &State, vm: &Vm) -> u64 {
    if vm.spec.ha != HaPolicy::Restore {
        return 0;
    }
    let plans = state.plans.iter().map(|plan| plan.changed_seq);
    let volumes = state.volumes.attached_to(vm).map(|volume| volume.changed_seq);
    plans.chain(volumes).fold(state.directory(ObjectKind::Plan).objects.seq, u64::max)
}

fn obstacle(state: &State, vm: &Vm) -> Option<String> {
    let volumes = Vec::from_iter(state.volumes.attached_to(vm));
    if !vm.has_local_disk() && !volumes.iter().any(|volume| volume.is_local()) {
        // It restarts elsewhere without a backup.
        return None;
    }
    if vm.volume.shared_storage.is_some() || volumes.iter().any(|volume| !volume.is_local()) {
        return Some("only some of its disks are local: move them all to one kind of storage".to_owned());
    }
    if let Some(volume) = volumes.iter().find(|volume| volume.settings.skips_backups) {
        return Some(format!("volume '{}' has backup=no", volume.name));
    }
    let own_node = vm.power.node.and_then(|id| state.nodes.get(id)).map(|node| &node.name);
    let plans =
        Vec::from_iter(state.plans.iter().filter(|plan| Some(&plan.spec.node) != own_node && plan.selects(state, vm)));
    if plans.is_empty() {
        return Some("no backup plan on another node saves the VM".to_owned());
    }
    let Some(period_ms) = plans.iter().filter_map(|plan| period_ms(plan)).min() else {
        return Some("its backup plans on other nodes are paused, or have no every=".to_owned());
    };
    let max_loss_ms = vm.spec.max_loss_ms?;
    if period_ms.saturating_add(MARGIN_MS) > max_loss_ms {
        return Some(format!(
            "its backup is often older than max-loss={}: it is saved every {}, and the loss of a node is noticed later",
            duration::print(max_loss_ms),
            duration::print(period_ms)
        ));
    }
    None
}

/// For a cron expression, the time between its next two runs.
fn period_ms(plan: &Plan) -> Option<u64> {
    let next_ms = plan.next_ms(Task::Backup)?;
    match parse_every(&plan.spec.every, next_ms).ok()? {
        Recurrence::Interval(interval_ms) => Some(interval_ms),
        Recurrence::Cron(cron) => cron.next_after(next_ms)?.checked_sub(next_ms),
    }
}
