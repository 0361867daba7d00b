//! Derives a guest's policy from the replicated state.

use blixard_engine_state::network::vm_names;
use blixard_engine_state::secret::Secret;
use blixard_engine_state::vm::usable_secrets;
use blixard_engine_state::{Guest, State};
use blixard_gateway::egress::guard::AddressGuard;
use blixard_gateway::egress::policy::{Policy, Proxy};
use ipnetwork::IpNetwork;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::time::timeout;

/// Changes of policies wait for it.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Its names and secrets.
pub(super) fn of(state: &State, guest: Guest) -> Policy {
    let hosts = match guest {
        Guest::Job(id) => state.jobs.get(id).map(|job| job.spec.extras.egress.clone()),
        Guest::Vm(id) => {
            let permitted = state.vms.get(id).filter(|vm| state.check_pool_has_gateway(&vm.spec).is_ok());
            permitted.map(|vm| vm.spec.named_hosts().cloned().collect())
        }
    };
    let mut secrets = Vec::new();
    let mut url_places = BTreeMap::new();
    for secret in bound_secrets(state, guest) {
        secrets.push((secret.name.clone(), secret.hosts.clone()));
        url_places.extend(secret.url_place.clone().map(|place| (secret.name.clone(), place)));
    }
    let (hosts, vm_addresses) = (hosts.unwrap_or_default(), vm_addresses(state, guest));
    Policy { hosts, secrets, url_places, proxy: proxy(state), vm_addresses, ..Policy::default() }
}

fn vm_addresses(state: &State, guest: Guest) -> BTreeMap<String, IpAddr> {
    let mut addresses = BTreeMap::new();
    let Some(vm) = guest.vm(state) else { return addresses };
    for rule in vm.spec.vm_rules() {
        if let Some(address) = vm_names::allowed_address(state, vm, rule) {
            addresses.insert(rule.name.clone(), address);
        }
    }
    addresses
}

fn proxy(state: &State) -> Option<Proxy> {
    let settings = state.settings();
    Some(Proxy {
        address: settings.proxy.clone()?,
        resolves: settings.proxy_resolves,
        exceptions: settings.no_proxy.clone(),
    })
}

/// The secrets with hosts that the guest may use now.
pub(super) fn bound_secrets(state: &State, guest: Guest) -> Vec<Arc<Secret>> {
    let wanted = match guest {
        Guest::Vm(id) => state.vms.get(id).map(|vm| (&*vm.owner, usable_secrets(vm))),
        Guest::Job(id) => state.jobs.get(id).map(|job| (&*job.owner, job.spec.secrets.to_vec())),
    };
    let (owner, wanted) = wanted.unwrap_or_default();
    let permitted = wanted.iter().filter_map(|secret| state.secret_for(owner, &secret.name).ok());
    permitted.filter(|secret| !secret.hosts.is_empty()).cloned().collect()
}

/// What the policies of a host have in common.
#[derive(Default)]
pub(super) struct Surroundings {
    resolvers: Vec<SocketAddr>,
    guard: AddressGuard,
    node_hosts: Vec<String>,
    node_addresses: Vec<IpNetwork>,
}

impl Surroundings {
    pub(super) fn new(resolvers: &[SocketAddr]) -> Surroundings {
        Surroundings { resolvers: resolvers.to_vec(), ..Surroundings::default() }
    }

    pub(super) async fn update(&mut self, state: &State) {
        let hosts =
            Vec::from_iter(state.nodes.iter().filter_map(|node| Some(node.address.split_once('!')?.0.to_owned())));
        if hosts != self.node_hosts {
            self.node_addresses = futures::future::join_all(hosts.iter().cloned().map(addresses_of)).await.concat();
            self.node_hosts = hosts;
        }
        // A pool on a host's bridge is a LAN with other servers on it.
        let pools = state.ipam.pools().filter(|pool| pool.settings().bridge().is_none());
        let cluster = pools.map(|pool| pool.network()).chain(self.node_addresses.iter().copied()).collect();
        self.guard = AddressGuard { private: state.settings().egress_private.clone(), cluster };
    }

    pub(super) fn complete(&self, policy: Policy) -> Policy {
        Policy { guard: self.guard.clone(), resolvers: self.resolvers.clone(), ..policy }
    }
}

async fn addresses_of(host: String) -> Vec<IpNetwork> {
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((host, 0))).await else { return Vec::new() };
    found.map(|address| address.ip().into()).collect()
}
