//! Kernel images: a directory each, with an `image.toml`.

use super::tiny::{ContainerInitrd, TinyInitrd};
use super::watch::ImagesWatch;
use crate::guest_agent::GuestAgent;
use blixard_engine_adapters::JobBootImage;
use blixard_engine_adapters::vm::reader::ReaderSpec;
use blixard_engine_hypervisor::HypervisorError;
use blixard_engine_state::CONTAINER_KERNEL;
use blixard_text::{hex, name};
use blixard_util::blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};
use tokio::sync::Semaphore;

/// The most threads that may block on the images directory, which may be on an unresponsive network file system.
const READERS_MAX: usize = 8;
/// The timeout for reading an image's manifest.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A scan fails if it makes no progress for this long. It has no overall timeout, because changed images are read in
/// full.
const SCAN_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The most ignored files that get a warning.
const WARNINGS_MAX: usize = 16;

/// The contents of `image.toml`. Paths are relative to its directory.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct ImageManifest {
    kernel: PathBuf,
    initrd: PathBuf,
    #[serde(default)]
    cmdline: String,
}

/// A kernel image that a scan found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ScannedImage {
    pub(super) name: String,
    pub(super) size_bytes: u64,
    pub(super) sha256: String,
}

/// The usable images, and a message for each unusable one.
type ScanResult = (Vec<ScannedImage>, Vec<String>);

/// What a container asks of `tiny`, which an older release may have built. Each level includes those before it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum ContainerNeeds {
    /// The modules for its file systems.
    Image,
    /// An agent and scripts that apply settings, such as `user=`.
    Settings,
    /// The module `loop`, for `set image=`.
    ImageChange,
}

/// The directory of kernel images. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct KernelImages {
    dir: Arc<Path>,
    readers: Arc<Semaphore>,
    warnings: Arc<Mutex<Vec<String>>>,
    tiny: Arc<TinyInitrd>,
    container_initrd: Arc<ContainerInitrd>,
}

impl KernelImages {
    pub(crate) fn new(dir: &Path, data_dir: &Path, agent: Arc<GuestAgent>) -> KernelImages {
        KernelImages {
            dir: dir.into(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            warnings: Arc::default(),
            tiny: Arc::new(TinyInitrd::new(data_dir, agent)),
            container_initrd: Arc::new(ContainerInitrd::new(data_dir)),
        }
    }

    /// The files that the last scan ignored, and why `tiny` lacks the current agent.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.lock().clone();
        warnings.extend(self.tiny.warning());
        warnings
    }

    fn note_ignored_files(&self) {
        let ignored = ignored_files(&self.dir);
        let mut warnings = self.warnings.lock();
        ignored.iter().filter(|new| !warnings.contains(new)).for_each(|warning| blixard_util::warn!("{warning}"));
        *warnings = ignored;
    }

    /// Reads an image's boot parameters. Read errors are transient, because the file may appear shortly.
    pub(crate) async fn read(&self, image: &str) -> Result<JobBootImage, HypervisorError> {
        let mut boot = self.read_manifest(image).await?;
        if image == CONTAINER_KERNEL
            && let Some(initrd) = self.tiny.current(&boot.initrd).await
        {
            boot.initrd = initrd;
        }
        Ok(boot)
    }

    /// Ends the warning about `tiny` once its cause is gone. A node that never boots the image does not read it.
    pub(crate) async fn check_tiny(&self) {
        if self.tiny.warning().is_some() && self.read(CONTAINER_KERNEL).await.is_err() {
            // The image is gone, or the scan reports its fault.
            self.tiny.clear_warning();
        }
    }

    async fn read_manifest(&self, image: &str) -> Result<JobBootImage, HypervisorError> {
        let (dir, name) = (self.dir.clone(), image.to_owned());
        let read = self.run_blocking(READ_TIMEOUT, move || read(&dir, &name)).await;
        let (file, dir) = read.map_err(HypervisorError::Transient)??;
        Ok(JobBootImage { kernel: dir.join(file.kernel), initrd: dir.join(file.initrd), cmdline: file.cmdline })
    }

