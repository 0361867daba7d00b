//! A state out of a backup as the beginning of a new cluster: what belongs to the nodes that are no more goes, everything else stays.
//!
//! Numbers go on where they were, and the change itself has a sequence number of its own, so that what was seen of the old cluster (versions,
//! cursors, generations) never means something else in the new one.

use super::event::{EventKind, truncate_message};
use super::job::Job;
use super::job::apply::Jobs;
use super::vm::ERROR_BYTES_MAX;
use super::{
    ActualState, DesiredState, DirectoryTimes, ENTRY_FORMAT, Image, JobId, LastChange, Node, NodeId, ObjectKind,
    RaftId, State, Vm,
};
use crate::text::{Refusal, name};
use crate::util::clock::HybridTime;
use imbl::{OrdMap, OrdSet};
use std::sync::Arc;

/// The only node of the new cluster.
#[derive(Debug, Clone, Copy)]
pub struct FirstNode<'a> {
    /// Its name.
    pub name: &'a str,
    /// Where others will reach it; empty: nobody does.
    pub address: &'a str,
    /// The version of its blixard.
    pub release: &'a str,
    /// The time there, in milliseconds since 1970: what is kept for a while is kept from then on.
    pub now_ms: u64,
}

/// The identity in Raft of whoever begins a store.
const FIRST_RAFT: RaftId = RaftId(1);

impl State {
    /// As the first state of a new cluster with this node alone, under the next sequence number.
    ///
    /// VMs that were placed on a node can't be known to have ended there, and those that waited for room may have found it later: none is
    /// started by itself, and each says so. Invitations were the old authority's.
    ///
    /// # Errors
    /// EINVAL: the node's name can't be one.
    pub fn restored(&self, first: &FirstNode<'_>) -> Result<State, Refusal> {
        name::check(first.name)?;
        let mut state = self.clone();
        state.seq += 1;
        state.now = state.now.max(HybridTime::from_millis(first.now_ms));
        state.replace_nodes(first);
        let (seq, now) = (state.seq, state.now);
        for vm in self.vms.values().filter(|vm| vm.node.is_some() || vm.reserved.is_some() || would_autostart(vm)) {
            if vm.actual == ActualState::Deleting {
                // Nothing of it is here.
                state.vms.remove(&vm.id);
                state.index_ports(Some(vm), None);
                state.ipam.release_holder(vm.id.0, now, seq);
                continue;
            }
            let old_node = vm
                .disk_node()
                .or(vm.node)
                .and_then(|old_node| self.nodes.get(&old_node))
                .map(|node| node.name.as_str());
            let (mut vm, event) = detach_from_old_node(Vm::clone(vm), old_node);
            vm.version += 1;
            (vm.changed, vm.changed_seq) = (now, seq);
            vm.history.push(seq, now, &event);
            state.vms.insert(vm.id, Arc::new(vm));
        }
        state.jobs = self.jobs.restored(seq, now);
        let last_change = LastChange { seq, at: now };
        for kind in [
            ObjectKind::Node,
            ObjectKind::Vm,
            ObjectKind::Image,
            ObjectKind::Pool,
            ObjectKind::Job,
            ObjectKind::Queue,
            ObjectKind::Adapter,
        ] {
            state.directories.insert(kind, DirectoryTimes { members: last_change, objects: last_change });
        }
        Ok(state)
    }

    /// This node instead of all others, and nothing that was theirs.
    fn replace_nodes(&mut self, first: &FirstNode<'_>) {
        let (seq, now) = (self.seq, self.now);
        self.last_node += 1;
        self.last_raft = self.last_raft.max(FIRST_RAFT.0);
        let id = NodeId(self.last_node);
        let mut node = Node {
            raft: FIRST_RAFT,
            address: first.address.to_owned(),
            entry_format: ENTRY_FORMAT,
            release: first.release.to_owned(),
            ..Node::new(id, first.name, now, seq)
        };
        node.history.push(seq, now, &EventKind::Created);
        self.nodes = std::iter::once((id, node)).collect();
        self.timestamps = std::iter::once((id, now)).collect();
        self.submitters = std::iter::once((id, (0, 0))).collect();
        self.rules = Some(ENTRY_FORMAT);
        self.invites = OrdMap::new();
        (self.allocated, self.groups) = (OrdMap::new(), OrdMap::new());
        (self.placed, self.waiting, self.draining) = (OrdSet::new(), OrdSet::new(), OrdSet::new());
        self.disks_leaving = OrdSet::new();
        (self.reschedule_scan, self.votes) =
            (super::scheduler::reschedule::WaitingScan::default(), super::node::votes::VoterRecord::default());
        let without_old_copies = |image: &Image| Image {
            mismatched: OrdMap::new(),
            changed: now,
            changed_seq: seq,
            ..image.without_copies(|_| true)
        };
        self.images = self.images.iter().map(|(name, image)| (name.clone(), without_old_copies(image))).collect();
    }
}

