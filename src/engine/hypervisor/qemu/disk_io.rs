//! Chooses direct I/O and io_uring for a disk, where its file system and QEMU allow them.
//!
//! Other file systems keep the page cache. Btrfs and ZFS, for example, store a wrong checksum or fail the write if a
//! guest changes a buffer during a direct write.

use crate::{BlockSource, DeviceKind, Devices, DiskIo};
use rustix::fs::{FsWord, Mode, NFS_SUPER_MAGIC, OFlags};
use std::path::Path;

// From linux/magic.h.
const EXT4_SUPER_MAGIC: FsWord = 0xef53;
const XFS_SUPER_MAGIC: FsWord = 0x5846_5342;
const CEPH_SUPER_MAGIC: FsWord = 0x00c3_6400;
/// With 1, the probe succeeds as root, and a guest's user is refused.
const IO_URING_DISABLED: &str = "/proc/sys/kernel/io_uring_disabled";

pub(super) fn tune(mut devices: Devices, has_io_uring: bool) -> Devices {
    let has_io_uring = has_io_uring && !std::fs::read_to_string(IO_URING_DISABLED).is_ok_and(|text| text.trim() != "0");
    for device in &mut devices.list {
        if let DeviceKind::Disk(BlockSource::Qcow2(chain)) = &mut device.kind {
            chain.io = choose(devices.layout, direct_file_system(&chain.active), has_io_uring);
        }
    }
    devices
}

/// The type of the file's file system, if that accepts `O_DIRECT`.
fn direct_file_system(path: &Path) -> Option<FsWord> {
    let flags = OFlags::RDONLY | OFlags::DIRECT | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty()).ok()?;
    Some(rustix::fs::fstatfs(file).ok()?.f_type)
}

fn choose(layout: u8, file_system: Option<FsWord>, has_io_uring: bool) -> DiskIo {
    let cached = DiskIo { detects_zeroes: layout > 0, ..DiskIo::default() };
    let direct = DiskIo { is_direct: true, ..cached };
    match (layout, file_system) {
        (1.., Some(EXT4_SUPER_MAGIC | XFS_SUPER_MAGIC)) => DiskIo { uses_io_uring: has_io_uring, ..direct },
        // NFS reports a full disk only when cached writes are flushed, and then they cannot be repeated.
        (_, Some(NFS_SUPER_MAGIC)) | (1.., Some(CEPH_SUPER_MAGIC)) => direct,
        _ => cached,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direct_io_and_io_uring_are_used_only_where_they_are_safe() {
        const BTRFS_SUPER_MAGIC: FsWord = 0x9123_683e;
        for (layout, file_system, has_io_uring, expected) in [
            (1, Some(EXT4_SUPER_MAGIC), true, (true, true)),
            (1, Some(XFS_SUPER_MAGIC), false, (true, false)),
            (1, Some(NFS_SUPER_MAGIC), true, (true, false)),
            (1, Some(BTRFS_SUPER_MAGIC), true, (false, false)),
            (1, None, true, (false, false)),
            (0, Some(EXT4_SUPER_MAGIC), true, (false, false)),
            (0, Some(NFS_SUPER_MAGIC), true, (true, false)),
        ] {
            let io = choose(layout, file_system, has_io_uring);
            assert_eq!((io.is_direct, io.uses_io_uring), expected, "{layout} {file_system:x?}");
        }
    }
}
