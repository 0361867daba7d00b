//! Derives this host's desired network from the replicated state, in time proportional to the size of the change.

use super::overlay;
use blixard_engine_host::net::{
    AllowedPort, Destination, Guest, HostNames, MigratedGuest, Pool, Port, Topology, Transport, card_id,
};
use blixard_engine_state::network::{EgressRule, vm_names};
use blixard_engine_state::{AllowRule, NodeId, ObjectKind, PortForward, Protocol, State, Vm, VmId};
use blixard_ipam::PoolServices;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// The desired network as of the last update.
#[derive(Debug)]
pub(super) struct DesiredNetwork {
    node: NodeId,
    known: Arc<State>,
    /// The VMs on this host whose `egress=` names a VM.
    with_vm_rules: BTreeSet<VmId>,
    pub(super) topology: Topology,
    pub(super) names: HostNames,
}

impl DesiredNetwork {
    pub(super) fn new(node: NodeId) -> DesiredNetwork {
        DesiredNetwork {
            node,
            known: Arc::new(State::new()),
            with_vm_rules: BTreeSet::new(),
            topology: Topology::default(),
            names: HostNames::default(),
        }
    }

    /// Catches up with `state`. Returns true if this host is affected.
    pub(super) fn update(&mut self, state: Arc<State>) -> bool {
        let known = std::mem::replace(&mut self.known, state.clone());
        let mut changed =
            state.directory(ObjectKind::Pool) != known.directory(ObjectKind::Pool) && self.update_pools(&state);
        changed |= overlay::update_layout(&mut self.topology.overlay, self.node, &known, &state);
        let (mut old_names, mut new_names) = (Vec::new(), Vec::new());
        for (before, now) in state.vms.changed_since(&known.vms) {
            let Some(id) = now.or(before).map(|vm| vm.id.0) else { continue };
            let [old_cards, new_cards] = [(&known, before), (&state, now)]
                .map(|(state, vm)| vm.map(|vm| self.cards(state, vm)).unwrap_or_default());
            if !new_cards.is_empty() && now.is_some_and(|vm| vm.spec.vm_rules().next().is_some()) {
                self.with_vm_rules.insert(VmId(id));
            } else {
                self.with_vm_rules.remove(&VmId(id));
            }
            if old_cards != new_cards {
                self.topology.guests.retain(|card, _| !old_cards.contains_key(card));
                self.topology.guests.extend(new_cards);
                changed = true;
            }
            changed |= match now.is_some_and(|vm| self.is_incoming(vm)) {
                true => self.topology.incoming.insert(id),
                false => self.topology.incoming.remove(&id),
            };
            changed |= match now.and_then(|vm| self.migrated_guest(&state, vm)) {
                Some(guest) => self.topology.migrated.insert(id, guest.clone()) != Some(guest),
                None => self.topology.migrated.remove(&id).is_some(),
            };
            changed |= match now.and_then(|vm| self.sleeper(&state, vm)) {
                Some(guest) => self.topology.sleepers.insert(id, guest.clone()) != Some(guest),
                None => self.topology.sleepers.remove(&id).is_some(),
            };
            changed |= match now.is_some_and(|vm| self.may_sleep(vm)) {
                true => self.topology.may_sleep.insert(id),
                false => self.topology.may_sleep.remove(&id),
            };
            changed |= overlay::update_vm(&mut self.topology.overlay, &state, id, now.map(|vm| &**vm));
            let [old, new] = [before, now].map(|vm| vm.and_then(|vm| name_and_addresses(vm)));
            if old != new {
                old_names.extend(old);
                new_names.extend(new);
            }
        }
        if [ObjectKind::Vm, ObjectKind::User].into_iter().any(|kind| known.directory(kind) != state.directory(kind)) {
            changed |= self.update_vm_rules(&state);
        }
        if old_names.is_empty() && new_names.is_empty() {
            return changed;
        }
        // Removals come first: a name may have passed from one VM to another.
        for (name, _) in old_names {
            self.names.addresses.remove(&*name);
        }
        self.names.addresses.extend(new_names.into_iter().map(|(name, addresses)| (name.to_string(), addresses)));
        self.names.version += 1;
        changed || !self.topology.guests.is_empty()
    }

    /// What such a rule allows changes with the other VM, and with the rights of its own VM's owner.
    fn update_vm_rules(&mut self, state: &State) -> bool {
        let mut changed = false;
        for vm in self.with_vm_rules.iter().filter_map(|id| state.vms.get(*id)) {
            for (card, guest) in self.cards(state, vm) {
                changed |= self.topology.guests.insert(card, guest.clone()) != Some(guest);
            }
        }
        changed
    }

