//! Restore: turns the state from a backup into the initial state of a new cluster. Everything tied to the old nodes is
//! dropped; the rest is kept.
//!
//! IDs continue from their old values, and the restore takes a sequence number of its own, so that versions, cursors
//! and generations seen in the old cluster never mean something else in the new one.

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
    pub name: &'a str,
    /// Where other nodes will reach it; empty if they cannot.
    pub address: &'a str,
    /// Its blixard version.
    pub release: &'a str,
    /// Its clock, in milliseconds since the Unix epoch. Retention periods of the objects that the restore changes start
    /// then.
    pub now_ms: u64,
}

/// The Raft identity of the node that bootstraps a store.
const FIRST_RAFT: RaftId = RaftId(1);

impl State {
    /// Returns the initial state of a new single-node cluster, at the next sequence number.
    ///
    /// A VM that had a node may still be running there, and a waiting VM may have been placed after the backup. So no
    /// VM is started automatically, and each one's `error` explains why. Invitations are dropped, because they belong
    /// to the old certificate authority.
    ///
    /// # Errors
    /// EINVAL if the node's name is invalid.
    pub fn restored(&self, first: &FirstNode<'_>) -> Result<State, Refusal> {
        name::check(first.name)?;
        let mut state = self.clone();
        state.seq += 1;
        state.now = state.now.max(HybridTime::from_millis(first.now_ms));
        state.replace_nodes(first);
        let (seq, now) = (state.seq, state.now);
        for vm in self.vms.values().filter(|vm| vm.node.is_some() || vm.reserved.is_some() || would_autostart(vm)) {
            if vm.actual == ActualState::Deleting {
                // It has no resources in this cluster, so the deletion is complete.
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

    /// Replaces all nodes with the new one, and clears everything that refers to them.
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

/// True if the VM would be started automatically.
fn would_autostart(vm: &Vm) -> bool {
    matches!(vm.desired, DesiredState::Running | DesiredState::Paused)
        && (vm.actual != ActualState::Failed || vm.retry_at_ms.is_some())
}

/// Detaches a VM from its old node and releases its resources. Returns the VM and its event.
fn detach_from_old_node(mut vm: Vm, old_node: Option<&str>) -> (Vm, EventKind) {
    let autostart = would_autostart(&vm);
    let location =
        old_node.map_or("it was waiting for capacity".to_owned(), |old_node| format!("it was on node '{old_node}'"));
    let disk = if old_node.is_some() && !vm.is_diskless() {
        format!(
            "; its disk is on that node: copy vms/{} from that node's data directory to a new node's and set node= \
             to the new node, or it starts with an empty disk",
            vm.id
        )
    } else {
        String::new()
    };
    let advice =
        if autostart { ": make sure that it is not running in the old cluster, then start or delete it" } else { "" };
    let message = format!("{location} in the backup that this cluster was restored from{advice}{disk}");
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
    /// The jobs of a restored cluster. Unfinished jobs are cancelled, because their outcome is unknown; recurring jobs
    /// continue.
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
