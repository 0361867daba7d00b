//! Cgroups: resource limits and accounting. Each VM gets one, sized for the guest's memory plus QEMU's overhead.
//!
//! Uses cgroup v2 if it has the controllers, and otherwise the mounted v1 hierarchies.

use super::HostError;
use super::files::ignore_missing;
use blixard_util::backoff::Backoff;
use parking_lot::{Mutex, MutexGuard};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// QEMU's memory allowance on top of the guest's. Half is for its code, device models and translated code. The rest is
/// for a large disk's tables, which take up to 32 MiB in each layer.
const QEMU_OVERHEAD_BYTES: u64 = 2 << 30;

/// The memory that the host needs to map a guest's: page tables and KVM's metadata, which are charged to its cgroup.
pub fn mapping_overhead_bytes(guest_bytes: u64) -> u64 {
    guest_bytes / 128
}

/// The thread limit of one VM: 64 vCPUs, two pools of 64 in QEMU, and the kernel's workers for io_uring and vhost-net.
const THREADS_MAX: u64 = 512;

/// Per-VM cgroups.
pub trait Cgroups: Send + Sync + 'static {
    /// Creates a VM's cgroups and returns their directories, or none if the host has no cgroups. Under contention, CPU
    /// time is shared in proportion to vCPUs.
    fn create(&self, vm: u64, cpus: u32, memory_bytes: u64) -> Result<Vec<PathBuf>, HostError>;
    /// Removes a VM's cgroups. Fails if a process is still in one.
    fn remove(&self, vm: u64) -> Result<(), HostError>;
    /// The VMs that have cgroups.
    fn list(&self) -> Vec<u64>;
    /// The parent directory of the VMs' cgroups in each hierarchy, whether or not it exists.
    fn bases(&self) -> Vec<PathBuf> {
        Vec::new()
    }
    /// For `/nodes/NAME/status`.
    fn describe(&self) -> String;
}

/// For a host without cgroups, or without permission to use them.
#[derive(Debug, Clone, Copy)]
pub struct NoCgroups;

impl Cgroups for NoCgroups {
    fn create(&self, _vm: u64, _cpus: u32, _memory_bytes: u64) -> Result<Vec<PathBuf>, HostError> {
        Ok(Vec::new())
    }
    fn remove(&self, _vm: u64) -> Result<(), HostError> {
        Ok(())
    }
    fn list(&self) -> Vec<u64> {
        Vec::new()
    }
    fn describe(&self) -> String {
        "none".to_owned()
    }
}

/// The resource limits of a cgroup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupLimits {
    /// `None` means unlimited.
    pub memory_bytes: Option<u64>,
    /// Prevents swap from extending the memory limit.
    pub without_swap: bool,
    /// The limit on processes and threads. `None` means unlimited.
    pub tasks_max: Option<u64>,
    /// The CPU quota, in whole CPUs. `None` means unlimited.
    pub cpus: Option<u32>,
    /// The CPU share under contention, as a multiple of the default. 0 is treated as 1.
    pub weight: u32,
}

/// Attempts to remove a cgroup whose last process is still exiting. They take 0.4 s in total.
const REMOVE_ATTEMPTS: u32 = 13;
const REMOVE_BACKOFF: Backoff = Backoff::new(Duration::from_micros(100), Duration::from_millis(250));
/// Attempts to recreate the parent directory that all nodes on a host share.
const CREATE_BASE_ATTEMPTS: u32 = 16;
const MOUNT: &str = "/sys/fs/cgroup";
/// The cgroup that systemd delegates to the node.
const DELEGATED: &str = "blixard.slice/blixard-guests.service";
/// The v1 hierarchies that each cgroup joins.
const V1_CONTROLLERS: &[&str] = &["memory", "pids", "cpu", "cpuacct"];
/// The v2 controllers to enable, if the host has them.
const V2_CONTROLLERS: &[&str] = &["memory", "pids", "cpu"];
/// The CPU quota period: the kernel's default.
const CPU_PERIOD_US: u64 = 100_000;
/// The largest weight: the v2 maximum, as a multiple of the default.
const WEIGHT_MAX: u32 = 100;

/// A set of named cgroups under one base directory.
#[derive(Debug)]
pub struct CgroupTree {
    /// The base directory in each hierarchy. It exists only while it has cgroups.
    bases: Vec<PathBuf>,
    version: u8,
    /// The available controllers.
    controllers: Vec<&'static str>,
    /// Serializes creation and removal, because all cgroups share the base directories. True if those exist and are
    /// configured.
    lock_bases: Mutex<bool>,
}

/// Removes a cgroup's directory (idempotent).
fn remove_group(dir: &Path) -> io::Result<()> {
    remove_with_retry(|| std::fs::remove_dir(dir))
}

