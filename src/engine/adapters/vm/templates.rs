//! Templates: a VM of each shape in demand, saved after its boot, which later jobs and readers load instead of booting.
//!
//! A template is a file, and so takes none of the node's memory but reclaimable cache. Sharing its pages would gain
//! nothing, because every job is allocated its whole memory. It belongs to this run of the daemon.

use super::shape::Shape;
use super::{VmAdapter, request_file_error};
use crate::{Adapter, AdapterError, AttemptOutcome, AttemptSpec, OutputStream};
use parking_lot::{Mutex, MutexGuard};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The size limit of a template. A guest that has only booted uses about 70 MiB, and 1/64 of its memory.
const BYTES_MAX: u64 = 1 << 30;
/// A template is made only while this much disk space is free.
const FREE_BYTES_MIN: u64 = 2 * BYTES_MAX;
const SAVE_TIMEOUT: Duration = Duration::from_secs(180);
/// A template gives way to another only after this long without a job. A failed one is tried again after it.
const HOLD_TIME: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Templates {
    pub(super) dir: PathBuf,
    limit: usize,
    entries: Mutex<Vec<Entry>>,
    wanted: Notify,
}

#[derive(Debug)]
struct Entry {
    shape: Shape,
    used: Instant,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Wanted,
    Saved(Arc<Template>),
    Failed,
}

/// Its directory is removed once no starting job needs it.
#[derive(Debug)]
pub(super) struct Template(PathBuf);

impl Template {
    pub(super) fn file(&self) -> PathBuf {
        self.0.join("template")
    }
}

impl Drop for Template {
    fn drop(&mut self) {
        // The next start of the daemon retries this.
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Templates {
    pub(super) fn new(dir: &Path, limit: usize) -> Templates {
        Templates { dir: dir.to_owned(), limit, ..Templates::default() }
    }

    fn entries(&self) -> MutexGuard<'_, Vec<Entry>> {
        self.entries.lock()
    }

    pub(super) async fn for_job(&self, spec: &AttemptSpec) -> Option<Arc<Template>> {
        // The guest learns `disk=` with its job.
        self.get(Shape { disk_bytes: 1 << 20, ..Shape::of(spec).await? })
    }

    /// If there is none, it is made for the next VM of this shape.
    pub(super) fn get(&self, shape: Shape) -> Option<Arc<Template>> {
        let mut entries = self.entries();
        entries.retain(|entry| !matches!(entry.stage, Stage::Failed) || entry.used.elapsed() < HOLD_TIME);
        if let Some(entry) = entries.iter_mut().find(|entry| entry.shape == shape) {
            let Stage::Saved(template) = &entry.stage else { return None };
            entry.used = Instant::now();
            return Some(template.clone());
        }
        if entries.len() >= self.limit {
            entries.sort_by_key(|entry| entry.used.elapsed());
            entries.pop_if(|entry| entry.used.elapsed() >= HOLD_TIME)?;
        }
        entries.push(Entry { shape, used: Instant::now(), stage: Stage::Wanted });
        self.wanted.notify_one();
        None
    }

    /// Makes the wanted templates, one at a time.
    pub(super) async fn run(&self, adapter: &VmAdapter, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let wanted = self
                .entries()
                .iter()
                .find(|entry| matches!(entry.stage, Stage::Wanted))
                .map(|entry| entry.shape.clone());
            let Some(shape) = wanted else {
                stop.run_until_cancelled(self.wanted.notified()).await;
                continue;
            };
            let made = self.make(adapter, &shape, &stop).await;
            let made =
                made.inspect_err(|error| blixard_util::info!(%error, "no template was made; such VMs boot instead"));
            if let Some(entry) = self.entries().iter_mut().find(|entry| entry.shape == shape) {
                entry.stage = made.map(Arc::new).map_or(Stage::Failed, Stage::Saved);
            }
        }
        self.entries().clear();
    }

    async fn make(
        &self,
        adapter: &VmAdapter,
        shape: &Shape,
        stop: &CancellationToken,
    ) -> Result<Template, AdapterError> {
        if !rustix::fs::statvfs(&self.dir)
            .is_ok_and(|disk| disk.f_bavail.saturating_mul(disk.f_frsize) >= FREE_BYTES_MIN)
        {
            return Err(AdapterError::Failed("the disk is nearly full".to_owned()));
        }
        let template = Template(shape.idle_attempt(&self.dir)?.run_dir);
        let spec = AttemptSpec { output_bytes_max: BYTES_MAX, ..shape.idle_attempt(&self.dir)? };
        let saved = save(adapter, shape, &spec, &template, stop).await;
        adapter.remove(&spec.run_dir).await.and(saved).map(|()| template)
    }
}

/// The VM runs in a sandbox like a job's, and its saved state is the output.
async fn save(
    adapter: &VmAdapter,
    shape: &Shape,
    spec: &AttemptSpec,
    template: &Template,
    stop: &CancellationToken,
) -> Result<(), AdapterError> {
    let mut process = adapter.process_with_disks(spec, &shape.boot, &shape.empty_slots());
    process.arguments.insert(1, "--save".to_owned());
    if shape.reader_slots > 0 {
        process.arguments.insert(1, "--reader".to_owned());
    }
    let _ends_with_daemon = adapter.process.start_warm_vm(spec, process).await?;
    let attempt = adapter.process.adopt(&spec.run_dir).await?.ok_or(AdapterError::Ended)?;
    let ended = stop.run_until_cancelled(tokio::time::timeout(SAVE_TIMEOUT, attempt.ended())).await;
    let exit = ended.and_then(Result::ok).ok_or(AdapterError::Ended)??;
    if exit.outcome != AttemptOutcome::Code(0) || exit.out_truncated {
        return Err(AdapterError::Failed(format!("its VM was not saved: {:?}", exit.outcome)));
    }
    // Each job reads it as another user, through a mount. The directory is private.
    let output = spec.run_dir.join(OutputStream::Out.name());
    std::fs::set_permissions(&output, PermissionsExt::from_mode(0o444))
        .and_then(|()| std::fs::rename(output, template.file()))
        .map_err(|error| request_file_error(&spec.run_dir, &error))
}
