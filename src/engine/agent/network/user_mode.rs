//! Published ports and their restrictions under user-mode networking, where each QEMU listens on its guest's ports.
//!
//! Nothing else reaches such a guest, so `allow=` is enforced by forwarding only the ports that it opens to everyone.

use crate::instances::Instances;
use blixard_engine_host::net::{AllowedPort, Port, Report, Topology};
use blixard_engine_hypervisor::{HypervisorError, VmProcessId};
use blixard_engine_state::VmId;
use std::collections::BTreeMap;

/// QEMU makes a guest's connections as an ordinary program of the host.
pub(super) const CANNOT_ISOLATE: &str =
    "user-mode networking cannot enforce isolate-pools=, isolate-host= or egress=; run the node as root";

/// The network settings of one QEMU process.
#[derive(Debug, PartialEq)]
struct Settings {
    process: VmProcessId,
    ports: Vec<Port>,
    is_connected: bool,
}

/// The settings that each QEMU process is known to have.
#[derive(Debug, Default)]
pub(super) struct UserMode(BTreeMap<u64, Settings>);

impl UserMode {
    /// Updates the processes whose settings differ from the topology or are unknown.
    pub(super) async fn apply(&mut self, instances: &Instances, topology: &Topology) -> Report {
        self.0.retain(|vm, _| topology.guests.contains_key(vm));
        let (mut report, mut updates) = (Report::default(), Vec::new());
        for (vm, guest) in topology.guests.iter().filter(|(vm, _)| !topology.incoming.contains(vm)) {
            let Some(instance) = instances.get(VmId(*vm)) else { continue };
            let is_connected = !topology.is_isolated(guest) && guest.egress.is_none();
            if !is_connected {
                report.warnings.push(format!("vm {vm} has no network: {CANNOT_ISOLATE}"));
            }
            if let Err(reason) = check_sources(&guest.ports, &guest.allowed) {
                report.warnings.push(format!("vm {vm} has a closed port: {reason}"));
            }
            let ports = guest.ports.iter().filter(|port| is_open_to_all(port, &guest.allowed)).copied().collect();
            let wanted = Settings { process: instance.record(), ports, is_connected };
            if self.0.get(vm) != Some(&wanted) {
                self.0.remove(vm);
                updates.push(async move {
                    let linked = instance.set_link(wanted.is_connected).await;
                    let forwarded = instance.forward_ports(&wanted.ports).await;
                    (*vm, linked.and(forwarded), wanted)
                });
            }
        }
        for (vm, result, wanted) in futures::future::join_all(updates).await {
            match result {
                Ok(()) | Err(HypervisorError::Gone) => drop(self.0.insert(vm, wanted)),
                Err(error) => report.port_failed(vm, &error),
            }
        }
        report
    }
}

fn leads_to(port: &Port, rule: &AllowedPort) -> bool {
    rule.ports.contains(&port.guest_port) && port.transport == rule.transport
}

fn is_open_to_all(port: &Port, allowed: &[AllowedPort]) -> bool {
    allowed.is_empty() || allowed.iter().any(|rule| leads_to(port, rule) && rule.source.is_none())
}

/// Fails if a published port is open only to some clients, because QEMU cannot tell clients apart.
pub(super) fn check_sources(ports: &[Port], allowed: &[AllowedPort]) -> Result<(), String> {
    let is_limited = |port: &Port| !is_open_to_all(port, allowed) && allowed.iter().any(|rule| leads_to(port, rule));
    match ports.iter().find(|port| is_limited(port)) {
        Some(port) => Err(format!(
            "user-mode networking cannot limit the published {port} with allow=@NETWORK; run the node as root, or \
             leave out the network"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::desired;

    #[test]
    fn a_port_is_forwarded_only_if_it_is_open_to_all() {
        let port = desired::ports(&"8079-8080:79-80".parse().unwrap(), [10, 42, 0, 2].into()).last().unwrap();
        for (rules, is_forwarded, is_enforceable) in [
            ("", true, true),
            ("80", true, true),
            ("70-90", true, true),
            ("8080 80/udp 22@192.0.2.7", false, true),
            ("80@192.0.2.7", false, false),
            ("80@192.0.2.7 80", true, true),
        ] {
            let allowed: Vec<_> =
                rules.split_whitespace().map(|rule| desired::allowed_port(&rule.parse().unwrap())).collect();
            assert_eq!(is_open_to_all(&port, &allowed), is_forwarded, "{rules}");
            assert_eq!(check_sources(&[port], &allowed).is_ok(), is_enforceable, "{rules}");
        }
    }
}
