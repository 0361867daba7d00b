//! The engine: the replicated state and its write path, behind a handle that the tree and the agent share.

pub mod adapters;
pub mod agent;
mod commit;
mod failure;
mod handle;
pub mod host;
pub mod hypervisor;
pub mod local;
pub mod log;
pub mod state;
pub mod storage;

pub use crate::util::chunk_stream::ChunkReader;
pub use commit::change_watch::ChangeWatch;
pub use commit::recovery::replay_offline_log;
pub use commit::view::Events;
pub use failure::EngineFailure;
pub use handle::{Engine, EngineOptions};
pub use local::guest_access::GuestAccess;
pub use local::port_check::PortCheck;
pub use storage::audit::AuditLines;
pub use storage::data_dir::{DataDir, lock_data_dir};
pub use storage::data_dir_error::DataDirError;
pub use storage::format_stamp::FormatStamp;
pub use storage::replica::{SupportedFormats, first_snapshot};

use crate::text::Refusal;
use adapters::{JobOutput, OutputStream};
use bytes::Bytes;
use futures::future::BoxFuture;
use state::{JobId, VmId};

/// Host-local data and operations that the tree exposes. Implemented by the agent.
pub trait LocalHost: GuestAccess + Send + Sync + 'static {
    /// A VM's past console output, oldest first, bounded; empty if it never ran here.
    fn console_log(&self, vm: VmId) -> Result<Bytes, Refusal>;
    /// Opens a VM's serial console.
    fn console(&self, vm: VmId) -> BoxFuture<'static, Result<hypervisor::Console, Refusal>>;
    /// A VM's disk, encoded for transfer to another node; `None` if it is not on this host.
    fn vm_disk(&self, vm: VmId) -> Result<Option<ChunkReader>, Refusal>;
    /// Export and write-back of disks; None if this host stores none.
    fn disks(&self) -> Option<&dyn local::vm_disks::VmDisks> {
        None
    }
    /// Lines for `/vms/ID/stats`: the VM's resource usage since it started on this host.
    fn vm_stats(&self, vm: VmId) -> BoxFuture<'static, Result<Vec<(&'static str, String)>, Refusal>>;
    /// The output of a job attempt, from its start; `None` if the attempt is not on this host.
    fn job_output(
        &self,
        job: JobId,
        attempt: u64,
        stream: OutputStream,
    ) -> BoxFuture<'static, Result<Option<Box<dyn JobOutput>>, Refusal>>;
    /// The files that a job attempt left in its working directory, as a tar archive; `None` if the attempt is not on
    /// this host.
    fn job_files(&self, job: JobId, attempt: u64) -> Result<Option<ChunkReader>, Refusal>;
    /// Resolves when the attempt starts on this host, shortly before the log records it. Never resolves for another
    /// host's attempt.
    fn job_started(&self, _job: JobId, _attempt: u64) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    /// Lines for `/nodes/NAME/stats`: this host's load.
    fn node_stats(&self) -> Result<Vec<(&'static str, String)>, Refusal>;
    /// Lines for `/nodes/NAME/status`: hypervisor, accelerator, missing prerequisites, failed cleanups and the
    /// supervision tree.
    fn status(&self) -> Vec<(String, String)>;
    /// The check of published ports against this host.
    fn ports(&self) -> Option<&dyn PortCheck> {
        None
    }
    /// Creates a single-use join token. Also returns the SHA-256 of its secret.
    fn invite(&self) -> Result<(String, [u8; 32]), Refusal>;
    /// Sets the log filter, such as `info` or `blixard::fs=debug`.
    fn set_log_filter(&self, directive: &str) -> Result<(), Refusal>;
}
