//! The transitions that follow from an agent's reports, including the restart policy.

use super::{
    EARLY_POWER_OFF_MS, FAILURES_MAX, RETRY_FIRST_MS, RETRY_MAX_MS, STABLE_UPTIME_MS, ServiceStatus, VmTransition,
};
use crate::volume::location::disk_arrived;
use crate::{ActualState, DesiredState, EventKind, Power, RestartPolicy, VmDraft, VmError, VmReport};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;

impl VmDraft {
    /// Applies an agent's report about the current generation.
    pub(super) fn report(&mut self, report: &VmReport, now: HybridTime) -> Result<VmTransition, Refusal> {
        let generation = self.power.generation;
        match (report, self.power.actual) {
            (VmReport::Started { .. }, _) if self.operations.disk_move().is_some() => Err(Refusal::invalid(format!(
                "invalid report: the disk of {} has not arrived yet",
                self.display_name()
            ))),
            (VmReport::Started { .. }, ActualState::Starting) if self.operations.is_disk_being_replaced() => {
                Err(Refusal::invalid(format!("invalid report: the disk of {} is not ready yet", self.display_name())))
            }
            (VmReport::DiskLate { copy, reason }, _) => Ok(self
                .operations
                .disk_copy_stalled(*copy, reason)
                .map_or(VmTransition::Unchanged, VmTransition::Changed)),
            (VmReport::DiskHere { copy }, _) => {
                Ok(disk_arrived(self, *copy).map_or(VmTransition::Unchanged, VmTransition::Changed))
            }
            (VmReport::DiskGrown { bytes }, _) => Ok(self.disk_grown(*bytes)),
            (VmReport::SshKeys { round, error }, _) => Ok(self.boot.ssh_keys_reported(*round, error)),
            (VmReport::CloudInit(report), _) => Ok(self.power.cloud_init_reported(report)),
            (VmReport::Service(status), _) => Ok(self.service_reported(status)),
            (VmReport::Health { state, reason }, _) => Ok(self.health_reported(*state, reason, now)),
            (VmReport::EarlyCheckFailure { reason }, _) => Ok(self.early_failure_reported(reason, now)),
            (VmReport::RestartUnhealthy, _) => Ok(self.restart_unhealthy()),
            (VmReport::EarlierProcessExited, _) if self.power.run.has_earlier_process => {
                self.power.run.has_earlier_process = false;
                Ok(VmTransition::Observed)
            }
            (VmReport::Started { pid }, ActualState::Starting) => {
                (self.power.actual, self.power.run.pid, self.power.run.started) =
                    (ActualState::Running, Some(*pid), Some(now));
                // The agent kills the processes of earlier generations before it starts a new one.
                self.power.run.unfenced_before = false;
                self.power.run.has_earlier_process = false;
                self.power.retries.failed_starts.clear();
                self.power.retries.is_failing_over = false;
                // A client that has woken it must find it ready. Only Blixard's own agent has more to do first.
                self.power.run.has_qemu_ga = self.power.resume.as_ref().is_some_and(|resume| resume.memory.has_qemu_ga);
                self.power.run.resumed = self.power.resume.take().filter(|resume| resume.memory.has_agent);
                Ok(VmTransition::Changed(EventKind::Running { generation }))
            }
            (VmReport::GuestReady, _) if self.power.run.started.is_some() && !self.power.run.guest_ready => {
                (self.power.run.guest_ready, self.power.error) = (true, None);
                self.power.run.resumed = None;
                self.power.run.forget_qemu_ga();
                Ok(VmTransition::Changed(EventKind::GuestReady { generation }))
            }
            (VmReport::QemuGaReady, _) => Ok(self.qemu_ga_answered()),
            (VmReport::GuestReset, _) if self.power.run.has_any_agent() => {
                (self.power.run.guest_ready, self.power.run.cloud_init) = (false, None);
                self.power.run.forget_qemu_ga();
                Ok(VmTransition::Changed(EventKind::GuestReset { generation }))
            }
            (VmReport::Paused, ActualState::Running) => {
                self.power.actual = ActualState::Paused;
                Ok(VmTransition::Changed(EventKind::Paused))
            }
            (VmReport::Resumed, ActualState::Paused) => {
                self.power.actual = ActualState::Running;
                Ok(VmTransition::Changed(EventKind::Resumed))
            }
            (VmReport::PoweredOff | VmReport::Ended, ActualState::Stopping) => Ok(self.ended()),
            (VmReport::Failed { message, .. }, ActualState::Stopping) => {
                self.power.error = Some(VmError::new(message));
                Ok(self.ended())
            }
            (VmReport::PoweredOff, ActualState::Starting | ActualState::Running | ActualState::Paused) => {
                Ok(powered_off(self, now))
            }
            (VmReport::Ended, ActualState::Starting | ActualState::Running | ActualState::Paused) => {
                Ok(self.fail("its process was stopped unexpectedly; start it again", true, now))
            }
            (
                VmReport::Failed { message, may_retry },
                ActualState::Starting | ActualState::Running | ActualState::Paused,
            ) => Ok(self.fail(message, *may_retry, now)),
            (VmReport::Fenced, ActualState::Stopping) => Ok(self.ended()),
            // `ha=restart` requests this, so it is not a failure and `restart=` does not apply.
            (VmReport::Fenced, ActualState::Starting | ActualState::Running | ActualState::Paused) => {
                self.begin_failover();
                Ok(self.ended())
            }
            (VmReport::RetryDue, ActualState::Failed) if self.power.retries.due_ms.is_some() => Ok(VmTransition::Start),
            (VmReport::Removed, ActualState::Deleting) => Ok(VmTransition::Remove),
            (VmReport::Removed, actual) => {
                let message =
                    format!("invalid report: {} is {actual}, so it cannot have been removed", self.display_name());
                Err(Refusal::invalid(message))
            }
            (VmReport::Trouble { message }, _) if message.is_empty() && self.power.error.is_none() => {
                Ok(VmTransition::Unchanged)
            }
            // Keep the error that explains a failure.
            (VmReport::Trouble { message }, ActualState::Failed) if message.is_empty() => Ok(VmTransition::Unchanged),
            (VmReport::Trouble { message }, _) => {
                self.power.error = (!message.is_empty()).then(|| VmError::new(message));
                Ok(VmTransition::Changed(EventKind::trouble(message)))
            }
            (VmReport::Condition { kind, message }, _) => {
                self.power.error = Some(VmError::of_condition(*kind, message));
                Ok(VmTransition::Changed(EventKind::trouble(message)))
            }
            // The report is a duplicate, or a later event has superseded it.
            (
                VmReport::Started { .. }
                | VmReport::GuestReady
                | VmReport::GuestReset
                | VmReport::Paused
                | VmReport::Resumed
                | VmReport::PoweredOff
                | VmReport::Ended
                | VmReport::Failed { .. }
                | VmReport::EarlierProcessExited
                | VmReport::Fenced
                | VmReport::RetryDue,
                _,
            ) => Ok(VmTransition::Unchanged),
            // They need more than the VM, so `vm_report` has handled them.
            (
                VmReport::DiskWrite(_)
                | VmReport::DiskJob { .. }
                | VmReport::SnapshotDue { .. }
                | VmReport::ExpiryDue
                | VmReport::Idle
                | VmReport::KeptAwake { .. }
                | VmReport::UnmountedData(_)
                | VmReport::ShareForgotten { .. }
                | VmReport::HostdevProblems(_)
                | VmReport::Wake
                | VmReport::GrowFailed { .. }
                | VmReport::FileSystems(_)
                | VmReport::GuestAddresses(_)
                | VmReport::Hardware(_)
                | VmReport::Device { .. }
                | VmReport::StorageMove { .. }
                | VmReport::Irreversible { .. }
                | VmReport::VolumeSearched { .. }
                | VmReport::VolumeMissing { .. }
                | VmReport::SnapshotsFound { .. }
                | VmReport::Migration { .. },
                _,
            ) => Ok(VmTransition::Unchanged),
        }
    }

