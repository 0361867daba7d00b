//! The invariants of the state. Tests, debug builds and simulators check them through [`State::check`].

use super::event::EVENT_MESSAGE_BYTES_MAX;
use super::scheduler::vm_placement::{AffinityGroup, wait_order};
use super::vm::ERROR_BYTES_MAX;
use super::{
    ANONYMOUS_USER, ActualState, Allocation, DesiredState, EventKind, HISTORY_MAX, History, Node, NodeId,
    NodeScheduleState, Role, State, UserId, Vm, VmId,
};
use crate::text::name;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The valid (desired, actual) states of a VM: the rows of `transitions.txt`.
const VALID_VM_STATES: &[(DesiredState, ActualState)] = &[
    (DesiredState::Stopped, ActualState::Defined),
    (DesiredState::Running, ActualState::Starting),
    (DesiredState::Paused, ActualState::Starting),
    (DesiredState::Running, ActualState::Running),
    (DesiredState::Paused, ActualState::Running),
    (DesiredState::Running, ActualState::Paused),
    (DesiredState::Paused, ActualState::Paused),
    (DesiredState::Stopped, ActualState::Stopping),
    (DesiredState::Running, ActualState::Stopping),
    (DesiredState::Paused, ActualState::Stopping),
    (DesiredState::Stopped, ActualState::Stopped),
    (DesiredState::Running, ActualState::Failed),
    (DesiredState::Paused, ActualState::Failed),
    (DesiredState::Deleted, ActualState::Deleting),
    (DesiredState::Running, ActualState::Waiting),
    (DesiredState::Paused, ActualState::Waiting),
];

/// Checks that scan the whole state run only once per this many entries. A wrong index stays wrong, so it is still
/// caught.
const INDEX_CHECK_INTERVAL: u64 = 8;

