//! What becomes of a VM when its host was booted anew, or its node is lost, heard again, or gone for good.

use super::{ActualState, DesiredState, DiskId, ERROR_BYTES_MAX, Vm, VmTransition};
use crate::engine::state::RestartPolicy;
use crate::engine::state::event::{EventKind, truncate_message};
use crate::util::mutants::{Mutant, injected};

/// What is said of a VM whose node is lost.
fn node_lost_message(node: &str) -> String {
    format!("its node '{node}' is lost: nobody knows whether it runs there, and this is the last that was heard of it")
}

impl Vm {
    /// The host was booted anew: whatever process there was is gone, and what was given up for a fault of the host's may run now.
    pub(in crate::engine::state) fn host_gone(&mut self) -> VmTransition {
        let retries_exhausted = self.actual == ActualState::Failed && self.retry_at_ms.is_none();
        if retries_exhausted && self.spec.restart != RestartPolicy::Never {
            (self.failures, self.error) = (0, None);
            return VmTransition::Start;
        }
        if self.is_active() { self.ended() } else { VmTransition::Unchanged }
    }

    /// Its node is lost. If that is sure to have ended it, or has said so, it is to begin elsewhere, or is no more. Of the others it says that nobody
    /// knows.
    pub(in crate::engine::state) fn node_lost(&mut self, node_name: &str) -> VmTransition {
        let awaits_retry = self.actual == ActualState::Failed && self.retry_at_ms.is_some();
        // It can't have begun there: its disk is elsewhere.
        if self.cancel_disk_move() {
            if self.actual == ActualState::Deleting {
                return VmTransition::Changed(EventKind::Deleting);
            }
            let cancel_message =
                || format!("its disk was on its way to node '{node_name}', which is lost: it stays where it is");
            return if awaits_retry || self.is_active() {
                self.ended()
            } else {
                VmTransition::Changed(EventKind::trouble(&cancel_message()))
            };
        }
        let is_fenced = self.fenced && !self.unfenced_before || injected(Mutant::StayMoved);
        if awaits_retry && self.is_diskless() || self.is_active() && is_fenced {
            return self.ended();
        }
        if !self.is_active() {
            return VmTransition::Unchanged;
        }
        let message = node_lost_message(node_name);
        self.error = Some(truncate_message(&message, ERROR_BYTES_MAX));
        VmTransition::Changed(EventKind::trouble(&message))
    }

    /// Its node is heard again.
    pub(in crate::engine::state) fn node_back(&mut self, node_name: &str) -> VmTransition {
        match self.error.take_if(|error| **error == *node_lost_message(node_name)) {
            Some(_) => VmTransition::Changed(EventKind::trouble("")),
            None => VmTransition::Unchanged,
        }
    }

    /// Whoever runs the cluster says that its node is gone for good, with all that it had.
    pub(in crate::engine::state) fn node_forgotten(&mut self, node_name: &str, seq: u64) -> VmTransition {
        let source_node = self.disk_move.map(|disk| disk.from);
        let was_lost = !self.is_diskless() && source_node.is_none();
        self.node_back(node_name);
        // It has failed for good, and nobody has asked for another start.
        let failed_permanently = self.actual == ActualState::Failed && self.retry_at_ms.is_none();
        self.vacate_node();
        self.node = source_node;
        if self.actual == ActualState::Deleting {
            return VmTransition::Remove;
        }
        if failed_permanently && !was_lost {
            return VmTransition::Changed(EventKind::Unassigned);
        }
        if was_lost { self.disk_lost(node_name, seq) } else { self.ended() }
    }

    /// The only disk that counted is gone with this node, by the entry `seq`. Nothing of it runs: that would need the disk.
    pub(in crate::engine::state) fn disk_lost(&mut self, node_name: &str, seq: u64) -> VmTransition {
        (self.disk, self.disk_move, self.disk_copy_error) = (DiskId { since: seq, copy: 0 }, None, None);
        self.abandon_disk_write();
        if self.actual == ActualState::Deleting {
            return VmTransition::Changed(EventKind::Deleting);
        }
        let message = format!("its disk was on node '{node_name}', which is gone for good: a start makes an empty one");
        self.error = Some(truncate_message(&message, ERROR_BYTES_MAX));
        self.desired = DesiredState::Stopped;
        self.ended()
    }
}
