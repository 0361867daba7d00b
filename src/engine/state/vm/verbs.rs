//! The transitions that users request with the verbs of a VM.

use super::{VmTransition, check_not_active};
use crate::{ActualState, DesiredState, EventKind, OperationKind, Power, RestartPolicy, VmDraft, VmSpec};
use blixard_text::{Refusal, message};
use std::sync::Arc;

/// The remedy for a deletion of a VM that is not stopped.
pub(super) const STOP_OR_FORCE: &str = "stop it first, or add --force (in ctl, force=yes)";

impl VmDraft {
    pub(crate) fn start(&mut self) -> Result<VmTransition, Refusal> {
        self.check_not_failed_clone()?;
        self.check_not_in(OperationKind::Restore)?;
        self.check_not_in(OperationKind::UndoRecovery)?;
        if self.is_suspending() {
            self.check_not_in(OperationKind::Snapshot)?;
        }
        match self.power.actual {
            ActualState::Defined | ActualState::Stopped | ActualState::Failed => Ok(self.power.start_by_user()),
            // A starting or running VM is unaffected, a paused one resumes, and a stopping one starts again once it has
            // stopped.
            ActualState::Starting
            | ActualState::Running
            | ActualState::Paused
            | ActualState::Stopping
            | ActualState::Waiting => Ok(self.power.set_desired(DesiredState::Running)),
            ActualState::Deleting => self.being_deleted(),
        }
    }

    /// A `grace_ms` of 0 kills it.
    pub(crate) fn stop(&mut self, grace_ms: u64) -> Result<VmTransition, Refusal> {
        match self.power.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused => {
                (self.power.desired, self.power.actual, self.power.run.stop_grace_ms) =
                    (DesiredState::Stopped, ActualState::Stopping, grace_ms);
                Ok(VmTransition::Changed(EventKind::Stopping))
            }
            ActualState::Stopping => {
                let sooner = grace_ms < self.power.run.stop_grace_ms;
                let unchanged = self.power.desired == DesiredState::Stopped && !sooner;
                self.power.desired = DesiredState::Stopped;
                self.power.run.stop_grace_ms = self.power.run.stop_grace_ms.min(grace_ms);
                self.operations.end(OperationKind::Relocate, Err("the VM was stopped"));
                Ok(if unchanged { VmTransition::Unchanged } else { VmTransition::Changed(EventKind::Stopping) })
            }
            ActualState::Failed | ActualState::Waiting => {
                self.power.desired = DesiredState::Stopped;
                Ok(self.ended())
            }
            ActualState::Defined | ActualState::Stopped => Ok(VmTransition::Unchanged),
            ActualState::Deleting => self.being_deleted(),
        }
    }

    pub(super) fn restart(&mut self) -> Result<VmTransition, Refusal> {
        match self.power.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused => {
                self.power.start_by_user();
                Ok(VmTransition::Restart)
            }
            ActualState::Stopping => {
                busy(format!("{} is busy: it is stopping; wait for that, then start it", self.display_name()))
            }
            ActualState::Defined | ActualState::Stopped | ActualState::Failed => busy(format!(
                "{} cannot be restarted: it is {}; use start",
                self.display_name(),
                self.power.state_name()
            )),
            ActualState::Waiting => {
                busy(format!("{} is busy: it is waiting, and will start when there is capacity", self.display_name()))
            }
            ActualState::Deleting => self.being_deleted(),
        }
    }

    pub(super) fn pause(&mut self) -> Result<VmTransition, Refusal> {
        if self.is_saving_memory() {
            self.check_not_in(OperationKind::Snapshot)?;
        }
        match self.power.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Waiting => {
                Ok(self.power.set_desired(DesiredState::Paused))
            }
            ActualState::Deleting => self.being_deleted(),
            _ => busy(format!(
                "{} cannot be paused: it is {}, not running",
                self.display_name(),
                self.power.state_name()
            )),
        }
    }

    pub(super) fn resume(&mut self) -> Result<VmTransition, Refusal> {
        if self.power.has_suspended_memory() || self.is_suspending() {
            return self.start();
        }
        match self.power.actual {
            ActualState::Starting | ActualState::Running | ActualState::Paused | ActualState::Waiting => {
                Ok(self.power.set_desired(DesiredState::Running))
            }
            ActualState::Deleting => self.being_deleted(),
            actual => busy(format!("{} cannot be resumed: it is {actual}, not paused", self.display_name())),
        }
    }

    pub(crate) fn delete(&mut self) -> Result<VmTransition, Refusal> {
        match self.power.actual {
            // It has no resources on any node.
            ActualState::Defined => Ok(VmTransition::Remove),
            ActualState::Stopped | ActualState::Failed if self.power.node.is_none() => Ok(VmTransition::Remove),
            ActualState::Stopped | ActualState::Failed if self.volume.is_missing() => Ok(VmTransition::Remove),
            ActualState::Stopped | ActualState::Failed => {
                (self.power.desired, self.power.actual, self.power.retries.due_ms) =
                    (DesiredState::Deleted, ActualState::Deleting, None);
                self.power.release_resources();
                self.name = None;
                self.expires_at_ms = None;
                self.forget_snapshots("the VM was deleted");
                self.operations.end(OperationKind::Restore, Err("the VM was deleted"));
                self.operations.end(OperationKind::UndoRecovery, Err("the VM was deleted"));
                Ok(VmTransition::Changed(EventKind::Deleting))
            }
            ActualState::Deleting => Ok(VmTransition::Unchanged),
            actual => busy(format!("{} is busy: it is {actual}; {STOP_OR_FORCE}", self.display_name())),
        }
    }

    /// Stores a validated name and spec. Changes to the virtual hardware take effect at the next start.
    pub(super) fn set(&mut self, name: Option<Arc<str>>, spec: Arc<VmSpec>) -> Result<VmTransition, Refusal> {
        if self.power.actual == ActualState::Deleting {
            return self.being_deleted();
        }
        if (&self.name, &self.spec) == (&name, &spec) {
            return Ok(VmTransition::Unchanged);
        }
        let before = std::mem::replace(&mut self.spec, spec);
        self.name = name;
        self.health_policy_changed(&before);
        self.track_ssh_keys(&before.ssh_keys);
        if self.power.is_active() && before != self.spec {
            self.power.run.started_spec.get_or_insert(before);
        }
        if self.spec.restart == RestartPolicy::Never && self.power.retries.due_ms.take().is_some() {
            self.power.release_resources();
        }
        Ok(VmTransition::Changed(EventKind::Set))
    }
}