/// Whether an invariant holds, and its description.
type Invariant = (bool, &'static str);

impl State {
    /// Checks all invariants, and describes the first violation.
    ///
    /// It is not an invariant that a node's allocations fit its memory, because a node may restart with less memory.
    pub fn check(&self) -> Result<(), String> {
        self.check_since(&State::new())
    }

    /// Like [`State::check`], for a state derived from the valid state `before`. Skips the parts that both share.
    pub fn check_since(&self, before: &State) -> Result<(), String> {
        // If the nodes and images that objects can refer to are the same, and time only advances, only changed objects
        // can be invalid.
        let same_names = self.nodes.keys().eq(before.nodes.keys()) && self.images.keys().eq(before.images.keys());
        let known = if same_names { before } else { &State::new() };
        if self.ipam != before.ipam {
            self.ipam.check()?;
        }
        if self.idempotency_keys != before.idempotency_keys {
            self.idempotency_keys.check()?;
        }
        changed(&self.vms, &known.vms).try_for_each(|(id, vm)| {
            check_all(&[(*id == vm.id, "its key is its id")], || format!("vm {id}"))?;
            check_all(&self.vm_invariants(vm), || format!("vm {vm:?}"))
        })?;
        self.check_cluster()?;
        self.check_objects(before)?;
        self.check_access()?;
        self.check_jobs(known)?;
        if before.seq > 0 && !self.seq.is_multiple_of(INDEX_CHECK_INTERVAL) {
            return Ok(());
        }
        self.check_names()?;
        self.check_allocations()?;
        self.check_ports()?;
        self.check_job_indexes()?;
        self.check_address_leases()
    }

    fn vm_invariants(&self, vm: &Vm) -> Vec<Invariant> {
        let (failed, named) = (vm.actual == ActualState::Failed, vm.name.as_deref());
        let is_running = matches!(vm.actual, ActualState::Running | ActualState::Paused);
        vec![
            ((1..=self.last_vm).contains(&vm.id.0), "its id has been allocated"),
            (VALID_VM_STATES.contains(&(vm.desired, vm.actual)), "its state is in the transition table"),
            (
                (vm.generation == 0) == (vm.actual == ActualState::Defined),
                "its generation is 0 exactly if it was never started",
            ),
            (vm.generation > 0 || vm.node.is_none(), "it has no node before its first start"),
            (vm.node.is_none_or(|n| self.nodes.contains_key(&n)), "its node exists"),
            (
                vm.node.is_some() || !(vm.is_active() || vm.actual == ActualState::Deleting),
                "an active or deleting VM has a node",
            ),
            (vm.reserved.is_none() || vm.actual == ActualState::Stopping, "only a stopping VM has a reservation"),
            (vm.reserved.is_none_or(|n| self.nodes.contains_key(&n)), "its reserved node exists"),
            (
                vm.actual != ActualState::Waiting
                    || (vm.placement_reason.is_some() && vm.node.is_none() == vm.is_diskless()),
                "a waiting VM has a reason, and a node only if it is bound to one",
            ),
            (
                vm.disk_move.is_none_or(|disk| Some(disk.from) != vm.node && self.nodes.contains_key(&disk.from)),
                "a disk moves from another node, which exists",
            ),
            (vm.disk_copy_error.is_none() || vm.disk_move.is_some(), "only a moving disk has a transfer problem"),
            (vm.disk_move.is_none() || !vm.is_diskless(), "only a VM that is bound to a node has a disk move"),
            (vm.disk_move.is_none() || !is_running, "a running VM has no disk move"),
            ((vm.allocated_bytes > 0) == (vm.allocated_cpus > 0), "memory and CPUs are allocated together"),
            (!vm.is_active() || vm.allocated_bytes > 0, "an active VM has memory allocated"),
            (
                vm.is_active() || vm.retry_at_ms.is_some() || vm.allocated_bytes == 0,
                "only an active or retrying VM has memory allocated",
            ),
            (vm.retry_at_ms.is_none() || failed, "only a failed VM is retried"),
            (!failed || (vm.failures > 0 && vm.error.is_some()), "a failure is counted and explained"),
            (
                vm.pid.is_none() || is_running || vm.actual == ActualState::Stopping,
                "only a VM with a process has a pid",
            ),
            (!is_running || (vm.pid.is_some() && vm.started.is_some()), "a running VM has a pid and a start time"),
            (vm.guest_ready <= vm.started.is_some(), "only a started guest is ready"),
            (vm.ip.is_some(), "it has an address until it is removed"),
            (named.is_none_or(|n| name::check(n).is_ok()), "its name is legal"),
            (named.is_none() || vm.actual != ActualState::Deleting, "its name is released when deletion starts"),
            (vm.spec.check().is_ok() && self.images.contains_key(&vm.spec.image), "its spec is within bounds"),
            (vm.error.as_ref().is_none_or(|e| e.len() <= ERROR_BYTES_MAX), "its error is bounded"),
            (vm.version > 0 && is_well_formed(&vm.history, self.seq), "its history is well-formed"),
            (
                vm.changed_seq <= self.seq && vm.changed <= self.now && vm.created <= vm.changed,
                "its timestamps are not in the future",
            ),
        ]
    }

    fn check_cluster(&self) -> Result<(), String> {
        let admins = self.users.values().filter(|u| u.role == Role::Admin).count();
        let invariants = [
            (self.cluster.is_some() != self.nodes.is_empty(), "a cluster has a node"),
            (self.cluster.is_some() == (admins > 0), "a cluster has an admin"),
            (
                self.directories.values().all(|d| d.members.seq <= d.objects.seq && d.objects.seq <= self.seq),
                "directory times are not in the future",
            ),
        ];
        check_all(&invariants, || "the cluster".to_owned())
    }

    fn check_objects(&self, before: &State) -> Result<(), String> {
        for (key, node) in changed(&self.nodes, &before.nodes) {
            check_all(
                &[(
                    is_well_formed(&node.history, self.seq) && node.changed_seq <= self.seq,
                    "its history is well-formed",
                )],
                || format!("node {key}"),
            )?;
        }
        for (key, node) in &self.nodes {
            let submitted = self.submitters.contains_key(key);
            let invariants = [
                (*key == node.id && submitted, "its key is its id, and it has submitted an entry"),
                (
                    !node.up || !node.host_boot.is_empty() || node.lease.counter > 0,
                    "a node that is up has reported its boot id or renewed its lease",
                ),
                (
                    key.0 <= self.last_node && node.raft.0 <= self.last_raft,
                    "its node id and Raft id have been allocated",
                ),
                (self.node_by_raft_id(node.raft).is_some_and(|one| one.id == *key), "its Raft id is unique"),
            ];
            check_all(&invariants, || format!("node {key}"))?;
        }
        for (key, image) in &self.images {
            let invariants = [
                (*key == image.name && (1..=self.last_image).contains(&image.id.0), "its id has been allocated"),
                (image.nodes.iter().all(|node| self.nodes.contains_key(node)), "its nodes exist"),
                (
                    image.mismatched.keys().all(|node| image.nodes.contains(node)),
                    "a node with a different version of it is one of its nodes",
                ),
                (image.disk.is_none() || image.import.is_some(), "a disk image was imported"),
                (
                    image.import.is_none() || (image.state_name() == "ready") != image.nodes.is_empty(),
                    "an imported image is ready exactly if a node has it",
                ),
            ];
            check_all(&invariants, || format!("image {key}"))?;
        }
        for (key, user) in &self.users {
            let id_allocated = *key == user.name && (1..=self.last_user).contains(&user.id.0);
            check_all(&[(id_allocated && key != ANONYMOUS_USER, "its id has been allocated")], || {
                format!("user {key}")
            })?;
        }
        Ok(())
    }

    fn check_names(&self) -> Result<(), String> {
        let named: Vec<(Arc<str>, VmId)> =
            self.vms.values().filter_map(|vm| vm.name.as_deref().map(|n| (n.into(), vm.id))).collect();
        let names: OrdMap<Arc<str>, VmId> = named.iter().cloned().collect();
        let nodes: BTreeSet<&str> = self.nodes.values().map(|n| n.name.as_str()).collect();
        let ids: OrdMap<UserId, String> = self.users.values().map(|u| (u.id, u.name.clone())).collect();
        let uids: OrdMap<u32, String> = self.users.values().filter_map(|u| Some((u.uid?, u.name.clone()))).collect();
        let with_uid = self.users.values().filter(|u| u.uid.is_some()).count();
        let invariants = [
            (names.len() == named.len(), "VM names are unique"),
            (uids.len() == with_uid && ids.len() == self.users.len(), "user ids and uids are unique"),
            (ids == self.user_ids && uids == self.user_uids, "the indexes of users match"),
            (names == self.vm_names, "the index of names matches"),
            (nodes.len() == self.nodes.len(), "node names are unique"),
            (self.timestamps.keys().eq(self.nodes.keys()), "each node has a timestamp"),
        ];
        check_all(&invariants, || "names".to_owned())
    }

    fn check_allocations(&self) -> Result<(), String> {
        let mut allocated: OrdMap<NodeId, Allocation> = OrdMap::new();
        let mut groups: OrdMap<AffinityGroup, OrdMap<NodeId, u64>> = OrdMap::new();
        for vm in self.vms.values() {
            for (node, holds) in vm.allocations() {
                let node = allocated.entry(node).or_default();
                *node = node.plus(holds);
            }
            for group in AffinityGroup::of(vm) {
                for node in vm.group_nodes() {
                    *groups.entry(group.clone()).or_default().entry(node).or_default() += 1;
                }
            }
        }
        // A job in a removed VM holds no resources while its own exit is still unreported.
        for (node, held) in
            self.jobs().filter_map(|job| job.allocation()).filter(|(_, held)| *held != Allocation::default())
        {
            let node = allocated.entry(node).or_default();
            *node = node.plus(held);
        }
        let placed = self.vms.values().filter_map(|vm| Some((vm.node?, vm.id))).collect();
        let leaving = self.vms.values().filter_map(|vm| Some((vm.disk_move?.from, vm.id))).collect();
        let waiting =
            self.vms.values().filter(|vm| vm.actual == ActualState::Waiting).map(|vm| wait_order(vm)).collect();
        let drains = |node: &&Node| matches!(node.schedule, NodeScheduleState::Draining | NodeScheduleState::Leaving);
        let draining = self.nodes.values().filter(drains).map(|node| node.id).collect();
        let invariants = [
            (allocated == self.allocated, "the allocations match the resources that VMs and jobs hold"),
            (groups == self.groups, "the group counts match the VMs' placement"),
            (self.placed == placed, "the index of VMs by node matches"),
            (self.disks_leaving == leaving, "the index of moving disks matches"),
            (self.waiting == waiting, "the index of waiting VMs matches"),
            (self.draining == draining, "the index of draining nodes matches"),
        ];
        check_all(&invariants, || format!("{:?}", self.allocated))
    }

    fn check_ports(&self) -> Result<(), String> {
        let index = self.vms.values().flat_map(|vm| vm.published_ports()).collect();
        let exclusive = self.vms.values().all(|vm| self.check_ports_free(vm.id, &vm.spec.publish).is_ok());
        let invariants = [
            (self.published_ports == index, "the index of published ports matches"),
            (exclusive, "no two VMs publish the same port"),
        ];
        check_all(&invariants, || "published ports".to_owned())
    }

    fn check_address_leases(&self) -> Result<(), String> {
        let mut leased = 0;
        for (address, lease) in self.ipam.pools().flat_map(|p| p.leases()) {
            let holder = self.vms.get(&VmId(lease.holder));
            check_all(
                &[(holder.is_some_and(|vm| vm.ip == Some(address)), "the lease's holder has this address")],
                || format!("{address}"),
            )?;
            leased += 1;
        }
        check_all(&[(leased == self.vms.len(), "each VM has one lease")], || "leases".to_owned())
    }
}

/// The entries of `now` that are new or differ from `before`.
pub(super) fn changed<'a, K: Ord, V: PartialEq>(
    now: &'a OrdMap<K, V>,
    before: &'a OrdMap<K, V>,
) -> impl Iterator<Item = (&'a K, &'a V)> {
    before.diff(now).filter_map(|difference| match difference {
        DiffItem::Add(key, value) | DiffItem::Update { new: (key, value), .. } => Some((key, value)),
        DiffItem::Remove(..) => None,
    })
}

