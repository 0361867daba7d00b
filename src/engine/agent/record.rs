//! Local VM records: host state that is not in the log. Each VM has one, written before its process is spawned.
//!
//! `DATA/vms/ID/record` is replaced atomically. It must survive a daemon restart but not a power failure, which kills
//! the processes too, so it is not synced.

use blixard_engine_host::files::remove_if_exists;
use blixard_engine_hypervisor::{ConsoleLog, Hypervisor, LaunchSpec, VmExit, VmProcessId};
use blixard_util::atomic_file;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// The configuration of the VM's last start, and its process once spawned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmRecord {
    pub(crate) machine: LaunchSpec,
    pub(crate) process: Option<VmProcessId>,
    /// The exit status. It is saved before the process is discarded, and removed with the record once it is in the log.
    pub(crate) exit: Option<VmExit>,
    /// The slots that changed while the guest could not configure their devices.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unconfigured: Vec<u8>,
}

/// The directory that holds all VMs' directories.
#[derive(Debug, Clone)]
pub(crate) struct VmRecords(PathBuf);

/// Is the record corrupt, rather than temporarily unreadable?
pub(crate) fn is_corrupt(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

impl VmRecords {
    /// Opens `DATA/vms`, creating it if needed. VM processes traverse it to reach their own directories.
    pub(crate) fn open(data_dir: &Path) -> io::Result<VmRecords> {
        let vms = data_dir.join("vms");
        std::fs::create_dir_all(&vms)?;
        Ok(VmRecords(vms))
    }

    /// `DATA/vms`.
    pub(crate) fn root(&self) -> &Path {
        &self.0
    }

    /// `DATA/vms/ID`.
    pub(crate) fn vm_dir(&self, vm: u64) -> PathBuf {
        self.0.join(vm.to_string())
    }

    /// `DATA/vms/ID/GENERATION`.
    pub(crate) fn run_dir(&self, vm: u64, generation: u64) -> PathBuf {
        self.vm_dir(vm).join(generation.to_string())
    }

    /// The VMs that have a directory here.
    pub(crate) fn vms(&self) -> io::Result<Vec<u64>> {
        let mut vms = Vec::new();
        for entry in std::fs::read_dir(&self.0)? {
            vms.extend(entry?.file_name().to_str().and_then(|n| n.parse::<u64>().ok()));
        }
        vms.sort_unstable();
        Ok(vms)
    }

    pub(crate) fn read(&self, vm: u64) -> io::Result<Option<VmRecord>> {
        match std::fs::read(self.vm_dir(vm).join("record")) {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(io::Error::from),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The taps of the VM's process.
    pub(crate) fn taps(&self, vm: u64) -> io::Result<Vec<String>> {
        Ok(self
            .read(vm)?
            .iter()
            .flat_map(|record| record.machine.devices.nics())
            .filter_map(|nic| nic.tap.clone())
            .collect())
    }

    pub(crate) fn write(&self, record: &VmRecord) -> io::Result<()> {
        let path = self.vm_dir(record.machine.vm).join("record");
        atomic_file::replace_unsynced(&path, 0o600, &serde_json::to_vec(record)?)
    }

    /// Removes the record, once the process is gone.
    pub(crate) fn remove(&self, vm: u64) -> io::Result<()> {
        remove_if_exists(&self.vm_dir(vm).join("record"))
    }

    /// The console's output in the generations that still have a run directory.
    pub(crate) fn console_log(&self, hypervisor: &dyn Hypervisor, vm: u64) -> io::Result<ConsoleLog> {
        let mut log = ConsoleLog::default();
        for dir in self.run_dirs(vm) {
            log.append(hypervisor.console_log(&dir)?);
        }
        Ok(log)
    }

    /// The run directories of a VM, oldest first.
    pub(crate) fn run_dirs(&self, vm: u64) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.vm_dir(vm)).into_iter().flatten().flatten();
        let mut generations: Vec<u64> = entries.filter_map(|e| e.file_name().to_str()?.parse().ok()).collect();
        generations.sort_unstable();
        generations.into_iter().map(|generation| self.run_dir(vm, generation)).collect()
    }
}
