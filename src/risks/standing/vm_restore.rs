//! Why `ha=restore` could not act for a VM.

use crate::warning::Warning;
use blixard_engine_state::{State, Vm};
use blixard_text::duration;

/// `max-loss=` also has to cover a run of the plan, and the time until a dead node counts as lost.
const MARGIN_MS: u64 = 30_000;

pub(super) fn blocked(state: &State, vm: &Vm) -> Option<Warning> {
    Some(Warning::without_remedy(format!("ha=restore may be unable to act, because {}", obstacle(state, vm)?)))
}

fn obstacle(state: &State, vm: &Vm) -> Option<String> {
    let volumes = Vec::from_iter(state.volumes.attached_to(vm));
    if !vm.has_local_disk() && !volumes.iter().any(|volume| volume.is_local()) {
        // It restarts elsewhere without a backup.
        return None;
    }
    if vm.volume.is_shared() || volumes.iter().any(|volume| !volume.is_local()) {
        return Some("only some of its disks are local: move them all to one kind of storage".to_owned());
    }
    if let Some(volume) = volumes.iter().find(|volume| volume.settings.skips_backups) {
        return Some(format!("volume '{}' has backup=no", volume.name));
    }
    let own_node = vm.power.node().and_then(|id| state.nodes.get(id)).map(|node| &node.name);
    let mut plans =
        Vec::from_iter(state.plans.iter().filter(|plan| Some(&plan.spec.node) != own_node && plan.selects(state, vm)));
    if plans.is_empty() {
        return Some("no backup plan on another node saves the VM".to_owned());
    }
    plans.retain(|plan| !state.is_plan_lost(plan));
    if plans.is_empty() {
        return Some("the node of its backup plan is lost".to_owned());
    }
    let Some(period_ms) = plans.iter().filter_map(|plan| plan.period_ms()).min() else {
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
    // After the loss of its own node, `recovery-error` says why it waits.
    let is_stranded = vm.power.node().and_then(|id| state.nodes.get(id)).is_some_and(|node| node.lease.expired);
    if !is_stranded && let Err(refusal) = state.check_has_recovery_target(vm) {
        return Some(format!("no other node could run the VM: {}", refusal.message));
    }
    None
}
