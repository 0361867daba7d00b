//! Mount points that take no writes.
//!
//! What a program writes beside a share, or in its place after its end, would never reach the user's machine.
//! So a guard covers each mount point, and each parent that was invented for a command: an empty, read-only tmpfs.

use std::ffi::CString;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use blixard_util::mountinfo::{self, Mount};
use rustix::fs::{FsWord, StatVfsMountFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};

use super::invented::InventedUse;
use super::{FS_TYPE, GUARD_SOURCE, seal, uncovered};
use crate::protocol::MountSpec;

const TMPFS: FsWord = 0x0102_1994;
/// The sticky bit means nothing in this mode, so it marks an invented directory, also after a reboot.
const INVENTED: u32 = 0o1755;
/// The mode of a guard that covers a directory of the guest's own.
const COVERS_OWN: u32 = 0o1555;

pub(super) struct MountPoint {
    pub(super) path: PathBuf,
    is_private: bool,
    /// A lost share had left its guard, its seal or its record, which a mount that fails must keep.
    pub(super) was_abandoned: bool,
    /// A lost share was still mounted, and programs may be left in it.
    pub(super) had_lost_share: bool,
    /// Why the mount point of a share with `--keep` has no seal.
    pub(super) seal_error: Option<io::Error>,
}

impl MountPoint {
    pub(super) fn prepare(spec: &MountSpec, invented: &mut Vec<InventedUse>) -> io::Result<MountPoint> {
        let path = Path::new(&spec.path);
        let had_lost_share = unmount_if_disconnected(path)?;
        create(path, spec.is_private, invented)?;
        let path = path.canonicalize()?;
        check_is_free(&path, spec.is_private)?;
        let is_sealed = || uncovered::on_disk(&path, |path| Ok(seal::exists(path))).unwrap_or(false);
        let was_abandoned = !spec.is_private && (is_guarded(&path) || is_sealed());
        if !spec.is_read_only || is_invented(&path) {
            guard(&path)?;
        }
        let mut seal_error = None;
        if spec.extras.is_kept && !spec.is_read_only {
            let sealed = uncovered::on_disk(&path, create_and_seal);
            // A read-only file system needs no seal.
            seal_error = sealed.err().filter(|error| error.kind() != io::ErrorKind::ReadOnlyFilesystem);
        }
        Ok(MountPoint { path, is_private: spec.is_private, was_abandoned, had_lost_share, seal_error })
    }

    /// After a lost connection the guard stays, because the programs that write there expect the share to return.
    pub(super) fn unmount(&self, is_clean_end: bool) {
        // If root has unmounted the share, the path may lead to another mount.
        if self.is_private || has_share(&self.path) {
            let _gone_already = unmount(&self.path, UnmountFlags::DETACH);
        }
        if is_clean_end && !self.is_private {
            release(&self.path);
        }
    }
}

/// Removes a share whose client is away, or whose process was killed. False if there is none.
pub(super) fn unmount_if_disconnected(path: &Path) -> io::Result<bool> {
    let is_disconnected = matches!(rustix::fs::statfs(path), Err(Errno::NOTCONN));
    if is_disconnected {
        unmount(path, UnmountFlags::DETACH)?;
    }
    Ok(is_disconnected)
}

/// Gives the guest its own directory back.
pub(super) fn release(path: &Path) {
    let _is_read_only = uncovered::on_disk(path, seal::remove);
    if is_guarded(path) && mode(path) == Some(COVERS_OWN) {
        let _gone_already = unmount(path, UnmountFlags::DETACH);
    }
}

pub(super) fn check_is_free(path: &Path, is_private: bool) -> io::Result<()> {
    if path.parent().is_none() {
        return Err(io::Error::other("a share cannot replace the guest's root directory"));
    }
    if !is_private && has_share(path) {
        return Err(io::Error::other("another share is mounted there"));
    }
    Ok(())
}

/// Removes the share at this path with its guard, which another share is about to make unreachable.
pub(super) fn clear(path: &Path) {
    if !has_share(path) || unmount(path, UnmountFlags::DETACH).is_err() {
        return;
    }
    if is_guarded(path) {
        let _belongs_to_a_parent = unmount(path, UnmountFlags::DETACH);
    }
}

/// Guards the mount point of a share that has ended with the share around it.
pub(super) fn guard_until_return(path: &Path) {
    // Its client may have been quick.
    if !has_share(path) && path.canonicalize().is_ok_and(|real| real == path) {
        let _has_its_seal = guard(path);
    }
}

/// True if the directory below the share at this path has anything but invented directories.
pub(super) fn covers_files(path: &Path) -> bool {
    let path = path.to_owned();
    let has_files = uncovered::in_own_namespace(move || {
        uncovered::uncover(&path)?;
        let mut entries = fs::read_dir(path)?.flatten().filter(|entry| entry.file_name() != "lost+found");
        Ok(entries.any(|entry| !is_invented(&entry.path())))
    });
    has_files.unwrap_or(false)
}

