//! QEMU's version, and the bugs that follow from it.

use serde::Deserialize;

#[derive(Debug, Clone, Copy, Default, Deserialize)]
pub(crate) struct Version {
    pub(crate) major: u64,
    pub(crate) minor: u64,
    pub(crate) micro: u64,
}

impl Version {
    /// A mirror first scans the layer for allocated clusters, and may miss writes to the part that it has scanned.
    pub(crate) fn has_lossy_mirror_scan(self) -> bool {
        self.major >= 8 && !self.has_block_fixes()
    }

    /// A write of zeros beside another write can free the qcow2 cluster that both are in. QEMU's commits b8bfb1478d
    /// and 1d47eb6898 fix that.
    pub(crate) fn has_racy_zero_writes(self) -> bool {
        !self.has_block_fixes()
    }

    /// The disks of a guest that was loaded paused stay inactive until `cont` or `blockdev-set-active`.
    pub(crate) fn leaves_loaded_disks_inactive(self) -> bool {
        self.major >= 10
    }

    fn has_block_fixes(self) -> bool {
        let version = (self.major, self.minor, self.micro);
        matches!(version, (10, 0, 11..)) || version >= (11, 0, 2)
    }
}
