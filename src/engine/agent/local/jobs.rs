//! [`LocalJobs`] for the attempts that this agent runs.

use crate::Agent;
use blixard_engine::ChunkReader;
use blixard_engine::local::{JobFiles, LocalJobs};
use blixard_engine_adapters::vm::reader::ReaderVm;
use blixard_engine_adapters::{JobOutput, OutputStream};
use blixard_engine_state::JobId;
use blixard_text::Refusal;
use futures::future::BoxFuture;

impl LocalJobs for Agent {
    fn job_output(
        &self,
        job: JobId,
        attempt: u64,
        stream: OutputStream,
    ) -> BoxFuture<'static, Result<Option<Box<dyn JobOutput>>, Refusal>> {
        let jobs = self.0.jobs.clone();
        Box::pin(async move { jobs.output(job, attempt, stream).await })
    }

    fn job_files(&self, job: JobId, attempt: u64, which: JobFiles) -> Result<Option<ChunkReader>, Refusal> {
        self.0.jobs.files(job, attempt, which)
    }

    fn job_started(&self, job: JobId, attempt: u64) -> BoxFuture<'static, ()> {
        let jobs = self.0.jobs.clone();
        Box::pin(async move { jobs.wait_until_running(job, attempt).await })
    }

    fn start_reader(&self, disks: usize, may_load_template: bool) -> BoxFuture<'_, Result<ReaderVm, Refusal>> {
        Box::pin(self.0.jobs.start_reader(disks, may_load_template))
    }
}
