//! `isolation=pool`: machines that have booted before anybody knows what for. A job gets one that is there, runs in it alone, and its end is the
//! machine's; when none is there it boots one, as with `isolation=vm`.
//!
//! A machine of a size is kept warm from the first job that wanted one until some time after the last. One that waits belongs to this life of
//! the daemon: its shim ends it when the daemon is gone, however that went.

use super::{ASK, Vm, ask_of, failed};
use crate::engine::adapters::process::Held;
use crate::engine::adapters::{Adapter, AdapterError, Attempt, Boot, Order, Output, Which, life};
use crate::util::blocking;
use async_trait::async_trait;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// What the folders of machines that wait begin with.
const WARM: &str = "warm-";
/// So many of a size wait.
const OF_A_SIZE: usize = 2;
/// So much memory all of them have together, in bytes: it is promised to nobody else, and comes out of what a host keeps for itself.
const BYTES_MAX: u64 = 1 << 30;
/// How long machines of a size are kept after the last job that wanted one.
const KEPT_FOR: Duration = Duration::from_secs(600);
/// The pause after one that could not be started.
const FAILED_PAUSE: Duration = Duration::from_secs(30);

/// What makes a machine fit for a job.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Size {
    boot: Boot,
    /// How long the kernel and the initrd are, and since when: an image can be replaced.
    files: [Option<(u64, SystemTime)>; 2],
    cpus: u32,
    memory_bytes: u64,
    disk_bytes: u64,
    network: bool,
}

impl Size {
    async fn of(order: &Order) -> Option<Size> {
        let Order { cpus, memory_bytes, disk_bytes, network, .. } = *order;
        let boot = order.boot.clone()?;
        let file = move |path: &Path| std::fs::metadata(path).and_then(|file| Ok((file.len(), file.modified()?))).ok();
        let [kernel, initrd] = [&boot.kernel, &boot.initrd].map(PathBuf::clone);
        let files = blocking::run(move || [file(&kernel), file(&initrd)]).await.ok()?;
        Some(Size { boot, files, cpus, memory_bytes, disk_bytes, network })
    }
}

/// A machine that waits.
#[derive(Debug)]
struct Warm {
    size: Size,
    run_dir: PathBuf,
    held: Held,
}

#[derive(Debug, Default)]
struct Kept {
    /// The sizes that were wanted, and until when they are kept.
    sizes: Vec<(Size, Instant)>,
    warm: Vec<Warm>,
    /// Counts the machines that were started to wait.
    made: u64,
}

impl Kept {
    /// A size of which one more is to wait.
    fn lacking(&self) -> Option<Size> {
        let bytes: u64 = self.warm.iter().map(|warm| warm.size.memory_bytes).sum();
        let of = |size: &Size| self.warm.iter().filter(|warm| warm.size == *size).count();
        let fits = |size: &&Size| bytes.saturating_add(size.memory_bytes) <= BYTES_MAX && of(size) < OF_A_SIZE;
        self.sizes.iter().map(|(size, _)| size).find(fits).cloned()
    }

    /// What is lacking, and when the next size is kept no longer.
    fn outlook(&self) -> (Option<Size>, Option<Instant>) {
        (self.lacking(), self.sizes.iter().map(|(_, until)| *until).min())
    }

    /// Those whose time is over.
    fn take_old(&mut self, now: Instant) -> Vec<Warm> {
        self.sizes.retain(|(_, until)| *until > now);
        let sizes = &self.sizes;
        self.warm.extract_if(.., |warm| !sizes.iter().any(|(size, _)| *size == warm.size)).collect()
    }
}

/// Machines that wait for jobs.
#[derive(Debug)]
pub struct Pool {
    vm: Arc<Vm>,
    folder: PathBuf,
    kept: Mutex<Kept>,
    changed: Notify,
}

