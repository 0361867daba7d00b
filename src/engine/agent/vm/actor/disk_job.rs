//! An actor's step for a disk job.

use super::{HYPERVISOR_TIMEOUT, VM_RETRY_DELAY, VmActor, or_pending};
use crate::operations::disk_job::{JobRun, members};
use crate::vm::decide::{VmStep, decide};
use crate::vm::hardware::Hardware;
use blixard_engine_hypervisor::ROOT_DISK;
use blixard_engine_state::{ActualState, DiskJob, DiskJobOutcome, DiskKey, Operation, Vm, VmReport};
use blixard_engine_volumes::{LiveDisk, VolumeError};
use futures::FutureExt;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

impl VmActor {
    /// Takes the job to its next report. It yields to any other step, such as a stop, and is resumed later.
    pub(super) async fn run_disk_job(&mut self, vm: &Vm, job: DiskJob, stop: &CancellationToken) -> Result<(), String> {
        let Some(operation) = vm.operations.get(job.kind()) else { return Ok(()) };
        let volumes = self.shared.volumes.clone();
        let instance = self.owned.as_ref().map(|owned| owned.instance.clone());
        let live = instance.as_deref().map(|instance| LiveDisk { instance, device: ROOT_DISK });
        let interrupt = CancellationToken::new();
        let members = &members(&volumes.engine.state(), vm, job);
        let pauses = vm.is_saving_memory() && operation.is_irreversible;
        let record = pauses.then(|| self.shared.records.read(self.id.0).ok()?).flatten();
        let hardware = record.map(|record| Hardware::of(vm, record.machine));
        let run = JobRun { volumes: &volumes, vm, job, members, operation, live, hardware, interrupt: &interrupt };
        let mut running = run.run().boxed();
        let mut result = None;
        while result.is_none() {
            let Some(current) = self.still_at(job, operation).filter(|_| !stop.is_cancelled()) else {
                interrupt.cancel();
                result = tokio::time::timeout(HYPERVISOR_TIMEOUT, &mut running).await.ok().filter(Result::is_ok);
                break;
            };
            self.wait(&current, stop, (&mut running).map(|ended| result = Some(ended))).await?;
        }
        drop(running);
        if pauses {
            let is_saved = matches!(
                result,
                Some(Ok(VmReport::DiskJob { outcome: DiskJobOutcome::Saved { memory: Ok(_), .. }, .. }))
            );
            self.end_save(is_saved && vm.is_suspending() && !stop.is_cancelled()).await?;
        }
        match result {
            _ if stop.is_cancelled() => return Ok(()),
            Some(Ok(report)) => self.report(vm.power.generation(), report).await?,
            Some(Err(error)) => return self.await_disk_job_retry(job, operation, error, stop).await,
            None => {}
        }
        volumes.tidy(DiskKey::Root(self.id)).await;
        for id in members {
            volumes.tidy(DiskKey::Named(*id)).await;
        }
        Ok(())
    }

    /// The VM, if its next step is still this job. The same job may have been cancelled and requested again.
    fn still_at(&mut self, job: DiskJob, operation: &Operation) -> Option<Arc<Vm>> {
        let state = self.shared.engine.state();
        let vm = state.vms.get(self.id)?.clone();
        let is_same = operation.id.is_none_or(|id| vm.operations.numbered(id).is_some());
        (is_same && decide(&state, &vm, &self.observe(&state, &vm)) == VmStep::DiskJob(job)).then_some(vm)
    }

    async fn await_disk_job_retry(
        &mut self,
        job: DiskJob,
        operation: &Operation,
        error: VolumeError,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        blixard_util::warn!(vm = %self.id, %job, %error, "the disk job was interrupted; retrying");
        let Some(vm) = self.still_at(job, operation) else { return Ok(()) };
        // The start waits for the job, which another node may be able to do.
        if vm.power.actual() == ActualState::Starting && error.is_unreachable() && operation.id.is_some() {
            return self
                .report(vm.power.generation(), VmReport::Failed { message: error.to_string(), may_retry: true })
                .await;
        }
        // Each wait starts the timer of a failed VM's next start anew.
        let delay = vm.power.retries().due_ms.is_none().then(|| tokio::time::sleep(VM_RETRY_DELAY));
        self.wait(&vm, stop, or_pending(delay)).await
    }
}
