//! The errors of volume drivers.

use blixard_engine_host::HostError;
use blixard_engine_host::sandbox::SandboxError;
use blixard_engine_hypervisor::HypervisorError;
use blixard_text::Refusal;
use std::io;
use std::path::PathBuf;

pub type Result<T> = std::result::Result<T, VolumeError>;

/// Unless it [is unfinished](VolumeError::is_unfinished), the call has failed and the volume reads as before.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("no space left for the disk: its node has too little free disk space")]
    NoSpace,
    #[error("the shared storage {} is not available: {error}", .root.display())]
    Unavailable { root: PathBuf, error: io::Error },
    #[error("its disk is on the shared storage {0}, which this node lacks: check [storage] shared")]
    NoStorage(String),
    #[error("storage '{name}' is not available: {reason}")]
    PoolUnavailable { name: String, reason: String },
    /// Ceph's client has given up on the monitors, which it also does if they reject its key.
    #[error("storage '{name}' is not available: {reason}")]
    NoMonitor { name: String, reason: String },
    /// The text names the files.
    #[error("{0}")]
    Missing(String),
    #[error("this node does not have its image yet")]
    NoImage,
    #[error("the snapshot was partly merged by a removal that failed; remove it again")]
    Damaged,
    /// The request or its data is at fault, or the source of the data has failed.
    #[error("{}", .0.message)]
    Refused(Refusal),
    #[error(transparent)]
    Io(io::Error),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Sandbox(SandboxError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    #[error(transparent)]
    Unfinished(Box<VolumeError>),
}

impl VolumeError {
    /// True if the call may have taken effect in part, or could not find that out. It must be repeated.
    pub fn is_unfinished(&self) -> bool {
        match self {
            VolumeError::Hypervisor(error) => !matches!(error, HypervisorError::Permanent(_)),
            other => matches!(other, VolumeError::Unfinished(_)) || other.is_unreachable(),
        }
    }

    /// True if this node cannot reach the storage, which another node may.
    pub fn is_unreachable(&self) -> bool {
        match self {
            VolumeError::Unfinished(cause) => cause.is_unreachable(),
            other => matches!(
                other,
                VolumeError::Unavailable { .. }
                    | VolumeError::PoolUnavailable { .. }
                    | VolumeError::NoMonitor { .. }
                    | VolumeError::NoStorage(_)
            ),
        }
    }

    pub fn unfinished(cause: impl Into<VolumeError>) -> VolumeError {
        VolumeError::Unfinished(Box::new(cause.into()))
    }

    /// Stored or received data is not as it must be.
    pub(crate) fn invalid(message: impl Into<String>) -> VolumeError {
        VolumeError::Io(io::Error::new(io::ErrorKind::InvalidData, message.into()))
    }

    pub fn upload_interrupted() -> VolumeError {
        Refusal::again("interrupted: the node was restarted; the disk is unchanged").into()
    }
}

impl From<io::Error> for VolumeError {
    fn from(error: io::Error) -> VolumeError {
        if error.kind() == io::ErrorKind::StorageFull { VolumeError::NoSpace } else { VolumeError::Io(error) }
    }
}

impl From<SandboxError> for VolumeError {
    fn from(error: SandboxError) -> VolumeError {
        match error {
            SandboxError::OutputTooLarge { .. } => VolumeError::NoSpace,
            other => VolumeError::Sandbox(other),
        }
    }
}

impl From<Refusal> for VolumeError {
    fn from(refusal: Refusal) -> VolumeError {
        VolumeError::Refused(refusal)
    }
}

/// Runs blocking work off the runtime's threads.
pub(crate) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    blixard_util::blocking::run(work).await.map_err(|reason| VolumeError::unfinished(HostError(reason)))?
}
