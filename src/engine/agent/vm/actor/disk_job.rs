//! An actor's step for taking, removing or reverting to a snapshot.

use super::{VmActor, or_pending};
use crate::vm::decide::VmStep;
use crate::vm::disk::layers::run_job;
use blixard_engine_state::{DiskJob, Vm, VmReport};
use futures::FutureExt;
use tokio_util::sync::CancellationToken;

impl VmActor {
    /// Does the job and reports its outcome. A copy yields to any other step, such as a stop, and is resumed later.
    pub(super) async fn run_disk_job(&mut self, vm: &Vm, job: DiskJob, stop: &CancellationToken) -> Result<(), String> {
        if let Some(operation) = vm
            .operations
            .get(job.kind())
            .filter(|operation| !operation.is_irreversible)
            .and_then(|operation| operation.id)
        {
            return self.report(vm.generation, VmReport::Irreversible { operation }).await;
        }
        let (shared, instance) = (self.shared.clone(), self.owned.as_ref().map(|owned| owned.instance.clone()));
        let mut running = run_job(&shared, vm, job, instance.as_deref()).boxed();
        // Taking a snapshot is quick, and must get as far as thawing the guest.
        let mut result = if matches!(job, DiskJob::Take(_)) { Some((&mut running).await) } else { None };
        let result = loop {
            if let Some(result) = result.take() {
                break result;
            }
            let Some(current) = shared.engine.state().vms.get(self.id).cloned() else { return Ok(()) };
            if stop.is_cancelled() || self.decide(&current) != VmStep::DiskJob(job) {
                return Ok(());
            }
            self.wait(&current, stop, (&mut running).map(|ended| result = Some(ended))).await?;
        };
        match result {
            Ok(outcome) => {
                let generation = shared.engine.state().vms.get(self.id).map_or(vm.generation, |vm| vm.generation);
                let operation = vm.operations.get(job.kind()).and_then(|operation| operation.id);
                return self.report(generation, VmReport::DiskJob { job, outcome, operation }).await;
            }
            Err(reason) => blixard_util::warn!(vm = %self.id, %job, reason, "the disk job was interrupted; retrying"),
        }
        tokio::select! {
            exit = or_pending(instance.as_ref().map(|instance| instance.exited())) => self.set_exited(exit),
            _is_stopping = self.wait_to_retry(stop) => {}
        }
        Ok(())
    }
}
