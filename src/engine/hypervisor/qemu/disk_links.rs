//! The names by which QEMU knows the layers of a disk: hard links in the run directory, one per block node.
//!
//! QEMU opens a file again by name whenever a node's permissions change, and snapshots rename the files. Without a
//! stable name it would go on with another layer's file.

use super::drives::{DISK_NODE, LINK_SUFFIX, disk_nodes, from_run_dir};
use crate::engine::host::files::remove_if_exists;
use crate::engine::hypervisor::LaunchSpec;
use std::io;
use std::path::Path;

/// A node's link, relative to the run directory.
fn name(node: &str) -> String {
    format!("{node}{LINK_SUFFIX}")
}

/// Links the layers for a launch.
pub(super) fn create_all(spec: &LaunchSpec) -> io::Result<()> {
    disk_nodes(spec).into_iter().try_for_each(|(node, file)| create(&spec.run_dir, &node, file))
}

/// A disk that an operator has put on another file system gets a symbolic link, which is not [stable](is_stable).
pub(super) fn create(run_dir: &Path, node: &str, file: &Path) -> io::Result<()> {
    let link = run_dir.join(name(node));
    remove_if_exists(&link)?;
    if is_regular(file) && std::fs::hard_link(file, &link).is_ok() {
        return Ok(());
    }
    std::os::unix::fs::symlink(from_run_dir(file, run_dir), link)
}

/// May the node's file be renamed? A QEMU that an older release started has no links.
pub(super) fn is_stable(run_dir: &Path, node: &str) -> bool {
    is_regular(&run_dir.join(name(node)))
}

fn is_regular(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|metadata| metadata.is_file())
}

/// Removes the links of all nodes but these. A link would keep the space of a deleted layer.
pub(crate) fn remove_except(run_dir: &Path, kept: &[String]) {
    for entry in std::fs::read_dir(run_dir).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let node = name.to_str().and_then(|name| name.strip_suffix(LINK_SUFFIX)).unwrap_or_default();
        if node.starts_with(DISK_NODE)
            && kept.iter().all(|kept| kept != node)
            && let Err(error) = remove_if_exists(&entry.path())
        {
            tracing::warn!(link = %entry.path().display(), %error, "cannot remove a link to a disk layer");
        }
    }
}
