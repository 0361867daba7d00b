//! Host resources held by a VM, their release, and the guard that rolls back a failed start.
//!
//! A resource is plain data, so one that could not be released can be saved, shown and retried, even by a later run of
//! the daemon. Release is idempotent.

use blixard_engine_host::files::ignore_missing;
use blixard_engine_host::{HostError, HostParts};
use blixard_engine_hypervisor::VmProcessId;
use blixard_engine_volumes::holds_data;
use blixard_util::atomic_file;
use blixard_util::blocking;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// The timeout for releasing a resource. It is longer than the host's own timeouts.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);

/// A host resource.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Resource {
    /// A directory and its contents.
    #[serde(rename = "Folder")]
    Directory(PathBuf),
    /// The VM's cgroups.
    Cgroup(u64),
    /// The VM's taps.
    Tap(u64),
    /// Only in the lists of older releases. It is dropped, because the log decides anew at startup.
    Disk(PathBuf),
    /// A pool's bridge.
    Bridge(u64),
    /// A process of the VM. While it exists, no other may be started.
    Process {
        vm: u64,
        pid: u32,
        /// The process's start time, which guards against PID reuse.
        start_ticks: u64,
        /// The host boot that it started in.
        boot_id: String,
    },
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Resource::Directory(path) => write!(f, "directory {}", path.display()),
            Resource::Cgroup(vm) => write!(f, "cgroup of vm {vm}"),
            Resource::Tap(vm) => write!(f, "tap of vm {vm}"),
            Resource::Disk(path) => write!(f, "disk {}", path.display()),
            Resource::Bridge(pool) => write!(f, "bridge of pool number {pool}"),
            Resource::Process { vm, pid, .. } => write!(f, "process {pid} of vm {vm}"),
        }
    }
}

impl Resource {
    pub(crate) fn process(vm: u64, record: &VmProcessId) -> Resource {
        let VmProcessId { pid, start_ticks, boot_id } = record.clone();
        Resource::Process { vm, pid, start_ticks, boot_id }
    }

    /// Releases the resource, within [`RELEASE_TIMEOUT`].
    pub async fn release(&self, host: &HostParts) -> Result<(), HostError> {
        let released = tokio::time::timeout(RELEASE_TIMEOUT, self.release_inner(host)).await;
        released.unwrap_or_else(|_| Err(HostError(format!("timed out after {}s", RELEASE_TIMEOUT.as_secs()))))
    }

    async fn release_inner(&self, host: &HostParts) -> Result<(), HostError> {
        match self {
            Resource::Directory(path) => {
                let dir = path.clone();
                let removed = blocking::run(move || remove_directory(&dir)).await.map_err(HostError)?;
                removed.map_err(|error| HostError::io(path.display(), error))
            }
            Resource::Cgroup(vm) => host.cgroups.remove(*vm),
            Resource::Tap(vm) => host.net.remove_tap(*vm).await,
            Resource::Disk(_) => Ok(()),
            Resource::Bridge(pool) => host.net.remove_bridge(*pool).await,
            Resource::Process { pid, start_ticks, boot_id, .. } => {
                host.processes.kill(*pid, *start_ticks, boot_id).await
            }
        }
    }
}

/// Removes a VM's directory or a run directory. It blocks.
///
/// A removal may be retried much later, after an operator has put a disk there. Such a directory stays.
fn remove_directory(directory: &Path) -> io::Result<()> {
    if directory.parent().is_some_and(|parent| parent.ends_with("vms")) && holds_data(directory)? {
        return Ok(());
    }
    ignore_missing(std::fs::remove_dir_all(directory))
}

/// Resources that could not be released. They are saved in `DATA/leftovers` and retried periodically.
#[derive(Debug)]
pub struct Leftovers {
    file: PathBuf,
    list: Mutex<Vec<(Resource, String)>>,
    /// Held while a listed resource is released.
    release_lock: Semaphore,
    added: Notify,
}

