//! The warning that a plan's directory would be lost together with the disks that it saves.

use crate::core::table::RequestContext;
use blixard_engine_state::Plan;

/// Further ones are only counted.
const NAMES_MAX: usize = 3;

pub(super) fn warning(request: &RequestContext<'_>, plan: &Plan) -> Option<String> {
    let state = request.state;
    let mut names = Vec::new();
    for vm in state.vms_beside(plan).into_iter().filter(|vm| request.reader().sees(state, vm.id)) {
        names.push(vm.name.as_deref().map_or_else(|| format!("vm {}", vm.id), str::to_owned));
    }
    names.extend(state.volumes_beside(plan).iter().map(|volume| format!("volume '{}'", volume.name)));
    if names.is_empty() {
        return None;
    }
    if state.nodes.iter().count() == 1 {
        // There is no other node to advise, and with an off-site copy nothing is left to do.
        let advice = "its directory is on the same host as the disks; unless that is a network mount, add offsite=";
        return plan.spec.offsite.is_empty().then(|| advice.to_owned());
    }
    let others = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    let more = if others > 0 { format!(" and {others} more") } else { String::new() };
    Some(format!(
        "its directory is on the same host as the disks of {}{more}, so 'node recover {}' cannot use these backups; \
         add a plan on another node",
        names.join(", "),
        plan.spec.node
    ))
}
