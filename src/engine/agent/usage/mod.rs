//! The sampler behind the `usage` files: measures this host and its VMs at a fixed interval, and keeps the last hour.

mod history;
mod sample;

pub(super) use history::UsageHistory;

use super::metrics::{self, Errors};
use super::{Agent, AgentShared};
use blixard_engine_host::stats;
use blixard_util::blocking;
use blixard_util::supervisor::{RestartPolicy, Supervisor};
use sample::Sample;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(10);
/// A row needs two samples. The second comes early, so that a node has a row soon after it starts.
const FIRST_INTERVAL: Duration = Duration::from_millis(500);

impl Agent {
    /// Starts the task that records the usage of this host and its VMs.
    pub fn start_usage_sampler(&self, supervisor: &Supervisor) -> Result<(), String> {
        let shared = self.0.clone();
        let start = move |stop: CancellationToken| {
            let shared = shared.clone();
            async move { stop.run_until_cancelled(run(&shared)).await.unwrap_or(Ok(())) }
        };
        supervisor.start("usage-sampler", RestartPolicy::VITAL, start)
    }
}

async fn run(shared: &Arc<AgentShared>) -> Result<(), String> {
    let mut previous = measure(shared.clone()).await?;
    let mut ticks = interval_at(Instant::now() + FIRST_INTERVAL, INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let sample = measure(shared.clone()).await?;
        // A broken wall clock leaves a gap. It is no reason to stop the node.
        if let Ok(now) = shared.engine.time() {
            let (state, now_ms) = (shared.engine.state(), now.millis());
            // A VM without a node may well start here again.
            let is_kept = |id| state.vms.get(id).is_some_and(|vm| vm.node.is_none_or(|on| on == shared.options.node));
            shared.usage.record(sample.host_row(&previous, now_ms), sample.vm_rows(&previous, now_ms), is_kept);
        }
        previous = sample;
    }
}

async fn measure(shared: Arc<AgentShared>) -> Result<Sample, String> {
    let mut errors = Errors::default();
    let vms = metrics::query_hypervisors(shared.instances.with_process(), &mut errors).await;
    // No timeout: while the data directory hangs, each further attempt would block another thread of the pool.
    blocking::run(move || {
        let pids: Vec<_> = vms.iter().map(|(_, pid)| *pid).collect();
        let vms = metrics::read_vms(&shared, vms, &mut errors).into_iter().zip(pids);
        Sample {
            taken: Instant::now(),
            cpu: errors.check(stats::of_cpus()),
            host: errors.check(stats::of_host()),
            data_disk: errors.check(metrics::data_disk(&shared)),
            vms: vms.filter_map(|(usage, pid)| Some(((usage.id, pid?), usage))).collect(),
        }
    })
    .await
}
