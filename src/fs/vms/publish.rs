//! The checks of `publish=` that the replicated state cannot make, because they depend on the host.

use crate::core::table::RequestContext;
use blixard_engine_state::{Command, VmVerb};
use blixard_text::Refusal;

/// Passes a command on, unless it publishes a port that cannot work.
///
/// Only this host can be probed. A VM that starts or runs on another node is checked there.
pub(super) fn checked(request: &RequestContext<'_>, command: Command) -> Result<Command, Refusal> {
    let state = request.state;
    let (forwards, pool, node) = match &command {
        Command::VmNew { spec, .. } => (spec.publish.as_slice(), spec.pool(), None),
        Command::Vm { vm, verb: VmVerb::Set { changes, .. }, .. } => {
            let Some((vm, forwards)) = state.vms.get(*vm).zip(changes.publish.as_deref()) else { return Ok(command) };
            (forwards, vm.spec.pool(), vm.node.filter(|_| vm.is_active()))
        }
        _ => return Ok(command),
    };
    if let Some((ports, pool)) = request.server.host().ports().zip(state.ipam.pool(pool)) {
        let is_local = node.map_or(state.nodes.iter().len() == 1, |node| node == request.server.node());
        for forward in forwards {
            // The state machine decides between VMs, and its refusal names the other one.
            let probe = is_local && !state.vms.is_published(forward);
            ports.check(forward, pool.network().ip(), probe)?;
        }
    }
    Ok(command)
}
