//! Node leases: renewing this node's own, and expiring those of silent nodes.

pub(super) mod clock_offset;
pub mod expiry;
pub(super) mod renew;

use super::{AgentError, AgentOptions};
use blixard_engine::Engine;
use blixard_engine_host::HostParts;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use clock_offset::ClockOffset;
use renew::LeaseHolder;
use std::sync::Arc;
use tokio::sync::watch;

/// Starts the tasks that renew this node's lease and expire those of other nodes.
pub(super) fn start(
    engine: &Engine,
    host: &HostParts,
    supervisor: &Supervisor,
    options: &AgentOptions,
) -> Result<Arc<LeaseHolder>, AgentError> {
    let AgentOptions { node, lease: lease_options, .. } = *options;
    let holder = Arc::new(LeaseHolder::open(&options.data_dir, host, lease_options)?);
    if renew::has_fenced_vms(&engine.state(), node) {
        holder.require();
    }
    let (task_holder, task_engine) = (holder.clone(), engine.clone());
    let renew = move |stop| {
        let (task_holder, task_engine) = (task_holder.clone(), task_engine.clone());
        async move { task_holder.run(task_engine, node, stop).await }
    };
    supervisor.start("lease", RestartPolicy::VITAL, renew).map_err(AgentError::Task)?;
    let task_engine = engine.clone();
    let watch = move |stop| expiry::watch(task_engine.clone(), node, lease_options, stop);
    supervisor.start("lease-watch", RestartPolicy::VITAL, watch).map_err(AgentError::Task)?;
    Ok(holder)
}

/// Starts the task that measures the clock offset at each lease renewal.
pub(super) fn start_clock_offset(
    engine: &Engine,
    lease: &Arc<LeaseHolder>,
    supervisor: &Supervisor,
) -> Result<watch::Receiver<Option<ClockOffset>>, AgentError> {
    let (found, clock_offset) = watch::channel(None);
    let (task_engine, lease) = (engine.clone(), lease.clone());
    let measure = move |stop| clock_offset::measure(task_engine.clone(), lease.renewals(), found.clone(), stop);
    supervisor.start("clock-offset", RestartPolicy::VITAL, measure).map_err(AgentError::Task)?;
    Ok(clock_offset)
}
