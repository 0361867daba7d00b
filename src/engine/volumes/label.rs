//! The label of a volume, which identifies its VM and its copy.

use blixard_engine_state::{Disk, DiskId};
use std::fmt;

/// The file in a volume's directory that holds its [`Label`].
pub const LABEL_FILE: &str = "disk.of";

/// The VM's number is not enough: it can be reused after the log loses its tail or is restored from a backup. A node
/// may also hold an obsolete copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Label {
    /// The creation timestamp of the VM, or of a named volume.
    pub vm_created: u64,
    pub disk: DiskId,
    /// It is an incoming copy, which is valid only once the log confirms it.
    pub is_incoming: bool,
}

impl Label {
    pub fn of(disk: &Disk) -> Label {
        Label { vm_created: disk.created, disk: disk.id, is_incoming: false }
    }

    /// The label of the copy that the entry `copy` has requested.
    #[must_use]
    pub fn for_copy(self, copy: u64) -> Label {
        Label { disk: DiskId { copy, ..self.disk }, is_incoming: true, ..self }
    }

    /// True if it marks the copy that the log expects, or the one that a search has adopted.
    pub fn matches(self, expected: Label, found_as: Option<DiskId>) -> bool {
        // It was moved here in entries that the log has lost, and holds the latest data.
        let is_newer = self.disk > expected.disk && !self.is_incoming;
        self.vm_created == expected.vm_created
            && (self.disk == expected.disk || Some(self.disk) == found_as || is_newer)
    }

    /// True if it marks an earlier copy than `current`, or one that was requested by `seq` and has not been confirmed.
    pub fn is_superseded(self, current: DiskId, seq: u64) -> bool {
        // A transfer that began in an entry that the log has lost may have been confirmed in another.
        let is_abandoned = self.is_incoming && self.disk.copy != current.copy && self.disk.copy <= seq;
        self.disk.since == current.since && (self.disk.copy < current.copy || is_abandoned)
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
