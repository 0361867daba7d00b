//! The label of a volume, which identifies its VM and its copy.

use blixard_engine_state::{DiskId, Vm};
use std::fmt;

/// The file in a volume's directory that holds its [`Label`].
pub const LABEL_FILE: &str = "disk.of";

/// The VM's number is not enough: it can be reused after the log loses its tail or is restored from a backup. A node
/// may also hold an obsolete copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Label {
    /// The VM's creation timestamp.
    pub vm_created: u64,
    pub disk: DiskId,
    /// It is an incoming copy, which is valid only once the log confirms it.
    pub is_incoming: bool,
}

impl Label {
    pub fn of(vm: &Vm) -> Label {
        Label { vm_created: vm.created.0, disk: vm.volume.id, is_incoming: false }
    }

    pub fn incoming(vm: &Vm, copy: u64) -> Label {
        Label { vm_created: vm.created.0, disk: DiskId { copy, ..vm.volume.id }, is_incoming: true }
    }

    fn parse(text: &str) -> Option<Label> {
        let mut words = text.split(' ');
        let mut number = || words.next()?.parse().ok();
        let vm_created = number()?;
        let disk = DiskId { since: number()?, copy: number()? };
        Some(Label { vm_created, disk, is_incoming: words.next().is_some() })
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = if self.is_incoming { " coming" } else { "" };
        write!(f, "{} {} {}{suffix}", self.vm_created, self.disk.since, self.disk.copy)
    }
}

/// The contents of a label file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Labelled {
    /// The volume is shared, was restored by hand, or does not exist.
    No,
    As(Label),
    Malformed,
}

impl Labelled {
    pub(crate) fn parse(bytes: &[u8]) -> Labelled {
        if bytes.is_empty() {
            return Labelled::No;
        }
        Label::parse(&String::from_utf8_lossy(bytes)).map_or(Labelled::Malformed, Labelled::As)
    }
}