fn check_all(invariants: &[Invariant], subject: impl FnOnce() -> String) -> Result<(), String> {
    match invariants.iter().find(|(holds, _)| !holds) {
        Some((_, description)) => Err(format!("broken: {description}: {}", subject())),
        None => Ok(()),
    }
}

/// Whether a history decodes completely, is ordered, and is within its limits.
fn is_well_formed(history: &History, seq: u64) -> bool {
    let bounded = |what: &EventKind| match what {
        EventKind::Failed(message)
        | EventKind::Trouble(message)
        | EventKind::Waiting(message)
        | EventKind::Dead(message) => message.len() <= EVENT_MESSAGE_BYTES_MAX,
        _ => true,
    };
    // Decode only once: this runs for every object.
    let (mut count, mut last) = (0, 0);
    for (at, _, what) in history.iter() {
        if !(last..=seq).contains(&at) || !bounded(&what) {
            return false;
        }
        (count, last) = (count + 1, at);
    }
    count == history.len() && count <= HISTORY_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::state::{Command, Entry, EntryId, JobId, JobSpec, Principal};
    use crate::util::clock::HybridTime;

    #[test]
    fn changed_returns_the_current_values() {
        let before: OrdMap<u8, char> = [(1_u8, 'a'), (2, 'b'), (3, 'c')].into_iter().collect();
        let now = before.without(&1).update(3, 'x').update(4, 'd');
        assert_eq!(changed(&now, &before).collect::<Vec<_>>(), [(&3, &'x'), (&4, &'d')]);
    }

    #[test]
    fn a_violated_invariant_is_detected() {
        let (text, mut valid) = (str::to_owned, State::new());
        let request = Box::new(JobSpec { argv: JobSpec::shell("true"), ..JobSpec::default() }.into());
        for (n, (by, command)) in (1..).zip([
            (
                Principal::Agent,
                Command::Init {
                    cluster: text("c"),
                    node: text("n"),
                    admin: text("root"),
                    admin_uid: 0,
                    rules: Some(crate::engine::state::ENTRY_FORMAT),
                },
            ),
            (Principal::Agent, Command::NodeAdapters { adapters: vec![text("process")], broken: Vec::new() }),
            (Principal::User(text("root")), Command::JobNew { request, key: None }),
        ]) {
            let (id, at) = (EntryId { node: NodeId(1), boot: 1, n }, HybridTime::from_millis(n));
            let (next, outcome, _) = valid.apply(n, &Entry { id, at, by, commands: vec![command] });
            outcome.unwrap();
            valid = next;
        }
        valid.check().unwrap();
        let mut broken = valid.clone();
        Arc::make_mut(broken.jobs.all.get_mut(&JobId(1)).unwrap()).failures = 7;
        for found in [broken.check(), broken.check_since(&valid)] {
            assert!(found.unwrap_err().contains("a job's failures do not exceed its retries"));
        }
    }
}
