//! The warm pool adapter (`isolation=pool`). A job takes a VM that has already booted, uses it alone, and the VM ends
//! with the job. If none is ready, the job boots one as with `isolation=vm`.
//!
//! VMs of a shape are kept warm from the first job that needs one until some time after the last. A warm VM belongs to
//! this run of the daemon: its shim stops it when the daemon exits for any reason.

use super::shape::{Shape, WARM_PREFIX};
use super::{REQUEST_FILE, VmAdapter, exec_request, request_file_error};
use crate::process::WarmVmGuard;
use crate::{Adapter, AdapterError, Attempt, AttemptSpec, JobOutput, OutputStream, daemon_run_id};
use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The number of warm VMs per shape.
const WARM_PER_SHAPE: usize = 2;
/// The total guest memory of all warm VMs. The scheduler does not account for it; it comes out of the host's reserve.
const POOL_BYTES_MAX: u64 = 1 << 30;
/// How long a shape is kept warm after the last job that needed it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// The delay after a failure to start a warm VM.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// A booted VM that waits for a job.
#[derive(Debug)]
struct WarmVm {
    shape: Shape,
    run_dir: PathBuf,
    guard: WarmVmGuard,
}

#[derive(Debug, Default)]
struct WarmPoolState {
    /// The shapes in demand, each with its expiry.
    shapes: Vec<(Shape, Instant)>,
    warm: Vec<WarmVm>,
}

impl WarmPoolState {
    /// A shape that needs another warm VM and fits in the memory limit.
    fn shape_to_fill(&self) -> Option<Shape> {
        let bytes: u64 = self.warm.iter().map(|warm| warm.shape.memory_bytes).sum();
        let count_of = |shape: &Shape| self.warm.iter().filter(|warm| warm.shape == *shape).count();
        let fits = |shape: &&Shape| {
            bytes.saturating_add(shape.memory_bytes) <= POOL_BYTES_MAX && count_of(shape) < WARM_PER_SHAPE
        };
        self.shapes.iter().map(|(shape, _)| shape).find(fits).cloned()
    }

    /// The next shape to start, and the next expiry.
    fn next_work(&self) -> (Option<Shape>, Option<Instant>) {
        (self.shape_to_fill(), self.shapes.iter().map(|(_, until)| *until).min())
    }

    /// Removes and returns the VMs whose shape has expired.
    fn take_expired(&mut self, now: Instant) -> Vec<WarmVm> {
        self.shapes.retain(|(_, until)| *until > now);
        let shapes = &self.shapes;
        self.warm.extract_if(.., |warm| !shapes.iter().any(|(shape, _)| *shape == warm.shape)).collect()
    }
}

/// The adapter that runs jobs in warm VMs.
#[derive(Debug)]
pub struct PoolAdapter {
    vm: Arc<VmAdapter>,
    dir: PathBuf,
    state: Mutex<WarmPoolState>,
    changed: Notify,
}

impl PoolAdapter {
    /// `dir` holds the run directories of jobs and of warm VMs (`warm-*`).
    pub fn new(vm: Arc<VmAdapter>, dir: &Path) -> PoolAdapter {
        PoolAdapter { vm, dir: dir.to_owned(), state: Mutex::default(), changed: Notify::new() }
    }

