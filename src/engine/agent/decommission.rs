//! Decommissioning of a node that was removed from its cluster. Its VMs and jobs are killed, because they may already
//! have restarted elsewhere with the same addresses.

use super::jobs;
use super::vm::disk::DISK_LABEL;
use super::vm::record::{VmRecords, remove_if_exists};
use super::vm::resources::{Leftovers, Resource};
use super::vm::start::kill_orphans;
use super::{AgentError, disk_markers_dir};
use crate::engine::adapters::Adapter;
use crate::engine::host::HostParts;
use crate::engine::hypervisor::Hypervisor;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Kills all jobs and VMs of this data directory and releases their resources. The VMs' data is kept, in directories
/// named `NUMBER.removed-1`.
///
/// If something cannot be killed or released, this fails and the next call retries.
pub async fn decommission(
    data_dir: &Path,
    hypervisor: &dyn Hypervisor,
    host: &HostParts,
    (adapters, missing): (Vec<Arc<dyn Adapter>>, Vec<String>),
) -> Result<(), AgentError> {
    // A job that cannot be killed must not keep the VMs running, so its error is checked later.
    let jobs_ended = jobs::terminate_all(&data_dir.join("jobs"), adapters, &missing).await;
    let io = |error| AgentError::Io(data_dir.to_owned(), error);
    let (records, leftovers) = (VmRecords::open(data_dir).map_err(io)?, Leftovers::open(data_dir).map_err(io)?);
    kill_orphans(hypervisor, host, &leftovers, records.root(), &[]).await?;
    for vm in host.cgroups.list() {
        leftovers.release(&Resource::Cgroup(vm), host).await;
    }
    for vm in host.net.taps().await? {
        leftovers.release(&Resource::Tap(vm), host).await;
    }
    host.net.prune_bridges(&[]).await?;
    super::network::clear(host, data_dir).await?;
    leftovers.retry(host).await;
    let leftover = leftovers.list().first().map(|(resource, reason)| format!("{resource}: {reason}"));
    if let Some(leftover) = jobs_ended.err().or(leftover) {
        return Err(AgentError::Task(format!(
            "this node was removed from its cluster, but its cleanup failed: {leftover}; fix that, then start it again"
        )));
    }
    // A VM with the same number in another cluster must not find this data. Move each directory separately, because
    // their parent may be a mount point.
    records.vms().and_then(|vms| vms.into_iter().try_for_each(|vm| set_aside(&records, vm).map(drop))).map_err(io)?;
    match std::fs::remove_dir_all(disk_markers_dir(data_dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io(error)),
        _ => Ok(()),
    }
}

/// Moves a VM's directory aside, and returns its new path.
pub(super) fn set_aside(records: &VmRecords, vm: u64) -> io::Result<PathBuf> {
    let dir = records.vm_dir(vm);
    let aside = unused_aside_path(&dir)?;
    std::fs::rename(&dir, &aside)?;
    // Remove the label, so that an operator can deliberately restore the disk to another VM.
    remove_if_exists(&aside.join(DISK_LABEL))?;
    Ok(aside)
}

/// The first unused name of the form `NUMBER.removed-N` next to a VM's directory.
pub(super) fn unused_aside_path(dir: &Path) -> io::Result<PathBuf> {
    let mut asides = (1..=u64::MAX).map(|index| dir.with_extension(format!("removed-{index}")));
    asides.find(|aside| !aside.exists()).ok_or_else(|| io::ErrorKind::AlreadyExists.into())
}