    fn update_pools(&mut self, state: &State) -> bool {
        let pools = state.ipam.pools().map(|pool| {
            let PoolServices { dhcp, dns, nat, anti_spoofing, isolate_pools, isolate_host, .. } =
                state.pool_services(pool);
            let (network, gateway) = (pool.network(), pool.gateway());
            let (mtu, is_on_host_bridge) = (pool.mtu(), pool.settings().bridge().is_some());
            (
                pool.id(),
                Pool {
                    network,
                    gateway,
                    dhcp,
                    dns,
                    nat,
                    anti_spoofing,
                    isolate_pools,
                    isolate_host,
                    mtu,
                    is_on_host_bridge,
                },
            )
        });
        let old = std::mem::replace(&mut self.topology.pools, pools.collect());
        old != self.topology.pools
    }

    fn is_incoming(&self, vm: &Vm) -> bool {
        vm.operations.migration().is_some_and(|migration| migration.target == self.node)
    }

    fn may_sleep(&self, vm: &Vm) -> bool {
        vm.power.is_on(self.node) && vm.power.is_active() && vm.spec.serving.sleeps_after_ms().is_some()
    }

    fn migrated_guest(&self, state: &State, vm: &Vm) -> Option<MigratedGuest> {
        let mut nodes: BTreeSet<u64> =
            vm.power.run().former_nodes.iter().copied().chain(vm.power.node()).map(|node| node.0).collect();
        let is_involved = nodes.remove(&self.node.0) || self.is_incoming(vm);
        let address = vm.ip.filter(|_| is_involved && vm.power.is_active() && !nodes.is_empty())?;
        let tcp = vm.spec.publish.iter().filter(|forward| forward.protocol == Protocol::Tcp);
        let ports: BTreeSet<u16> = tcp.flat_map(|forward| forward.guest_ports()).collect();
        let pool = state.ipam.pool(vm.spec.pool())?.id();
        (!ports.is_empty()).then_some(MigratedGuest { pool, address, ports, nodes })
    }

    fn sleeper(&self, state: &State, vm: &Vm) -> Option<Guest> {
        let is_away = vm.is_falling_asleep() || vm.power.is_asleep() || vm.power.is_waking();
        if !is_away || !vm.power.is_on(self.node) || !vm.spec.publishes_tcp() {
            return None;
        }
        cards(state, vm, true).remove(&card_id(vm.id.0, 0))
    }

    /// A VM counts from before its process is created until that is gone.
    fn cards(&self, state: &State, vm: &Vm) -> BTreeMap<u64, Guest> {
        let is_here = vm.power.is_on(self.node) && vm.power.is_active();
        if !is_here && !self.is_incoming(vm) {
            return BTreeMap::new();
        }
        cards(state, vm, is_here)
    }
}

fn cards(state: &State, vm: &Vm, is_here: bool) -> BTreeMap<u64, Guest> {
    let spec = &vm.spec;
    let cards = vm.nics().filter_map(|(slot, nic)| {
        // Published ports stay with the source of a migration until the switch-over.
        let published = spec.publish.iter().filter(|_| is_here && slot == 0);
        let checked = spec.checks.iter().filter_map(|check| check.port());
        let served = spec.serving.http.iter().map(|port| port.get());
        let guest = Guest {
            pool: state.ipam.pool(&nic.spec.pool)?.id(),
            mac: nic.mac.to_string(),
            address: nic.ip,
            ports: published.flat_map(|forward| ports(forward, nic.ip)).collect(),
            allowed: spec.allow.iter().map(allowed_port).collect(),
            // Without a filter these need no rule, and changing them needs no pass.
            checked: checked.chain(served).filter(|_| !spec.allow.is_empty() && slot == 0).collect(),
            egress: (!spec.egress.is_empty()).then(|| destinations(state, vm)),
            has_names: slot == 0 && spec.uses_gateway(),
            bandwidth: nic.spec.bandwidth,
        };
        Some((card_id(vm.id.0, slot), guest))
    });
    cards.collect()
}

fn name_and_addresses(vm: &Vm) -> Option<(Arc<str>, Vec<IpAddr>)> {
    Some((vm.name.clone()?, vm.nics().map(|(_, nic)| nic.ip).collect()))
}

