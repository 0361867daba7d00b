//! Why a call's work makes no progress. That ends a caller's wait but not the call, so a repetition with the same `id=`
//! can still learn the outcome.

use super::{Call, Goal, VmGoal, forgotten};
use crate::{CallId, NamedVolume, Node, NodeId, OperationKind, State, Vm};
use blixard_text::Refusal;

impl State {
    /// What to tell a caller now; None if the caller should wait. ETIMEDOUT means that the outcome is unknown.
    pub fn answer_to_call(&self, id: CallId) -> Option<Result<(), Refusal>> {
        let Some(call) = self.calls.get(id) else { return Some(Err(forgotten())) };
        if let Some(outcome) = call.outcome() {
            return Some(outcome);
        }
        let reason = self.stall_of_call(call)?;
        if let Some(failure) = &call.failure {
            return Some(Err(failure.clone()));
        }
        if call.goals.iter().all(is_clean_up) {
            return Some(Ok(()));
        }
        Some(Err(Refusal::timed_out(reason)))
    }

    /// Why a drain has done what it can, although something stays on the node.
    pub fn stall_of_drain(&self, node: &Node) -> Option<String> {
        if let Some(reason) = self.stall_of_node(Some(node.id)) {
            return Some(reason);
        }
        let is_busy = self.vms.on_node(node.id).any(|vm| !vm.operations.is_empty() || vm.power.is_resuming());
        if node.moving.is_some() || is_busy {
            return None;
        }
        let (vm, reason) = self.drain_blockers(node).into_iter().next()?;
        let vm = self.vms.get(vm)?.display_name();
        Some(format!("node '{}' goes on draining, but {vm} cannot leave it: {reason}", node.name))
    }

    /// A clean-up counts only when nothing else is left.
    fn stall_of_call(&self, call: &Call) -> Option<String> {
        let has_work = !call.goals.iter().all(is_clean_up);
        call.goals.iter().filter(|goal| !has_work || !is_clean_up(goal)).find_map(|goal| self.stall_of_goal(goal))
    }

    fn stall_of_goal(&self, goal: &Goal) -> Option<String> {
        match goal {
            Goal::Vm(vm, goal) => self.stall_of_vm(self.vms.get(*vm)?, goal),
            Goal::Merged(volume, ..) | Goal::Found(volume) => self.stall_of_volume(self.volumes.get(*volume)?),
            Goal::Drained(node) | Goal::NodeRemoved(node) => self.stall_of_drain(self.nodes.get(*node)?),
            Goal::VmsReturned(node) => self.stall_of_node(Some(*node)),
            Goal::Run(plan, ..) => self.stall_of_node(Some(self.nodes.named(&self.plans.get(*plan)?.spec.node)?.id)),
        }
    }

    fn stall_of_vm(&self, vm: &Vm, goal: &VmGoal) -> Option<String> {
        // A recovery makes progress although the VM's node is lost, and gives up by itself.
        let recovery = vm.operations.get(OperationKind::Recover).and_then(|operation| operation.id);
        if recovery.is_some_and(|id| *goal == VmGoal::Operation(id)) {
            return None;
        }
        if let Some(reason) = self.stall_of_node(vm.power.node) {
            return Some(reason);
        }
        let operation = match goal {
            VmGoal::VolumeReady(volume) => return self.stall_of_volume(self.volumes.get(*volume)?),
            VmGoal::Quiet => return self.volumes.attached_to(vm).find_map(|volume| self.stall_of_volume(volume)),
            VmGoal::Operation(id) => vm.operations.numbered(*id)?,
            VmGoal::Running { .. } => vm.operations.get(OperationKind::MoveDisk)?,
            _ => return None,
        };
        Some(format!("{} is still {}: {}", vm.display_name(), operation.work.describe(vm), operation.problem.as_ref()?))
    }

    fn stall_of_volume(&self, volume: &NamedVolume) -> Option<String> {
        if volume.work.is_some()
            && let Some(error) = &volume.error
        {
            return Some(format!("volume '{}' is still {}: {error}", volume.name, volume.state()));
        }
        self.stall_of_node(volume.node)
    }

    fn stall_of_node(&self, id: Option<NodeId>) -> Option<String> {
        let node = self.nodes.get(id?).filter(|node| node.lease.expired)?;
        Some(format!("node '{}' is lost; the request stays in effect", node.name))
    }
}

fn is_clean_up(goal: &Goal) -> bool {
    matches!(goal, Goal::Vm(_, VmGoal::Quiet | VmGoal::SnapshotReleased(_)))
}
