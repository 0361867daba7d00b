//! Finds the guest's writable file systems on block devices, and freezes, thaws or grows one.

use blixard_util::mountinfo::{self, Mount};
use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{NoArg, Opcode, Setter, ioctl, opcode};
use std::ffi::c_int;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

// From linux/fs.h.
const FIFREEZE: Opcode = opcode::read_write::<c_int>(b'X', 119);
const FITHAW: Opcode = opcode::read_write::<c_int>(b'X', 120);
const EXT4_IOC_RESIZE_FS: Opcode = opcode::write::<u64>(b'f', 16);

/// A superblock, open through one of its mount points. That mount stays busy meanwhile.
#[derive(Debug)]
pub(super) struct FileSystem {
    pub(super) mount_point: PathBuf,
    root: OwnedFd,
}

impl FileSystem {
    /// Opens the file systems in the order in which to freeze them. One that has no reachable mount point is omitted.
    pub(super) fn open_all() -> io::Result<Vec<FileSystem>> {
        let superblocks = freeze_order(mountinfo::read()?);
        Ok(superblocks.into_iter().filter_map(|mounts| mounts.into_iter().find_map(FileSystem::open)).collect())
    }

    /// None if another mount covers this one.
    fn open(mount: Mount) -> Option<FileSystem> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let root = rustix::fs::open(&mount.point, flags, Mode::empty()).ok()?;
        // statx(2) reports the mount only since Linux 5.8, and btrfs reports another device for each subvolume.
        let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", root.as_raw_fd())).ok()?;
        let id: u64 = info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim().parse().ok()?;
        (id == mount.id).then_some(FileSystem { mount_point: mount.point, root })
    }

    pub(super) fn flush(&self) -> rustix::io::Result<()> {
        rustix::fs::syncfs(&self.root)
    }

    /// Blocks new writers, waits for the current ones and flushes. It stays frozen even if this process exits.
    pub(super) fn freeze(&self) -> rustix::io::Result<()> {
        // SAFETY: the kernel handles FIFREEZE alike for all files, and ignores its argument.
        #[allow(unsafe_code)]
        unsafe {
            ioctl(&self.root, NoArg::<FIFREEZE>::new())
        }
    }

    /// Fails with EINVAL if it is not frozen.
    pub(super) fn thaw(&self) -> rustix::io::Result<()> {
        // SAFETY: the kernel handles FITHAW alike for all files, and ignores its argument.
        #[allow(unsafe_code)]
        unsafe {
            ioctl(&self.root, NoArg::<FITHAW>::new())
        }
    }
}

/// Grows a mounted ext4 file system to this many blocks.
pub(super) fn grow_ext4(root: &std::fs::File, blocks: u64) -> rustix::io::Result<()> {
    // SAFETY: the kernel reads one 64-bit number for this request.
    #[allow(unsafe_code)]
    unsafe {
        ioctl(root, Setter::<EXT4_IOC_RESIZE_FS, u64>::new(blocks))
    }
}

/// Groups the mounts by superblock, newest superblock first. A file system on a loop device flushes into an older one,
/// so freezing the older one first would deadlock.
fn freeze_order(mounts: Vec<Mount>) -> Vec<Vec<Mount>> {
    writable_superblocks(mounts).into_iter().rev().collect()
}

/// The mounts of each writable file system on a block device, oldest first.
pub(super) fn writable_superblocks(mounts: Vec<Mount>) -> Vec<Vec<Mount>> {
    let mut superblocks: Vec<Vec<Mount>> = Vec::new();
    for mount in mounts.into_iter().filter(|mount| mount.is_writable && is_on_block_device(mount)) {
        match superblocks.iter_mut().find(|known| known.iter().any(|other| other.device == mount.device)) {
            Some(known) => known.push(mount),
            None => superblocks.push(vec![mount]),
        }
    }
    superblocks
}

/// btrfs has major number 0, like a file system without a device. FUSE cannot freeze, and opening it may hang.
fn is_on_block_device(mount: &Mount) -> bool {
    (mount.device.0 != 0 || mount.source.starts_with("/dev/")) && !mount.fs_type.starts_with("fuse")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writable_superblocks_on_block_devices_are_frozen_once_and_newest_first() {
        let table = b"20 25 0:19 / /proc rw - proc proc rw
21 25 0:5 / /dev rw - devtmpfs udev rw
25 1 254:1 / / rw shared:1 - ext4 /dev/vda1 rw,discard
26 25 0:30 /data /data ro - btrfs /dev/vdb rw,subvol=/data
27 25 7:0 / /snap/core ro - squashfs /dev/loop0 ro
28 25 7:1 / /mnt/loop rw - xfs /dev/loop1 rw
29 25 254:1 /srv /var/www rw - ext4 /dev/vda1 rw,discard
30 25 0:30 /home /home rw - btrfs /dev/vdb rw,subvol=/home
31 25 0:41 / /net rw - nfs4 server:/export rw
32 25 254:32 / /windows rw - fuseblk /dev/vdc rw
";
        let points = |mounts: Vec<Mount>| mounts.into_iter().map(|mount| mount.point.display().to_string()).collect();
        let order: Vec<Vec<String>> = freeze_order(mountinfo::parse(table)).into_iter().map(points).collect();
        assert_eq!(order, [vec!["/mnt/loop"], vec!["/data", "/home"], vec!["/", "/var/www"]]);
    }
}
