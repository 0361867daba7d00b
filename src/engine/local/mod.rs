//! Interfaces through which the tree reaches resources of this host that are not in the replicated state.
//!
//! Each subject has its own trait. The agent implements them all, in `agent/local/`.

pub mod backup_job;
mod guest_access;
pub mod host_metrics;
mod jobs;
mod node;
pub mod plan_query;
mod port_check;
pub mod upload;
pub mod usage;
pub mod vm_disks;
mod vms;

pub use guest_access::{Awake, GuestAccess};
pub use jobs::{JobFiles, LocalJobs};
pub use node::LocalNode;
pub use port_check::PortCheck;
pub use vms::LocalVms;

/// The keys and values of a `stats` file.
pub type StatLines = Vec<(&'static str, String)>;

/// Everything that the tree needs from its host. New methods belong in a subject's trait.
pub trait LocalHost: LocalVms + LocalJobs + LocalNode + GuestAccess + Send + Sync + 'static {}

impl<T: LocalVms + LocalJobs + LocalNode + GuestAccess + Send + Sync + 'static> LocalHost for T {}
