//! What a job may leave: processes, if its shim was killed, its cgroup, and folders.

use crate::engine::adapters::process::limits::KILL_TIMEOUT;
use crate::engine::adapters::process::plan::ShimPlan;
use crate::engine::host::process::{Process, start_ticks};
use crate::engine::host::{CgroupTree, HostError};
use crate::util::blocking;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Kills what is in the job's cgroup, again and again until nobody is: each time it is waited for those that were killed. The namespace's first
/// process died with the shim, and so all others are dying anyhow; this is for who wants to know when.
///
/// # Errors
/// Somebody is still there: a sentence.
pub(crate) async fn kill_cgroup(plan: &ShimPlan) -> Result<(), String> {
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
        |_| format!("processes of job {} are still there after {}s", plan.order.job, KILL_TIMEOUT.as_secs());
    tokio::time::timeout(KILL_TIMEOUT, killing).await.map_err(timed_out)?
}

/// A process of the group that can't be mistaken for another one.
fn first_process(procs: &Path) -> io::Result<Option<Process>> {
    for pid in members(procs)? {
        let Some(ticks) = start_ticks(pid)? else { continue };
        if let Some(process) = Process::open(pid, ticks)?
            // It may have ended, and its number gone to another one, before it was held.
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
        // The folder has just been removed.
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::NODEV.raw_os_error()) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

pub(super) async fn remove_cgroup(groups: &Arc<CgroupTree>, plan: &ShimPlan) -> Result<(), HostError> {
    let (groups, group) = (groups.clone(), plan.group.clone());
    blocking::run(move || groups.remove(&group)).await.map_err(HostError)?
}

/// Removes a folder with all that is in it, if it is there.
///
/// # Errors
/// The system's.
pub(crate) async fn remove_tree(dir: PathBuf) -> io::Result<()> {
    // Most often there is none, and another thread need not be asked for that.
    if std::fs::symlink_metadata(&dir).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Ok(());
    }
    blocking::run(move || remove_tree_blocking(&dir)).await.map_err(io::Error::other)?
}

/// The same, by this thread.
pub(crate) fn remove_tree_blocking(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Removes what is removed with its parent at the latest.
pub(super) async fn discard(dir: PathBuf) {
    let _ = remove_tree(dir).await;
}
