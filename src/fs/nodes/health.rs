//! `nodes/NAME/health`, and the summary of all nodes in `/status`.

use super::node;
use crate::core::table::RequestContext;
use blixard_engine_state::{HealthState, Node, NodePart, State, Vm};
use blixard_text::{Refusal, kv::KeyValues};

/// The reasons share one line of `/status`.
const REASONS_MAX: usize = 4;

pub(crate) fn is_live(request: &RequestContext<'_>, node: &Node) -> bool {
    node.is_live() && !request.server.outage().is_some_and(|outage| outage.silent.contains(&node.id))
}

/// The node's last known state.
pub(super) fn liveness(request: &RequestContext<'_>, node: &Node) -> &'static str {
    if node.lease.expired {
        "lost"
    } else if is_live(request, node) {
        "up"
    } else {
        "down"
    }
}

pub(super) fn of_node(request: &RequestContext<'_>, node: &Node) -> HealthState {
    if is_live(request, node) { request.state.node_health(node) } else { HealthState::Unknown }
}

/// Follows "it is", for a node that is not live.
fn absence(request: &RequestContext<'_>, node: &Node) -> String {
    if node.is_dropped() {
        return format!("dropped: recover its VMs, and then run 'blixard node forget {}'", node.name);
    }
    liveness(request, node).to_owned()
}

pub(super) fn text(request: &RequestContext<'_>) -> Result<String, Refusal> {
    let node = node(request)?;
    let health = of_node(request, node);
    let text = KeyValues::new().line("health", health);
    let part_line = |text: KeyValues, part: &NodePart| match node.problems.iter().find(|found| found.part == *part) {
        Some(problem) => text.line(&part.to_string(), format!("{} {}", problem.state, problem.reason)),
        None => text.line(&part.to_string(), HealthState::Healthy),
    };
    let text = match health {
        HealthState::Unknown => text.line("reason", format!("it is {}", absence(request, node))),
        _ => NodePart::ALL.iter().fold(text, part_line),
    };
    Ok(text.print())
}

/// The number of nodes with this health.
pub(crate) fn count(state: &State, health: HealthState) -> usize {
    state.nodes.iter().filter(|node| state.node_health(node) == health).count()
}

/// The cluster's health: that of its nodes if they all agree, and otherwise degraded. It is unhealthy without a quorum,
/// and degraded at best while a storage or a backup plan has a problem, or a VM would lose more than it may.
pub(crate) fn summary(request: &RequestContext<'_>, has_quorum: bool) -> HealthState {
    let state = request.state;
    let of_all = HealthState::ALL.iter().find(|health| count(state, **health) == state.nodes.iter().len());
    let has_trouble =
        state.degraded_storages() + state.plans.failed_count() > 0 || exposed_vms(request).next().is_some();
    let of_all = of_all.filter(|health| !has_trouble || **health != HealthState::Healthy);
    if has_quorum { of_all.copied().unwrap_or(HealthState::Degraded) } else { HealthState::Unhealthy }
}

fn exposed_vms<'a>(request: &RequestContext<'a>) -> impl Iterator<Item = &'a Vm> {
    let state = request.state;
    let now_ms = request.server.now().unwrap_or(state.now()).millis();
    state.vms.iter().map(AsRef::as_ref).filter(move |vm| state.exceeds_max_loss(vm, now_ms))
}

/// Why the cluster is not healthy. Anonymous callers can read `/status`, but not the files that this quotes.
pub(crate) fn reason(request: &RequestContext<'_>) -> Option<String> {
    let mut reasons = match request.server.outage() {
        Some(outage) => vec![outage.reason],
        None => reasons(request),
    };
    for vm in exposed_vms(request) {
        let subject = if request.reader().sees(request.state, vm.id) { vm.label() } else { "a VM".to_owned() };
        reasons.push(format!("{subject} would lose more than its max-loss="));
    }
    if reasons.is_empty() || request.reader().is_anonymous() {
        return None;
    }
    if reasons.len() > REASONS_MAX {
        let omitted = reasons.split_off(REASONS_MAX);
        reasons.push(format!("and {} more", omitted.len()));
    }
    Some(reasons.join("; "))
}

fn reasons(request: &RequestContext<'_>) -> Vec<String> {
    let state = request.state;
    let mut reasons = Vec::new();
    for node in state.nodes.iter() {
        if node.is_live() {
            reasons.extend(
                node.problems.iter().map(|found| format!("node {}, {}: {}", node.name, found.part, found.reason)),
            );
        } else {
            reasons.push(format!("node {} is {}", node.name, absence(request, node)));
        }
    }
    for storage in state.storages.iter() {
        let health = storage.health(state);
        if matches!(health, HealthState::Degraded | HealthState::Unhealthy) {
            reasons.push(format!("storage {} is {health}", storage.name));
        }
    }
    for plan in state.plans.iter() {
        if plan.has_failed() {
            reasons.push(format!("backup plan {} has failed", plan.name));
        } else if plan.is_overdue() {
            reasons.push(format!("backup plan {} is overdue", plan.name));
        }
    }
    reasons
}