impl Pool {
    /// With the machines of `vm`. `folder` is where the run folders of jobs are: those of machines that wait are there, too, and their names
    /// begin with `warm-`.
    pub fn new(vm: Arc<Vm>, folder: &Path) -> Pool {
        Pool { vm, folder: folder.to_owned(), kept: Mutex::default(), changed: Notify::new() }
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How many wait.
    pub fn waiting(&self) -> usize {
        self.kept().warm.len()
    }

    /// One that fits, if there is one; and more of them are wanted.
    fn take(&self, size: &Size) -> Option<Warm> {
        let mut kept = self.kept();
        // Those of an image that is not the same any more go.
        kept.sizes.retain(|(known, _)| known != size && (known.boot != size.boot || known.files == size.files));
        // The last that was wanted is the first to be made.
        kept.sizes.insert(0, (size.clone(), Instant::now() + KEPT_FOR));
        let found = kept.warm.iter().position(|warm| warm.size == *size);
        let taken = found.map(|at| kept.warm.swap_remove(at));
        drop(kept);
        self.changed.notify_one();
        taken
    }

    async fn hand_over(&self, warm: Warm, order: &Order) -> Result<Arc<dyn Attempt>, AdapterError> {
        let line = ask_of(order).print() + "\n";
        if let Err(error) = std::fs::write(warm.run_dir.join(ASK), line) {
            let error = failed(&warm.run_dir, &error);
            self.discard(warm).await;
            return Err(error);
        }
        self.vm.process.hand_over(warm.held, &warm.run_dir, order).await?;
        self.vm.adopt(&order.run_dir).await?.ok_or(AdapterError::Ended)
    }

    async fn make(&self, size: Size) -> Result<(), AdapterError> {
        let number = {
            let mut kept = self.kept();
            kept.made += 1;
            kept.made
        };
        let life = life();
        let run_dir = self.folder.join(format!("{WARM}{life}-{number}"));
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&run_dir);
        made.map_err(|error| failed(&run_dir, &error))?;
        let order = Order {
            // As no job is numbered, so that it has a user and a cgroup of its own.
            job: u64::MAX - ((u64::from(life) << 24) | number),
            attempt: 0,
            index: None,
            run_for_ms: None,
            argv: vec!["true".to_owned()],
            env: Vec::new(),
            cpus: size.cpus,
            memory_bytes: size.memory_bytes,
            disk_bytes: size.disk_bytes,
            network: size.network,
            timeout_ms: None,
            grace_ms: 0,
            output_bytes_max: 0,
            input: true,
            boot: Some(size.boot.clone()),
            visits: None,
            run_dir: run_dir.clone(),
        };
        match self.vm.process.hold(&order, self.vm.machine(&order, &size.boot)).await {
            Ok(held) => {
                self.kept().warm.push(Warm { size, run_dir, held });
                Ok(())
            }
            Err(error) => {
                self.vm.remove(&run_dir).await?;
                Err(error)
            }
        }
    }

    async fn discard(&self, warm: Warm) {
        drop(warm.held);
        if let Err(error) = self.vm.remove(&warm.run_dir).await {
            // The next start tries it again.
            tracing::warn!(%error, "a machine that waited for a job can't be removed");
        }
    }

    /// What a daemon that was killed has left of machines that waited. They ended with it.
    async fn clear(&self) -> Result<(), AdapterError> {
        let entries = match std::fs::read_dir(&self.folder) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            entries => entries.map_err(|error| failed(&self.folder, &error))?,
        };
        let own = format!("{WARM}{}-", life());
        for entry in entries {
            let path = entry.map_err(|error| failed(&self.folder, &error))?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if name.starts_with(WARM) && !name.starts_with(&own) {
                self.vm.remove(&path).await?;
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Adapter for Pool {
    fn name(&self) -> &'static str {
        "pool"
    }

    async fn probe(&self) -> Result<(), AdapterError> {
        self.clear().await?;
        self.vm.probe().await
    }

    async fn start(&self, order: &Order) -> Result<Arc<dyn Attempt>, AdapterError> {
        self.vm.check(order)?;
        let size = Size::of(order).await;
        while let Some(warm) = size.as_ref().and_then(|size| self.take(size)) {
            match self.hand_over(warm, order).await {
                Err(error @ AdapterError::Unsure(_)) => return Err(error),
                Ok(attempt) => return Ok(attempt),
                Err(error) => {
                    tracing::debug!(%error, "a machine that waited can't be used");
                    self.vm.remove(&order.run_dir).await?;
                    let made = std::fs::DirBuilder::new().mode(0o700).create(&order.run_dir);
                    made.map_err(|error| failed(&order.run_dir, &error))?;
                }
            }
        }
        self.vm.start(order).await
    }

    async fn adopt(&self, run_dir: &Path) -> Result<Option<Arc<dyn Attempt>>, AdapterError> {
        self.vm.adopt(run_dir).await
    }

    async fn remove(&self, run_dir: &Path) -> Result<(), AdapterError> {
        self.vm.remove(run_dir).await
    }

    async fn output(&self, run_dir: &Path, which: Which) -> Result<Box<dyn Output>, AdapterError> {
        self.vm.output(run_dir, which).await
    }

    async fn tend(&self, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let old = self.kept().take_old(Instant::now());
            for warm in old {
                self.discard(warm).await;
            }
            let (lacking, next) = self.kept().outlook();
            let failed = match lacking {
                Some(size) => match self.make(size).await {
                    Ok(()) => continue,
                    Err(error) => {
                        tracing::warn!(%error, "no machine can be kept ready for jobs");
                        Some(Instant::now() + FAILED_PAUSE)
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
        let all = std::mem::take(&mut self.kept().warm);
        for warm in all {
            self.discard(warm).await;
        }
    }
}
