//! The shim's handle to a job's cgroup. The directories are held open, because their paths are unreachable once the
//! shim changes its root.

use blixard_engine_host::cgroups::remove_with_retry;
use rustix::fs::{AtFlags, Mode, OFlags, openat, unlinkat};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// The read limit for a cgroup file.
const FILE_BYTES_MAX: u64 = 16 << 10;
/// Enough for most cgroup files.
const FILE_BYTES_USUAL: usize = 1 << 10;

/// The total resource usage of a cgroup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CgroupUsage {
    pub(crate) cpu_ms: u64,
    /// `None` if the kernel does not report it.
    pub(crate) memory_peak_bytes: Option<u64>,
    /// The number of processes killed by the OOM killer.
    pub(crate) oom_kills: u64,
}

/// One open directory per hierarchy.
#[derive(Debug)]
pub(crate) struct Cgroup(Vec<OwnedFd>);

impl Cgroup {
    pub(crate) fn open(dirs: &[PathBuf]) -> io::Result<Cgroup> {
        let flags = OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC;
        let open = |dir: &PathBuf| {
            rustix::fs::open(dir, flags, Mode::empty()).map_err(super::rootfs::with_context(dir.display()))
        };
        dirs.iter().map(open).collect::<io::Result<_>>().map(Cgroup)
    }

    /// Opens, in each hierarchy, the file to which a single-threaded process writes `0` to join the cgroup.
    ///
    /// In v1 this is `tasks`, which moves one thread without blocking others. `cgroup.procs` moves a whole process, and
    /// waits until every CPU has seen that no thread is being created, which takes 10 ms or more. v2 has only
    /// `cgroup.procs`.
    pub(crate) fn open_join_files(&self) -> io::Result<Vec<File>> {
        let open = |dir: &OwnedFd, name| openat(dir, name, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
        let join_file = |dir: &OwnedFd| match open(dir, "tasks") {
            Err(Errno::NOENT) => open(dir, "cgroup.procs"),
            opened => opened,
        };
        self.0.iter().map(|dir| join_file(dir).map(File::from).map_err(io::Error::from)).collect()
    }

    /// Moves this process into the cgroup.
    pub(crate) fn join(&self) -> io::Result<()> {
        self.open_join_files()?.iter_mut().try_for_each(|join_file| join_file.write_all(b"0"))
    }

    /// Removes the cgroup, whose directories are called `name`. On failure, the daemon removes it with the attempt.
    pub(crate) fn remove(self, name: &str) {
        let path_from_self = format!("../{name}");
        for dir in &self.0 {
            let _ = remove_with_retry(|| Ok(unlinkat(dir, &path_from_self, AtFlags::REMOVEDIR)?));
        }
    }

    /// Counters that the kernel does not report are zero or `None`.
    pub(crate) fn usage(&self) -> CgroupUsage {
        let number = |name: &str| self.read_file(name).and_then(|text| text.trim().parse::<u64>().ok());
        let line = |name: &str, key: &str| self.read_file(name).and_then(|text| keyed_value(&text, key));
        // Only v2 has all controllers in one hierarchy.
        let (cpu_ms, memory_peak_bytes, oom_kills) = if self.0.len() == 1 {
            let cpu_ms = line("cpu.stat", "usage_usec").map(|us| us / 1_000);
            (cpu_ms, number("memory.peak"), line("memory.events", "oom_kill"))
        } else {
            let cpu_ms = number("cpuacct.usage").map(|ns| ns / 1_000_000);
            (cpu_ms, number("memory.max_usage_in_bytes"), line("memory.oom_control", "oom_kill"))
        };
        CgroupUsage { cpu_ms: cpu_ms.unwrap_or(0), memory_peak_bytes, oom_kills: oom_kills.unwrap_or(0) }
    }

    /// Reads a file from the first hierarchy that has it.
    fn read_file(&self, name: &str) -> Option<String> {
        let open = |dir: &OwnedFd| openat(dir, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok();
        let mut text = String::with_capacity(FILE_BYTES_USUAL);
        File::from(self.0.iter().find_map(open)?).take(FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
        Some(text)
    }
}

/// The number in the line `KEY NUMBER`.
fn keyed_value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The usage of fake hierarchies with these files.
    fn usage(hierarchies: &[&[(&str, &str)]]) -> CgroupUsage {
        let dir = tempfile::tempdir().unwrap();
        let dirs: Vec<_> = (0..hierarchies.len()).map(|number| dir.path().join(number.to_string())).collect();
        for (dir, files) in dirs.iter().zip(hierarchies) {
            std::fs::create_dir(dir).unwrap();
            files.iter().for_each(|(name, text)| std::fs::write(dir.join(name), text).unwrap());
        }
        Cgroup::open(&dirs).unwrap().usage()
    }

    #[test]
    fn usage_is_read_from_cgroup_v1_and_v2() {
        let v2 = usage(&[&[
            ("cpu.stat", "usage_usec 1234567\nuser_usec 1\n"),
            ("memory.peak", "4096\n"),
            ("memory.events", "low 0\nmax 9\noom 2\noom_kill 1\noom_group_kill 0\n"),
        ]]);
        assert_eq!(v2, CgroupUsage { cpu_ms: 1234, memory_peak_bytes: Some(4096), oom_kills: 1 });
        let v1 = usage(&[
            &[
                ("memory.max_usage_in_bytes", "8192\n"),
                ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 3\n"),
            ],
            &[("cpu.stat", "nr_periods 0\nnr_throttled 0\n")],
            &[("cpuacct.usage", "7000000\n")],
        ]);
        assert_eq!(v1, CgroupUsage { cpu_ms: 7, memory_peak_bytes: Some(8192), oom_kills: 3 });
        assert_eq!(usage(&[&[]]), CgroupUsage::default());
        assert_eq!(usage(&[&[], &[]]), CgroupUsage::default());
    }
}