/// Would it be started without anybody asking?
fn would_autostart(vm: &Vm) -> bool {
    matches!(vm.desired, DesiredState::Running | DesiredState::Paused)
        && (vm.actual != ActualState::Failed || vm.retry_at_ms.is_some())
}

/// A VM whose node is no more, and what has happened to it: it is nowhere, and begins with nothing.
fn detach_from_old_node(mut vm: Vm, old_node: Option<&str>) -> (Vm, EventKind) {
    let autostart = would_autostart(&vm);
    let location = old_node.map_or("it waited for room".to_owned(), |old_node| format!("it was on node '{old_node}'"));
    let disk = if old_node.is_some() && !vm.is_diskless() {
        format!(
            "; its disk is there: bring vms/{} of that data folder into that of a node and set node= to that one, else it begins with an empty one",
            vm.id
        )
    } else {
        String::new()
    };
    let advice =
        if autostart { ": make sure that it does not run there any more, then start it, or delete it" } else { "" };
    let message = format!("{location} when the backup was made, which is of another cluster{advice}{disk}");
    (vm.node, vm.disk_move, vm.disk_copy_error, vm.reserved) = (None, None, None, None);
    vm.abandon_disk_write();
    (vm.pid, vm.started, vm.guest_ready) = (None, None, false);
    (vm.allocated_bytes, vm.allocated_cpus, vm.retry_at_ms, vm.unfenced_before) = (0, 0, None, false);
    (vm.error, vm.placement_reason) = (Some(truncate_message(&message, ERROR_BYTES_MAX)), None);
    if autostart {
        vm.actual = ActualState::Failed;
        vm.failures = vm.failures.max(1);
        return (vm, EventKind::failed(&message));
    }
    if vm.is_active() {
        // It was being stopped.
        vm.actual = ActualState::Stopped;
    }
    (vm, EventKind::trouble(&message))
}

impl Jobs {
    /// As the beginning of a new cluster: what had not ended is cancelled, since nobody knows what became of it. Schedules go on.
    fn restored(&self, seq: u64, now: HybridTime) -> Jobs {
        let mut jobs = Jobs {
            all: self.all.clone(),
            last: self.last,
            inputs: self.inputs.clone(),
            queue: self.queue.clone(),
            queues: self.queues.clone(),
            last_queue: self.last_queue,
            queue_numbers: self.queue_numbers.clone(),
            adapters: self.adapters.clone(),
            dead: self.dead.clone(),
            ..Jobs::default()
        };
        let mut cancelled: Vec<JobId> = Vec::new();
        for job in self.all.values() {
            let mut job = Job::clone(job);
            if !job.state.is_final() {
                cancelled.extend(job.array_parent());
            }
            jobs.queue.remove(job.id.0, job.queue_key(), now.millis());
            jobs.queue.ended(job.id.0, now.millis());
            if !job.state.is_final() || job.node.is_some() {
                let event = job.reset_after_restore(now);
                job.version += 1;
                (job.changed, job.changed_seq) = (now, seq);
                job.history.push(seq, now, &event);
            }
            jobs.due.extend(job.due_ms().map(|ms| (ms, job.id)));
            jobs.scheduled.extend(job.scheduled_ms().map(|ms| (ms, job.id)));
            jobs.all.insert(job.id, Arc::new(job));
        }
        for array in cancelled {
            if let Some(array) = jobs.all.get_mut(&array) {
                Arc::make_mut(array).count_cancelled();
            }
        }
        (jobs.usage_by_user, jobs.total_usage, jobs.retained_inputs) = jobs.recompute_usage();
        jobs
    }
}
