//! Where a VM's disk is. It ties the VM to its node, unless that is to be emptied: then the disk goes along. The VM's new node copies it from the old
//! one, which keeps it until the copy is whole and the log says so: there is always one that counts, and never two.

use super::{Actual, ERROR_BYTES_MAX, Vm};
use crate::engine::state::event::bounded;
use crate::engine::state::{Constraints, NodeId, VmSpec, What};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Which disk of a VM it is: what tells the one that counts from what nodes may still have.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskId {
    /// The entry since which the VM begins with an empty one, because the one before is lost; 0: it never was.
    pub since: u64,
    /// The entry that has moved it to where it is; 0: it was made there.
    pub copy: u64,
}

/// A disk on its way to its VM's node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMove {
    /// The node that has it until then.
    pub from: NodeId,
    /// The entry that moves it: the copy is known by it.
    pub copy: u64,
}

impl Vm {
    /// The node that has what only one node has of it; None: there is nothing such.
    pub fn disk_at(&self) -> Option<NodeId> {
        let at = self.disk_move.map(|disk| disk.from).or(self.node);
        at.filter(|_| !self.is_free())
    }

    /// Does nothing of it run, nor will without anybody asking?
    pub(in crate::engine::state) fn rests(&self) -> bool {
        self.actual == Actual::Stopped || self.actual == Actual::Failed && self.retry_at_ms.is_none()
    }

    /// It is to be on this node, and so is its disk. `seq`: the entry that says so.
    pub(in crate::engine::state) fn go_to(&mut self, node: NodeId, seq: u64) {
        let from = self.disk_at().filter(|from| *from != node);
        // On its way there already, it goes on.
        if from.is_none() || self.node != Some(node) {
            (self.disk_move, self.disk_trouble) = (from.map(|from| DiskMove { from, copy: seq }), None);
        }
        self.node = Some(node);
    }

    /// What it asks of the node where it is to go: one that rests takes no memory and no CPUs, and is in nobody's way.
    pub(in crate::engine::state) fn as_it_rests(&self) -> Vm {
        let constraints = Constraints { affinity: None, anti_affinity: None, ..self.spec.constraints.clone() };
        let spec = VmSpec { memory_bytes: 0, cpus: 0, constraints, ..VmSpec::clone(&self.spec) };
        Vm { spec: Arc::new(spec), ..self.clone() }
    }

    /// It rests on a node that is to be empty, and is to rest on this one.
    pub(in crate::engine::state) fn rest_at(&mut self, node: NodeId, called: &str, seq: u64) -> What {
        self.go_to(node, seq);
        self.why = Some("its disk was moved there, off a node that is to be empty".into());
        What::Moving(called.into())
    }

    /// Its node has the whole disk. None: of another copy than the one that it was to make.
    pub(super) fn disk_arrived(&mut self, copy: u64) -> Option<What> {
        self.disk_move.take_if(|disk| disk.copy == copy)?;
        (self.disk.copy, self.disk_trouble) = (copy, None);
        self.abandon_disk_write();
        Some(What::DiskMoved)
    }

    /// Its node can't copy it yet.
    pub(super) fn disk_is_late(&mut self, copy: u64, why: &str) -> Option<What> {
        self.disk_move.filter(|disk| disk.copy == copy)?;
        let trouble = Some(bounded(why, ERROR_BYTES_MAX));
        let is_news = self.disk_trouble != trouble;
        self.disk_trouble = trouble;
        is_news.then(|| What::trouble(why))
    }

    /// The disk stays where it still is, and so does the VM. True: it was on its way.
    pub(super) fn disk_stays(&mut self) -> bool {
        let stays = self.disk_move.take();
        self.disk_trouble = None;
        if let Some(disk) = stays {
            // What it was promised was promised where it was to go.
            self.give_back();
            self.node = Some(disk.from);
        }
        stays.is_some()
    }
}
