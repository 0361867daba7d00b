//! Cleanup after a job: its cgroup, its directories and, if its shim was killed, its processes.

use crate::process::limits::KILL_TIMEOUT;
use crate::process::plan::ShimPlan;
use blixard_engine_host::process::{Process, start_ticks};
use blixard_engine_host::{CgroupTree, HostError};
use blixard_util::blocking;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Kills each process in the job's cgroup and waits for it, until the cgroup is empty. The namespace's init died with
/// the shim, so they are all dying anyway; this establishes when they are gone. Fails on a timeout.
pub(in crate::process) async fn kill_cgroup(plan: &ShimPlan) -> Result<(), String> {
    let killing = async {
        for dir in &plan.cgroups {
            let procs = dir.join("cgroup.procs");
            while let Some(process) = first_process(&procs).map_err(|error| format!("{}: {error}", procs.display()))? {
                process.kill().map_err(|error| format!("process {}: {error}", process.pid()))?;
                process.exited().await;
            }
        }
        Ok(())
    };
    let timed_out =
        |_| format!("processes of job {} are still running after {}s", plan.order.job, KILL_TIMEOUT.as_secs());
    tokio::time::timeout(KILL_TIMEOUT, killing).await.map_err(timed_out)?
}

/// A handle to one process of the cgroup, safe against PID reuse.
fn first_process(procs: &Path) -> io::Result<Option<Process>> {
    for pid in members(procs)? {
        let Some(ticks) = start_ticks(pid)? else { continue };
        if let Some(process) = Process::open(pid, ticks)?
            // The PID may have been reused before the handle was opened.
            && members(procs)?.contains(&pid)
        {
            return Ok(Some(process));
        }
    }
    Ok(None)
}

fn members(procs: &Path) -> io::Result<Vec<u32>> {
    match std::fs::read_to_string(procs) {
        Ok(text) => Ok(text.lines().filter_map(|line| line.parse().ok()).collect()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        // The cgroup has just been removed.
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

pub(super) async fn remove_cgroup(groups: &Arc<CgroupTree>, plan: &ShimPlan) -> Result<(), HostError> {
    let (groups, group) = (groups.clone(), plan.group.clone());
    blocking::run(move || groups.remove(&group)).await.map_err(HostError)?
}

/// Removes a directory recursively, if it exists.
pub(crate) async fn remove_tree(dir: PathBuf) -> io::Result<()> {
    // Usually it does not exist, so avoid a blocking task.
    if std::fs::symlink_metadata(&dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(());
    }
    blocking::run(move || remove_tree_blocking(&dir)).await.map_err(io::Error::other)?
}

/// The blocking form of [`remove_tree`].
pub(crate) fn remove_tree_blocking(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Removes a directory and ignores errors, since it is removed with its parent at the latest.
pub(super) async fn discard(dir: PathBuf) {
    let _ = remove_tree(dir).await;
}
