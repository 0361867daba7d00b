//! The sampler behind the `usage` files: measures this host and its VMs at a fixed interval, and keeps the last hour.

mod history;
mod sample;

pub(super) use history::UsageHistory;

use super::Agent;
use super::metrics::{self, Errors, Meters};
use super::vm::guest_sampler;
use blixard_engine::Engine;
use blixard_engine_host::stats;
use blixard_engine_state::NodeId;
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
            async move {
                let sampling = run(&shared.engine, shared.options.node, &shared.meters, &shared.usage);
                stop.run_until_cancelled(sampling).await.unwrap_or(Ok(()))
            }
        };
        supervisor.start("usage-sampler", RestartPolicy::VITAL, start)
    }

    /// Starts the task that follows the file systems and the clocks of the guests.
    pub fn start_guest_sampler(&self, supervisor: &Supervisor) -> Result<(), String> {
        let shared = self.0.clone();
        let start = move |stop: CancellationToken| {
            let shared = shared.clone();
            async move {
                stop.run_until_cancelled(guest_sampler::run(&shared)).await;
                Ok(())
            }
        };
        supervisor.start("guest-sampler", RestartPolicy::VITAL, start)
    }
}

async fn run(engine: &Engine, node: NodeId, meters: &Arc<Meters>, usage: &UsageHistory) -> Result<(), String> {
    let mut previous = measure(meters.clone()).await?;
    let mut ticks = interval_at(Instant::now() + FIRST_INTERVAL, INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let sample = measure(meters.clone()).await?;
        // A broken wall clock leaves a gap. It is no reason to stop the node.
        if let Ok(now) = engine.time() {
            let (state, now_ms) = (engine.state(), now.millis());
            // A VM without a node may well start here again.
            let is_kept = |id| state.vms.get(id).is_some_and(|vm| vm.power.node().is_none_or(|on| on == node));
            usage.record(sample.host_row(&previous, now_ms), sample.vm_rows(&previous, now_ms), is_kept);
        }
        previous = sample;
    }
}

async fn measure(meters: Arc<Meters>) -> Result<Sample, String> {
    let mut errors = Errors::default();
    let vms = metrics::query_hypervisors(meters.instances.with_process(), &mut errors).await;
    // No timeout: while the data directory hangs, each further attempt would block another thread of the pool.
    blocking::run(move || {
        let pids: Vec<_> = vms.iter().map(|(_, pid)| *pid).collect();
        let vms = metrics::read_vms(&meters, vms, &mut errors).into_iter().zip(pids);
        Sample {
            taken: Instant::now(),
            cpu: errors.check(stats::of_cpus()),
            host: errors.check(stats::of_host()),
            data_disk: errors.check(metrics::data_disk(&meters)),
            vms: vms.filter_map(|(usage, pid)| Some(((usage.id, pid?), usage))).collect(),
        }
    })
    .await
}