/// The path of a share inside another may be missing on the disk, where a program could create it after a reboot.
fn create_and_seal(path: &Path) -> io::Result<()> {
    let nearest = path.ancestors().find(|dir| dir.exists()).ok_or(Errno::NOENT)?;
    if nearest != path {
        // A sealed directory takes no subdirectory. It is covered, so no program can use this moment.
        let was_sealed = seal::exists(nearest);
        seal::remove(nearest)?;
        let created = create(path, false, &mut Vec::new());
        if was_sealed {
            seal::add(nearest)?;
        }
        created?;
    }
    seal::add(path)
}

/// True if the directory that has this path belongs to a share.
pub(super) fn is_inside_share(path: &Path) -> bool {
    path.ancestors().skip(1).any(has_share)
}

/// Creates a directory and its parents. In a mount namespace of its own, those that are invented get a guard.
pub(super) fn create(path: &Path, is_private: bool, invented: &mut Vec<InventedUse>) -> io::Result<()> {
    let mut dir = PathBuf::new();
    for name in path {
        dir.push(name);
        let failed = |error| io::Error::other(format!("cannot create the directory {}: {error}", dir.display()));
        let Some(used) = find_or_invent(&dir, is_private).map_err(failed)? else { continue };
        invented.push(used);
        if is_private {
            add_guard(&dir, INVENTED)?;
        }
    }
    Ok(())
}

/// None if the directory is the guest's own, or is part of a guard.
fn find_or_invent(dir: &Path, is_private: bool) -> io::Result<Option<InventedUse>> {
    loop {
        if !dir.is_dir() {
            invent(dir, is_private)?;
        }
        if is_guarded(dir) || mode(dir).is_some_and(|mode| mode != INVENTED) {
            return Ok(None);
        }
        // Until it is locked, the end of another command may remove it.
        if let Some(used) = InventedUse::begin(dir)? {
            return Ok(is_invented(dir).then_some(used));
        }
    }
}

/// True also if another mount covers it.
pub(super) fn is_mounted(mount: &Mount) -> bool {
    let is_same =
        |other: &Mount| (other.device, &other.root, &other.point) == (mount.device, &mount.root, &mount.point);
    mountinfo::read().unwrap_or_default().iter().any(is_same)
}

/// True if a program uses the share at this path. Call it only once for a mount, because a second call unmounts it.
pub(super) fn is_busy(path: &Path) -> bool {
    has_share(path) && unmount(path, UnmountFlags::EXPIRE) == Err(Errno::BUSY)
}

/// The share that programs reach at this path.
pub(super) fn share_at(path: &Path) -> Option<Mount> {
    let topmost = mountinfo::read().unwrap_or_default().into_iter().rfind(|mount| mount.point == path);
    topmost.filter(|mount| mount.fs_type == FS_TYPE)
}

pub fn has_share(path: &Path) -> bool {
    share_at(path).is_some()
}

fn invent(dir: &Path, is_private: bool) -> io::Result<()> {
    let guard = dir.ancestors().skip(1).take_while(|parent| is_guarded(parent)).last();
    let Some(guard) = guard else { return create_invented(dir) };
    let (guard, dir) = (guard.to_owned(), dir.to_owned());
    let create_in_guard = move || {
        mount_remount(&guard, MountFlags::empty(), "")?;
        let created = create_invented(&dir);
        mount_remount(&guard, MountFlags::RDONLY, "")?;
        created
    };
    // The guard stays read-only in the namespace of the guest's programs.
    if is_private { create_in_guard() } else { uncovered::in_own_namespace(create_in_guard) }
}

fn create_invented(dir: &Path) -> io::Result<()> {
    // `recursive` accepts a directory that another share has just created.
    DirBuilder::new().recursive(true).mode(INVENTED).create(dir)?;
    let _has_no_modes = fs::set_permissions(dir, Permissions::from_mode(INVENTED));
    Ok(())
}

/// A directory becomes the guest's own when a program puts anything into it.
fn is_invented(dir: &Path) -> bool {
    if mode(dir) != Some(INVENTED) {
        return false;
    }
    let Ok(mut entries) = fs::read_dir(dir) else { return false };
    entries.all(|entry| entry.is_ok_and(|entry| is_invented(&entry.path())))
}

fn is_guarded(dir: &Path) -> bool {
    matches!(mode(dir), Some(INVENTED | COVERS_OWN))
        && rustix::fs::statfs(dir).is_ok_and(|found| found.f_type == TMPFS)
        && rustix::fs::statvfs(dir).is_ok_and(|found| found.f_flag.contains(StatVfsMountFlags::RDONLY))
}

fn guard(dir: &Path) -> io::Result<()> {
    // An earlier share may have left a guard, or a parent may have one.
    if is_guarded(dir) {
        return Ok(());
    }
    add_guard(dir, if is_invented(dir) { INVENTED } else { COVERS_OWN })
}

fn add_guard(dir: &Path, mode: u32) -> io::Result<()> {
    let options = CString::new(format!("mode={mode:o},size=4k"))?;
    Ok(mount(GUARD_SOURCE, dir, "tmpfs", MountFlags::RDONLY, options.as_c_str())?)
}

fn mode(path: &Path) -> Option<u32> {
    Some(path.symlink_metadata().ok()?.mode() & 0o7777)
}
