//! The names by which QEMU knows the layers of a disk: hard links in the run directory, one per block node.
//!
//! QEMU opens a file again by name whenever a node's permissions change, and snapshots rename the files. Without a
//! stable name it would go on with another layer's file.
//!
//! A hard link cannot leave its file system. A shared disk therefore has its links in [`LINKS_DIR`], and the run
//! directory has symbolic links to those. They are named by inode, so both processes of a migration use the same ones,
//! and a node that the VM has left has none to remove.

use super::devices::disk::{LINK_SUFFIX, layers};
use super::devices::rbd;
use super::files::from_run_dir;
use crate::{BlockSource, LaunchSpec};
use blixard_engine_host::files::{ignore_missing, remove_if_exists};
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

/// The directory of hard links beside the layers of a shared disk. A local disk has none.
pub const LINKS_DIR: &str = "links";

/// A node's link, relative to the run directory.
pub(super) fn name(node: &str) -> String {
    format!("{node}{LINK_SUFFIX}")
}

pub(super) fn create_all(spec: &LaunchSpec) -> io::Result<()> {
    spec.devices
        .list
        .iter()
        .try_for_each(|device| device.source().map_or(Ok(()), |source| create_for(spec, &device.name, source)))
}

/// Puts into the run directory what QEMU needs to open a disk: the links to its layers, or its key.
pub(super) fn create_for(spec: &LaunchSpec, top: &str, source: &BlockSource) -> io::Result<()> {
    match source {
        BlockSource::Qcow2(chain) => {
            layers(top, chain).iter().try_for_each(|(node, file)| create(&spec.run_dir, node, file))
        }
        BlockSource::Rbd(image) => rbd::write_key(spec, top, image),
    }
}

/// A disk that an operator has put on another file system gets a symbolic link, which is not [stable](is_stable).
pub(super) fn create(run_dir: &Path, node: &str, file: &Path) -> io::Result<()> {
    let link = run_dir.join(name(node));
    remove_if_exists(&link)?;
    if is_regular(file) && file.with_file_name(LINKS_DIR).try_exists()? {
        return symlink(link_beside(file)?, link);
    }
    if is_regular(file) && std::fs::hard_link(file, &link).is_ok() {
        return Ok(());
    }
    symlink(from_run_dir(file, run_dir), link)
}

fn link_beside(file: &Path) -> io::Result<PathBuf> {
    let inode = file.metadata()?.ino();
    let link = file.with_file_name(LINKS_DIR).join(inode.to_string());
    // In a copy of the storage, the name may belong to another file.
    if !link.metadata().is_ok_and(|found| found.ino() == inode) {
        remove_if_exists(&link)?;
        std::fs::hard_link(file, &link)?;
    }
    Ok(link)
}

/// Removes the links of a shared disk that are the last name of their file.
pub fn remove_unused(disk_dir: &Path) -> io::Result<()> {
    let remove = |link: PathBuf| if link.metadata()?.nlink() == 1 { remove_if_exists(&link) } else { Ok(()) };
    let links = std::fs::read_dir(disk_dir.join(LINKS_DIR));
    ignore_missing(links.and_then(|mut links| links.try_for_each(|link| remove(link?.path()))))
}

/// May the node's file be renamed? A QEMU that an older release started has no links.
pub(super) fn is_stable(run_dir: &Path, node: &str) -> bool {
    let link = run_dir.join(name(node));
    is_regular(&link) || link.read_link().is_ok_and(|to| to.parent().is_some_and(|dir| dir.ends_with(LINKS_DIR)))
}

fn is_regular(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
}

/// Removes the links of the nodes that `is_unused` selects. A link would keep the space of a deleted layer.
pub fn remove(run_dir: &Path, is_unused: impl Fn(&str) -> bool) {
    for entry in std::fs::read_dir(run_dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let node = name.to_str().and_then(|name| name.strip_suffix(LINK_SUFFIX).or(name.strip_suffix(rbd::KEY_SUFFIX)));
        if node.is_some_and(&is_unused)
            && let Err(error) = remove_if_exists(&entry.path())
        {
            blixard_util::warn!(link = %entry.path().display(), %error, "cannot remove a link to a disk layer");
        }
    }
}
