//! Finds a lab's QEMU processes. Its network namespaces share one process table, so one scan sees all nodes' VMs.

use super::lab::Node;
use crate::support::leftovers::{cgroups, job_processes};
use blixard::engine::host::process::processes_with_cwd_below;
use rustix::process::{Pid, Signal, kill_process};
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct QemuProcess {
    pub pid: i32,
    pub uuid: String,
    /// Stopped by a signal, or killed and exiting: the process exists but cannot run.
    pub stopped: bool,
}

/// The QEMU processes whose command line mentions `dir`.
pub fn qemu_processes(dir: &str) -> Vec<QemuProcess> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let Some(pid) = entry.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
        let line = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).into_owned();
        let words: Vec<&str> = line.split('\0').collect();
        // The fence and the launcher have the same arguments but a different program.
        if !words[0].contains("qemu-system") || !line.contains(dir) {
            continue;
        }
        let index = words.iter().position(|word| *word == "-uuid").unwrap();
        let stopped = is_stopped(&entry.path());
        found.push(QemuProcess { pid, uuid: words[index + 1].to_owned(), stopped });
    }
    found
}

/// Whether a process is stopped or dying. By proc(5), a dying process has PF_EXITING (4) or PF_SIGNALED (0x400) in its
/// flags, or a pending SIGKILL.
fn is_stopped(process: &Path) -> bool {
    let stat = std::fs::read_to_string(process.join("stat")).unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(") ").next().unwrap_or_default().split(' ').collect();
    let flags: u64 = fields.get(6).and_then(|flags| flags.parse().ok()).unwrap_or(0x4);
    let status = std::fs::read_to_string(process.join("status")).unwrap_or_default();
    let pending = status.lines().filter_map(|line| line.strip_prefix("SigPnd:").or(line.strip_prefix("ShdPnd:")));
    let is_killed =
        pending.filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok()).any(|mask| mask & (1 << 8) != 0);
    matches!(fields[0], "T" | "Z" | "X") || flags & 0x404 != 0 || is_killed
}

/// After a failure, removes the VMs, jobs and cgroups of the nodes with these data directories.
pub struct Leftovers(Vec<PathBuf>);

impl Leftovers {
    pub fn of(nodes: &[Node]) -> Leftovers {
        Leftovers(nodes.iter().map(|node| node.data().to_owned()).collect())
    }
}

impl Drop for Leftovers {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        for data in &self.0 {
            let vms = processes_with_cwd_below(data).unwrap_or_default().into_iter().map(|(pid, _)| pid);
            for pid in vms.chain(job_processes(data)).filter_map(|pid| Pid::from_raw(pid as i32)) {
                let _ = kill_process(pid, Signal::KILL);
            }
        }
        // A cgroup is busy until its processes have exited.
        std::thread::sleep(std::time::Duration::from_secs(1));
        for group in self.0.iter().flat_map(|data| cgroups(data)) {
            let _ = std::fs::remove_dir(group);
        }
    }
}
