//! Tells the host whether a disk can be unplugged. Linux itself gives up a mounted disk without objecting.

use blixard_text::Refusal;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Fails with EBUSY if the disk or a partition is mounted in any namespace, is swap, or is under LVM, RAID or dm-crypt.
pub(super) fn check_unused(serial: &str) -> Result<(), Refusal> {
    let Some(path) = find(serial).map_err(|error| Refusal::fault(format!("/sys/block: {error}")))? else {
        return Ok(());
    };
    match rustix::fs::open(&path, OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
        Ok(_) => Ok(()),
        Err(Errno::BUSY) => Err(Refusal::busy("the disk is busy")),
        Err(error) => Err(Refusal::fault(format!("{}: {error}", path.display()))),
    }
}

/// The device file of the disk with this serial.
pub(super) fn find(serial: &str) -> io::Result<Option<PathBuf>> {
    for disk in fs::read_dir("/sys/block")?.flatten() {
        if fs::read(disk.path().join("serial")).is_ok_and(|own| own == serial.as_bytes()) {
            return Ok(Some(Path::new("/dev").join(disk.file_name())));
        }
    }
    Ok(None)
}
