//! The output and files of this host's job attempts.

use crate::ChunkReader;
use blixard_engine_adapters::vm::reader::ReaderVm;
use blixard_engine_adapters::{JobOutput, OutputStream};
use blixard_engine_state::JobId;
use blixard_text::Refusal;
use futures::future::BoxFuture;

/// A selection from a job's working directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobFiles {
    All,
    /// What the job has created or changed.
    Results,
}

/// The host side of the files in `/jobs/ID`.
pub trait LocalJobs {
    /// The output of a job attempt, from its start; `None` if the attempt is not on this host.
    fn job_output(
        &self,
        job: JobId,
        attempt: u64,
        stream: OutputStream,
    ) -> BoxFuture<'static, Result<Option<Box<dyn JobOutput>>, Refusal>>;
    /// The files that a job attempt left in its working directory, as a tar archive; `None` if the attempt is not on
    /// this host.
    fn job_files(&self, job: JobId, attempt: u64, which: JobFiles) -> Result<Option<ChunkReader>, Refusal>;
    /// Resolves when the attempt starts on this host, shortly before the log records it. Never resolves for another
    /// host's attempt.
    fn job_started(&self, _job: JobId, _attempt: u64) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
    /// Starts a VM in a job's sandbox that reads this many disks for `/dump`.
    fn start_reader(&self, _disks: usize, _may_load_template: bool) -> BoxFuture<'_, Result<ReaderVm, Refusal>> {
        Box::pin(async { Err(Refusal::fault("this node runs no VMs")) })
    }
}
