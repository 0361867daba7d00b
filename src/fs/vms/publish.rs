//! The checks of `publish=` that the replicated state cannot make, because they depend on the host.

use crate::core::table::RequestContext;
use blixard_engine_state::{Command, VmVerb};
use blixard_text::Refusal;

/// Passes a command on, unless it publishes a port that cannot work.
///
/// Only this host can be probed. A VM that starts or runs on another node is checked there.
pub(crate) fn checked(request: &RequestContext<'_>, mut command: Command) -> Result<Command, Refusal> {
    let state = request.state;
    let (pool, forwards, node) = match &mut command {
        Command::VmNew { spec, .. } => (state.ipam.pool(spec.pool()), &mut spec.publish, None),
        Command::Vm { vm, verb: VmVerb::Set { changes, .. }, .. } => {
            let Some((vm, forwards)) = state.vms.get(*vm).zip(changes.publish.as_mut()) else { return Ok(command) };
            (state.ipam.pool(vm.spec.pool()), forwards, vm.power.active_node())
        }
        Command::Vm { vm, verb: VmVerb::Fork { changes, .. }, .. } => {
            let Some((source, forwards)) = state.vms.get(*vm).zip(changes.publish.as_mut()) else { return Ok(command) };
            (state.ipam.pool(source.spec.pool()), forwards, source.power.node())
        }
        _ => return Ok(command),
    };
    let Some(network) = pool.map(|pool| pool.network().ip()) else { return Ok(command) };
    let is_local = node.map_or(state.nodes.iter().len() == 1, |node| node == request.server.node());
    for forward in forwards {
        // Only the other family's wildcard is stored, for the warning in `status`.
        if forward.wildcard().is_some_and(|any| any.is_ipv4() == network.is_ipv4()) {
            forward.address = forward.only_address();
        }
        if let Some(ports) = request.server.host().ports() {
            // The state machine decides between VMs, and its refusal names the other one.
            ports.check(forward, network, is_local && !state.vms.is_published(forward))?;
        }
    }
    Ok(command)
}
