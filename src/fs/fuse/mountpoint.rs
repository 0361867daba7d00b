//! Mount point checks, and cleanup of a stale mount left by a killed server.

use super::{FuseError, FuseUnavailable};
use blixard_util::mountinfo;
use rustix::io::Errno;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The file system type of our mounts in /proc/self/mountinfo.
const FS_TYPE: &str = "fuse.blixard";
const DEVICE: &str = "/dev/fuse";

fn setup_error(message: String) -> FuseError {
    FuseError::Setup(message)
}

/// Ensures that the directory exists, that nothing is mounted on it, and that mounting hides no unrelated files.
pub(super) fn prepare(path: &Path) -> Result<(), FuseError> {
    let shown = path.display();
    match std::fs::metadata(path) {
        Ok(found) if !found.is_dir() => {
            return Err(setup_error(format!("{shown} is invalid as a mount point: it is not a directory")));
        }
        Ok(_) => {}
        Err(error) if is_stale_mount(&error) => {
            blixard_util::info!(path = %shown, "replacing the stale mount of a killed server");
            detach(path).map_err(|e| {
                setup_error(format!("{shown} has a stale mount that cannot be removed: {e}; run umount -l {shown}"))
            })?;
            return prepare(path);
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            std::fs::create_dir_all(path)
                .map_err(|e| setup_error(format!("cannot create {shown}: {e}; choose another mount point")))?;
        }
        Err(error) => return Err(setup_error(format!("cannot use {shown}: {error}"))),
    }
    match mounted_fs_type(path).map_err(|e| setup_error(format!("/proc/self/mountinfo: {e}")))? {
        Some(kind) if kind == FS_TYPE => {
            return Err(setup_error(format!("{shown} is busy: another blixard tree is mounted there")));
        }
        Some(kind) => {
            return Err(setup_error(format!("{shown} is busy: a file system of type {kind} is mounted there")));
        }
        None => {}
    }
    let mut entries = std::fs::read_dir(path).map_err(|e| setup_error(format!("{shown}: {e}")))?;
    // Read-only, so that no write lands on the local disk while the tree is unmounted. For other users than root it
    // stays writable, because fusermount3 requires that.
    let mode = if rustix::process::geteuid().is_root() { 0o555 } else { 0o755 };
    if let Some(Ok(first)) = entries.next() {
        let found = std::fs::metadata(path).map_err(|e| setup_error(format!("{shown}: {e}")))?;
        if mode != 0o555 || found.permissions().mode() & 0o777 != mode {
            return Err(setup_error(format!(
                "{shown} is not empty: choose an empty directory, so that the mount hides no files"
            )));
        }
        // The mode shows that the directory is ours. Root can still write to it while the node is down, which must not
        // keep the node from starting.
        blixard_util::warn!(first = %first.path().display(),
            "the mount hides files that were written to {shown} while it was unmounted");
    }
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).map_err(|e| setup_error(format!("{shown}: {e}")))
}

/// The mount helper.
const FUSERMOUNT: &str = "/usr/bin/fusermount3";

pub(super) fn check_fusermount() -> Result<(), FuseUnavailable> {
    if Path::new(FUSERMOUNT).exists() {
        return Ok(());
    }
    Err(FuseUnavailable { cause: format!("{FUSERMOUNT} is missing"), remedy: "apt-get install fuse3".to_owned() })
}

/// Checks that the FUSE device can be opened, because fusermount3's own error message does not reach the user.
pub(super) fn check_device() -> Result<(), FuseUnavailable> {
    match std::fs::File::options().read(true).write(true).open(DEVICE) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(FuseUnavailable {
            cause: format!("{DEVICE} is missing"),
            remedy: "load the kernel module with modprobe fuse".to_owned(),
        }),
        Err(error) => Err(FuseUnavailable {
            cause: format!("cannot open {DEVICE}: {error}"),
            remedy: format!("to allow all users, as Debian does: chmod 666 {DEVICE}"),
        }),
    }
}

/// Whether the error comes from a mount whose server has died.
fn is_stale_mount(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::NOTCONN.raw_os_error())
}

/// The type of the file system mounted at `path`, from mountinfo; see proc(5).
fn mounted_fs_type(path: &Path) -> io::Result<Option<String>> {
    let path = path.canonicalize()?;
    // The last match is the topmost mount.
    Ok(mountinfo::read()?.into_iter().rfind(|mount| mount.point == path).map(|mount| mount.fs_type))
}

/// Unmounts lazily, so it works even if the mount is in use.
pub(super) fn detach(path: &Path) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        return match rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH) {
            // EINVAL and ENOENT: already unmounted.
            Err(Errno::INVAL | Errno::NOENT) | Ok(()) => Ok(()),
            Err(error) => Err(error.into()),
        };
    }
    let mut command = Command::new(FUSERMOUNT);
    let output = command.args(["-u", "-z", "--"]).arg(path).stdin(Stdio::null()).output()?;
    if output.status.success() || mounted_fs_type(path).is_ok_and(|m| m.is_none()) {
        return Ok(());
    }
    Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusable_mount_points_are_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        assert!(prepare(&file).unwrap_err().to_string().contains("not a directory"));
        assert!(prepare(dir.path()).unwrap_err().to_string().contains("not empty"));
        assert!(prepare(Path::new("/proc")).unwrap_err().to_string().contains("type proc is mounted"));
        let fresh = dir.path().join("a/b");
        prepare(&fresh).unwrap();
        assert_eq!(std::fs::metadata(&fresh).unwrap().permissions().mode() & 0o777, 0o555);
    }
}
