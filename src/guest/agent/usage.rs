//! `/usage`: measures the guest's file systems.

use std::io;
use std::path::Path;

use blixard_guest::usage::{FILE_SYSTEMS_MAX, FileSystemUsage, GuestUsage, plain_path};
use blixard_util::clock::system_millis;
use blixard_util::mountinfo::{self, Mount};

use crate::container::CHANGES_DIR;
use crate::file_system::writable_superblocks;

pub(super) fn measure() -> io::Result<GuestUsage> {
    let table = mountinfo::read()?;
    let mut file_systems = Vec::new();
    for mounts in writable_superblocks(table.clone()) {
        let mut uncovered = mounts.iter().filter(|mount| !is_covered(mount, &table));
        file_systems.extend(uncovered.find_map(|mount| measure_one(&mount.point)));
    }
    file_systems.truncate(FILE_SYSTEMS_MAX);
    let clock_ms = system_millis().unwrap_or(0);
    Ok(GuestUsage { clock_ms, file_systems })
}

/// Its path would lead to another file system, which may be one that hangs.
fn is_covered(mount: &Mount, table: &[Mount]) -> bool {
    mountinfo::containing(table, &mount.point).is_none_or(|top| top.id != mount.id)
}

fn measure_one(point: &Path) -> Option<FileSystemUsage> {
    let found = rustix::fs::statvfs(point).ok()?;
    // The root of a container is an overlay, which writes there.
    let shown = if point == Path::new(CHANGES_DIR) { Path::new("/") } else { point };
    Some(FileSystemUsage {
        path: plain_path(&shown.to_string_lossy()),
        used_bytes: found.f_blocks.saturating_sub(found.f_bfree).saturating_mul(found.f_frsize),
        available_bytes: found.f_bavail.saturating_mul(found.f_frsize),
        used_inodes: found.f_files.saturating_sub(found.f_ffree),
        available_inodes: found.f_ffree,
    })
}