    /// Records that its process exited unexpectedly or could not be started.
    fn fail(&mut self, message: &str, may_retry: bool, now: HybridTime) -> VmTransition {
        self.power.reset_failures_if_stable(now);
        self.power.retries.failures = self.power.retries.failures.saturating_add(1);
        self.power.retries.is_held = false;
        self.power.actual = ActualState::Failed;
        self.power.run.forget_process();
        self.power.error = Some(VmError::new(message));
        let is_exhausted = self.power.retries.failures >= FAILURES_MAX;
        let retried = match self.spec.restart {
            RestartPolicy::Never => false,
            RestartPolicy::OnFailure => may_retry && !is_exhausted,
            RestartPolicy::Always => true,
        };
        if self.spec.restart == RestartPolicy::OnFailure && may_retry && is_exhausted {
            let message = format!("gave up after {FAILURES_MAX} failures in a row: {message}");
            self.power.error = Some(VmError::new(&message));
        }
        let delay_ms =
            RETRY_FIRST_MS.saturating_mul(1 << self.power.retries.failures.saturating_sub(1).min(16)).min(RETRY_MAX_MS);
        self.power.retries.due_ms = retried.then(|| now.millis().saturating_add(delay_ms));
        if !retried {
            self.power.release_resources();
        }
        VmTransition::Changed(EventKind::failed(message))
    }
}

impl Power {
    /// Resets the failure count if it has run for at least [`STABLE_UPTIME_MS`].
    pub(super) fn reset_failures_if_stable(&mut self, now: HybridTime) {
        if self.uptime_ms(now).is_some_and(|ms| ms >= STABLE_UPTIME_MS) {
            self.retries.failures = 0;
        }
    }

    pub(super) fn uptime_ms(&self, now: HybridTime) -> Option<u64> {
        self.run.started.map(|started| now.millis().saturating_sub(started.millis()))
    }
}

/// The guest powered itself off.
fn powered_off(vm: &mut VmDraft, now: HybridTime) -> VmTransition {
    if let Some(ServiceStatus::Failed(reason)) = vm.power.run.service.clone().as_deref() {
        return vm.fail(reason, true, now);
    }
    if vm.spec.restart != RestartPolicy::Always {
        vm.power.desired = DesiredState::Stopped;
        return vm.ended();
    }
    match vm.power.uptime_ms(now) {
        Some(ms) if ms >= EARLY_POWER_OFF_MS => VmTransition::Start,
        _ => vm.fail("the guest powered itself off right after it started", true, now),
    }
}
