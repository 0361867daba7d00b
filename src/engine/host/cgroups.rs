//! Cgroups: accounting, and limits on what a group of processes may take. One for each machine, beside the guest's memory.
//!
//! cgroup v2 where it has the controllers, else the hierarchies of v1 that are mounted.

use super::HostError;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Memory that QEMU may take beside the guest's, in bytes: its code, device models, and under emulation the translated code.
const QEMU_OVERHEAD_BYTES: u64 = 1 << 30;

/// The memory that the host needs to map a guest's: page tables and KVM's metadata, which are charged to its cgroup.
pub fn mapping_overhead_bytes(guest_bytes: u64) -> u64 {
    guest_bytes / 128
}

/// Threads of one machine: one a virtual CPU (at most 64) and QEMU's own pool.
const THREADS_MAX: u64 = 256;

/// Groups of processes.
pub trait Cgroups: Send + Sync + 'static {
    /// Makes the groups of a machine, and gives their folders (none where there are no cgroups). Who wants more CPU time than there is gets it by
    /// the number of its virtual CPUs.
    ///
    /// # Errors
    /// The kernel refuses.
    fn create(&self, vm: u64, cpus: u32, memory_bytes: u64) -> Result<Vec<PathBuf>, HostError>;
    /// Removes them.
    ///
    /// # Errors
    /// The kernel refuses: a process is still in one.
    fn remove(&self, vm: u64) -> Result<(), HostError>;
    /// The VMs for which there are groups.
    fn list(&self) -> Vec<u64>;
    /// For `/nodes/NAME/status`.
    fn describe(&self) -> String;
}

/// A host without cgroups, or where we may not use them.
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

/// What the processes of a group may take together.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CgroupLimits {
    /// Memory, in bytes; None: all.
    pub memory_bytes: Option<u64>,
    /// Memory that may be moved to a swap device counts, too: there is no more than the limit, wherever it is.
    pub without_swap: bool,
    /// Processes and threads; None: as many as there may be.
    pub tasks_max: Option<u64>,
    /// CPUs' worth of time; None: all.
    pub cpus: Option<u32>,
    /// Its part where there is not enough time for all: so many times that of a group with 1. 0 is 1.
    pub weight: u32,
}

/// How often it is tried to remove a group that somebody is about to leave: for 0.4 s in all.
const REMOVE_ATTEMPTS: u32 = 13;
/// The pause after the first time; it doubles each time.
const REMOVE_BACKOFF_MIN: std::time::Duration = std::time::Duration::from_micros(100);
/// How often the folder that all nodes of a host share is made anew.
const CREATE_BASE_ATTEMPTS: u32 = 16;
const MOUNT: &str = "/sys/fs/cgroup";
/// The hierarchies of v1 that a group is in.
const V1_CONTROLLERS: &[&str] = &["memory", "pids", "cpu", "cpuacct"];
/// The controllers of v2 that groups have, where the host has them.
const V2_CONTROLLERS: &[&str] = &["memory", "pids", "cpu"];
/// A CPU's time is given out in periods of this length, in microseconds: the kernel's own default.
const CPU_PERIOD_US: u64 = 100_000;
/// The largest weight: what v2 takes at most, in parts of its default.
const WEIGHT_MAX: u32 = 100;

/// The kernel's groups below one folder, by name.
#[derive(Debug)]
pub struct CgroupTree {
    /// The folder of them all in each hierarchy; there while there are groups in it.
    bases: Vec<PathBuf>,
    version: u8,
    /// The controllers that there are.
    controllers: Vec<&'static str>,
    /// One makes or removes at a time: the folders above are of all groups. True: they are there, as they are to be.
    lock_bases: Mutex<bool>,
}

/// Removes a group's folder (idempotent).
fn remove_group(dir: &Path) -> io::Result<()> {
    remove_with_retry(|| std::fs::remove_dir(dir))
}

/// Removes a group's folder, as it is told how (idempotent). The last process of one that was seen to end may be in it for a moment: since Linux
/// 6.18 the kernel takes a process out of its group only when it has been switched away from for the last time, and v1 tells nobody.
///
/// # Errors
/// The kernel refuses: somebody is still in it.
pub fn remove_with_retry(remove: impl Fn() -> io::Result<()>) -> io::Result<()> {
    for attempt in 1..REMOVE_ATTEMPTS {
        match ignore_not_found(remove()) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                std::thread::sleep(REMOVE_BACKOFF_MIN * (1 << (attempt - 1)));
            }
            removed => return removed,
        }
    }
    ignore_not_found(remove())
}

