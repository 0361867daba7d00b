//! A job's cgroup as its shim has it: held open, since the shim leaves the root in which its folders have names.

use crate::engine::host::cgroups::remove_with_retry;
use rustix::fs::{AtFlags, Mode, OFlags, openat, unlinkat};
use rustix::io::Errno;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::path::PathBuf;

/// The longest of the files that are read, in bytes.
const FILE_BYTES_MAX: u64 = 16 << 10;
/// So many most of them have at most.
const FILE_BYTES_USUAL: usize = 1 << 10;

/// What all of a cgroup has used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CgroupUsage {
    pub(crate) cpu_ms: u64,
    /// None: the kernel does not say.
    pub(crate) memory_peak_bytes: Option<u64>,
    /// So many of its processes were killed because its memory was used up.
    pub(crate) oom_kills: u64,
}

/// One folder in each hierarchy.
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

    /// The file of each folder to which a process of one thread writes `0` to go into it.
    ///
    /// In v1 that is `tasks`, for one thread: the kernel makes no other wait for that. `cgroup.procs` is for a process with all its threads, for which
    /// it waits until every CPU has seen that none is being made: 10 ms and more. v2 has no other.
    pub(crate) fn open_join_files(&self) -> io::Result<Vec<File>> {
        let open = |dir: &OwnedFd, name| openat(dir, name, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
        let join_file = |dir: &OwnedFd| match open(dir, "tasks") {
            Err(Errno::NOENT) => open(dir, "cgroup.procs"),
            opened => opened,
        };
        self.0.iter().map(|dir| join_file(dir).map(File::from).map_err(io::Error::from)).collect()
    }

    /// This process goes into it.
    pub(crate) fn join(&self) -> io::Result<()> {
        self.open_join_files()?.iter_mut().try_for_each(|join_file| join_file.write_all(b"0"))
    }

    /// Removes it, by the name of its folders. What can't be removed is the daemon's to remove, with the attempt.
    pub(crate) fn remove(self, name: &str) {
        let path_from_self = format!("../{name}");
        for dir in &self.0 {
            let _ = remove_with_retry(|| Ok(unlinkat(dir, &path_from_self, AtFlags::REMOVEDIR)?));
        }
    }

    /// Where the kernel says nothing, nothing is known.
    pub(crate) fn usage(&self) -> CgroupUsage {
        let number = |name: &str| self.read_file(name).and_then(|text| text.trim().parse::<u64>().ok());
        let line = |name: &str, key: &str| self.read_file(name).and_then(|text| keyed_value(&text, key));
        // Only v2 has all in one hierarchy.
        let (cpu_ms, memory_peak_bytes, oom_kills) = if self.0.len() == 1 {
            let cpu_ms = line("cpu.stat", "usage_usec").map(|us| us / 1_000);
            (cpu_ms, number("memory.peak"), line("memory.events", "oom_kill"))
        } else {
            let cpu_ms = number("cpuacct.usage").map(|ns| ns / 1_000_000);
            (cpu_ms, number("memory.max_usage_in_bytes"), line("memory.oom_control", "oom_kill"))
        };
        CgroupUsage { cpu_ms: cpu_ms.unwrap_or(0), memory_peak_bytes, oom_kills: oom_kills.unwrap_or(0) }
    }

    /// The text of a file in the first hierarchy that has it.
    fn read_file(&self, name: &str) -> Option<String> {
        let open = |dir: &OwnedFd| openat(dir, name, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok();
        let mut text = String::with_capacity(FILE_BYTES_USUAL);
        File::from(self.0.iter().find_map(open)?).take(FILE_BYTES_MAX).read_to_string(&mut text).ok()?;
        Some(text)
    }
}

/// Of the line `KEY NUMBER`.
fn keyed_value(text: &str, key: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(' ')?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of hierarchies with these files each.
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
