//! Errors that keep the agent from starting.

use blixard_engine_host::HostError;
use blixard_engine_hypervisor::HypervisorError;
use blixard_text::Refusal;
use std::path::PathBuf;

/// Why the agent failed to start.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// An I/O error in the data directory.
    #[error("{0}: {1}")]
    Io(PathBuf, std::io::Error),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    /// The log rejected the `NodeUp` report.
    #[error("cannot report that this node is up: {0}")]
    Refused(Refusal),
    /// A task could not be started.
    #[error("{0}")]
    Task(String),
    /// The data directory was copied or moved while a VM was running.
    #[error(
        "vm {vm} is still running with its disk in {dir}, from which this data directory was copied or moved: the \
         guest's writes would be lost; restore that directory, start blixard with it, and stop its VMs before moving \
         it", dir = .dir.display()
    )]
    DataDirMoved {
        vm: u64,
        /// The original data directory.
        dir: PathBuf,
    },
    /// The data directory comes from another host, where a VM may still be running.
    #[error(
        "vm {vm} may still be running on the host that this data directory came from ({previous_host} in \
         /sys/class/dmi/id/product_uuid): stop its VMs there, or power that host off permanently; then remove {file} \
         and start again", file = .file.display()
    )]
    OtherHost {
        vm: u64,
        /// The product UUID of the other host.
        previous_host: String,
        /// The file that records which host the directory belongs to.
        file: PathBuf,
    },
}
