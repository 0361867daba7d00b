//! What becomes of a VM when its host was booted anew, or its node is lost, heard again, or gone for good.

use super::{Actual, Change, Desired, DiskId, ERROR_BYTES_MAX, Vm};
use crate::engine::state::Restart;
use crate::engine::state::event::{What, bounded};
use crate::util::mutants::{Mutant, planted};

/// What is said of a VM whose node is lost.
fn unheard(node: &str) -> String {
    format!("its node '{node}' is lost: nobody knows whether it runs there, and this is the last that was heard of it")
}

impl Vm {
    /// The host was booted anew: whatever process there was is gone, and what was given up for a fault of the host's may run now.
    pub(in crate::engine::state) fn host_gone(&mut self) -> Change {
        let was_given_up = self.actual == Actual::Failed && self.retry_at_ms.is_none();
        if was_given_up && self.spec.restart != Restart::Never {
            (self.failures, self.error) = (0, None);
            return Change::Begin;
        }
        if self.active() { self.ended() } else { Change::Nothing }
    }

    /// Its node is lost. If that is sure to have ended it, or has said so, it is to begin elsewhere, or is no more. Of the others it says that nobody
    /// knows.
    pub(in crate::engine::state) fn node_lost(&mut self, called: &str) -> Change {
        let was_retried = self.actual == Actual::Failed && self.retry_at_ms.is_some();
        // It can't have begun there: its disk is elsewhere.
        if self.disk_stays() {
            if self.actual == Actual::Deleting {
                return Change::Now(What::Deleting);
            }
            let stays = || format!("its disk was on its way to node '{called}', which is lost: it stays where it is");
            return if was_retried || self.active() { self.ended() } else { Change::Now(What::trouble(&stays())) };
        }
        let is_fenced = self.fenced && !self.unfenced_before || planted(Mutant::StayMoved);
        if was_retried && self.is_free() || self.active() && is_fenced {
            return self.ended();
        }
        if !self.active() {
            return Change::Nothing;
        }
        let sentence = unheard(called);
        self.error = Some(bounded(&sentence, ERROR_BYTES_MAX));
        Change::Now(What::trouble(&sentence))
    }

    /// Its node is heard again.
    pub(in crate::engine::state) fn node_back(&mut self, called: &str) -> Change {
        match self.error.take_if(|error| **error == *unheard(called)) {
            Some(_) => Change::Now(What::trouble("")),
            None => Change::Nothing,
        }
    }

    /// Whoever runs the cluster says that its node is gone for good, with all that it had.
    pub(in crate::engine::state) fn node_forgotten(&mut self, called: &str, seq: u64) -> Change {
        let elsewhere = self.disk_move.map(|disk| disk.from);
        let was_lost = !self.is_free() && elsewhere.is_none();
        self.node_back(called);
        // It has failed for good, and nobody has asked for another start.
        let rests = self.actual == Actual::Failed && self.retry_at_ms.is_none();
        self.leave();
        self.node = elsewhere;
        if self.actual == Actual::Deleting {
            return Change::Remove;
        }
        if rests && !was_lost {
            return Change::Now(What::TakenOff);
        }
        if was_lost { self.disk_lost(called, seq) } else { self.ended() }
    }

    /// The only disk that counted is gone with this node, by the entry `seq`. Nothing of it runs: that would need the disk.
    pub(in crate::engine::state) fn disk_lost(&mut self, called: &str, seq: u64) -> Change {
        (self.disk, self.disk_move, self.disk_trouble) = (DiskId { since: seq, copy: 0 }, None, None);
        self.abandon_disk_write();
        if self.actual == Actual::Deleting {
            return Change::Now(What::Deleting);
        }
        let sentence = format!("its disk was on node '{called}', which is gone for good: a start makes an empty one");
        self.error = Some(bounded(&sentence, ERROR_BYTES_MAX));
        self.desired = Desired::Stopped;
        self.ended()
    }
}