    fn state(&self) -> MutexGuard<'_, WarmPoolState> {
        self.state.lock()
    }

    /// The number of warm VMs.
    pub fn warm_count(&self) -> usize {
        self.state().warm.len()
    }

    /// Takes a matching VM, if there is one, and records the demand for its shape.
    fn take(&self, shape: &Shape) -> Option<WarmVm> {
        let mut state = self.state();
        // Drop shapes whose image has been replaced.
        state.shapes.retain(|(known, _)| known != shape && (known.boot != shape.boot || known.files == shape.files));
        // The most recently requested shape is refilled first.
        state.shapes.insert(0, (shape.clone(), Instant::now() + IDLE_TIMEOUT));
        let found = state.warm.iter().position(|warm| warm.shape == *shape);
        let taken = found.map(|at| state.warm.swap_remove(at));
        drop(state);
        self.changed.notify_one();
        taken
    }

    async fn hand_over(&self, warm: WarmVm, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        let line = exec_request(spec).print() + "\n";
        if let Err(error) = std::fs::write(warm.run_dir.join(REQUEST_FILE), line) {
            let error = request_file_error(&warm.run_dir, &error);
            self.discard(warm).await;
            return Err(error);
        }
        self.vm.process.hand_over(warm.guard, &warm.run_dir, spec).await?;
        self.vm.adopt(&spec.run_dir).await?.ok_or(AdapterError::Ended)
    }

    async fn start_warm(&self, shape: Shape) -> Result<(), AdapterError> {
        let spec = shape.idle_attempt(&self.dir)?;
        let run_dir = spec.run_dir.clone();
        match self.vm.process.start_warm_vm(&spec, self.vm.process_spec(&spec, &shape.boot, None)).await {
            Ok(guard) => {
                self.state().warm.push(WarmVm { shape, run_dir, guard });
                Ok(())
            }
            Err(error) => {
                self.vm.remove(&run_dir).await?;
                Err(error)
            }
        }
    }

    async fn discard(&self, warm: WarmVm) {
        drop(warm.guard);
        if let Err(error) = self.vm.remove(&warm.run_dir).await {
            // The next start of the daemon retries this.
            blixard_util::warn!(%error, "cannot remove a warm VM");
        }
    }

    /// Removes the directories of warm VMs left by a killed daemon. The VMs exited with it.
    async fn remove_stale(&self) -> Result<(), AdapterError> {
        let entries = match std::fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(|error| request_file_error(&self.dir, &error))?,
        };
        for entry in entries {
            let path = entry.map_err(|error| request_file_error(&self.dir, &error))?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if name.starts_with(WARM_PREFIX) && !is_warm_dir(name) {
                self.vm.remove(&path).await?;
            }
        }
        Ok(())
    }
}

/// Is this the name of the directory of a warm VM that this run of the daemon started?
pub fn is_warm_dir(name: &str) -> bool {
    name.strip_prefix(WARM_PREFIX).is_some_and(|rest| rest.starts_with(&format!("{}-", daemon_run_id())))
}

#[async_trait]
impl Adapter for PoolAdapter {
    fn name(&self) -> &'static str {
        "pool"
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        self.remove_stale().await?;
        self.vm.probe().await
    }

    async fn start(&self, spec: &AttemptSpec) -> Result<Arc<dyn Attempt>, AdapterError> {
        self.vm.check(spec)?;
        // Secrets, the tree and egress= enter a sandbox when it is created, so a warm VM cannot take them.
        let shape =
            Shape::of(spec).await.filter(|_| spec.secrets.is_empty() && !spec.has_tree && spec.egress.is_none());
        while let Some(warm) = shape.as_ref().and_then(|shape| self.take(shape)) {
            match self.hand_over(warm, spec).await {
                Err(error @ AdapterError::Indeterminate(_)) => return Err(error),
                Ok(attempt) => return Ok(attempt),
                Err(error) => {
                    blixard_util::debug!(%error, "cannot use a warm VM");
                    self.vm.remove(&spec.run_dir).await?;
                    let created = std::fs::DirBuilder::new().mode(0o700).create(&spec.run_dir);
                    created.map_err(|error| request_file_error(&spec.run_dir, &error))?;
                }
            }
        }
        self.vm.start(spec).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        self.vm.adopt(run_dir).await
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        self.vm.remove(run_dir).await
    }

    async fn output(&self, run_dir: &Path, stream: OutputStream) -> Result<Box<dyn JobOutput>, AdapterError> {
        self.vm.output(run_dir, stream).await
    }

    async fn run_background(&self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let expired = self.state().take_expired(Instant::now());
            for warm in expired {
                self.discard(warm).await;
            }
            let (to_fill, next) = self.state().next_work();
            let failed = match to_fill {
                Some(shape) => match self.start_warm(shape).await {
                    Ok(()) => continue,
                    Err(error) => {
                        blixard_util::warn!(%error, "cannot start a warm VM");
                        Some(Instant::now() + RETRY_DELAY)
                    }
                },
                None => None,
            };
            let due = async {
                match failed.into_iter().chain(next).min() {
                    Some(due) => tokio::time::sleep_until(due).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = stop.cancelled() => {}
                () = due => {}
                () = self.changed.notified(), if failed.is_none() => {}
            }
        }
        let all = std::mem::take(&mut self.state().warm);
        for warm in all {
            self.discard(warm).await;
        }
    }
}
