//! The transitions that follow from an agent's reports, including the restart policy.

use super::{
    EARLY_POWER_OFF_MS, FAILURES_MAX, RETRY_FIRST_MS, RETRY_MAX_MS, STABLE_UPTIME_MS, ServiceStatus, VmTransition,
};
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::{ActualState, DesiredState, EventKind, RestartPolicy, Vm, VmReport};
use blixard_text::Refusal;
use blixard_util::clock::HybridTime;

impl Vm {
    /// Applies an agent's report about the current generation.
    pub(super) fn report(&mut self, report: &VmReport, now: HybridTime) -> Result<VmTransition, Refusal> {
        let generation = self.generation;
        match (report, self.actual) {
            (VmReport::Started { .. }, _) if self.operations.disk_move().is_some() => Err(Refusal::invalid(format!(
                "invalid report: the disk of {} has not arrived yet",
                self.display_name()
            ))),
            (VmReport::Started { .. }, ActualState::Starting) if self.is_disk_being_replaced() => {
                Err(Refusal::invalid(format!("invalid report: the disk of {} is not ready yet", self.display_name())))
            }
            (VmReport::DiskLate { copy, reason }, _) => {
                Ok(self.disk_copy_stalled(*copy, reason).map_or(VmTransition::Unchanged, VmTransition::Changed))
            }
            (VmReport::DiskHere { copy }, _) => {
                Ok(self.disk_arrived(*copy).map_or(VmTransition::Unchanged, VmTransition::Changed))
            }
            (VmReport::DiskGrown { bytes }, _) => Ok(self.disk_grown(*bytes)),
            (VmReport::SshKeys { round, error }, _) => Ok(self.ssh_keys_reported(*round, error)),
            (VmReport::CloudInit(report), _) => Ok(self.cloud_init_reported(report)),
            (VmReport::Service(status), _) => Ok(self.service_reported(status)),
            (VmReport::Health { state, reason }, _) => Ok(self.health_reported(*state, reason, now)),
            (VmReport::RestartUnhealthy, _) => Ok(self.restart_unhealthy()),
            (VmReport::Started { pid }, ActualState::Starting) => {
                (self.actual, self.run.pid, self.run.started) = (ActualState::Running, Some(*pid), Some(now));
                // The agent kills the processes of earlier generations before it starts a new one.
                self.run.unfenced_before = false;
                self.retries.failed_starts.clear();
                self.retries.is_failing_over = false;
                // A client that has woken it must find it ready. Only Blixard's own agent has more to do first.
                self.run.has_qemu_ga = self.resume.as_ref().is_some_and(|resume| resume.memory.has_qemu_ga);
                self.run.resumed = self.resume.take().filter(|resume| resume.memory.has_agent);
                Ok(VmTransition::Changed(EventKind::Running { generation }))
            }
            (VmReport::GuestReady, _) if self.run.started.is_some() && !self.run.guest_ready => {
                (self.run.guest_ready, self.error) = (true, None);
                self.run.resumed = None;
                self.run.forget_qemu_ga();
                Ok(VmTransition::Changed(EventKind::GuestReady { generation }))
            }
            (VmReport::QemuGaReady, _) => Ok(self.qemu_ga_answered()),
            (VmReport::GuestReset, _) if self.run.has_any_agent() => {
                (self.run.guest_ready, self.run.cloud_init) = (false, None);
                self.run.forget_qemu_ga();
                Ok(VmTransition::Changed(EventKind::GuestReset { generation }))
            }
            (VmReport::Paused, ActualState::Running) => {
                self.actual = ActualState::Paused;
                Ok(VmTransition::Changed(EventKind::Paused))
            }
            (VmReport::Resumed, ActualState::Paused) => {
                self.actual = ActualState::Running;
                Ok(VmTransition::Changed(EventKind::Resumed))
            }
            (VmReport::PoweredOff | VmReport::Ended, ActualState::Stopping) => Ok(self.ended()),
            (VmReport::Failed { message, .. }, ActualState::Stopping) => {
                self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
                Ok(self.ended())
            }
            (VmReport::PoweredOff, ActualState::Starting | ActualState::Running | ActualState::Paused) => {
                Ok(self.powered_off(now))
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
            (VmReport::RetryDue, ActualState::Failed) if self.retries.due_ms.is_some() => Ok(VmTransition::Start),
            (VmReport::Removed, ActualState::Deleting) => Ok(VmTransition::Remove),
            (VmReport::Removed, actual) => {
                let message =
                    format!("invalid report: {} is {actual}, so it cannot have been removed", self.display_name());
                Err(Refusal::invalid(message))
            }
            (VmReport::Trouble { message }, _) if message.is_empty() && self.error.is_none() => {
                Ok(VmTransition::Unchanged)
            }
            // Keep the error that explains a failure.
            (VmReport::Trouble { message }, ActualState::Failed) if message.is_empty() => Ok(VmTransition::Unchanged),
            (VmReport::Trouble { message }, _) => {
                self.error = Some(truncate_message(message, ERROR_BYTES_MAX)).filter(|message| !message.is_empty());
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
        self.reset_failures_if_stable(now);
        self.retries.failures = self.retries.failures.saturating_add(1);
        self.retries.is_held = false;
        self.actual = ActualState::Failed;
        self.run.forget_process();
        self.error = Some(truncate_message(message, ERROR_BYTES_MAX));
        let is_exhausted = self.retries.failures >= FAILURES_MAX;
        let retried = match self.spec.restart {
            RestartPolicy::Never => false,
            RestartPolicy::OnFailure => may_retry && !is_exhausted,
            RestartPolicy::Always => true,
        };
        if self.spec.restart == RestartPolicy::OnFailure && may_retry && is_exhausted {
            let message = format!("gave up after {FAILURES_MAX} failures in a row: {message}");
            self.error = Some(truncate_message(&message, ERROR_BYTES_MAX));
        }
        let delay_ms =
            RETRY_FIRST_MS.saturating_mul(1 << self.retries.failures.saturating_sub(1).min(16)).min(RETRY_MAX_MS);
        self.retries.due_ms = retried.then(|| now.millis().saturating_add(delay_ms));
        if !retried {
            self.release_resources();
        }
        VmTransition::Changed(EventKind::failed(message))
    }

    /// Resets the failure count if it has run for at least [`STABLE_UPTIME_MS`].
    pub(super) fn reset_failures_if_stable(&mut self, now: HybridTime) {
        if self.uptime_ms(now).is_some_and(|ms| ms >= STABLE_UPTIME_MS) {
            self.retries.failures = 0;
        }
    }

    /// The guest powered itself off.
    fn powered_off(&mut self, now: HybridTime) -> VmTransition {
        if let Some(ServiceStatus::Failed(reason)) = self.run.service.clone().as_deref() {
            return self.fail(reason, true, now);
        }
        if self.spec.restart != RestartPolicy::Always {
            self.desired = DesiredState::Stopped;
            return self.ended();
        }
        match self.uptime_ms(now) {
            Some(ms) if ms >= EARLY_POWER_OFF_MS => VmTransition::Start,
            _ => self.fail("the guest powered itself off right after it started", true, now),
        }
    }

    pub(super) fn uptime_ms(&self, now: HybridTime) -> Option<u64> {
        self.run.started.map(|started| now.millis().saturating_sub(started.millis()))
    }
}