/// Removes a cgroup's directory with `remove` (idempotent), retrying on EBUSY.
///
/// A process that has been seen to exit can stay in its cgroup for a moment. Since Linux 6.18 the kernel removes it
/// only after its last context switch, and v1 gives no notification.
pub fn remove_with_retry(remove: impl Fn() -> io::Result<()>) -> io::Result<()> {
    for attempt in 1..REMOVE_ATTEMPTS {
        match ignore_missing(remove()) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                std::thread::sleep(REMOVE_BACKOFF.delay_after(attempt));
            }
            removed => return removed,
        }
    }
    ignore_missing(remove())
}

impl CgroupTree {
    /// Detects the host's hierarchies, using `blixard/NAME` as the base in each. Fails if there are none or they are
    /// not writable.
    ///
    /// Do not use two instances with the same name at once: each could remove the base before the other has created a
    /// cgroup in it.
    pub fn detect(name: &str) -> Result<CgroupTree, HostError> {
        let found = CgroupTree::locate(name)?;
        // Check for permission now, rather than at the first cgroup.
        found.create_bases()?;
        found.remove_bases(&mut found.lock_bases());
        Ok(found)
    }

    /// Like [`CgroupTree::detect`], but creates nothing: it only checks that the hierarchies are writable.
    pub fn inspect(name: &str) -> Result<CgroupTree, HostError> {
        let found = CgroupTree::locate(name)?;
        for root in found.bases.iter().filter_map(|base| base.ancestors().nth(2)) {
            rustix::fs::access(root, rustix::fs::Access::WRITE_OK).map_err(|e| HostError::io(root.display(), e))?;
        }
        Ok(found)
    }

    fn locate(name: &str) -> Result<CgroupTree, HostError> {
        let mount = Path::new(MOUNT);
        let controllers = std::fs::read_to_string(mount.join("cgroup.controllers")).unwrap_or_default();
        let has = |name: &str| controllers.split_whitespace().any(|c| c == name);
        let (roots, version, controllers): (Vec<PathBuf>, u8, Vec<&str>) = if has("memory") && has("pids") {
            // Guests from before the unit was installed must be found where they are, and jobs beside them.
            let is_delegated = mount.join(DELEGATED).exists() && !mount.join("blixard").exists();
            let root = if is_delegated { mount.join(DELEGATED) } else { mount.to_owned() };
            (vec![root], 2, V2_CONTROLLERS.iter().copied().filter(|c| has(c)).collect())
        } else {
            let mounted: Vec<_> =
                V1_CONTROLLERS.iter().copied().filter(|c| mount.join(c).join("cgroup.procs").exists()).collect();
            (mounted.iter().map(|c| mount.join(c)).collect(), 1, mounted)
        };
        if roots.is_empty() {
            return Err(HostError("no hierarchy with a useful controller is mounted in /sys/fs/cgroup".to_owned()));
        }
        let bases = roots.iter().map(|root| root.join("blixard").join(name)).collect();
        Ok(CgroupTree { bases, version, controllers, lock_bases: Mutex::default() })
    }

    /// Creates the named cgroup (idempotent), and returns its directory in each hierarchy.
    pub fn create(&self, name: &str, limits: &CgroupLimits) -> Result<Vec<PathBuf>, HostError> {
        let mut bases_exist = self.lock_bases();
        if !*bases_exist {
            self.create_bases()?;
            *bases_exist = true;
        }
        let (dirs, files) = (self.dirs(name), limits.files(self.version));
        for (number, dir) in dirs.iter().enumerate() {
            self.create_dir(dir).map_err(|e| HostError::io(dir.display(), e))?;
            // In v1, each hierarchy has only its own controller's files.
            let only = self.controllers.get(number).filter(|_| self.version == 1);
            let applies = |file: &str| only.is_none_or(|only| file.split('.').next() == Some(only));
            for (path, limit) in
                files.iter().filter(|(file, _)| applies(file)).map(|(file, limit)| (dir.join(file), limit))
            {
                write_control(&path, limit)?;
            }
        }
        Ok(dirs)
    }

    /// Removes the named cgroup (idempotent). Fails if a process is still in it.
    pub fn remove(&self, name: &str) -> Result<(), HostError> {
        let mut bases_exist = self.lock_bases();
        for dir in self.dirs(name) {
            remove_group(&dir).map_err(|e| HostError::io(dir.display(), e))?;
        }
        self.remove_bases(&mut bases_exist);
        Ok(())
    }

    /// Removes the named cgroup if it is empty and the only one.
    pub fn remove_if_alone(&self, name: &str) {
        let mut bases_exist = self.lock_bases();
        if self.list().iter().all(|other| other == name) {
            for dir in self.dirs(name) {
                let _ = remove_group(&dir);
            }
            self.remove_bases(&mut bases_exist);
        }
    }

