//! Decommissioning of a node that was removed from its cluster. Its VMs and jobs are killed, because they may already
//! have restarted elsewhere with the same addresses.

use super::AgentError;
use super::jobs;
use super::vm::resources::{Leftovers, Resource};
use super::vm::teardown::kill_orphans;
use crate::record::VmRecords;
use blixard_engine_adapters::Adapter;
use blixard_engine_host::HostParts;
use blixard_engine_host::files::ignore_missing;
use blixard_engine_hypervisor::Hypervisor;
use blixard_engine_volumes::{markers_dir, set_directory_aside};
use std::path::Path;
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
    records
        .vms()
        .and_then(|vms| vms.into_iter().try_for_each(|vm| set_directory_aside(&records.vm_dir(vm))))
        .map_err(io)?;
    ignore_missing(std::fs::remove_dir_all(markers_dir(data_dir))).map_err(io)
}