impl CgroupTree {
    /// What this host has, with a folder `blixard/NAME` in each hierarchy. Two of the same name in use at once could each remove the
    /// folder before the other has made a group in it.
    ///
    /// # Errors
    /// There is none, or we may not write there.
    pub fn detect(name: &str) -> Result<CgroupTree, HostError> {
        let mount = Path::new(MOUNT);
        let controllers = std::fs::read_to_string(mount.join("cgroup.controllers")).unwrap_or_default();
        let has = |name: &str| controllers.split_whitespace().any(|c| c == name);
        let (roots, version, controllers): (Vec<PathBuf>, u8, Vec<&str>) = if has("memory") && has("pids") {
            (vec![mount.to_owned()], 2, V2_CONTROLLERS.iter().copied().filter(|c| has(c)).collect())
        } else {
            let mounted: Vec<_> =
                V1_CONTROLLERS.iter().copied().filter(|c| mount.join(c).join("cgroup.procs").exists()).collect();
            (mounted.iter().map(|c| mount.join(c)).collect(), 1, mounted)
        };
        if roots.is_empty() {
            return Err(HostError("no hierarchy with a useful controller is mounted in /sys/fs/cgroup".to_owned()));
        }
        let bases = roots.iter().map(|root| root.join("blixard").join(name)).collect();
        let found = CgroupTree { bases, version, controllers, lock_bases: Mutex::default() };
        // Whether we may, is found out before the first group.
        found.create_bases()?;
        found.remove_bases(&mut found.lock_bases());
        Ok(found)
    }

    /// Makes the group of this name (idempotent), and gives its folder in each hierarchy.
    ///
    /// # Errors
    /// The kernel refuses.
    pub fn create(&self, name: &str, limits: &CgroupLimits) -> Result<Vec<PathBuf>, HostError> {
        let mut bases_exist = self.lock_bases();
        if !*bases_exist {
            self.create_bases()?;
            *bases_exist = true;
        }
        let (dirs, files) = (self.dirs(name), limits.files(self.version));
        for (number, dir) in dirs.iter().enumerate() {
            self.create_dir(dir).map_err(|e| HostError::io(dir.display(), e))?;
            // In v1 each hierarchy has the files of its own controller.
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

    /// Removes the group of this name (idempotent).
    ///
    /// # Errors
    /// The kernel refuses: a process is still in it.
    pub fn remove(&self, name: &str) -> Result<(), HostError> {
        let mut bases_exist = self.lock_bases();
        for dir in self.dirs(name) {
            remove_group(&dir).map_err(|e| HostError::io(dir.display(), e))?;
        }
        self.remove_bases(&mut bases_exist);
        Ok(())
    }

    /// Removes the group of this name if there is no other, and nobody in it.
    pub fn remove_if_alone(&self, name: &str) {
        let mut bases_exist = self.lock_bases();
        if self.list().iter().all(|other| other == name) {
            for dir in self.dirs(name) {
                let _ = remove_group(&dir);
            }
            self.remove_bases(&mut bases_exist);
        }
    }

    /// Where the group of this name is in each hierarchy, whether it is there or not.
    pub fn dirs(&self, name: &str) -> Vec<PathBuf> {
        self.bases.iter().map(|base| base.join(name)).collect()
    }

    /// The names of all groups, sorted.
    pub fn list(&self) -> Vec<String> {
        let entries = self.bases.iter().filter_map(|b| std::fs::read_dir(b).ok()).flatten().flatten();
        // Beside the groups are the kernel's own files.
        let dirs = entries.filter(|e| e.file_type().is_ok_and(|t| t.is_dir()));
        let mut names: Vec<String> = dirs.filter_map(|e| e.file_name().into_string().ok()).collect();
        names.sort_unstable();
        names.dedup();
        names
    }

    /// For people: the version, and where they are.
    pub fn describe(&self) -> String {
        let bases: Vec<_> = self.bases.iter().map(|b| b.display().to_string()).collect();
        format!("v{} {}", self.version, bases.join(" "))
    }

    /// Which of memory, processes and CPU time can't be limited here.
    pub fn missing_controllers(&self) -> Vec<&'static str> {
        V2_CONTROLLERS.iter().copied().filter(|controller| !self.controllers.contains(controller)).collect()
    }

    /// Below its base, which another life of this node may have removed as its own.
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
            // Another node on this host may just have removed the folder that both share.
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
            // All guests and jobs together weigh as much as they may take: beside another program they are not one program. In v2 the file is there
            // once the controller is handed down.
            if let Some(parent) = base.parent() {
                let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
                let (file, value) = weight(u32::try_from(cpus).unwrap_or(WEIGHT_MAX), self.version);
                write_control(&parent.join(file), &value)?;
            }
        }
        Ok(())
    }

    /// Empty folders are of no use to anybody; the kernel keeps those with groups in them.
    fn remove_bases(&self, bases_exist: &mut bool) {
        for base in &self.bases {
            if ignore_not_found(std::fs::remove_dir(base)).is_ok() {
                *bases_exist = false;
                // Other nodes of this host may have theirs in it.
                let _ = base.parent().map(std::fs::remove_dir);
            }
        }
    }

    fn lock_bases(&self) -> MutexGuard<'_, bool> {
        self.lock_bases.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// In v2, groups have the controllers that every folder above hands down, and each can hand down what it was handed itself: the hierarchy's