impl Power {
    /// Kills the process, since a revert discards its writes. The desired state stays, so the VM starts again.
    pub(crate) fn kill_for_revert(&mut self) {
        self.actual = ActualState::Stopping;
        self.run.stop_grace_ms = 0;
    }

    /// An explicit start by a user, which clears earlier failures.
    pub(crate) fn start_by_user(&mut self) -> VmTransition {
        (self.desired, self.retries.failures, self.error) = (DesiredState::Running, 0, None);
        self.reset_health_restarts();
        self.retries.is_failing_over = false;
        VmTransition::Start
    }

    fn set_desired(&mut self, desired: DesiredState) -> VmTransition {
        if self.desired == desired {
            return VmTransition::Unchanged;
        }
        self.desired = desired;
        VmTransition::Changed(match (desired, self.actual) {
            (DesiredState::Running, ActualState::Stopping) => EventKind::StartingAgain,
            (DesiredState::Running, _) => EventKind::Resuming,
            (DesiredState::Paused, _) => EventKind::Pausing,
            (DesiredState::Stopped | DesiredState::Deleted, _) => EventKind::Stopping,
        })
    }
}

/// Prepares a diskless VM to get a disk, which is created on the node of its next start.
pub(super) fn add_disk(vm: &mut VmDraft) -> Result<(), Refusal> {
    check_not_active(vm, "a disk can be added")?;
    if vm.power.actual == ActualState::Waiting || vm.power.retries.due_ms.is_some() {
        let message = message!("vm ", vm.id, " is busy: it is waiting to be started; stop it before adding a disk");
        return Err(Refusal::busy(message));
    }
    (vm.power.node, vm.power.placement_reason) = (None, None);
    Ok(())
}

pub(crate) fn busy(message: String) -> Result<VmTransition, Refusal> {
    Err(Refusal::busy(message))
}
