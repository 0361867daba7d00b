//! The risks of backup plans.

use crate::warning::{Warning, some_of};
use blixard_engine_state::backup::TaskState;
use blixard_engine_state::{AccessTarget, Permission, Plan, State};
use blixard_text::duration;

/// A plan that runs more often spends most of its work on the upkeep.
const FREQUENT_MS: u64 = 15 * 60_000;
/// A script may start what a plan does not schedule. These are the longest pauses that count as such use.
const BACKUP_PAUSE_MS_MAX: u64 = 8 * 86_400_000;
const VERIFY_PAUSE_MS_MAX: u64 = 32 * 86_400_000;

pub(super) fn run_warnings(_state: &State, plan: &Plan) -> Option<Warning> {
    if plan.warnings.is_empty() {
        return None;
    }
    Some(Warning::without_remedy(plan.warnings.join("; ")))
}

pub(super) fn without_node(state: &State, plan: &Plan) -> Option<Warning> {
    let refusal = plan.check_has_node(state).err()?;
    Some(Warning::without_remedy(refusal.message))
}

pub(super) fn powerless_owner(state: &State, plan: &Plan) -> Option<Warning> {
    if state.may(&plan.owner, AccessTarget::Cluster, Permission::Administer) {
        return None;
    }
    Some(Warning::new(
        format!("its runs will fail, because its owner '{}' is disabled or no longer an admin", plan.owner),
        format!("check its settings, and take it over with 'blixard plan set {}'", plan.name),
    ))
}

/// It may name any VM, because a confined user sees no plan.
pub(super) fn same_host(state: &State, plan: &Plan) -> Option<Warning> {
    let mut names = Vec::new();
    for vm in state.vms_beside(plan) {
        names.push(vm.name.as_deref().map_or_else(|| format!("vm {}", vm.id), str::to_owned));
    }
    names.extend(state.volumes_beside(plan).iter().map(|volume| format!("volume '{}'", volume.name)));
    if names.is_empty() {
        return None;
    }
    if state.nodes.iter().count() == 1 {
        // There is no other node to advise, and with an off-site copy nothing is left to do.
        if !plan.spec.offsite.is_empty() {
            return None;
        }
        let cause = "its directory is on the same host as the disks";
        return Some(Warning::new(cause, "unless that is a network mount, add offsite="));
    }
    let cause = format!(
        "its directory is on the same host as the disks of {}, so 'node recover {}' cannot use these backups",
        some_of(names),
        plan.spec.node
    );
    Some(Warning::new(cause, "add a plan on another node"))
}

pub(super) fn frequent_upkeep(_state: &State, plan: &Plan) -> Option<Warning> {
    let period_ms = plan.period_ms()?;
    if period_ms >= FREQUENT_MS || !plan.spec.upkeep_every.is_empty() {
        return None;
    }
    Some(Warning::new(
        format!("it saves the whole cluster and prunes every {}", duration::print(period_ms)),
        "set upkeep-every=1h to do that less often",
    ))
}

pub(super) fn unverified(state: &State, plan: &Plan) -> Option<Warning> {
    if !plan.spec.verify_every.is_empty() || has_succeeded_within(state, &plan.verify, VERIFY_PAUSE_MS_MAX) {
        return None;
    }
    Some(Warning::new(
        "damaged chunks would go unnoticed",
        format!("run 'blixard plan set {} verify-every=weekly'", plan.name),
    ))
}

/// Such a plan is never overdue.
pub(super) fn unscheduled(state: &State, plan: &Plan) -> Option<Warning> {
    if !plan.spec.every.is_empty()
        || plan.backup.run.is_some()
        || has_succeeded_within(state, &plan.backup, BACKUP_PAUSE_MS_MAX)
    {
        return None;
    }
    Some(Warning::new(
        "it has no every=, and no recent backup",
        format!("run 'blixard plan set {} every=daily'", plan.name),
    ))
}

pub(super) fn paused(_state: &State, plan: &Plan) -> Option<Warning> {
    if !plan.is_paused {
        return None;
    }
    Some(Warning::new("it is paused, and saves nothing", format!("'blixard plan resume {}' ends that", plan.name)))
}

fn has_succeeded_within(state: &State, task: &TaskState, period_ms: u64) -> bool {
    task.last_success_ms.is_some_and(|last_ms| state.now().millis().saturating_sub(last_ms) <= period_ms)
}
