//! The disk jobs of snapshots: checks that the disk is the VM's, and runs the job's steps.

use super::steps::{self, StepError};
use super::{chain, files, image};
use crate::AgentShared;
use crate::vm::directory::DiskDir;
use crate::vm::disk::check_present;
use crate::vm::disk::clone::copy_snapshot;
use blixard_engine_host::disks::stored_bytes;
use blixard_engine_hypervisor::Instance;
use blixard_engine_state::{DiskJob, DiskJobOutcome, Vm};

/// Does the job, in `instance` if the VM has a process. After an error the job must run again.
pub(crate) async fn run_job(
    shared: &AgentShared,
    vm: &Vm,
    job: DiskJob,
    instance: Option<&dyn Instance>,
) -> Result<DiskJobOutcome, String> {
    if !shared.host.disks.holds_data() {
        return Ok(DiskJobOutcome::Done { stored_bytes: 0, was_frozen: false });
    }
    let dir = DiskDir::open(shared, vm).await?;
    dir.confirm_assigned(shared).await.map_err(|refusal| refusal.message)?;
    let result = run_steps(shared, vm, &dir, job, instance).await;
    dir.remove_unused_links().await;
    match result {
        Ok((stored_bytes, was_frozen)) => Ok(DiskJobOutcome::Done { stored_bytes, was_frozen }),
        Err(StepError::Failed(reason)) => Ok(DiskJobOutcome::Failed(reason)),
        Err(StepError::Unfinished(reason)) => Err(reason),
    }
}

async fn run_steps(
    shared: &AgentShared,
    vm: &Vm,
    dir: &DiskDir,
    job: DiskJob,
    instance: Option<&dyn Instance>,
) -> Result<(u64, bool), StepError> {
    let (files, owner) = (files(dir), shared.host.guest_ids(vm.id.0));
    let is_present = check_present(shared, vm, dir).map_err(StepError::Failed);
    match job {
        DiskJob::Take(id) => {
            is_present?;
            let was_frozen = steps::take(&files, id.0, owner, instance).await?;
            Ok((stored_bytes(&files.layer(id.0)), was_frozen))
        }
        // The records of a lost disk can be removed.
        DiskJob::Remove(_) if is_present.is_err() && files.ids()?.is_empty() => Ok((0, false)),
        DiskJob::Remove(id) => {
            is_present?;
            let _exclusive = shared.layer_locks.of(vm.id).write_owned().await;
            let chain = files.chain(image(shared, vm), None, owner)?;
            Ok((steps::remove(&files, chain, id.0, instance).await?, false))
        }
        DiskJob::Revert(id) => {
            is_present?;
            let chain = chain(shared, vm, dir, None)?;
            steps::revert(&files, &chain, id.0).await.map(|()| (0, false))
        }
        DiskJob::CloneFrom { vm: source, snapshot } => {
            copy_snapshot(shared, vm, dir, source, snapshot).await?;
            Ok((0, false))
        }
    }
}
