//! Guest networking in the replicated state: pool services and published ports.

mod port_forward;

pub use port_forward::{PORT_FORWARDS_MAX, PortForward, Protocol};

use super::apply::Transaction;
use super::{EventKind, Reply, State, Subject, Vm, VmId};
use crate::ipam::{Pool, PoolServices, PoolSettings};
use crate::text::Refusal;

impl State {
    /// The services of a pool: its own settings, and the cluster's default where it has none.
    pub fn pool_services(&self, pool: &Pool) -> PoolServices {
        pool.settings().or_default(self.settings.network_services)
    }

    /// True if a VM publishes a port that conflicts with this one.
    pub fn is_published(&self, forward: &PortForward) -> bool {
        self.publishers(forward).next().is_some()
    }

    fn publishers(&self, forward: &PortForward) -> impl Iterator<Item = &Vm> {
        let port = forward.host_port;
        let users = self.published_ports.range((port, VmId(0))..=(port, VmId(u64::MAX)));
        let users = users.filter_map(|(_, id)| self.vms.get(id)).map(|vm| &**vm);
        users.filter(|vm| vm.spec.publish.iter().any(|own| own.conflicts_with(forward)))
    }

    /// Refuses a port that another VM publishes. Ports are reserved in the whole cluster, because a VM can start on
    /// any node.
    pub(super) fn check_ports_free(&self, vm: VmId, forwards: &[PortForward]) -> Result<(), Refusal> {
        for forward in forwards {
            if let Some(other) = self.publishers(forward).find(|other| other.id != vm) {
                return Err(Refusal::exists(format!(
                    "publish={forward}: port {} exists already on {}; choose another host port",
                    forward.host_port,
                    other.display_name()
                )));
            }
        }
        Ok(())
    }

    /// Refuses a port that would take DNS or DHCP away from the guests of a pool.
    pub(super) fn check_service_ports(&self, forwards: &[PortForward]) -> Result<(), Refusal> {
        for (forward, pool) in forwards.iter().flat_map(|forward| self.ipam.pools().map(move |pool| (forward, pool))) {
            let services = self.pool_services(pool);
            let service = match (forward.host_port, forward.protocol) {
                (53, _) if services.dns => "DNS",
                (67 | 547, Protocol::Udp) if services.dhcp => "DHCP",
                _ => continue,
            };
            if forward.address.is_none_or(|address| Some(address) == pool.gateway()) {
                return Err(Refusal::exists(format!(
                    "publish={forward}: the port exists already as {service} of the pool '{}'; name an outside \
                     address of the host, as in ADDRESS:{}:{}",
                    pool.name(),
                    forward.host_port,
                    forward.guest_port
                )));
            }
        }
        Ok(())
    }

    /// Updates the index of published ports for a VM that was created, changed or removed.
    pub(super) fn index_ports(&mut self, old: Option<&Vm>, new: Option<&Vm>) {
        for port in old.into_iter().flat_map(Vm::published_ports) {
            self.published_ports.remove(&port);
        }
        self.published_ports.extend(new.into_iter().flat_map(Vm::published_ports));
    }
}

impl Vm {
    /// Its keys in the index of published ports.
    pub(super) fn published_ports(&self) -> impl Iterator<Item = (u16, VmId)> {
        self.spec.publish.iter().map(|forward| (forward.host_port, self.id))
    }
}

impl Transaction<'_> {
    pub(super) fn pool_set(&mut self, name: &str, changes: PoolSettings) -> Result<Reply, Refusal> {
        if !self.state.ipam.change_settings(name, changes, self.state.now, self.seq)? {
            return Ok(Reply::Unchanged);
        }
        self.event(Subject::Pool(name.into()), EventKind::Set);
        Ok(Reply::Done)
    }
}
