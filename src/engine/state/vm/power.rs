//! The part of a VM that says whether it should run, and whether and where it does.

use super::{ActualState, ConditionKind, DesiredState, Retries, Run, VmError, VmHealth};
use crate::{NodeId, Resume};
use blixard_util::mutants::{Mutant, injected};
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Power {
    pub(crate) desired: DesiredState,
    pub(crate) actual: ActualState,
    /// The number of starts so far.
    pub(crate) generation: u64,
    /// Its current or last node. None if it was never started, is waiting, or was unassigned by a drain.
    pub(crate) node: Option<NodeId>,
    /// Why it is on its node, or has none. None before its first start.
    pub(crate) placement_reason: Option<Arc<str>>,
    pub(crate) run: Run,
    /// The memory that its next start loads.
    pub(crate) resume: Option<Resume>,
    pub(crate) retries: Retries,
    /// The last result of its checks; see [`crate::Vm::health`].
    pub(crate) health: Option<Arc<VmHealth>>,
    /// The last error.
    pub(crate) error: Option<VmError>,
}

impl Power {
    /// The state of a VM that has never been started.
    pub(super) fn new(stop_grace_ms: u64) -> Power {
        Power {
            desired: DesiredState::Stopped,
            actual: ActualState::Defined,
            generation: 0,
            node: None,
            placement_reason: None,
            run: Run { stop_grace_ms, ..Run::default() },
            resume: None,
            retries: Retries::default(),
            health: None,
            error: None,
        }
    }

    pub fn desired(&self) -> DesiredState {
        self.desired
    }

    pub fn actual(&self) -> ActualState {
        self.actual
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    pub fn node(&self) -> Option<NodeId> {
        self.node
    }

    pub fn placement_reason(&self) -> Option<&str> {
        self.placement_reason.as_deref()
    }

    pub fn run(&self) -> &Run {
        &self.run
    }

    pub fn resume(&self) -> Option<&Resume> {
        self.resume.as_ref()
    }

    pub fn retries(&self) -> &Retries {
        &self.retries
    }

    pub fn last_health(&self) -> Option<&VmHealth> {
        self.health.as_deref()
    }

    pub fn error(&self) -> Option<&str> {
        self.error.as_deref()
    }

    /// True if the VM is placed on this node, whether it runs or not.
    pub fn is_on(&self, node: NodeId) -> bool {
        self.node == Some(node)
    }

    /// The node that has, or may have, the VM's process.
    pub fn active_node(&self) -> Option<NodeId> {
        self.node.filter(|_| self.is_active())
    }

    pub fn is_running(&self) -> bool {
        self.actual == ActualState::Running
    }

    /// True from the moment that a user asks for the deletion.
    pub fn is_to_be_deleted(&self) -> bool {
        self.desired == DesiredState::Deleted
    }

    /// True if Blixard's own guest agent has responded.
    pub fn is_guest_ready(&self) -> bool {
        self.run.guest_ready
    }

    /// True if it has, or may have, a process.
    pub fn is_active(&self) -> bool {
        matches!(
            self.actual,
            ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Stopping
        )
    }

    /// True until the start of this generation has been reported, stopped or replaced.
    pub fn is_starting_generation(&self, generation: u64) -> bool {
        self.generation == generation && self.actual == ActualState::Starting
    }

    /// The kind of its error, if that is a condition.
    pub fn condition(&self) -> Option<ConditionKind> {
        self.error.as_ref()?.condition()
    }

    /// Releases its memory and CPUs.
    pub(crate) fn release_resources(&mut self) {
        if injected(Mutant::PromiseKept) {
            return;
        }
        (self.run.allocated_bytes, self.run.allocated_cpus) = (0, 0);
    }

    /// True if the VM can be stopped and started elsewhere now. One that is already stopping is not moved.
    pub(crate) fn may_move(&self) -> bool {
        matches!(self.actual, ActualState::Starting | ActualState::Running | ActualState::Paused)
    }
}
