//! Calls: writes whose callers learn the outcome of their own work.
//!
//! An entry that ends with [`crate::Command::Call`] gets a record. Each of its verbs adds the goals that it must reach
//! (`goals`). They are judged after every later command that changes their object (`judge`), so no other caller's work
//! can come between an outcome and its record. A verb that needs its VM awake or stopped first waits in `deferred`.

pub(crate) mod deferred;
mod goals;
mod judge;
pub(crate) mod run;
mod settle;
mod stall;
pub mod stored_warnings;
mod table;
mod wake;

pub use table::Calls;

use crate::backup::Task;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::vm::device::Plug;
use crate::{NodeId, OperationId, PlanId, SnapshotId, VmId, VolumeId};
use blixard_text::Refusal;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The lines of one write. It bounds the goals of a call.
pub(crate) const VERBS_MAX: usize = 256;
/// Further warnings of one call are dropped. Its object's status has them.
const WARNINGS_BYTES_MAX: usize = 3 << 10;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// They are only appended, so a reader can follow them.
    pub notes: Vec<Note>,
    /// The number of its lines.
    pub(crate) verbs: usize,
    /// The call has ended when none is left.
    goals: Vec<Goal>,
    /// That of the first goal to fail. ETIMEDOUT means that the outcome is unknown.
    failure: Option<Refusal>,
    /// The forks that are deleted if one of them fails.
    forks: Vec<NewFork>,
}

/// What a caller learns before the outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note {
    /// A path in the tree.
    Created(Arc<str>),
    Operation(OperationId),
    Warning(Arc<str>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct NewFork {
    vm: VmId,
    /// Only a protection that was set later keeps the fork.
    was_protected: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Goal {
    Vm(VmId, VmGoal),
    /// A volume has merged its layer of a VM's removed snapshot.
    Merged(VolumeId, VmId, SnapshotId),
    Found(VolumeId),
    Drained(NodeId),
    NodeRemoved(NodeId),
    /// The run with this id has ended.
    Run(PlanId, Task, u64),
    /// The VMs of the node's last drain are back.
    VmsReturned(NodeId),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum VmGoal {
    Running {
        generation: u64,
    },
    Paused,
    Stopped {
        generation: u64,
        /// An error that appears during the stop is passed on as a warning.
        earlier_error: Option<Arc<str>>,
    },
    Suspended {
        generation: u64,
    },
    Gone,
    ForkReady,
    /// It runs again after a revert, if it should.
    Restarted,
    Operation(OperationId),
    SnapshotRemoved(SnapshotId),
    /// The temporary snapshot of a clone is gone, or stays for good.
    SnapshotReleased(SnapshotId),
    /// The change that this plug had pending.
    Plugged(Plug),
    DeviceSettings,
    Grown {
        bytes: u64,
    },
    SshKeys,
    VolumeReady(VolumeId),
    /// No clean-up is left that would refuse the caller's next verb.
    Quiet,
    /// The call's deferred verbs have run, and added their own goals.
    Deferred,
    /// The snapshot before a revert has been tried. The revert goes on even if it fails.
    SafetySnapshot(OperationId),
}

/// The object whose changes decide a goal. VMs come last, because only their changes are tracked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Watched {
    Volume(VolumeId),
    Node(NodeId),
    Plan(PlanId),
    Vm(VmId),
}

impl Goal {
    fn watched(&self) -> Watched {
        match *self {
            Goal::Vm(vm, _) => Watched::Vm(vm),
            Goal::Merged(volume, ..) | Goal::Found(volume) => Watched::Volume(volume),
            Goal::Drained(node) | Goal::NodeRemoved(node) | Goal::VmsReturned(node) => Watched::Node(node),
            Goal::Run(plan, ..) => Watched::Plan(plan),
        }
    }
}

impl Call {
    pub(crate) fn new(verbs: usize) -> Call {
        Call { verbs, ..Call::default() }
    }

    /// None while it has work left.
    pub fn outcome(&self) -> Option<Result<(), Refusal>> {
        if !self.goals.is_empty() {
            return None;
        }
        Some(self.failure.clone().map_or(Ok(()), Err))
    }

    /// The VM whose CPUs it waits for.
    pub fn vm_to_run(&self) -> Option<VmId> {
        self.goals
            .iter()
            .find_map(|goal| if let Goal::Vm(vm, VmGoal::Running { .. }) = goal { Some(*vm) } else { None })
    }

    fn expect(&mut self, goal: Goal) {
        if !self.goals.contains(&goal) {
            self.goals.push(goal);
        }
    }

    fn note(&mut self, note: Note) {
        if !self.notes.contains(&note) {
            self.notes.push(note);
        }
    }

    fn warn(&mut self, message: String) {
        let sizes = self.notes.iter().map(|note| if let Note::Warning(text) = note { text.len() } else { 0 });
        if sizes.sum::<usize>() < WARNINGS_BYTES_MAX {
            self.note(Note::Warning(truncate_message(&message, ERROR_BYTES_MAX)));
        }
    }

    fn fail(&mut self, failure: Refusal) {
        // A node that has loaded a snapshot must have the same state as one that has not.
        self.failure.get_or_insert(failure.without_parts());
    }
}

fn forgotten() -> Refusal {
    Refusal::timed_out("its outcome is no longer recorded; see the object's status and events")
}