impl Leftovers {
    /// Loads the list. A corrupt file is moved aside, which is safe because startup also scans the host itself.
    pub fn open(data_dir: &Path) -> io::Result<Leftovers> {
        let file = data_dir.join("leftovers");
        let list = match std::fs::read(&file) {
            Ok(text) => match serde_json::from_slice(&text) {
                Ok(list) => list,
                Err(error) => {
                    blixard_util::error!(file = %file.display(), %error,
                        "the list of leftovers is corrupt; moving it aside");
                    std::fs::rename(&file, file.with_extension("damaged"))?;
                    Vec::new()
                }
            },
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(Leftovers { file, list: Mutex::new(list), release_lock: Semaphore::new(1), added: Notify::new() })
    }

    fn change(&self, change: impl FnOnce(&mut Vec<(Resource, String)>)) {
        let mut list = self.lock();
        change(&mut list);
        let written = serde_json::to_vec(&*list)
            .map_err(io::Error::from)
            .and_then(|text| atomic_file::replace(&self.file, 0o600, &text));
        if let Err(error) = written {
            blixard_util::error!(file = %self.file.display(), %error, "cannot save the list of leftovers");
        }
    }

    fn add(&self, resource: &Resource, error: &HostError) {
        blixard_util::warn!(%resource, %error, "cannot release the resource; will retry");
        self.change(|list| {
            list.retain(|(r, _)| r != resource);
            list.push((resource.clone(), error.to_string()));
        });
        self.added.notify_one();
    }

    /// Releases a resource, or lists it on failure. Returns true if it was released.
    pub async fn release(&self, resource: &Resource, host: &HostParts) -> bool {
        // Without the lock, a late failure could list a resource that a concurrent call has released.
        let _permit = if self.contains(resource) { Some(self.release_lock.acquire().await) } else { None };
        self.release_locked(resource, host).await
    }

    async fn release_locked(&self, resource: &Resource, host: &HostParts) -> bool {
        match resource.release(host).await {
            Ok(()) => {
                self.unlist(resource);
                true
            }
            Err(error) => {
                self.add(resource, &error);
                false
            }
        }
    }

    fn contains(&self, resource: &Resource) -> bool {
        self.lock().iter().any(|(r, _)| r == resource)
    }

    fn unlist(&self, resource: &Resource) {
        if self.contains(resource) {
            self.change(|list| list.retain(|(r, _)| r != resource));
        }
    }

    /// Waits until the list is not empty. Only one task may wait.
    pub(super) async fn wait_until_any(&self) {
        while self.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Waits until one of the VM's listed processes is gone. Never resolves if there is none.
    pub(super) async fn wait_for_exit(&self, vm: u64, host: &HostParts) {
        let processes = self.processes_of(vm);
        let exits = processes.iter().filter_map(|process| match process {
            Resource::Process { pid, start_ticks, boot_id, .. } => {
                Some(host.processes.exited(*pid, *start_ticks, boot_id))
            }
            _ => None,
        });
        let mut exits: FuturesUnordered<_> = exits.collect();
        if exits.next().await.is_none() {
            std::future::pending().await
        }
    }

    /// Retries the release of every listed resource.
    pub async fn retry(&self, host: &HostParts) {
        for (resource, _) in self.list() {
            let _permit = self.release_lock.acquire().await;
            // It may have been claimed since the list was read.
            if self.contains(&resource) {
                self.release_locked(&resource, host).await;
            }
        }
    }

    /// Takes a resource off the list for reuse, after any release in progress has finished.
    pub(crate) async fn claim(&self, resource: &Resource) {
        if self.contains(resource) {
            let _permit = self.release_lock.acquire().await;
            self.unlist(resource);
        }
    }

    /// The processes of a VM that could not be killed.
    pub(crate) fn processes_of(&self, id: u64) -> Vec<Resource> {
        let of_vm = |r: &&Resource| matches!(r, Resource::Process { vm, .. } if *vm == id);
        self.lock().iter().map(|(r, _)| r).filter(of_vm).cloned().collect()
    }

    /// All leftovers, each with its last error.
    pub fn list(&self) -> Vec<(Resource, String)> {
        self.lock().clone()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Resource, String)>> {
        self.list.lock()
    }
}

/// Tracks the resources that a start has acquired. [`StartGuard::keep`] commits them, and [`StartGuard::undo`] releases
/// them in reverse order. If neither is called, they are cleaned up later from the VM's record.
pub(crate) struct StartGuard<'h> {
    host: &'h HostParts,
    leftovers: &'h Leftovers,
    held: Vec<Resource>,
}

impl<'h> StartGuard<'h> {
    pub(crate) fn new(host: &'h HostParts, leftovers: &'h Leftovers) -> StartGuard<'h> {
        StartGuard { host, leftovers, held: Vec::new() }
    }

    /// Tracks a resource. Call this before acquiring it, because acquisition can fail halfway.
    pub(crate) async fn track(&mut self, resource: Resource) {
        self.leftovers.claim(&resource).await;
        self.held.push(resource);
    }

    pub(crate) fn keep(mut self) {
        self.held.clear();
    }

    pub(super) async fn undo(mut self) {
        while let Some(resource) = self.held.pop() {
            self.leftovers.release(&resource, self.host).await;
        }
    }
}
