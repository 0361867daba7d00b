//! Finds and opens the processes of VMs and their fences.

use crate::{HypervisorError, VmProcessId};
use blixard_engine_host::process::command_line::{is_fence, is_tpm, is_vm_or_fence};
use blixard_engine_host::process::{Process, boot_id, processes_with_cwd_below, start_ticks};
use std::path::{Path, PathBuf};

pub(super) fn open_process(record: &VmProcessId) -> Result<Process, HypervisorError> {
    match Process::open(record.pid, record.start_ticks) {
        Ok(Some(process)) => Ok(process),
        Ok(None) => Err(HypervisorError::Gone),
        Err(error) => Err(HypervisorError::Transient(format!("process {}: {error}", record.pid))),
    }
}

/// The identity of the process with this pid. None if it has exited.
pub(super) fn record_of(pid: u32) -> Result<Option<VmProcessId>, HypervisorError> {
    let to_error = |e: &dyn std::fmt::Display| HypervisorError::Transient(format!("process {pid}: {e}"));
    let ticks = start_ticks(pid).map_err(|e| to_error(&e))?;
    let boot_id = boot_id().map_err(|e| to_error(&e))?;
    Ok(ticks.map(|start_ticks| VmProcessId { pid, start_ticks, boot_id }))
}

/// The VM and fence processes below `dir`, including those that have not exec'd yet. Other processes there, such as an
/// operator's shell, are left out.
pub(super) fn vm_processes_below(dir: &Path) -> Result<Vec<(u32, PathBuf)>, HypervisorError> {
    let to_error = |e: std::io::Error| HypervisorError::Transient(format!("cannot read the processes in /proc: {e}"));
    let mut found = processes_with_cwd_below(dir).map_err(to_error)?;
    let mut scan_error = None;
    found.retain(|(pid, _)| is_vm_or_fence(*pid).unwrap_or_else(|e| scan_error.replace(e).is_some()));
    scan_error.map_or(Ok(found), |e| Err(to_error(e)))
}

/// The processes in this run directory, and whether each is a fence. None means that it is exiting and can no longer be
/// classified.
pub(super) fn vm_processes_in(run_dir: &Path) -> Result<Vec<(VmProcessId, Option<bool>)>, HypervisorError> {
    let mut found = Vec::new();
    for (pid, _) in
        vm_processes_below(run_dir.parent().unwrap_or(run_dir))?.into_iter().filter(|(_, dir)| dir == run_dir)
    {
        let Some(record) = record_of(pid)? else { continue };
        let failed = |error| HypervisorError::Transient(format!("process {pid}: {error}"));
        if !is_tpm(pid).map_err(failed)? {
            found.push((record, is_fence(pid).map_err(failed)?));
        }
    }
    Ok(found)
}

/// Finds the process of a VM whose launch was interrupted before its record was written.
pub(super) fn find_unrecorded(run_dir: &Path) -> Result<Option<VmProcessId>, HypervisorError> {
    let found = vm_processes_in(run_dir)?;
    let vm = found.iter().find(|(_, fence)| *fence == Some(false)).map(|(record, _)| record.clone());
    if vm.is_none() && found.iter().any(|(_, fence)| *fence == Some(true)) {
        return Err(HypervisorError::Transient(
            "its fence is running, but QEMU has not started yet or has already exited".to_owned(),
        ));
    }
    Ok(vm)
}
