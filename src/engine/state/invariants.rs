//! Every invariant of the state, in one function: tests, debug builds and simulators call it.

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

/// The pairs that a VM can be in: the rows of `transitions.txt`.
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

/// What costs a look at everything is looked at after one entry of so many: an index that is wrong stays so.
const INDEX_CHECK_INTERVAL: u64 = 8;

/// A rule, and whether it holds.
type Invariant = (bool, &'static str);

impl State {
    /// What must always hold; the first breach in a sentence.
    ///
    /// Not among it: that what is promised on a node fits its memory, because a node may come up with less than it had.
    ///
    /// # Errors
    /// A breach.
    pub fn check(&self) -> Result<(), String> {
        self.check_since(&State::new())
    }

    /// As [`State::check`], of a state that came out of `before`, in which all of it held: what both share is not looked at again.
    ///
    /// # Errors
    /// A breach.
    pub fn check_since(&self, before: &State) -> Result<(), String> {
        // What an object may name: with the same of them, and time that goes on, only what has changed can be wrong.
        let same_names = self.nodes.keys().eq(before.nodes.keys()) && self.images.keys().eq(before.images.keys());
        let known = if same_names { before } else { &State::new() };
        if self.ipam != before.ipam {
            self.ipam.check()?;
        }
        if self.idempotency_keys != before.idempotency_keys {
            self.idempotency_keys.check()?;
        }
        changed(&self.vms, &known.vms).try_for_each(|(id, vm)| {
            check_all(&[(*id == vm.id, "its key is its number")], || format!("vm {id}"))?;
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
            ((1..=self.last_vm).contains(&vm.id.0), "its number is counted"),
            (VALID_VM_STATES.contains(&(vm.desired, vm.actual)), "it is in a state of the table"),
            ((vm.generation == 0) == (vm.actual == ActualState::Defined), "generation 0 is never started"),
            (vm.generation > 0 || vm.node.is_none(), "it is placed when it is first started"),
            (vm.node.is_none_or(|n| self.nodes.contains_key(&n)), "its node exists"),
            (
                vm.node.is_some() || !(vm.is_active() || vm.actual == ActualState::Deleting),
                "what has a node's part is on a node",
            ),
            (vm.reserved.is_none() || vm.actual == ActualState::Stopping, "room is kept for what ends elsewhere"),
            (vm.reserved.is_none_or(|n| self.nodes.contains_key(&n)), "where it is to go exists"),
            (
                vm.actual != ActualState::Waiting
                    || (vm.placement_reason.is_some() && vm.node.is_none() == vm.is_diskless()),
                "what waits is nowhere",
            ),
            (
                vm.disk_move.is_none_or(|disk| Some(disk.from) != vm.node && self.nodes.contains_key(&disk.from)),
                "a disk comes from another node, which exists",
            ),
            (vm.disk_copy_error.is_none() || vm.disk_move.is_some(), "only a disk that is on its way is late"),
            (vm.disk_move.is_none() || !vm.is_diskless(), "only a disk is on its way"),
            (vm.disk_move.is_none() || !is_running, "what runs has its disk"),
            ((vm.allocated_bytes > 0) == (vm.allocated_cpus > 0), "memory and CPUs are promised together"),
            (!vm.is_active() || vm.allocated_bytes > 0, "what may have a process has memory promised"),
            (
                vm.is_active() || vm.retry_at_ms.is_some() || vm.allocated_bytes == 0,
                "only what is to run has memory promised",
            ),
            (vm.retry_at_ms.is_none() || failed, "only failed ones are retried"),
            (!failed || (vm.failures > 0 && vm.error.is_some()), "a failure is counted and explained"),
            (vm.pid.is_none() || is_running || vm.actual == ActualState::Stopping, "a pid is that of a process"),
            (!is_running || (vm.pid.is_some() && vm.started.is_some()), "what runs has a pid and was started"),
            (vm.guest_ready <= vm.started.is_some(), "only a guest that runs is ready"),
            (vm.ip.is_some(), "it has its address until it is gone"),
            (named.is_none_or(|n| name::check(n).is_ok()), "its name is legal"),
            (named.is_none() || vm.actual != ActualState::Deleting, "its name is free as soon as it is deleted"),
            (vm.spec.check().is_ok() && self.images.contains_key(&vm.spec.image), "its spec is within bounds"),
            (vm.error.as_ref().is_none_or(|e| e.len() <= ERROR_BYTES_MAX), "its error is bounded"),
            (vm.version > 0 && is_well_formed(&vm.history, self.seq), "its history is whole"),
            (vm.changed_seq <= self.seq && vm.changed <= self.now && vm.created <= vm.changed, "its times are past"),
        ]
    }

    fn check_cluster(&self) -> Result<(), String> {
        let admins = self.users.values().filter(|u| u.role == Role::Admin).count();
        let invariants = [
            (self.cluster.is_some() != self.nodes.is_empty(), "a cluster has a node"),
            (self.cluster.is_some() == (admins > 0), "a cluster has an admin"),
            (
                self.directories.values().all(|d| d.members.seq <= d.objects.seq && d.objects.seq <= self.seq),
                "times are past",
            ),
        ];
        check_all(&invariants, || "the cluster".to_owned())
    }

    fn check_objects(&self, before: &State) -> Result<(), String> {
        for (key, node) in changed(&self.nodes, &before.nodes) {
            check_all(
                &[(is_well_formed(&node.history, self.seq) && node.changed_seq <= self.seq, "its history is whole")],
                || format!("node {key}"),
            )?;
        }
        for (key, node) in &self.nodes {
            let submitted = self.submitters.contains_key(key);
            let invariants = [
                (*key == node.id && submitted, "its key is its number, and it has submitted something"),
                (!node.up || !node.host_boot.is_empty() || node.lease.counter > 0, "what is up has said what it is"),
                (key.0 <= self.last_node && node.raft.0 <= self.last_raft, "its numbers are counted"),
                (
                    self.node_by_raft_id(node.raft).is_some_and(|one| one.id == *key),
                    "nobody else has its identity in Raft",
                ),
            ];
            check_all(&invariants, || format!("node {key}"))?;
        }
        for (key, image) in &self.images {
            let invariants = [
                (*key == image.name && (1..=self.last_image).contains(&image.id.0), "its number is counted"),
                (image.nodes.iter().all(|node| self.nodes.contains_key(node)), "its nodes exist"),
                (
                    image.mismatched.keys().all(|node| image.nodes.contains(node)),
                    "those that have another one have one",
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
            check_all(&[(id_allocated && key != ANONYMOUS_USER, "its number is counted")], || format!("user {key}"))?;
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
            (names.len() == named.len(), "no two VMs have one name"),
            (uids.len() == with_uid && ids.len() == self.users.len(), "no two users have one uid or number"),
            (ids == self.user_ids && uids == self.user_uids, "the indexes of users match"),
            (names == self.vm_names, "the index of names matches"),
            (nodes.len() == self.nodes.len(), "no two nodes have one name"),
            (self.timestamps.keys().eq(self.nodes.keys()), "each node has a stamp"),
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
        // One in a VM that is gone holds nothing, until its own end is told.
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
            (allocated == self.allocated, "what is promised is what VMs and jobs hold"),
            (groups == self.groups, "the groups are where their VMs are"),
            (self.placed == placed, "the index of nodes matches"),
            (self.disks_leaving == leaving, "the disks that are on their way are known"),
            (self.waiting == waiting, "those that wait are known"),
            (self.draining == draining, "those that are drained are known"),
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
            check_all(&[(holder.is_some_and(|vm| vm.ip == Some(address)), "its holder has it")], || {
                format!("{address}")
            })?;
            leased += 1;
        }
        check_all(&[(leased == self.vms.len(), "each VM has one lease")], || "leases".to_owned())
    }
}

/// What is in this map and was not, or not so, in the one before.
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

/// Can it be read to its end, in order and within bounds?
fn is_well_formed(history: &History, seq: u64) -> bool {
    let bounded = |what: &EventKind| match what {
        EventKind::Failed(message)
        | EventKind::Trouble(message)
        | EventKind::Waiting(message)
        | EventKind::Dead(message) => message.len() <= EVENT_MESSAGE_BYTES_MAX,
        _ => true,
    };
    // Read once: this is asked of every object.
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
            assert!(found.unwrap_err().contains("it is tried as often as it may"));
        }
    }
}
