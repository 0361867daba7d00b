//! The error of a VM's start: one variant for each step, with its cause.

use super::teardown::KillError;
use blixard_engine_host::HostError;
use blixard_engine_hypervisor::HypervisorError;
use blixard_engine_volumes::VolumeError;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

/// The variants are in the order of the steps. The text becomes the VM's `error`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    #[error(transparent)]
    PlanDevices(HypervisorError),
    #[error(transparent)]
    PlanFence(HostError),
    #[error(transparent)]
    KillProcesses(KillError),
    #[error(transparent)]
    PrepareImage(HypervisorError),
    #[error(transparent)]
    ReadKernel(HypervisorError),
    #[error(transparent)]
    LocateDisk(VolumeError),
    #[error("cannot create {}: {cause}; fix that, then start the vm", .path.display())]
    CreateDirectory { path: PathBuf, cause: io::Error },
    #[error("cannot create the record: {0}; fix that, then start the vm")]
    WriteRecord(io::Error),
    #[error("cannot create its cgroup: {0}; fix that, then start the vm")]
    CreateCgroup(HostError),
    #[error("cannot create its tap: {0}; fix that, then start the vm")]
    CreateTap(HostError),
    #[error(transparent)]
    PrepareNetwork(HypervisorError),
    #[error(transparent)]
    ActivateDisk(HypervisorError),
    #[error(transparent)]
    PrepareHostdev(HypervisorError),
    #[error("cannot create its cloud-init seed: {0}; fix that, then start the vm")]
    WriteSeed(io::Error),
    #[error(transparent)]
    TuneDevices(HypervisorError),
    #[error(transparent)]
    PrepareUefi(HypervisorError),
    #[error("cannot create its machine-type file: {0}; fix that, then start the vm")]
    PinMachineType(VolumeError),
    #[error(transparent)]
    Launch(HypervisorError),
    #[error(transparent)]
    AdmitGuest(HypervisorError),
    #[error("its saved memory cannot be loaded: {cause}; {remedy}")]
    LoadMemory { cause: VolumeError, remedy: &'static str },
    #[error("it did not start within {}s; check why the host is busy, then start it again", .0.as_secs())]
    TimedOut(Duration),
    /// The VM was stopped or restarted meanwhile.
    #[error("the launch was cancelled")]
    Cancelled,
}

impl StartError {
    /// False if only a user's change can make the next start succeed.
    pub(crate) fn may_retry(&self) -> bool {
        match self {
            StartError::PlanFence(_) => false,
            StartError::LoadMemory { cause, .. } => cause.is_unfinished(),
            other => !matches!(other.hypervisor_error(), Some(HypervisorError::Permanent(_))),
        }
    }

    /// The cause, for the steps that fail with a [`HypervisorError`].
    pub(crate) fn hypervisor_error(&self) -> Option<&HypervisorError> {
        match self {
            StartError::PlanDevices(cause)
            | StartError::PrepareImage(cause)
            | StartError::ReadKernel(cause)
            | StartError::PrepareNetwork(cause)
            | StartError::ActivateDisk(cause)
            | StartError::PrepareHostdev(cause)
            | StartError::TuneDevices(cause)
            | StartError::PrepareUefi(cause)
            | StartError::Launch(cause)
            | StartError::AdmitGuest(cause) => Some(cause),
            _ => None,
        }
    }
}

/// Hot-plugging prepares a device as a start does, and its other steps fail with a [`HypervisorError`].
impl From<StartError> for HypervisorError {
    fn from(error: StartError) -> HypervisorError {
        match error.hypervisor_error() {
            Some(cause) => cause.clone(),
            None if error.may_retry() => HypervisorError::Transient(error.to_string()),
            None => HypervisorError::Permanent(error.to_string()),
        }
    }
}