/// root first.
fn enable_controllers(base: &Path, controllers: &[&str]) -> Result<(), HostError> {
    let enabled: Vec<String> = controllers.iter().map(|c| format!("+{c}")).collect();
    let dirs: Vec<&Path> = base.ancestors().take(3).collect();
    for dir in dirs.iter().rev() {
        let control = dir.join("cgroup.subtree_control");
        std::fs::write(&control, enabled.join(" ")).map_err(|e| HostError::io(control.display(), e))?;
    }
    Ok(())
}

/// The file of a weight, and what stands for so many times the kernel's own default.
fn weight(multiple: u32, version: u8) -> (&'static str, String) {
    let (file, default) = if version == 1 { ("cpu.shares", 1_024) } else { ("cpu.weight", 100) };
    (file, (default * multiple.min(WEIGHT_MAX)).to_string())
}

/// Writes a group's file, if it is there: a host may lack its controller, or not count swap.
fn write_control(path: &Path, value: &str) -> Result<(), HostError> {
    let written = File::options().write(true).open(path).and_then(|mut file| file.write_all(value.as_bytes()));
    ignore_not_found(written).map_err(|error| HostError::io(path.display(), error))
}

impl CgroupLimits {
    /// The files of this version, in an order that the kernel takes, and what is written to each that is there.
    fn files(&self, version: u8) -> Vec<(&'static str, String)> {
        let of = |first, second| if version == 1 { first } else { second };
        let mut files = Vec::new();
        if let Some(memory_bytes) = self.memory_bytes {
            files.push((of("memory.limit_in_bytes", "memory.max"), memory_bytes.to_string()));
            if self.without_swap {
                // v1 where swap is not counted: it is used for what can't be kept otherwise.
                files.push((of("memory.swappiness", "memory.swap.max"), "0".to_owned()));
                if version == 1 {
                    // Of memory and swap together, and not below the other limit.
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

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The groups of machines, by number.
#[derive(Debug)]
pub struct HostCgroups(CgroupTree);

impl HostCgroups {
    /// What this host has, with a folder `blixard/TAG` in each hierarchy.
    ///
    /// # Errors
    /// There is none, or we may not write there.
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

    fn describe(&self) -> String {
        self.0.describe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// By the kernel's own rules, with whatever controller it has for v2: a host with v1 has one that v1 does not use.
    #[test]
    fn controllers_are_enabled_from_the_root_down() {
        let roots = [MOUNT.to_owned(), format!("{MOUNT}/unified")];
        let of =
            |root: &String| Some((root.clone(), std::fs::read_to_string(format!("{root}/cgroup.controllers")).ok()?));
        let Some((root, controllers)) = roots.iter().find_map(of).filter(|_| rustix::process::geteuid().is_root())
        else {
            return;
        };
        let Some(controller) = controllers.split_whitespace().last() else { return };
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
        if !rustix::process::geteuid().is_root() {
            eprintln!("skipped: only root may make cgroups");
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
