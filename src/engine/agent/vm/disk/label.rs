//! The label of a local disk, which identifies its VM and its copy. A shared disk needs none: it has one copy, and
//! the name of its directory identifies the VM.

use blixard_engine_state::{DiskId, Vm};
use blixard_util::atomic_file;
use std::path::Path;
use std::{fmt, io};

/// The file next to the disk that holds its [`DiskLabel`].
pub(super) const DISK_LABEL: &str = "disk.of";

/// Identifies a disk's VM and which copy it is.
///
/// The VM's number is not enough: it can be reused after the log loses its tail or is restored from a backup. A node
/// may also hold an obsolete copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct DiskLabel {
    /// The VM's creation timestamp.
    pub(super) vm_created: u64,
    disk: DiskId,
    /// The disk is an incoming copy, which is valid only once the log confirms it.
    is_incoming: bool,
}

impl DiskLabel {
    pub(super) fn of(vm: &Vm) -> DiskLabel {
        DiskLabel { vm_created: vm.created.0, disk: vm.volume.id, is_incoming: false }
    }

    pub(super) fn incoming(vm: &Vm, copy: u64) -> DiskLabel {
        DiskLabel { vm_created: vm.created.0, disk: DiskId { copy, ..vm.volume.id }, is_incoming: true }
    }

    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        atomic_file::replace(&dir.join(DISK_LABEL), 0o644, self.to_string().as_bytes())
    }

    /// Parses the `Display` form. Returns `None` if the text is malformed.
    fn parse(text: &str) -> Option<DiskLabel> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let (vm_created, disk) = (number()?, DiskId { since: number()?, copy: number()? });
        Some(DiskLabel { vm_created, disk, is_incoming: words.next().is_some() })
    }

    /// Is this the disk that the VM should use? A confirmed copy that is newer than the log knows also matches: it was
    /// moved here after the restored backup was taken, and holds the VM's latest data.
    pub(super) fn is_valid_for(&self, wanted: &DiskLabel) -> bool {
        let (own, other) = ((self.disk.since, self.disk.copy), (wanted.disk.since, wanted.disk.copy));
        self.vm_created == wanted.vm_created && (own == other || own > other && !self.is_incoming)
    }

    /// Is this an older copy of the current disk, or an incoming copy that was abandoned?
    pub(super) fn is_superseded(&self, current: &DiskLabel) -> bool {
        let is_same = (self.vm_created, self.disk.since) == (current.vm_created, current.disk.since);
        is_same && (self.disk.copy < current.disk.copy || self.is_incoming && self.disk.copy != current.disk.copy)
    }
}

impl fmt::Display for DiskLabel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_incoming { " coming" } else { "" };
        write!(f, "{} {} {}{suffix}", self.vm_created, self.disk.since, self.disk.copy)
    }
}

/// The owner of the disk in a VM's directory, according to its label.
#[derive(PartialEq, Eq)]
pub(super) enum DiskOwner {
    /// There is no label: the disk was restored by hand, or does not exist.
    Unlabelled,
    Known(DiskLabel),
    /// The label is malformed.
    Malformed,
}

pub(super) fn read_owner(dir: &Path) -> io::Result<DiskOwner> {
    match std::fs::read_to_string(dir.join(DISK_LABEL)) {
        Ok(text) if text.is_empty() => Ok(DiskOwner::Unlabelled),
        Ok(text) => Ok(DiskLabel::parse(&text).map_or(DiskOwner::Malformed, DiskOwner::Known)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(DiskOwner::Unlabelled),
        Err(error) => Err(error),
    }
}
