//! `mount=`: formats, fills, mounts and grows volumes.
//!
//! A format starts by writing a marker into the first block, and ends by replacing that block with the superblock. So
//! an unfinished one is recognised, and no other guest can have mounted it.

use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom};
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_guest::service::{BLOCK_BYTES, Message, Mount, UNFILLED_MARKER};
use blixard_util::blocking;
use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate, syncfs};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount, mount_move, mount_remount};

use super::first_files::FirstFiles;
use super::host::Host;
use super::{PRIVATE_DIR, with_context};
use crate::disks;
use crate::file_system::grow_ext4;
use crate::subprocess::say;

/// It is a stored format. The first block repeats it.
const FORMAT_MARKER: &[u8; 32] = b"Blixard is formatting this disk\n";
/// A smaller file system gets no journal.
const BYTES_MIN: u64 = 8 << 20;
const START_UP_FLUSHES: u32 = 120;
const SCAN_BYTES: usize = 4 << 20;

pub(super) fn failed(mount: &Mount) -> impl FnOnce(io::Error) -> io::Error {
    with_context(format!("cannot mount volume '{}' at {}", mount.serial, mount.path))
}

fn device(mount: &Mount) -> io::Result<PathBuf> {
    disks::find(&mount.serial)?.ok_or_else(|| io::Error::other("it is not attached; attach it, or change mount="))
}

pub(super) fn format_if_blank(host: &mut Host, mount: &Mount) -> io::Result<()> {
    let path = device(mount)?;
    let mut disk = File::options().read(true).write(true).open(&path)?;
    let bytes = disk.seek(SeekFrom::End(0))?;
    let marker = FORMAT_MARKER.repeat(BLOCK_BYTES / FORMAT_MARKER.len());
    let mut first_block = vec![0; BLOCK_BYTES];
    disk.read_exact_at(&mut first_block, 0)?;
    if first_block == marker {
        let start = BLOCK_BYTES as u64;
        let erase = |how| fallocate(&disk, how | FallocateFlags::KEEP_SIZE, start, bytes - start);
        erase(FallocateFlags::PUNCH_HOLE).or_else(|_| erase(FallocateFlags::ZERO_RANGE))?;
    } else if !is_zero(&first_block) || !is_blank(&path, bytes)? {
        return Ok(());
    }
    if bytes < BYTES_MIN {
        return Err(io::Error::other(format!("a file system needs a size of at least {}M", BYTES_MIN >> 20)));
    }
    say(&format!("formatting volume '{}'", mount.serial));
    disk.write_all_at(&marker, 0)?;
    disk.sync_all()?;
    host.fetch(&Message::FileSystem { bytes }, |offset, data| match data.split_at_checked(BLOCK_BYTES) {
        Some((superblock, rest)) if offset == 0 => {
            first_block = superblock.to_vec();
            disk.write_all_at(rest, BLOCK_BYTES as u64)
        }
        _ => disk.write_all_at(data, offset),
    })?;
    disk.sync_all()?;
    disk.write_all_at(&first_block, 0)?;
    disk.sync_all()
}