    /// The kernel for a container image, which must be the guest's first disk.
    pub(crate) async fn for_container(&self, needs: ContainerNeeds) -> Result<JobBootImage, HypervisorError> {
        let image = self.read_manifest(CONTAINER_KERNEL).await?;
        let current_initrd = self.tiny.current(&image.initrd).await;
        let (marker, purpose) = match needs {
            ContainerNeeds::ImageChange => ("runs-services", "a change of image"),
            ContainerNeeds::Settings if current_initrd.is_none() => ("runs-services", "these settings"),
            ContainerNeeds::Settings | ContainerNeeds::Image => ("boots-containers", "container images"),
        };
        let marker = self.dir.join(CONTAINER_KERNEL).join(marker);
        if !self.run_blocking(READ_TIMEOUT, move || marker.exists()).await.map_err(HypervisorError::Transient)? {
            return Err(HypervisorError::Transient(format!(
                "this node's '{CONTAINER_KERNEL}' is too old for {purpose}; import it again"
            )));
        }
        let modules = self.dir.join(CONTAINER_KERNEL).join("container-modules");
        Ok(JobBootImage {
            kernel: image.kernel,
            initrd: self.container_initrd.current(current_initrd.unwrap_or(image.initrd), modules).await,
            cmdline: format!("{} blixard.container", image.cmdline),
        })
    }

    pub(crate) async fn for_reader(
        &self,
        disks: usize,
        may_load_template: bool,
    ) -> Result<ReaderSpec, HypervisorError> {
        let boot = self.read(CONTAINER_KERNEL).await?;
        let modules = self.dir.join(CONTAINER_KERNEL).join("reader-modules");
        let path = modules.clone();
        if !self.run_blocking(READ_TIMEOUT, move || path.exists()).await.map_err(HypervisorError::Transient)? {
            return Err(HypervisorError::Transient(format!(
                "this node's '{CONTAINER_KERNEL}' is too old for that; run 'blixard image import tiny' on the node"
            )));
        }
        Ok(ReaderSpec { boot, modules, disks, may_load_template })
    }

    /// Scans all images, using the hash cache in `data_dir`. Fails if the directory stops responding.
    pub(super) async fn scan(&self, data_dir: &Path) -> Result<ScanResult, String> {
        let (images, data_dir) = (self.clone(), data_dir.to_owned());
        let progress = Arc::new(AtomicU64::new(0));
        let scan_progress = progress.clone();
        let mut scanning = std::pin::pin!(blocking::run(move || {
            images.note_ignored_files();
            scan(&images.dir, &data_dir, &scan_progress)
        }));
        let mut before = 0;
        loop {
            if let Ok(scanned) = tokio::time::timeout(SCAN_STALL_TIMEOUT, &mut scanning).await {
                return scanned;
            }
            let now = progress.load(Ordering::Relaxed);
            if now == std::mem::replace(&mut before, now) {
                return Err(self.timeout_message(SCAN_STALL_TIMEOUT));
            }
        }
    }

    /// Adds inotify watches, so that `watch` sees all later changes.
    pub(super) async fn watch(&self, watch: &Arc<ImagesWatch>) -> Result<(), String> {
        let (dir, watch) = (self.dir.clone(), watch.clone());
        let watched = self.run_blocking(READ_TIMEOUT, move || watch.add_watches(&dir)).await?;
        watched.map_err(|error| format!("{}: {error}", self.dir.display()))
    }

