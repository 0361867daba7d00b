//! Every invariant of the state, in one function: tests, debug builds and simulators call it.

use super::event::EVENT_SENTENCE_BYTES_MAX;
use super::scheduler::vm_placement::{Group, turn};
use super::vm::ERROR_BYTES_MAX;
use super::{
    Actual, Desired, HISTORY_MAX, History, NOBODY, Node, NodeId, Promised, Role, Schedule, State, UserId, Vm, VmId,
    What,
};
use crate::text::name;
use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The pairs that a VM can be in: the rows of `transitions.txt`.
const PAIRS: &[(Desired, Actual)] = &[
    (Desired::Stopped, Actual::Defined),
    (Desired::Running, Actual::Starting),
    (Desired::Paused, Actual::Starting),
    (Desired::Running, Actual::Running),
    (Desired::Paused, Actual::Running),
    (Desired::Running, Actual::Paused),
    (Desired::Paused, Actual::Paused),
    (Desired::Stopped, Actual::Stopping),
    (Desired::Running, Actual::Stopping),
    (Desired::Paused, Actual::Stopping),
    (Desired::Stopped, Actual::Stopped),
    (Desired::Running, Actual::Failed),
    (Desired::Paused, Actual::Failed),
    (Desired::Deleted, Actual::Deleting),
    (Desired::Running, Actual::Waiting),
    (Desired::Paused, Actual::Waiting),
];

/// What costs a look at everything is looked at after one entry of so many: an index that is wrong stays so.
const INDEXES_EVERY: u64 = 8;