fn is_blank(device: &Path, bytes: u64) -> io::Result<bool> {
    say(&format!("reading all of {}, to see whether it is blank", device.display()));
    // The page cache would make this several times slower.
    let disk = File::from(rustix::fs::open(device, OFlags::DIRECT | OFlags::CLOEXEC, Mode::empty())?);
    let mut memory = vec![0; SCAN_BYTES + BLOCK_BYTES];
    let aligned = memory.as_ptr().align_offset(BLOCK_BYTES);
    for offset in (0..bytes).step_by(SCAN_BYTES) {
        let length = usize::try_from(bytes - offset).unwrap_or(usize::MAX).min(SCAN_BYTES);
        let buffer = memory.get_mut(aligned..aligned + length).ok_or(io::ErrorKind::OutOfMemory)?;
        disk.read_exact_at(buffer, offset)?;
        if !is_zero(buffer) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn is_zero(data: &[u8]) -> bool {
    // The agent is optimised for size, so the compiler does not unroll this.
    let (lines, rest) = data.as_chunks::<64>();
    let mut all = 0;
    for line in lines {
        if let ([a, b, c, d], _) = line.as_chunks() {
            all |=
                u128::from_ne_bytes(*a) | u128::from_ne_bytes(*b) | u128::from_ne_bytes(*c) | u128::from_ne_bytes(*d);
        }
    }
    all == 0 && rest.iter().all(|byte| *byte == 0)
}

pub(super) fn mount_all(mounts: &[Mount], first_files: &FirstFiles) -> io::Result<()> {
    let staging = |mount: &Mount| Path::new(PRIVATE_DIR).join("volumes").join(&mount.serial);
    // All are filled first, because one may hide the image's files for another.
    for mount in mounts {
        fs::create_dir_all(&mount.path).map_err(failed(mount))?;
    }
    for mount in mounts {
        stage(mount, &staging(mount), first_files).map_err(failed(mount))?;
    }
    for mount in mounts {
        let moved = fs::create_dir_all(&mount.path).and_then(|()| Ok(mount_move(staging(mount), &mount.path)?));
        moved.map_err(failed(mount))?;
    }
    Ok(())
}

fn stage(volume: &Mount, root: &Path, first_files: &FirstFiles) -> io::Result<()> {
    let flags = if volume.is_read_only { MountFlags::RDONLY } else { MountFlags::empty() };
    fs::create_dir_all(root)?;
    mount(device(volume)?, root, "ext4", flags, c"noinit_itable,discard").map_err(|error| match error {
        Errno::INVAL => io::Error::other("it has data, but no intact ext4 file system; only a blank one is formatted"),
        other => other.into(),
    })?;
    if root.join(UNFILLED_MARKER).exists() {
        mount_remount(root, MountFlags::empty(), "")?;
        // The copy may have failed for lack of space before.
        grow(&device(volume)?, root)?;
        fill(root, Path::new(&volume.path), first_files)?;
        mount_remount(root, flags, "")?;
    } else if fs::read_dir(root)?.nth(1).is_none() {
        // initdb refuses a directory that is not empty. This fails if fsck has put anything there.
        let _ = fs::remove_dir(root.join("lost+found"));
    }
    Ok(())
}

/// Gives a new file system its first files, and the owner and the mode of the directory that it will hide.
fn fill(root: &Path, hidden: &Path, first_files: &FirstFiles) -> io::Result<()> {
    let _removed_before = fs::remove_dir(root.join("lost+found"));
    first_files.copy_to(root, hidden)?;
    let model = fs::metadata(hidden)?;
    chown(root, Some(model.uid()), Some(model.gid()))?;
    fs::set_permissions(root, model.permissions())?;
    let dir = File::open(root)?;
    syncfs(&dir)?;
    fs::remove_dir(root.join(UNFILLED_MARKER))?;
    Ok(syncfs(&dir)?)
}

/// Entry points set their data up without fsync, because a container that is killed keeps its page cache. A VM does
/// not, and Linux would wait 30 s: PostgreSQL would come back with its rows, but without its access rules.
pub(super) async fn flush_during_start_up(mounts: &[Mount]) -> Infallible {
    if mounts.iter().any(|mount| !mount.is_read_only) {
        for _ in 0..START_UP_FLUSHES {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let _no_thread = blocking::run(rustix::fs::sync).await;
        }
    }
    std::future::pending().await
}

pub(super) fn grow_all(mounts: &[Mount]) {
    for mount in mounts.iter().filter(|mount| !mount.is_read_only) {
        if let Err(error) = device(mount).and_then(|device| grow(&device, Path::new(&mount.path))) {
            say(&format!("cannot grow the file system of volume '{}': {error}", mount.serial));
        }
    }
}

pub(super) fn grow(device: &Path, mount_point: &Path) -> io::Result<()> {
    let root = File::open(mount_point)?;
    let block_bytes = rustix::fs::fstatvfs(&root)?.f_bsize.max(1);
    Ok(grow_ext4(&root, File::open(device)?.seek(SeekFrom::End(0))? / block_bytes)?)
}
