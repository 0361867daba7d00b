//! The inverse of a start: kills a VM's processes, releases its resources and removes its files.

use super::resources::{Leftovers, Resource};
use super::seed;
use crate::AgentShared;
use blixard_engine::condition::Condition;
use blixard_engine_host::HostParts;
use blixard_engine_hypervisor::qemu::disk_links;
use blixard_engine_hypervisor::{Hypervisor, HypervisorError, VmProcessId};
use blixard_engine_state::{DiskKey, VmId};
use blixard_engine_volumes::VolumeError;
use std::path::{Path, PathBuf};

/// The most scans for processes that are in no record. A fence may spawn one during a scan, and the next scan finds it.
const ORPHAN_SCANS_MAX: u32 = 8;

/// Where to search for a VM's processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SearchScope {
    /// Only the given process and the listed leftovers.
    Known,
    /// Also scan the host for processes that are in no record.
    Everywhere,
}

/// A process of the VM may still exist, so no replacement may be started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KillError {
    /// The condition names the process, which is listed as a leftover.
    #[error("{0}")]
    Survivor(Condition),
    /// The scan for processes that are in no record has failed.
    #[error(transparent)]
    Scan(#[from] HypervisorError),
}

/// Kills every process of a VM.
pub(super) async fn kill_processes(
    shared: &AgentShared,
    vm: u64,
    known: Option<&VmProcessId>,
    scope: SearchScope,
) -> Result<(), KillError> {
    let mut found = shared.leftovers.processes_of(vm);
    found.extend(known.map(|record| Resource::process(vm, record)));
    let AgentShared { hypervisor, host, leftovers, .. } = shared;
    let mut survivor = kill_all(host, leftovers, found).await;
    // A fence and a TPM are in no record, and the VM's resources are free only once they are gone too.
    let has_helpers = || {
        shared
            .records
            .read(vm)
            .is_ok_and(|record| record.is_some_and(|r| r.machine.fence.is_some() || r.machine.devices.tpm().is_some()))
    };
    if scope == SearchScope::Everywhere || has_helpers() {
        let unrecorded = kill_orphans(&**hypervisor, host, leftovers, &shared.records.vm_dir(vm), &[]).await;
        survivor = survivor.or(unrecorded?);
    }
    let Some(process) = survivor else { return Ok(()) };
    let reason =
        shared.leftovers.list().into_iter().find(|(r, _)| *r == process).map(|(_, reason)| reason).unwrap_or_default();
    Err(KillError::Survivor(Condition::KillFailed { process: process.to_string(), reason }))
}

/// Kills these processes. Returns a survivor, if any.
async fn kill_all(host: &HostParts, leftovers: &Leftovers, mut processes: Vec<Resource>) -> Option<Resource> {
    processes.sort();
    processes.dedup();
    let mut survivor = None;
    for process in processes {
        if !leftovers.release(&process, host).await {
            survivor = Some(process);
        }
    }
    survivor
}

/// Kills the VM and fence processes under `root` whose run directory is not in `known`. Scans until none is found,
/// because a fence may be about to spawn its VM. Returns a survivor, if any.
pub(crate) async fn kill_orphans(
    hypervisor: &dyn Hypervisor,
    host: &HostParts,
    leftovers: &Leftovers,
    root: &Path,
    known: &[PathBuf],
) -> Result<Option<Resource>, HypervisorError> {
    for _ in 0..ORPHAN_SCANS_MAX {
        let found = hypervisor.orphans(root, known).await?;
        if found.is_empty() {
            return Ok(None);
        }
        let of_vm = |run_dir: &Path| run_dir.parent().and_then(|p| p.file_name()?.to_str()?.parse().ok());
        let processes = found.iter().map(|(record, run_dir)| {
            blixard_util::warn!(pid = record.pid, run_dir = %run_dir.display(), "killing a process that is in no record");
            // The run directory is DATA/vms/ID/GENERATION.
            Resource::process(of_vm(run_dir).unwrap_or(0), record)
        });
        if let Some(survivor) = kill_all(host, leftovers, processes.collect()).await {
            return Ok(Some(survivor));
        }
    }
    Err(HypervisorError::Transient(format!(
        "processes under {} are starting faster than they can be killed: find out what starts them",
        root.display()
    )))
}

pub(super) fn remove_record(shared: &AgentShared, vm: u64) {
    if let Err(error) = shared.records.remove(vm) {
        blixard_util::warn!(vm, %error, "cannot remove the record; the next start will find that nothing is running");
    }
}

/// Releases the resources of a VM whose process is gone, and removes its record. Its console log and disk are kept.
/// Returns false if anything is left over.
pub(crate) async fn release(shared: &AgentShared, vm: u64) -> bool {
    let released = release_resources(shared, vm).await;
    remove_record(shared, vm);
    released
}

/// Like [`release`], but keeps the record.
pub(super) async fn release_resources(shared: &AgentShared, vm: u64) -> bool {
    seed::remove(&shared.records, vm);
    shared.records.run_dirs(vm).iter().for_each(|run_dir| disk_links::remove(run_dir, |_| true));
    let cgroup = shared.leftovers.release(&Resource::Cgroup(vm), &shared.host).await;
    let tap = shared.leftovers.release(&Resource::Tap(vm), &shared.host).await;
    cgroup && tap
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum RemoveError {
    #[error(transparent)]
    Process(#[from] KillError),
    #[error("its disk could not be removed; retrying: {0}")]
    Volume(#[from] VolumeError),
    #[error("some of its resources could not be removed; retrying, and its node's status lists the leftovers")]
    Leftovers,
}

/// Removes the processes and resources of a VM that was deleted or is elsewhere, and its files if the log allows that.
pub(crate) async fn remove(shared: &AgentShared, vm: u64) -> Result<(), RemoveError> {
    // Kill first: the disk and the address are in use while the VM runs.
    kill_processes(shared, vm, None, SearchScope::Known).await?;
    let mut is_released = release(shared, vm).await;
    shared.volumes.forget_writers(VmId(vm)).await;
    if shared.volumes.dispose(DiskKey::Root(VmId(vm)), 0).await? {
        is_released &= shared.leftovers.release(&Resource::Directory(shared.records.vm_dir(vm)), &shared.host).await;
    }
    if is_released { Ok(()) } else { Err(RemoveError::Leftovers) }
}
