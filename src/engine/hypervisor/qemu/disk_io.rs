//! Chooses direct I/O, io_uring and zero detection for a disk, where its file system and QEMU allow them.
//!
//! Other file systems keep the page cache. Btrfs and ZFS, for example, store a wrong checksum or fail the write if a
//! guest changes a buffer during a direct write.

use super::qmp::Version;
use crate::{BlockSource, DeviceKind, Devices, DiskIo};
use rustix::fs::{FsWord, Mode, NFS_SUPER_MAGIC, OFlags};
use std::path::Path;

// From linux/magic.h.
const EXT4_SUPER_MAGIC: FsWord = 0xef53;
const XFS_SUPER_MAGIC: FsWord = 0x5846_5342;
const CEPH_SUPER_MAGIC: FsWord = 0x00c3_6400;
/// With 1, the probe succeeds as root, and a guest's user is refused.
const IO_URING_DISABLED: &str = "/proc/sys/kernel/io_uring_disabled";

/// What the probe found out about QEMU.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct DiskSupport {
    pub(super) version: Version,
    pub(super) has_io_uring: bool,
}

pub(super) fn tune(mut devices: Devices, mut qemu: DiskSupport) -> Devices {
    qemu.has_io_uring &= !std::fs::read_to_string(IO_URING_DISABLED).is_ok_and(|text| text.trim() != "0");
    for device in &mut devices.list {
        if let DeviceKind::Disk(BlockSource::Qcow2(chain))
        | DeviceKind::Volume { source: BlockSource::Qcow2(chain), .. } = &mut device.kind
        {
            chain.io = choose(devices.layout, direct_file_system(&chain.active), qemu);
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

fn choose(layout: u8, file_system: Option<FsWord>, qemu: DiskSupport) -> DiskIo {
    let cached = DiskIo { detects_zeroes: layout > 0 && !qemu.version.has_racy_zero_writes(), ..DiskIo::default() };
    let direct = DiskIo { is_direct: true, ..cached };
    match file_system {
        // NFS reports a full disk only when cached writes are flushed, and then they cannot be repeated.
        Some(NFS_SUPER_MAGIC) => direct,
        // The guest is stopped for a lossy scan, which takes much longer without the page cache.
        _ if layout == 0 || qemu.version.has_lossy_mirror_scan() => cached,
        Some(EXT4_SUPER_MAGIC | XFS_SUPER_MAGIC) => DiskIo { uses_io_uring: qemu.has_io_uring, ..direct },
        Some(CEPH_SUPER_MAGIC) => direct,
        _ => cached,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_is_used_only_where_it_is_safe() {
        const BTRFS_SUPER_MAGIC: FsWord = 0x9123_683e;
        for (layout, file_system, [major, minor, micro], expected) in [
            (1, EXT4_SUPER_MAGIC, [7, 2, 22], "direct io_uring"),
            (1, EXT4_SUPER_MAGIC, [10, 0, 10], ""),
            (1, XFS_SUPER_MAGIC, [10, 0, 11], "direct io_uring zeroes"),
            (1, NFS_SUPER_MAGIC, [10, 2, 3], "direct"),
            (1, BTRFS_SUPER_MAGIC, [11, 1, 0], "zeroes"),
            (0, EXT4_SUPER_MAGIC, [11, 1, 0], ""),
            (0, NFS_SUPER_MAGIC, [11, 1, 0], "direct"),
        ] {
            let qemu = DiskSupport { version: Version { major, minor, micro }, has_io_uring: true };
            let io = choose(layout, Some(file_system), qemu);
            let expected = ["direct", "io_uring", "zeroes"].map(|name| expected.contains(name));
            let chosen = [io.is_direct, io.uses_io_uring, io.detects_zeroes];
            assert_eq!(chosen, expected, "{file_system:x} {qemu:?}");
        }
    }
}