/// A rule, and whether it holds.
type Rule = (bool, &'static str);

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
        if self.keys != before.keys {
            self.keys.check()?;
        }
        changed(&self.vms, &known.vms).try_for_each(|(id, vm)| {
            holds(&[(*id == vm.id, "its key is its number")], || format!("vm {id}"))?;
            holds(&self.rules_of(vm), || format!("vm {vm:?}"))
        })?;
        self.check_cluster()?;
        self.check_objects(before)?;
        self.check_access()?;
        self.check_jobs(known)?;
        if before.seq > 0 && !self.seq.is_multiple_of(INDEXES_EVERY) {
            return Ok(());
        }
        self.check_names()?;
        self.check_promises()?;
        self.check_ports()?;
        self.check_job_indexes()?;
        self.check_leases()
    }

    fn rules_of(&self, vm: &Vm) -> Vec<Rule> {
        let (failed, named) = (vm.actual == Actual::Failed, vm.name.as_deref());
        let there = matches!(vm.actual, Actual::Running | Actual::Paused);
        vec![
            ((1..=self.last_vm).contains(&vm.id.0), "its number is counted"),
            (PAIRS.contains(&(vm.desired, vm.actual)), "it is in a state of the table"),
            ((vm.generation == 0) == (vm.actual == Actual::Defined), "generation 0 is never started"),
            (vm.generation > 0 || vm.node.is_none(), "it is placed when it is first started"),
            (vm.node.is_none_or(|n| self.nodes.contains_key(&n)), "its node exists"),
            (
                vm.node.is_some() || !(vm.active() || vm.actual == Actual::Deleting),
                "what has a node's part is on a node",
            ),
            (vm.reserved.is_none() || vm.actual == Actual::Stopping, "room is kept for what ends elsewhere"),
            (vm.reserved.is_none_or(|n| self.nodes.contains_key(&n)), "where it is to go exists"),
            (
                vm.actual != Actual::Waiting || (vm.why.is_some() && vm.node.is_none() == vm.is_free()),
                "what waits is nowhere",
            ),
            (
                vm.disk_move.is_none_or(|disk| Some(disk.from) != vm.node && self.nodes.contains_key(&disk.from)),
                "a disk comes from another node, which exists",
            ),
            (vm.disk_trouble.is_none() || vm.disk_move.is_some(), "only a disk that is on its way is late"),
            (vm.disk_move.is_none() || !vm.is_free(), "only a disk is on its way"),
            (vm.disk_move.is_none() || !there, "what runs has its disk"),
            ((vm.promised_bytes > 0) == (vm.promised_cpus > 0), "memory and CPUs are promised together"),
            (!vm.active() || vm.promised_bytes > 0, "what may have a process has memory promised"),
            (
                vm.active() || vm.retry_at_ms.is_some() || vm.promised_bytes == 0,
                "only what is to run has memory promised",
            ),
            (vm.retry_at_ms.is_none() || failed, "only failed ones are retried"),
            (!failed || (vm.failures > 0 && vm.error.is_some()), "a failure is counted and explained"),
            (vm.pid.is_none() || there || vm.actual == Actual::Stopping, "a pid is that of a process"),
            (!there || (vm.pid.is_some() && vm.started.is_some()), "what runs has a pid and was started"),
            (vm.guest_ready <= vm.started.is_some(), "only a guest that runs is ready"),
            (vm.ip.is_some(), "it has its address until it is gone"),
            (named.is_none_or(|n| name::check(n).is_ok()), "its name is legal"),
            (named.is_none() || vm.actual != Actual::Deleting, "its name is free as soon as it is deleted"),
            (vm.spec.check().is_ok() && self.images.contains_key(&vm.spec.image), "its spec is within bounds"),
            (vm.error.as_ref().is_none_or(|e| e.len() <= ERROR_BYTES_MAX), "its error is bounded"),
            (vm.version > 0 && is_whole(&vm.history, self.seq), "its history is whole"),
            (vm.changed_seq <= self.seq && vm.changed <= self.now && vm.created <= vm.changed, "its times are past"),
        ]
    }

    fn check_cluster(&self) -> Result<(), String> {
        let admins = self.users.values().filter(|u| u.role == Role::Admin).count();
        let rules = [
            (self.cluster.is_some() != self.nodes.is_empty(), "a cluster has a node"),
            (self.cluster.is_some() == (admins > 0), "a cluster has an admin"),
            (
                self.directories.values().all(|d| d.members.seq <= d.objects.seq && d.objects.seq <= self.seq),
                "times are past",
            ),
        ];
        holds(&rules, || "the cluster".to_owned())
    }

    fn check_objects(&self, before: &State) -> Result<(), String> {
        for (key, node) in changed(&self.nodes, &before.nodes) {
            holds(
                &[(is_whole(&node.history, self.seq) && node.changed_seq <= self.seq, "its history is whole")],
                || format!("node {key}"),
            )?;
        }
        for (key, node) in &self.nodes {
            let submitted = self.submitters.contains_key(key);
            let rules = [
                (*key == node.id && submitted, "its key is its number, and it has submitted something"),
                (!node.up || !node.host_boot.is_empty() || node.lease.counter > 0, "what is up has said what it is"),
                (key.0 <= self.last_node && node.raft.0 <= self.last_raft, "its numbers are counted"),
                (
                    self.node_of_raft(node.raft).is_some_and(|one| one.id == *key),
                    "nobody else has its identity in Raft",
                ),
            ];
            holds(&rules, || format!("node {key}"))?;
        }
        for (key, image) in &self.images {
            let rules = [
                (*key == image.name && (1..=self.last_image).contains(&image.id.0), "its number is counted"),
                (image.nodes.iter().all(|node| self.nodes.contains_key(node)), "its nodes exist"),
                (image.others.keys().all(|node| image.nodes.contains(node)), "those that have another one have one"),
                (image.disk.is_none() || image.import.is_some(), "a disk image was imported"),
                (
                    image.import.is_none() || (image.state_word() == "ready") != image.nodes.is_empty(),
                    "an imported image is ready exactly if a node has it",
                ),
            ];
            holds(&rules, || format!("image {key}"))?;
        }
        for (key, user) in &self.users {
            let counted = *key == user.name && (1..=self.last_user).contains(&user.id.0);
            holds(&[(counted && key != NOBODY, "its number is counted")], || format!("user {key}"))?;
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
        let rules = [
            (names.len() == named.len(), "no two VMs have one name"),
            (uids.len() == with_uid && ids.len() == self.users.len(), "no two users have one uid or number"),
            (ids == self.user_ids && uids == self.user_uids, "the indexes of users match"),
            (names == self.vm_names, "the index of names matches"),
            (nodes.len() == self.nodes.len(), "no two nodes have one name"),
            (self.stamps.keys().eq(self.nodes.keys()), "each node has a stamp"),
        ];
        holds(&rules, || "names".to_owned())
    }

    fn check_promises(&self) -> Result<(), String> {
        let mut promised: OrdMap<NodeId, Promised> = OrdMap::new();
        let mut groups: OrdMap<Group, OrdMap<NodeId, u64>> = OrdMap::new();
        for vm in self.vms.values() {
            for (node, holds) in vm.holds() {
                let node = promised.entry(node).or_default();
                *node = node.and(holds);
            }
            for group in Group::of(vm) {
                for node in vm.places_counted() {
                    *groups.entry(group.clone()).or_default().entry(node).or_default() += 1;
                }
            }
        }
        // One in a VM that is gone holds nothing, until its own end is told.
        for (node, held) in self.jobs().filter_map(|job| job.holds()).filter(|(_, held)| *held != Promised::default()) {
            let node = promised.entry(node).or_default();
            *node = node.and(held);
        }
        let placed = self.vms.values().filter_map(|vm| Some((vm.node?, vm.id))).collect();
        let leaving = self.vms.values().filter_map(|vm| Some((vm.disk_move?.from, vm.id))).collect();
        let waiting = self.vms.values().filter(|vm| vm.actual == Actual::Waiting).map(|vm| turn(vm)).collect();
        let drains = |node: &&Node| matches!(node.schedule, Schedule::Draining | Schedule::Leaving);
        let draining = self.nodes.values().filter(drains).map(|node| node.id).collect();
        let rules = [
            (promised == self.promised, "what is promised is what VMs and jobs hold"),
            (groups == self.groups, "the groups are where their VMs are"),
            (self.placed == placed, "the index of nodes matches"),
            (self.disks_leaving == leaving, "the disks that are on their way are known"),
            (self.waiting == waiting, "those that wait are known"),
            (self.draining == draining, "those that are drained are known"),
        ];
        holds(&rules, || format!("{:?}", self.promised))
    }

    fn check_ports(&self) -> Result<(), String> {
        let index = self.vms.values().flat_map(|vm| vm.published_ports()).collect();
        let exclusive = self.vms.values().all(|vm| self.check_ports_free(vm.id, &vm.spec.publish).is_ok());
        let rules = [
            (self.published_ports == index, "the index of published ports matches"),
            (exclusive, "no two VMs publish the same port"),
        ];
        holds(&rules, || "published ports".to_owned())
    }

    fn check_leases(&self) -> Result<(), String> {
        let mut leased = 0;
        for (address, lease) in self.ipam.pools().flat_map(|p| p.leases()) {
            let holder = self.vms.get(&VmId(lease.holder));
            holds(&[(holder.is_some_and(|vm| vm.ip == Some(address)), "its holder has it")], || format!("{address}"))?;
            leased += 1;
        }
        holds(&[(leased == self.vms.len(), "each VM has one lease")], || "leases".to_owned())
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

fn holds(rules: &[Rule], whose: impl FnOnce() -> String) -> Result<(), String> {
    match rules.iter().find(|(holds, _)| !holds) {
        Some((_, rule)) => Err(format!("broken: {rule}: {}", whose())),
        None => Ok(()),
    }
}

/// Can it be read to its end, in order and within bounds?
fn is_whole(history: &History, seq: u64) -> bool {
    let bounded = |what: &What| match what {
        What::Failed(sentence) | What::Trouble(sentence) | What::Waiting(sentence) | What::Dead(sentence) => {
            sentence.len() <= EVENT_SENTENCE_BYTES_MAX
        }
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
    use crate::engine::state::{By, Command, Entry, EntryId, JobId, JobSpec};
    use crate::util::clock::HybridTime;

    #[test]
    fn what_has_changed_is_given_as_it_is_now() {
        let before: OrdMap<u8, char> = [(1_u8, 'a'), (2, 'b'), (3, 'c')].into_iter().collect();
        let now = before.without(&1).update(3, 'x').update(4, 'd');
        assert_eq!(changed(&now, &before).collect::<Vec<_>>(), [(&3, &'x'), (&4, &'d')]);
    }

    #[test]
    fn an_object_that_breaks_a_rule_is_found() {
        let (text, mut whole) = (str::to_owned, State::new());
        let ask = Box::new(JobSpec { argv: JobSpec::shell("true"), ..JobSpec::default() }.into());
        for (n, (by, command)) in (1..).zip([
            (
                By::Agent,
                Command::Init {
                    cluster: text("c"),
                    node: text("n"),
                    admin: text("root"),
                    admin_uid: 0,
                    rules: Some(crate::engine::state::ENTRY_FORMAT),
                },
            ),
            (By::Agent, Command::NodeAdapters { adapters: vec![text("process")], broken: Vec::new() }),
            (By::User(text("root")), Command::JobNew { ask, key: None }),
        ]) {
            let (id, at) = (EntryId { node: NodeId(1), boot: 1, n }, HybridTime::from_millis(n));
            let (next, outcome, _) = whole.apply(n, &Entry { id, at, by, commands: vec![command] });
            outcome.unwrap();
            whole = next;
        }
        whole.check().unwrap();
        let mut broken = whole.clone();
        Arc::make_mut(broken.jobs.all.get_mut(&JobId(1)).unwrap()).failures = 7;
        for found in [broken.check(), broken.check_since(&whole)] {
            assert!(found.unwrap_err().contains("it is tried as often as it may"));
        }
    }
}
