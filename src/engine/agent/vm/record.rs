//! What this host knows of its machines beside the log: one record a VM, written before its process is made.
//!
//! `DATA/vms/ID/record` is replaced as a whole. It need not survive a power cut, which no process survives either, so it is not
//! synced; it does survive the daemon.

use crate::engine::hypervisor::{LaunchSpec, VmExit, VmProcessId};
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};

/// The machine that was started last, and its process once there was one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct VmRecord {
    pub(crate) machine: LaunchSpec,
    pub(crate) process: Option<VmProcessId>,
    /// How it ended, written down before the process goes, and gone with the record when the log knows it.
    pub(crate) exit: Option<VmExit>,
}

/// The folder of all machines.
#[derive(Debug, Clone)]
pub(crate) struct VmRecords(PathBuf);

/// Is it that a record says nothing, rather than that it can't be read now?
pub(super) fn is_corrupt(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

/// As remove_file(3), but one that is not there is no error.
pub(crate) fn remove_if_exists(file: &Path) -> io::Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

impl VmRecords {
    /// Below the data folder; made if need be. Guests' processes pass through it on the way to their own folders.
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

    /// The VMs that have a folder here.
    pub(crate) fn vms(&self) -> io::Result<Vec<u64>> {
        let mut vms = Vec::new();
        for entry in std::fs::read_dir(&self.0)? {
            vms.extend(entry?.file_name().to_str().and_then(|n| n.parse::<u64>().ok()));
        }
        vms.sort_unstable();
        Ok(vms)
    }

    /// The record of a VM; None if it has none.
    pub(crate) fn read(&self, vm: u64) -> io::Result<Option<VmRecord>> {
        match std::fs::read(self.vm_dir(vm).join("record")) {
            Ok(text) => serde_json::from_slice(&text).map(Some).map_err(io::Error::from),
            // Where no folder is, no record is.
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Replaces the record.
    pub(crate) fn write(&self, record: &VmRecord) -> io::Result<()> {
        let dir = self.vm_dir(record.machine.vm);
        let new = dir.join("record.new");
        std::fs::write(&new, serde_json::to_vec(record)?)?;
        std::fs::rename(new, dir.join("record"))
    }

    /// Removes the record: there is no process any more.
    pub(crate) fn remove(&self, vm: u64) -> io::Result<()> {
        remove_if_exists(&self.vm_dir(vm).join("record"))
    }

    /// The run folders of a VM, oldest first.
    pub(crate) fn run_dirs(&self, vm: u64) -> Vec<PathBuf> {
        let entries = std::fs::read_dir(self.vm_dir(vm)).into_iter().flatten().flatten();
        let mut generations: Vec<u64> = entries.filter_map(|e| e.file_name().to_str()?.parse().ok()).collect();
        generations.sort_unstable();
        generations.into_iter().map(|generation| self.run_dir(vm, generation)).collect()
    }
}