/// Where the guest may send to directly.
fn destinations(state: &State, vm: &Vm) -> Vec<Destination> {
    let mut destinations = Vec::new();
    for rule in &vm.spec.egress {
        match rule {
            EgressRule::To { network, ports } => {
                let ports = ports.clone().map(|(protocol, range)| (transport(protocol), range));
                destinations.push(Destination { network: *network, ports });
            }
            EgressRule::Vm(rule) => {
                let Some(address) = vm_names::allowed_address(state, vm, rule) else { continue };
                let ports = Some((transport(rule.protocol), rule.ports.clone()));
                destinations.push(Destination { network: address.into(), ports });
            }
            EgressRule::None | EgressRule::Host(_) => {}
        }
    }
    destinations
}

/// The host's form of each port of a mapping, for a guest with an address like `guest`.
pub(super) fn ports(forward: &PortForward, guest: IpAddr) -> impl Iterator<Item = Port> + use<> {
    let address = forward.only_address().unwrap_or_else(|| Port::any_address_like(guest));
    let transport = transport(forward.protocol);
    let pairs = forward.host_ports().zip(forward.guest_ports());
    pairs.map(move |(host_port, guest_port)| Port { host: SocketAddr::new(address, host_port), guest_port, transport })
}

/// The host's form of an `allow=` rule.
pub(super) fn allowed_port(rule: &AllowRule) -> AllowedPort {
    AllowedPort { ports: rule.ports(), transport: transport(rule.protocol), source: rule.source }
}

fn transport(protocol: Protocol) -> Transport {
    match protocol {
        Protocol::Tcp => Transport::Tcp,
        Protocol::Udp => Transport::Udp,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_state::{Command, Conditions, ENTRY_FORMAT, Entry, EntryId, Principal, VmSpec, VmVerb};
    use blixard_util::clock::HybridTime;

    const HERE: NodeId = NodeId(1);

    struct Host {
        state: State,
        desired: DesiredNetwork,
    }

    impl Host {
        fn apply(&mut self, by: Principal, command: Command) {
            let n = self.state.seq() + 1;
            let id = EntryId { node: HERE, boot: 1, n };
            let entry = Entry { id, at: HybridTime::from_millis(n), by, commands: vec![command] };
            let (next, outcome, _) = self.state.apply(n, &entry);
            outcome.unwrap();
            self.state = next;
            self.desired.update(Arc::new(self.state.clone()));
        }

        fn create(&mut self, name: &str, spec: VmSpec) {
            self.apply(Principal::User("root".into()), Command::VmNew { name: Some(name.into()), spec, key: None });
        }

        fn send(&mut self, vm: u64, verb: VmVerb) {
            let command = Command::Vm { vm: VmId(vm), verb, conditions: Conditions::default() };
            self.apply(Principal::User("root".into()), command);
        }
    }

    #[test]
    fn a_rule_for_a_vm_follows_its_name() {
        let mut host = Host { state: State::new(), desired: DesiredNetwork::new(HERE) };
        let [cluster, node, admin] = ["c", "alpha", "root"].map(str::to_owned);
        host.apply(Principal::Agent, Command::Init { cluster, node, admin, admin_uid: 0, rules: Some(ENTRY_FORMAT) });
        let image = Command::ImageRegister { name: "tiny".into(), size_bytes: 1, sha256: "0".repeat(64) };
        host.apply(Principal::Agent, image);
        let up = Command::NodeUp {
            host_boot: "boot".into(),
            hypervisor: "simulated".into(),
            memory_bytes: 1 << 40,
            cpus: 8,
            vcpus_max: None,
            arch: "x86_64".into(),
            disk_bytes: 1 << 40,
        };
        host.apply(Principal::Agent, up);
        host.create("app", VmSpec { egress: vec!["db.blixard:5432".parse().unwrap()], ..VmSpec::default() });
        host.send(1, VmVerb::Start);
        let allowed = |host: &Host| host.desired.topology.guests[&1].egress.clone().unwrap();
        assert!(allowed(&host).is_empty() && host.desired.topology.guests[&1].has_names);

        // A restore is a new VM with the old name.
        for (vm, address) in [(2, "10.42.7.7"), (3, "10.42.8.8")] {
            host.create("db", VmSpec { ip: address.parse().ok(), ..VmSpec::default() });
            let ports = Some((Transport::Tcp, 5432..=5432));
            assert_eq!(allowed(&host), [Destination { network: address.parse().unwrap(), ports }]);
            host.send(vm, VmVerb::Delete);
            assert!(allowed(&host).is_empty());
        }
    }
}
