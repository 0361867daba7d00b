//! VM transitions on node failure: the host rebooted, or the node is lost, has returned, or is permanently gone.

use super::{ERROR_BYTES_MAX, VmTransition};
use crate::event::truncate_message;
use crate::{ActualState, DesiredState, DiskId, EventKind, Node, RestartPolicy, Vm, frozen_messages};
use blixard_util::mutants::{Mutant, injected};

impl Vm {
    /// The host rebooted. Any QEMU process is gone, and a VM that ran out of retries is started again, because the
    /// fault may have been the host's.
    pub(crate) fn host_gone(&mut self) -> VmTransition {
        let retries_exhausted = self.actual == ActualState::Failed && self.retry_at_ms.is_none();
        if retries_exhausted && self.spec.restart != RestartPolicy::Never {
            (self.failures, self.error) = (0, None);
            return VmTransition::Start;
        }
        if self.is_active() { self.ended() } else { VmTransition::Unchanged }
    }

    /// The node is lost. A VM that is known to be down (it was fenced, or was reported as failed) is rescheduled or
    /// ended. Any other active VM gets an error stating that its state is unknown.
    pub(crate) fn node_lost(&mut self, node_name: &str) -> VmTransition {
        let awaits_retry = self.actual == ActualState::Failed && self.retry_at_ms.is_some();
        // The VM cannot have started on the lost node, because its disk is still on another one.
        if self.cancel_disk_move() {
            if self.actual == ActualState::Deleting {
                return VmTransition::Changed(EventKind::Deleting);
            }
            let cancel_message =
                || format!("its disk was being moved to node '{node_name}', which is lost; the move is cancelled");
            return if awaits_retry || self.is_active() {
                self.ended()
            } else {
                VmTransition::Changed(EventKind::trouble(&cancel_message()))
            };
        }
        let is_fenced = self.fenced && !self.unfenced_before || injected(Mutant::StayMoved);
        if awaits_retry && !self.has_local_disk() || self.is_active() && is_fenced {
            return self.ended();
        }
        if !self.is_active() {
            return VmTransition::Unchanged;
        }
        let message = frozen_messages::node_lost(node_name);
        self.error = Some(truncate_message(&message, ERROR_BYTES_MAX));
        VmTransition::Changed(EventKind::trouble(&message))
    }

    /// The node is reachable again.
    pub(crate) fn node_back(&mut self, node_name: &str) -> VmTransition {
        match self.error.take_if(|error| **error == *frozen_messages::node_lost(node_name)) {
            Some(_) => VmTransition::Changed(EventKind::trouble("")),
            None => VmTransition::Unchanged,
        }
    }

    /// An operator has declared the node and all its data permanently gone. One of `heirs` takes over a shared disk.
    pub(crate) fn node_forgotten(&mut self, node_name: &str, heirs: &[Node], seq: u64) -> VmTransition {
        let source_node = self.disk_move.map(|disk| disk.from);
        let was_lost = self.has_local_disk() && source_node.is_none();
        self.node_back(node_name);
        // The VM has failed permanently and no new start was requested.
        let failed_permanently = self.actual == ActualState::Failed && self.retry_at_ms.is_none();
        self.vacate_node();
        self.node = source_node;
        if self.shared_storage.is_some() {
            let rank = |node: &&Node| (node.platform.shared_storage == self.shared_storage, node.is_live());
            self.node = heirs.iter().max_by_key(rank).map(|node| node.id);
            self.abandon_disk_write();
        }
        if self.actual == ActualState::Deleting {
            return if self.shared_storage.is_some() {
                VmTransition::Changed(EventKind::Deleting)
            } else {
                VmTransition::Remove
            };
        }
        if failed_permanently && !was_lost {
            return VmTransition::Changed(EventKind::Unassigned);
        }
        if was_lost { self.disk_lost(node_name, seq) } else { self.ended() }
    }

    /// Entry `seq` removed the node with the only valid copy of the disk. The VM cannot be running, as it needs that
    /// disk.
    pub(crate) fn disk_lost(&mut self, node_name: &str, seq: u64) -> VmTransition {
        (self.disk, self.disk_move, self.disk_copy_error) = (DiskId { since: seq, copy: 0 }, None, None);
        self.abandon_disk_write();
        self.forget_snapshots();
        if self.actual == ActualState::Deleting {
            return VmTransition::Changed(EventKind::Deleting);
        }
        let message = format!(
            "its disk was on node '{node_name}', which is permanently gone; starting the vm creates an empty disk"
        );
        self.error = Some(truncate_message(&message, ERROR_BYTES_MAX));
        self.desired = DesiredState::Stopped;
        self.ended()
    }
}
