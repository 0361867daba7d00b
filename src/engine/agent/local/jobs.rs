//! [`LocalJobs`] for the attempts that this agent runs.

use crate::engine::ChunkReader;
use crate::engine::adapters::{JobOutput, OutputStream};
use crate::engine::agent::Agent;
use crate::engine::local::LocalJobs;
use crate::engine::state::JobId;
use crate::text::Refusal;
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

    fn job_files(&self, job: JobId, attempt: u64) -> Result<Option<ChunkReader>, Refusal> {
        self.0.jobs.files(job, attempt)
    }

    fn job_started(&self, job: JobId, attempt: u64) -> BoxFuture<'static, ()> {
        let jobs = self.0.jobs.clone();
        Box::pin(async move { jobs.wait_until_running(job, attempt).await })
    }
}
