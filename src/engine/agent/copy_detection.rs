//! Detection of a copied or moved data directory.
//!
//! A copy made while VMs were running lists them as its own, but they keep writing to their disks in the old directory
//! or on the old host.

use super::AgentError;
use crate::record::VmRecords;
use blixard_engine_host::process::{boot_id, start_ticks};
use blixard_util::atomic_file;
use std::path::{Path, PathBuf};

/// The file in the data directory that names the host that last used it.
const HOST_FILE: &str = "host";
/// The SMBIOS product UUID, which survives reinstalling the OS.
const PRODUCT_UUID_PATH: &str = "/sys/class/dmi/id/product_uuid";

/// Rejects a data directory whose VMs may be running elsewhere, and records this host as its user. Call this before
/// submitting anything as the node, whose identity may be in use on another host.
pub fn check_origin(data_dir: &Path) -> Result<(), AgentError> {
    let records = VmRecords::open(data_dir).map_err(|error| AgentError::Io(data_dir.to_owned(), error))?;
    // If the UUID is missing or unreadable, the host check is skipped.
    let this_host = std::fs::read_to_string(PRODUCT_UUID_PATH).unwrap_or_default().trim().to_owned();
    check_with_host(data_dir, &records, &boot_id()?, &this_host)
}

fn check_with_host(data_dir: &Path, records: &VmRecords, host_boot: &str, this_host: &str) -> Result<(), AgentError> {
    let file = data_dir.join(HOST_FILE);
    let previous_host = std::fs::read_to_string(&file).unwrap_or_default().trim().to_owned();
    let is_other_host = !previous_host.is_empty() && !this_host.is_empty() && previous_host != this_host;
    for vm in records.vms().map_err(|error| AgentError::Io(records.root().to_owned(), error))? {
        // An unreadable record is left to the VM's actor.
        let Ok(Some(record)) = records.read(vm) else { continue };
        let Some(process) = record.process.filter(|_| record.exit.is_none()) else { continue };
        let recorded_dir = record.machine.run_dir;
        if process.boot_id != host_boot {
            if is_other_host {
                return Err(AgentError::OtherHost { vm, previous_host, file });
            }
        } else if recorded_dir != records.run_dir(vm, record.machine.generation)
            && matches!(start_ticks(process.pid), Ok(Some(ticks)) if ticks == process.start_ticks)
        {
            let dir = recorded_dir.ancestors().nth(3).map_or_else(PathBuf::new, Path::to_owned);
            return Err(AgentError::DataDirMoved { vm, dir });
        }
    }
    if !this_host.is_empty() && previous_host != this_host {
        atomic_file::replace(&file, 0o600, format!("{this_host}\n").as_bytes())
            .map_err(|error| AgentError::Io(file, error))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::VmRecord;
    use blixard_engine_hypervisor::{LaunchSpec, VmProcessId};

    /// Sets up a data directory as if a VM had started in it, with this process as the VM's.
    fn with_running_vm(data_dir: &Path, this_host: &str) -> VmRecords {
        let records = VmRecords::open(data_dir).unwrap();
        check_with_host(data_dir, &records, &boot_id().unwrap(), this_host).unwrap();
        let run_dir = records.run_dir(7, 2);
        std::fs::create_dir_all(&run_dir).unwrap();
        let pid = std::process::id();
        let start_ticks = start_ticks(pid).unwrap().unwrap();
        let process = VmProcessId { pid, start_ticks, boot_id: boot_id().unwrap() };
        let machine = LaunchSpec { vm: 7, generation: 2, run_dir, ..LaunchSpec::default() };
        records.write(&VmRecord { machine, process: Some(process), exit: None, unconfigured: Vec::new() }).unwrap();
        records
    }

    fn copy(from: &Path, to: &Path) -> VmRecords {
        let copied = std::process::Command::new("cp").arg("-rT").args([from, to]).status().unwrap();
        assert!(copied.success());
        VmRecords::open(to).unwrap()
    }

    #[test]
    fn a_copy_is_rejected_while_the_original_vms_run() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let original = with_running_vm(first.path(), "one");
        let boot = boot_id().unwrap();
        check_with_host(first.path(), &original, &boot, "one").unwrap();
        let copied = copy(first.path(), second.path());
        let refused = check_with_host(second.path(), &copied, &boot, "one").unwrap_err().to_string();
        assert!(refused.starts_with("vm 7 ") && refused.contains(first.path().to_str().unwrap()), "{refused}");
        // After a reboot of the host, no old process can be running.
        check_with_host(second.path(), &copied, "another", "one").unwrap();
    }

    #[test]
    fn another_hosts_directory_is_rejected_until_the_host_file_is_removed() {
        let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        with_running_vm(first.path(), "one");
        let copied = copy(first.path(), second.path());
        let refused = || check_with_host(second.path(), &copied, "another", "two");
        let message = refused().unwrap_err().to_string();
        assert!(
            refused().is_err() && message.contains("one") && message.contains(second.path().to_str().unwrap()),
            "{message}"
        );
        check_with_host(second.path(), &copied, "another", "").unwrap();
        std::fs::remove_file(second.path().join(HOST_FILE)).unwrap();
        refused().unwrap();
        assert_eq!(std::fs::read_to_string(second.path().join(HOST_FILE)).unwrap(), "two\n");
    }
}
