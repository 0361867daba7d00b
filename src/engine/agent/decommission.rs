//! A node that was removed from its cluster: what runs here of it may have begun elsewhere by now, with the same addresses, and ends.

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

/// Ends all jobs and machines of this data folder and gives back what they held. What the machines have written stays, in folders called
/// `NUMBER.removed-1`.
///
/// # Errors
/// Something can't be ended, or given back: it is tried again by the next call.
pub async fn decommission(
    data_dir: &Path,
    hypervisor: &dyn Hypervisor,
    host: &HostParts,
    (adapters, missing): (Vec<Arc<dyn Adapter>>, Vec<String>),
) -> Result<(), AgentError> {
    // One that does not end keeps no machine running.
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
            "this node has been removed from its cluster, and not all that it had there ends: {leftover}; mend that, and start it again"
        )));
    }
    // Another cluster's VM of the same number must not find what is there. Each by itself, for the folder may be a file system of its own.
    records.vms().and_then(|vms| vms.into_iter().try_for_each(|vm| set_aside(&records, vm).map(drop))).map_err(io)?;
    match std::fs::remove_dir_all(disk_markers_dir(data_dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io(error)),
        _ => Ok(()),
    }
}

/// What is in a VM's folder is nobody's any more; gives where it is then.
pub(super) fn set_aside(records: &VmRecords, vm: u64) -> io::Result<PathBuf> {
    let dir = records.vm_dir(vm);
    let aside = unused_aside_path(&dir)?;
    std::fs::rename(&dir, &aside)?;
    // Whoever brings it back as another VM's means it.
    remove_if_exists(&aside.join(DISK_LABEL))?;
    Ok(aside)
}

/// Where what is in a VM's folder can be set aside: `NUMBER.removed-1`, or the next one that is free.
pub(super) fn unused_aside_path(dir: &Path) -> io::Result<PathBuf> {
    let mut asides = (1..=u64::MAX).map(|index| dir.with_extension(format!("removed-{index}")));
    asides.find(|aside| !aside.exists()).ok_or_else(|| io::ErrorKind::AlreadyExists.into())
}
