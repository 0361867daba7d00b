//! The kinds of VM that jobs need, for the VMs that are started before their job is known.

use super::request_file_error;
use crate::{AdapterError, AttemptSpec, JobBootImage, daemon_run_id};
use blixard_guest::session::reader_serial;
use blixard_util::blocking;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

/// The name prefix of the directories of such VMs.
pub(super) const WARM_PREFIX: &str = "warm-";

/// The properties in which a warm VM or a template must match a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) boot: JobBootImage,
    pub(super) container: Option<PathBuf>,
    /// The size and mtime of the kernel and the initrd, since an image can be replaced.
    pub(super) files: [Option<(u64, SystemTime)>; 2],
    pub(super) cpus: u32,
    pub(super) memory_bytes: u64,
    pub(super) disk_bytes: u64,
    pub(super) network: bool,
    /// The places for the disks of a reader; 0 for a job.
    pub(super) reader_slots: usize,
}

impl Shape {
    pub(super) async fn of(spec: &AttemptSpec) -> Option<Shape> {
        let AttemptSpec { cpus, memory_bytes, disk_bytes, .. } = *spec;
        let network = spec.needs_network_card();
        let boot = spec.boot.clone()?;
        let files = Shape::versions_of(&boot).await?;
        let container = spec.container.clone();
        Some(Shape { boot, container, files, cpus, memory_bytes, disk_bytes, network, reader_slots: 0 })
    }

    /// The value of [`Shape::files`].
    pub(super) async fn versions_of(boot: &JobBootImage) -> Option<[Option<(u64, SystemTime)>; 2]> {
        let file = move |path: &Path| std::fs::metadata(path).and_then(|file| Ok((file.len(), file.modified()?))).ok();
        let [kernel, initrd] = [&boot.kernel, &boot.initrd].map(PathBuf::clone);
        blocking::run(move || [file(&kernel), file(&initrd)]).await.ok()
    }

    /// The serial of each place for a reader's disk, without a disk.
    pub(super) fn empty_slots(&self) -> Vec<(String, Option<String>)> {
        (0..self.reader_slots).map(|slot| (reader_serial(slot), None)).collect()
    }

    /// An attempt without a job, and so without a job's data or secrets. Its run directory is created in `dir`.
    pub(super) fn idle_attempt(&self, dir: &Path) -> Result<AttemptSpec, AdapterError> {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let run_id = daemon_run_id();
        let run_dir = dir.join(format!("{WARM_PREFIX}{run_id}-{number}"));
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&run_dir);
        created.map_err(|error| request_file_error(&run_dir, &error))?;
        Ok(AttemptSpec {
            // A number that no real job has, so that the VM gets its own user and cgroup.
            job: u64::MAX - ((u64::from(run_id) << 24) | number),
            attempt: 0,
            index: None,
            scheduled_ms: None,
            argv: vec!["true".to_owned()],
            env: Vec::new(),
            secrets: Vec::new(),
            cpus: self.cpus,
            memory_bytes: self.memory_bytes,
            disk_bytes: self.disk_bytes,
            network: self.network,
            timeout_ms: None,
            grace_ms: 0,
            output_bytes_max: 0,
            input: true,
            boot: Some(self.boot.clone()),
            container: self.container.clone(),
            has_tree: false,
            egress: None,
            shared_vm_dir: None,
            run_dir,
        })
    }
}