    fn timeout_message(&self, time: Duration) -> String {
        format!("the images directory {} did not respond within {}s", self.dir.display(), time.as_secs())
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        time: Duration,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, String> {
        let progress = async {
            let permit = self.readers.clone().acquire_owned().await.map_err(|error| error.to_string())?;
            blocking::run(move || {
                let _permit = permit;
                work()
            })
            .await
        };
        tokio::time::timeout(time, progress).await.unwrap_or_else(|_elapsed| Err(self.timeout_message(time)))
    }
}

fn read(images: &Path, image: &str) -> Result<(ImageManifest, PathBuf), HypervisorError> {
    let dir = images.join(image);
    let file = dir.join("image.toml");
    let text = std::fs::read_to_string(&file).map_err(|e| match e.kind() {
        // The image may be in the middle of being replaced.
        io::ErrorKind::NotFound => HypervisorError::Transient(format!(
            "the image '{image}' is not on this node: {}: {e}; 'blixard image import tiny' builds 'tiny'",
            file.display()
        )),
        _ => HypervisorError::Transient(format!("the image '{image}' cannot be read: {}: {e}", file.display())),
    })?;
    let faults = |e: toml::de::Error| HypervisorError::Permanent(format!("{}: {}", file.display(), e.message()));
    let parsed: ImageManifest = toml::from_str(&text).map_err(faults)?;
    Ok((parsed, dir))
}

/// File hashes, cached by size and mtime: images are large and rarely change.
#[derive(Debug, Default, Serialize, Deserialize)]
struct HashCache(BTreeMap<PathBuf, (u64, u128, String)>);

impl HashCache {
    fn size_and_hash(&mut self, path: &Path, progress: &AtomicU64) -> io::Result<(u64, String)> {
        progress.fetch_add(1, Ordering::Relaxed);
        let metadata = std::fs::metadata(path)?;
        let modified = metadata.modified()?.duration_since(UNIX_EPOCH).map_err(io::Error::other)?.as_nanos();
        if let Some((size, time, hash)) = self.0.get(path)
            && (*size, *time) == (metadata.len(), modified)
        {
            return Ok((*size, hash.clone()));
        }
        let (mut file, mut hasher, mut buffer) = (std::fs::File::open(path)?, Sha256::new(), vec![0; 1 << 16]);
        loop {
            let n = file.read(&mut buffer)?;
            let Some(chunk) = buffer.get(..n).filter(|p| !p.is_empty()) else { break };
            hasher.update(chunk);
            progress.fetch_add(1, Ordering::Relaxed);
        }
        let hash = hex(hasher.finalize());
        self.0.insert(path.to_owned(), (metadata.len(), modified, hash.clone()));
        Ok((metadata.len(), hash))
    }
}

/// A warning for each plain file in the images directory, where only directories are images.
fn ignored_files(images: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(images).into_iter().flatten().flatten();
    let visible = entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."));
    let files: BTreeSet<PathBuf> = visible.map(|entry| entry.path()).filter(|path| path.is_file()).collect();
    let warning = |file: &PathBuf| {
        format!("{0} is ignored; to use it as a disk image: blixard image import NAME {0}", file.display())
    };
    files.iter().take(WARNINGS_MAX).map(warning).collect()
}

/// `progress` is incremented for each file and chunk read.
fn scan(images: &Path, data_dir: &Path, progress: &AtomicU64) -> ScanResult {
    let cache = data_dir.join("image-hashes");
    let mut hashes: HashCache =
        std::fs::read(&cache).ok().and_then(|t| serde_json::from_slice(&t).ok()).unwrap_or_default();
    let (mut found, mut faults) = (Vec::new(), Vec::new());
    let entries = match std::fs::read_dir(images) {
        Ok(entries) => entries,
        Err(error) => {
            return (found, vec![format!("no images: {}: {error}; run 'blixard image import tiny'", images.display())]);
        }
    };
    for name in entries.flatten().filter_map(|e| e.file_name().into_string().ok()) {
        let path = images.join(&name);
        if name.starts_with('.') || !path.is_dir() {
            // A dangling symlink is a fault: its target's disk may be mounted later.
            let dangling = path.read_link().ok().filter(|_| !path.exists() && !name.starts_with('.'));
            faults.extend(
                dangling.map(|target| {
                    format!("the image '{name}' cannot be used: there is nothing at {}", target.display())
                }),
            );
            continue;
        }
        match hash(images, &name, &mut hashes, progress) {
            Ok(image) => found.push(image),
            Err(reason) => faults.push(format!("the image '{name}' cannot be used: {reason}")),
        }
    }
    // Losing the cache only slows down the next start.
    let _ = serde_json::to_vec(&hashes).map_err(io::Error::from).and_then(|text| std::fs::write(&cache, text));
    found.sort_by(|a, b| a.name.cmp(&b.name));
    (found, faults)
}

fn hash(images: &Path, image: &str, hashes: &mut HashCache, progress: &AtomicU64) -> Result<ScannedImage, String> {
    name::check(image).map_err(|r| r.message)?;
    let (file, dir) = read(images, image).map_err(|error| error.to_string())?;
    let (mut size_bytes, mut hasher) = (0, Sha256::new());
    for part in [Path::new("image.toml"), &file.kernel, &file.initrd] {
        let path = dir.join(part);
        let (size, hash) = hashes.size_and_hash(&path, progress).map_err(|e| format!("{}: {e}", path.display()))?;
        let is_world_readable =
            std::fs::metadata(&path).is_ok_and(|metadata| metadata.permissions().mode() & 0o004 != 0);
        // A root daemon runs VMs as unprivileged users. The manifest is exempt, because the daemon reads it itself.
        if !is_world_readable && part != Path::new("image.toml") && rustix::process::geteuid().is_root() {
            return Err(format!("VMs cannot read {0}: chmod a+r {0}", path.display()));
        }
        size_bytes += size;
        hasher.update(hash);
    }
    Ok(ScannedImage { name: image.to_owned(), size_bytes, sha256: hex(hasher.finalize()) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::AtomicUsize;

    #[test]
    fn unusable_images_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let image = |name: &str, mode: u32| {
            let image = dir.path().join(name);
            std::fs::create_dir(&image).unwrap();
            std::fs::write(image.join("image.toml"), "kernel = 'k'\ninitrd = 'i'\n").unwrap();
            for file in ["k", "i"] {
                std::fs::write(image.join(file), "").unwrap();
                std::fs::set_permissions(image.join(file), std::fs::Permissions::from_mode(mode)).unwrap();
            }
        };
        image("good", 0o644);
        image("own", 0o600);
        std::os::unix::fs::symlink("/nowhere/debian", dir.path().join("debian")).unwrap();
        std::os::unix::fs::symlink("/nowhere/debian", dir.path().join(".new")).unwrap();
        let (found, mut faults) = scan(dir.path(), dir.path(), &AtomicU64::new(0));
        faults.sort();
        assert_eq!(faults.first().unwrap(), "the image 'debian' cannot be used: there is nothing at /nowhere/debian");
        if rustix::process::geteuid().is_root() {
            assert_eq!((found.len(), faults.len()), (1, 2), "{faults:?}");
            assert!(faults[1].ends_with(&format!("chmod a+r {}", dir.path().join("own/k").display())), "{faults:?}");
        }
    }

    /// Opening a FIFO that has no writer blocks, like a network file system whose server is gone.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_unresponsive_directory_blocks_a_bounded_number_of_threads() {
        let dir = tempfile::tempdir().unwrap();
        let dead = dir.path().join("dead");
        std::fs::create_dir(&dead).unwrap();
        let pipe = dead.join("image.toml");
        rustix::fs::mknodat(rustix::fs::CWD, &pipe, rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
        let images = KernelImages::new(dir.path(), dir.path(), Arc::new(GuestAgent::new(&[])));
        let timeout = Duration::from_millis(20);
        let blocked = Arc::new(AtomicUsize::new(0));
        for _ in 0..2 * READERS_MAX {
            let (path, counter) = (dir.path().to_owned(), blocked.clone());
            let read = move || {
                counter.fetch_add(1, Ordering::Relaxed);
                read(&path, "dead")
            };
            let message = images.run_blocking(timeout, read).await.unwrap_err();
            assert!(message.contains("did not respond"), "{message}");
        }
        assert!(blocked.load(Ordering::Relaxed) <= READERS_MAX);
        // The server comes back.
        drop(std::fs::OpenOptions::new().write(true).open(&pipe).unwrap());
        std::fs::remove_file(&pipe).unwrap();
        std::fs::write(&pipe, "kernel = 'k'\ninitrd = 'i'\n").unwrap();
        assert_eq!(images.read("dead").await.unwrap().kernel, dead.join("k"));
    }
}