    /// The named cgroup's directory in each hierarchy, whether or not it exists.
    pub fn dirs(&self, name: &str) -> Vec<PathBuf> {
        self.bases.iter().map(|base| base.join(name)).collect()
    }

    /// The names of all cgroups, sorted.
    pub fn list(&self) -> Vec<String> {
        let entries = self.bases.iter().filter_map(|b| std::fs::read_dir(b).ok()).flatten().flatten();
        // Skip the kernel's control files.
        let dirs = entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
        let mut names: Vec<String> = dirs.filter_map(|e| e.file_name().into_string().ok()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// The cgroup version and the base directories, for display.
    pub fn describe(&self) -> String {
        let bases: Vec<_> = self.bases.iter().map(|b| b.display().to_string()).collect();
        format!("v{} {}", self.version, bases.join(" "))
    }

    /// The controllers that are unavailable, among memory, pids and cpu.
    pub fn missing_controllers(&self) -> Vec<&'static str> {
        V2_CONTROLLERS.iter().copied().filter(|controller| !self.controllers.contains(controller)).collect()
    }

    /// Creates a cgroup's directory. Recreates the base if another run of this node has removed it.
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        match std::fs::create_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.create_bases().map_err(io::Error::other)?;
                std::fs::create_dir(dir)
            }
            created => created,
        }
    }

    fn create_bases(&self) -> Result<(), HostError> {
        for base in &self.bases {
            // Another node on this host may have just removed the shared parent.
            let created = (0..CREATE_BASE_ATTEMPTS).find_map(|_| match std::fs::create_dir_all(base) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                created => Some(created),
            });
            created
                .unwrap_or_else(|| Err(io::ErrorKind::NotFound.into()))
                .map_err(|e| HostError::io(base.display(), e))?;
            if self.version == 2 {
                enable_controllers(base, &self.controllers)?;
            }
            // Weight the parent by the number of CPUs, so that all guests and jobs together do not compete as a single
            // program. In v2 the file exists only once the controller is enabled.
            if let Some(parent) = base.parent() {
                let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
                let (file, value) = weight(u32::try_from(cpus).unwrap_or(WEIGHT_MAX), self.version);
                write_control(&parent.join(file), &value)?;
            }
        }
        Ok(())
    }

    /// Removes the base directories if they are empty. The kernel refuses otherwise.
    fn remove_bases(&self, bases_exist: &mut bool) {
        for base in &self.bases {
            if ignore_missing(std::fs::remove_dir(base)).is_ok() {
                *bases_exist = false;
                // This fails if other nodes on this host still use the parent.
                let _ = base.parent().map(std::fs::remove_dir);
            }
        }
    }

    fn lock_bases(&self) -> MutexGuard<'_, bool> {
        self.lock_bases.lock()
    }
}

/// Enables the v2 controllers for the children of `base`. A cgroup can enable only the controllers that its parent has
/// enabled, so start at the root or at the delegated cgroup.
fn enable_controllers(base: &Path, controllers: &[&str]) -> Result<(), HostError> {
    let enabled: Vec<String> = controllers.iter().map(|c| format!("+{c}")).collect();
    let dirs: Vec<&Path> = base.ancestors().take(3).collect();
    for dir in dirs.iter().rev() {
        let control = dir.join("cgroup.subtree_control");
        std::fs::write(&control, enabled.join(" ")).map_err(|e| HostError::io(control.display(), e))?;
    }
    Ok(())
}

/// The weight file, and its value for this multiple of the kernel's default.
fn weight(multiple: u32, version: u8) -> (&'static str, String) {
    let (file, default) = if version == 1 { ("cpu.shares", 1_024) } else { ("cpu.weight", 100) };
    (file, (default * multiple.min(WEIGHT_MAX)).to_string())
}

/// Writes a control file if it exists. The host may lack its controller, or swap accounting.
fn write_control(path: &Path, value: &str) -> Result<(), HostError> {
    let written = File::options().write(true).open(path).and_then(|mut file| file.write_all(value.as_bytes()));
    ignore_missing(written).map_err(|error| HostError::io(path.display(), error))
}

