//! Keeps a plan from filling the file system under a mount point whose disk is not mounted.

use std::path::{Path, PathBuf};

use blixard_util::mountinfo::{self, Mount};

use blixard_backup::store::file_error;
use blixard_command::failure::Failure;

/// Returns the mount point that the directory is on. At least its parent must exist.
pub(super) fn check(dir: &Path, recorded: Option<&str>) -> Result<String, Failure> {
    // This triggers an automount.
    let _listed = dir.read_dir();
    let parent = dir.parent().unwrap_or(dir);
    let resolved = dir.canonicalize().or_else(|_| Ok(parent.canonicalize()?.join(dir.file_name().unwrap_or_default())));
    let mounts = mountinfo::read().map_err(Failure::Runtime)?;
    let fstab = std::fs::read_to_string("/etc/fstab").unwrap_or_default();
    let point = judge(resolved.as_deref().unwrap_or(dir), &mounts, &fstab, recorded).map_err(Failure::Vm)?;
    resolved.map(|_| point).map_err(file_error(parent))
}

fn judge(dir: &Path, mounts: &[Mount], fstab: &str, recorded: Option<&str>) -> Result<String, String> {
    let actual = mountinfo::containing(mounts, dir).map_or(Path::new("/"), |mount| &mount.point);
    let listed = mountinfo::fstab_points(fstab).filter(|point| dir.starts_with(point));
    let expected = listed
        .map(|point| (point, "remove it from /etc/fstab"))
        .chain(recorded.map(|point| (PathBuf::from(point), "set dir= again")));
    for (point, remedy) in expected {
        if !actual.starts_with(&point) {
            return Err(format!("{} is not mounted; mount it, or {remedy}", point.display()));
        }
    }
    Ok(actual.display().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_from_fstab_or_an_earlier_run_must_be_there() {
        let mounts = mountinfo::parse(b"1 0 8:1 / / rw - ext4 a rw\n2 1 8:2 / /srv rw - ext4 b rw\n");
        let judge = |fstab, recorded| judge(Path::new("/srv/my nas/vms"), &mounts, fstab, recorded);
        assert_eq!(judge("a / ext4\n#c /srv/my\\040nas nfs\nd /srv/my nfs\ne none swap", Some("/")).unwrap(), "/srv");
        assert!(judge("c /srv/my\\040nas/ nfs", None).unwrap_err().contains("fstab"));
        assert!(judge("", Some("/srv/my nas")).unwrap_err().contains("set dir="));
    }
}
