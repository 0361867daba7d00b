//! The job adapter of one host: Blixard's `SimulatedAdapter` adapter with injected failures, hangs and delays. It keeps
//! the adapter contract: a failed start has started nothing, and every call except the wait for exit takes bounded
//! time.

use crate::constraints::RATIO_PERCENT_MAX;
use crate::world::World;
use async_trait::async_trait;
use blixard::engine::Engine;
use blixard::engine::adapters::{
    Adapter, AdapterError, Attempt, AttemptExit, AttemptSpec, JobOutput, OutputStream, SimulatedAdapter,
};
use blixard::engine::state::{JobId, NodeId, State};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// The longest hang of a call that must take bounded time.
const HANG_MAX_MS: u64 = 15_000;
/// The longest delay of a slow call.
const SLOW_MAX_MS: u64 = 4_000;

/// A host's adapter for one run of its daemon.
#[derive(Clone)]
pub struct FaultyAdapter {
    pub world: Arc<World>,
    pub host: usize,
    pub engine: Engine,
    pub simulated: SimulatedAdapter,
}

/// Whether a call may take effect before it fails.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FailureMode {
    NoEffect,
    MayTakeEffect,
}

impl FaultyAdapter {
    /// Runs a call with fault injection.
    async fn call<T>(
        &self,
        operation: &str,
        mode: FailureMode,
        effect: impl Future<Output = Result<T, AdapterError>>,
    ) -> Result<T, AdapterError> {
        self.world.yield_randomly().await;
        let rates = self.world.vms().fault_rates(self.host);
        let (mut chance, hangs, slow) = {
            let mut random = self.world.random();
            (random.below(100), random.below(HANG_MAX_MS), random.below(SLOW_MAX_MS))
        };
        let mut occurs = |part: u64| {
            let hit = chance < part;
            chance = chance.saturating_sub(part);
            hit
        };
        let failed = || AdapterError::Failed(format!("{operation} failed; it may work the next time"));
        if occurs(rates.fails) {
            return Err(failed());
        }
        if occurs(rates.fails_after_effect) {
            return match mode {
                FailureMode::NoEffect => Err(failed()),
                FailureMode::MayTakeEffect => effect.await.and(Err(failed())),
            };
        }
        if occurs(rates.hangs) {
            tokio::time::sleep(Duration::from_millis(hangs)).await;
            return Err(failed());
        }
        if occurs(rates.slow) {
            tokio::time::sleep(Duration::from_millis(slow)).await;
        }
        effect.await
    }

    /// Starts the attempt and records it for checking.
    async fn start_attempt(&self, order: &AttemptSpec, node_state: &State) -> Result<Arc<dyn Attempt>, AdapterError> {
        let attempt = self.simulated.start(order).await?;
        let record = self.world.reference().jobs.record(order.job).cloned();
        self.world.attempts().record_start(&self.world, self.host, order, record.as_ref(), node_state);
        self.check_capacity(order.job);
        // Cancellation point: the attempt exists but the agent does not know yet.
        self.world.yield_randomly().await;
        Ok(attempt)
    }

    /// Checks that the attempts that the log assigns to this node fit on it.
    fn check_capacity(&self, job: u64) {
        let state = self.world.reference().state.clone();
        let id = NodeId(self.host as u64 + 1);
        let Some(node) = state.nodes.get(id) else { return };
        let is_assigned = |job: u64, attempt: u64| {
            state
                .jobs
                .get(JobId(job))
                .is_some_and(|job| job.is_active() && job.node == Some(id) && job.attempt == attempt)
        };
        let (cpus, memory) = self.world.attempts().usage(&self.world, self.host, is_assigned);
        // Lowering the memory ratio does not evict jobs, so check against the highest ratio.
        let memory_max = node.memory_bytes / 100 * u64::from(RATIO_PERCENT_MAX);
        if cpus > u64::from(node.cpus) || memory > memory_max {
            self.world.violation(format!(
                "job {job} raises job usage to {cpus} CPUs and {memory} bytes on node {id}, which has {} and {}",
                node.cpus, memory_max
            ));
        }
    }

    fn handle(&self, attempt: Arc<dyn Attempt>, run_dir: &Path) -> Arc<dyn Attempt> {
        Arc::new(AttemptHandle { host: self.clone(), attempt, run_dir: run_dir.to_owned() })
    }
}

/// Like a real adapter, this one outlives the agent, so its attempts have directories.
#[async_trait]
impl Adapter for FaultyAdapter {
    fn name(&self) -> &'static str {
        self.simulated.name()
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        self.simulated.probe().await
    }

    async fn start(&self, order: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        // Read the state before the first await: the agent has just decided on it to start this attempt.
        let node_state = self.engine.state();
        let attempt = self.call("beginning", FailureMode::NoEffect, self.start_attempt(order, &node_state)).await?;
        Ok(self.handle(attempt, &order.run_dir))
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        let found = self.call("taking back", FailureMode::MayTakeEffect, self.simulated.adopt(run_dir)).await?;
        Ok(found.map(|attempt| self.handle(attempt, run_dir)))
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        let remove = async {
            self.simulated.remove(run_dir).await?;
            self.world.attempts().remove(self.host, run_dir);
            self.world.yield_randomly().await;
            Ok(())
        };
        self.call("removing", FailureMode::MayTakeEffect, remove).await
    }

    async fn output(&self, run_dir: &Path, which: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        self.simulated.output(run_dir, which).await
    }
}

/// The agent's handle to an attempt.
struct AttemptHandle {
    host: FaultyAdapter,
    attempt: Arc<dyn Attempt>,
    run_dir: std::path::PathBuf,
}

#[async_trait]
impl Attempt for AttemptHandle {
    fn pid(&self) -> Option<u32> {
        self.attempt.pid()
    }

    async fn feed(&self, offset: u64, bytes: &[u8]) -> Result<u64, AdapterError> {
        // Sometimes accept only a prefix and then fail.
        let part = self.host.world.random().index(bytes.len() + 1);
        let cut = {
            let rates = self.host.world.vms().fault_rates(self.host.host);
            self.host.world.random().percent(rates.fails_after_effect)
        };
        if cut {
            self.attempt.feed(offset, &bytes[..part]).await?;
            self.host.world.yield_randomly().await;
            return Err(AdapterError::Failed("feeding failed in the midst of it".to_owned()));
        }
        self.host.call("feeding", FailureMode::MayTakeEffect, self.attempt.feed(offset, bytes)).await
    }

    async fn input_accepted(&self) -> Result<u64, AdapterError> {
        self.host.call("asking", FailureMode::MayTakeEffect, self.attempt.input_accepted()).await
    }

    async fn end_input(&self) -> Result<(), AdapterError> {
        let end = async {
            self.attempt.end_input().await?;
            self.host.world.attempts().end_input(&self.host.world, self.host.host, &self.run_dir);
            Ok(())
        };
        self.host.call("ending the input", FailureMode::MayTakeEffect, end).await
    }

    async fn cancel(&self, grace_ms: u64) -> Result<(), AdapterError> {
        let cancel = async {
            self.attempt.cancel(grace_ms).await?;
            self.host.world.attempts().end(&self.host.world, self.host.host, &self.run_dir);
            Ok(())
        };
        self.host.call("cancelling", FailureMode::MayTakeEffect, cancel).await
    }

    async fn ended(&self) -> Result<AttemptExit, AdapterError> {
        let exit = self.attempt.ended().await?;
        self.host.call("looking after it", FailureMode::MayTakeEffect, async { Ok(exit) }).await
    }
}
