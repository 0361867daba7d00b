//! The places that hold disks: each node's data directory, the shared directory, and pools of a Ceph cluster.

pub(crate) mod apply;
mod spec;

pub use crate::volume::storage_id::{BUILT_IN, LOCAL, SHARED, is_ceph, name_of};
pub use apply::StorageVerb;
pub use spec::{CephChanges, CephSpec, parse_monitor};

use crate::node::NO_HYPERVISOR;
use crate::volume::storage_id::CEPH_PREFIX;
use crate::{HealthState, Node, NodeId, State, Vm, Volume};
use blixard_text::{Message, Refusal, attrs::shown, message};
use blixard_util::clock::HybridTime;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CephStorage {
    pub number: u64,
    pub name: Arc<str>,
    pub spec: CephSpec,
    /// The entry that last set `spec`.
    pub spec_seq: u64,
    /// The nodes that have tried that spec, each with the reason if it cannot use the pool.
    pub probes: OrdMap<NodeId, Option<Arc<str>>>,
    pub usage: Option<PoolUsage>,
    pub changed: HybridTime,
    pub changed_seq: u64,
}

/// Ceph's own figures, before replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolUsage {
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// Ceph reports placement groups that serve no requests.
    pub is_stalled: bool,
}

impl CephStorage {
    pub fn id(&self) -> Arc<str> {
        format!("{CEPH_PREFIX}{}", self.name).into()
    }

    pub fn problem_on(&self, node: NodeId) -> Option<&str> {
        self.probes.get(&node)?.as_deref()
    }

    /// It is unknown until every live node has tried it, and unhealthy if none can use it.
    pub fn health(&self, state: &State) -> HealthState {
        let live = || users_of_storage(state);
        match self.problems(state).count() {
            0 if live().any(|node| !self.probes.contains_key(&node.id)) => HealthState::Unknown,
            0 if self.usage.is_none_or(|usage| !usage.is_stalled) => HealthState::Healthy,
            count if count == live().count() => HealthState::Unhealthy,
            _ => HealthState::Degraded,
        }
    }

    /// The live nodes that cannot use it, with their reasons.
    pub fn problems<'a>(&'a self, state: &'a State) -> impl Iterator<Item = (&'a Node, &'a str)> {
        users_of_storage(state).filter_map(|node| Some((node, self.problem_on(node.id)?)))
    }
}

fn users_of_storage(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes.iter().filter(|node| node.is_live() && state.may_hold_disks(node))
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Storages {
    all: OrdMap<u64, Arc<CephStorage>>,
    created: u64,
}

impl Storages {
    pub fn get(&self, number: u64) -> Option<&CephStorage> {
        self.all.get(&number).map(AsRef::as_ref)
    }

    /// In the order of their numbers.
    pub fn iter(&self) -> impl Iterator<Item = &CephStorage> {
        self.all.values().map(AsRef::as_ref)
    }

    pub fn named(&self, name: &str) -> Option<&CephStorage> {
        self.iter().find(|storage| *storage.name == *name)
    }

    pub fn with_id(&self, id: &str) -> Option<&CephStorage> {
        self.named(id.strip_prefix(CEPH_PREFIX)?)
    }

    fn existing(&self, name: &str) -> Result<&CephStorage, Refusal> {
        self.named(name).ok_or_else(|| {
            Refusal::not_found(message!(
                format!("storage '{}' was not found: see ", shown(name)),
                Message::read("storage/list")
            ))
        })
    }
}

impl Volume {
    pub fn is_on_ceph(&self) -> bool {
        is_ceph(self.shared_storage.as_deref())
    }
}

impl State {
    pub fn degraded_storages(&self) -> usize {
        self.storages
            .iter()
            .filter(|storage| matches!(storage.health(self), HealthState::Degraded | HealthState::Unhealthy))
            .count()
    }

    /// The id for a value of `storage=`, or with None the default.
    pub fn storage_id(&self, name: Option<&str>) -> Result<Option<Arc<str>>, Refusal> {
        match (name, self.nodes.shared_storage()) {
            (Some(LOCAL), _) => Ok(None),
            (Some(SHARED), None) => Err(Refusal::invalid("invalid storage=shared: no node has [storage] shared set")),
            (Some(SHARED) | None, shared) => Ok(shared),
            (Some(name), _) => Ok(Some(self.storages.existing(name)?.id())),
        }
    }

    /// The size of each disk and volume on a storage, with its snapshots.
    pub fn disks_on<'a>(&'a self, name: &'a str) -> impl Iterator<Item = u64> {
        let is_here = move |id: &Option<Arc<str>>| name_of(id.as_deref()) == name;
        let vms = self.vms.iter().filter(move |vm| !vm.spec.is_diskless() && is_here(&vm.volume.shared_storage));
        let volumes = self.volumes.iter().filter(move |volume| is_here(&volume.shared_storage));
        vms.map(|vm| vm.volume_bytes()).chain(volumes.map(|volume| volume.space_bytes()))
    }

    /// Fails if the VM's node cannot use a Ceph pool that has one of its disks.
    pub(crate) fn check_pools_usable(&self, vm: &Vm) -> Result<(), Refusal> {
        let ids = self.volumes.attached_to(vm).map(|volume| &volume.shared_storage).chain([&vm.volume.shared_storage]);
        let mut pools = ids.flatten().filter_map(|id| self.storages.with_id(id));
        let problem = pools.find_map(|pool| {
            Some(format!("storage '{}' cannot be used: {}", pool.name, pool.problem_on(vm.power.node?)?))
        });
        problem.map_or(Ok(()), |problem| Err(Refusal::fault(problem)))
    }

    /// False for a node without a hypervisor, such as a witness. No VM could use a disk there.
    pub(crate) fn may_hold_disks(&self, node: &Node) -> bool {
        node.hypervisor != NO_HYPERVISOR || !self.rules().keeps_disks_off_witnesses()
    }

    pub(crate) fn can_reach(&self, node: &Node, id: Option<&str>) -> bool {
        match id.and_then(|id| self.storages.with_id(id)) {
            Some(ceph) => ceph.problem_on(node.id).is_none(),
            None => id.is_none() || id == node.platform.shared_storage.as_deref(),
        }
    }

    /// The space that is left for disks on a storage that is not local. Ceph enforces its own limits.
    pub(crate) fn free_shared_bytes(&self, node: &Node, id: &Arc<str>, released: u64) -> u64 {
        let used =
            self.vms.bytes_on_shared(id).saturating_sub(released).saturating_add(self.volumes.bytes_on_shared(id));
        node.shared_disk_for_guests()
            .filter(|_| !is_ceph(Some(id)))
            .map_or(u64::MAX, |limit| limit.saturating_sub(used))
    }
}