impl CgroupLimits {
    /// The control files and values for this cgroup version, in an order that the kernel accepts.
    fn files(&self, version: u8) -> Vec<(&'static str, String)> {
        let of = |first, second| if version == 1 { first } else { second };
        let mut files = Vec::new();
        if let Some(memory_bytes) = self.memory_bytes {
            files.push((of("memory.limit_in_bytes", "memory.max"), memory_bytes.to_string()));
            if self.without_swap {
                // On v1 without swap accounting, this makes swap a last resort.
                files.push((of("memory.swappiness", "memory.swap.max"), "0".to_owned()));
                if version == 1 {
                    // This limits memory plus swap, and must not be below the memory limit.
                    files.push(("memory.memsw.limit_in_bytes", memory_bytes.to_string()));
                }
            }
        }
        if let Some(tasks_max) = self.tasks_max {
            files.push(("pids.max", tasks_max.to_string()));
        }
        if let Some(cpus) = self.cpus {
            let quota_us = u64::from(cpus).saturating_mul(CPU_PERIOD_US);
            let (first, second) = (quota_us.to_string(), format!("{quota_us} {CPU_PERIOD_US}"));
            files.push(if version == 1 { ("cpu.cfs_quota_us", first) } else { ("cpu.max", second) });
        }
        if self.weight > 1 {
            files.push(weight(self.weight, version));
        }
        files
    }
}

/// The host's VM cgroups, named by VM number.
#[derive(Debug)]
pub struct HostCgroups(CgroupTree);

impl HostCgroups {
    /// Detects the host's hierarchies, using `blixard/TAG` as the base in each. Fails if there are none or they are not
    /// writable.
    pub fn detect(tag: &str) -> Result<HostCgroups, HostError> {
        CgroupTree::detect(tag).map(HostCgroups)
    }
}

impl Cgroups for HostCgroups {
    fn create(&self, vm: u64, cpus: u32, memory_bytes: u64) -> Result<Vec<PathBuf>, HostError> {
        let memory_bytes =
            Some(memory_bytes.saturating_add(QEMU_OVERHEAD_BYTES + mapping_overhead_bytes(memory_bytes)));
        let limits =
            CgroupLimits { memory_bytes, tasks_max: Some(THREADS_MAX), weight: cpus, ..CgroupLimits::default() };
        self.0.create(&vm.to_string(), &limits)
    }

    fn remove(&self, vm: u64) -> Result<(), HostError> {
        self.0.remove(&vm.to_string())
    }

    fn list(&self) -> Vec<u64> {
        let mut vms: Vec<u64> = self.0.list().iter().filter_map(|name| name.parse().ok()).collect();
        vms.sort_unstable();
        vms
    }

    fn bases(&self) -> Vec<PathBuf> {
        self.0.bases.clone()
    }

    fn describe(&self) -> String {
        self.0.describe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs against the real kernel, with any available v2 controller. A v1 host still has one that v1 does not use.
    #[test]
    fn controllers_are_enabled_from_the_root_down() {
        let roots = [MOUNT.to_owned(), format!("{MOUNT}/unified")];
        let of =
            |root: &String| Some((root.clone(), std::fs::read_to_string(format!("{root}/cgroup.controllers")).ok()?));
        if crate::skip::unless_root() {
            return;
        }
        let (root, controllers) = roots.iter().find_map(of).unwrap_or_default();
        let Some(controller) = controllers.split_whitespace().last() else {
            return crate::skip::report("this host has no cgroup v2 controller");
        };
        let parent = Path::new(&root).join(format!("blixard-test-{}", std::process::id()));
        let base = parent.join("node");
        std::fs::create_dir_all(&base).unwrap();
        let control = Path::new(&root).join("cgroup.subtree_control");
        let before = std::fs::read_to_string(&control).unwrap();
        let enabled = enable_controllers(&base, &[controller]);
        let has = std::fs::read_to_string(base.join("cgroup.subtree_control")).unwrap();
        std::fs::remove_dir(&base).and_then(|()| std::fs::remove_dir(&parent)).unwrap();
        if !before.split_whitespace().any(|known| known == controller) {
            std::fs::write(&control, format!("-{controller}")).unwrap();
        }
        assert_eq!((enabled, has.trim()), (Ok(()), controller));
    }

    #[test]
    fn cpu_weight_is_proportional_to_vcpus() {
        if crate::skip::unless_root() {
            return;
        }
        let groups = HostCgroups::detect(&format!("test{}", std::process::id())).unwrap();
        let weigh = |vm: u64, cpus: u32| -> u64 {
            let dirs = groups.create(vm, cpus, 1 << 20).unwrap();
            let files = dirs.iter().flat_map(|dir| ["cpu.shares", "cpu.weight"].map(|file| dir.join(file)));
            let weight = files.filter_map(|file| std::fs::read_to_string(file).ok()).next().unwrap();
            groups.remove(vm).unwrap();
            weight.trim().parse().unwrap()
        };
        let one = weigh(1, 1);
        assert_eq!(weigh(2, 2), 2 * one);
        assert_eq!(weigh(3, 64), 64 * one);
        assert_eq!(groups.list(), Vec::<u64>::new());
    }
}
