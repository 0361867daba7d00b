//! A VM's cloud-init user data, and the result that its guest reported.

use super::{ActualState, ServiceStatus, Vm, VmTransition};
use crate::support::keyword_enum::words;
use crate::support::message::{ERROR_BYTES_MAX, truncate_message};
use crate::{EventKind, OperationKind, Power, VmDraft};
use blixard_text::{Refusal, userdata};
use blixard_util::added;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

words!(
    /// How far cloud-init got in the current boot.
    CloudInitStatus: "cloud-init status" {
        /// It has not finished.
        Running = "running",
        /// It finished without errors.
        Done = "done",
        /// It finished with errors.
        Error = "error",
        /// The guest's agent was not started by cloud-init, so there is nothing to wait for.
        Absent = "absent",
    }
);

/// The guest's cloud-init report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloudInit {
    pub status: CloudInitStatus,
    /// Its error messages on one line; empty if there are none.
    pub errors: Arc<str>,
    /// The warnings in its log, likewise.
    #[serde(default, skip_serializing_if = "added::is_default", with = "added")]
    pub warnings: Arc<str>,
}

impl CloudInit {
    /// A report with its messages cut to the length that is stored.
    pub fn new(status: CloudInitStatus, errors: &str, warnings: &str) -> CloudInit {
        let [errors, warnings] = [errors, warnings].map(|text| truncate_message(text, ERROR_BYTES_MAX));
        CloudInit { status, errors, warnings }
    }
}

impl Vm {
    /// True if the guest's agent answers, cloud-init has finished and a container's entry point has started. With
    /// only qemu-guest-agent, its answer is enough. A guest that a revert is about to kill is not ready.
    pub fn is_ready(&self) -> bool {
        let has_finished =
            self.power.run.cloud_init.as_ref().is_some_and(|report| report.status != CloudInitStatus::Running);
        let has_service = matches!(self.power.run.service.as_deref(), None | Some(ServiceStatus::Running { .. }));
        let has_booted = self.power.run.guest_ready && has_service && (!self.boot.has_firmware() || has_finished);
        (has_booted || self.power.run.has_qemu_ga) && !self.operations.has(OperationKind::Revert)
    }
}

impl Power {
    /// The report to show. A VM that is off keeps the result of its last boot, if cloud-init got that far.
    pub fn cloud_init_shown(&self) -> Option<&CloudInit> {
        self.run.cloud_init.as_ref().filter(|report| self.is_active() || report.status != CloudInitStatus::Running)
    }

    pub(super) fn cloud_init_reported(&mut self, report: &CloudInit) -> VmTransition {
        let report = CloudInit::new(report.status, &report.errors, &report.warnings);
        if self.run.started.is_none() || self.run.cloud_init.as_ref() == Some(&report) {
            return VmTransition::Unchanged;
        }
        VmTransition::Changed(EventKind::CloudInit(self.run.cloud_init.insert(report).status))
    }
}

impl VmDraft {
    /// Replaces the user data; an empty text removes it. The seed is rebuilt at the next start.
    pub(crate) fn set_userdata(&mut self, text: &str) -> Result<VmTransition, Refusal> {
        if self.power.actual == ActualState::Deleting {
            return self.being_deleted();
        }
        if !text.is_empty() {
            check_takes_userdata(self)?;
        }
        userdata::check_size(text.len())?;
        if self.boot.userdata.as_deref().unwrap_or_default() == text {
            return Ok(VmTransition::Unchanged);
        }
        self.boot.userdata = (!text.is_empty()).then(|| text.into());
        Ok(VmTransition::Changed(EventKind::Set))
    }
}

/// Fails with EINVAL for a VM of a kernel image, which cannot have user data.
pub fn check_takes_userdata(vm: &Vm) -> Result<(), Refusal> {
    if vm.boot.has_firmware() {
        return Ok(());
    }
    let image = &vm.spec.image;
    let kind = if vm.boot.is_container() { "container" } else { "kernel" };
    Err(Refusal::invalid(format!(
        "invalid userdata: it needs a disk image with cloud-init, and '{image}' is a {kind} image"
    )))
}
