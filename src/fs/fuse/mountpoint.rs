//! Where a tree is mounted: what may be there, and a mount that a killed server left.

use super::FuseError;
use rustix::io::Errno;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// The type that our mounts have in /proc/self/mountinfo.
const FS_TYPE: &str = "fuse.blixard";
/// Where the kernel takes file servers.
const DEVICE: &str = "/dev/fuse";

fn setup_error(message: String) -> FuseError {
    FuseError::Setup(message)
}

/// Makes the folder ready: it exists, nothing is mounted there, and nothing is hidden that was there before us.
pub(super) fn prepare(path: &Path) -> Result<(), FuseError> {
    let shown = path.display();
    match std::fs::metadata(path) {
        Ok(found) if !found.is_dir() => {
            return Err(setup_error(format!("{shown} is invalid as a mount point: it is not a directory")));
        }
        Ok(_) => {}
        Err(error) if is_stale_mount(&error) => {
            tracing::info!(path = %shown, "the mount of a server that was killed is taken over");
            detach(path).map_err(|e| {
                setup_error(format!("{shown} has a dead mount that can't be removed: {e}; umount -l {shown}"))
            })?;
            return prepare(path);
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            std::fs::create_dir_all(path)
                .map_err(|e| setup_error(format!("{shown} can't be made: {e}; choose another place")))?;
        }
        Err(error) => return Err(setup_error(format!("{shown} can't be used: {error}"))),
    }
    match mounted_fs_type(path).map_err(|e| setup_error(format!("/proc/self/mountinfo: {e}")))? {
        Some(kind) if kind == FS_TYPE => {
            return Err(setup_error(format!("{shown} is busy: another blixard serves its tree there")));
        }
        Some(kind) => {
            return Err(setup_error(format!("{shown} is busy: a file system of type {kind} is mounted there")));
        }
        None => {}
    }
    let mut entries = std::fs::read_dir(path).map_err(|e| setup_error(format!("{shown}: {e}")))?;
    // Nothing is to land on the local disk while the tree is not mounted. fusermount3 mounts only where its user may write.
    let mode = if rustix::process::geteuid().is_root() { 0o555 } else { 0o755 };
    if let Some(Ok(first)) = entries.next() {
        let found = std::fs::metadata(path).map_err(|e| setup_error(format!("{shown}: {e}")))?;
        if mode != 0o555 || found.permissions().mode() & 0o777 != mode {
            return Err(setup_error(format!(
                "{shown} is not empty: choose an empty folder, so that nothing is hidden"
            )));
        }
        // It is ours. Root may write there all the same, when the node is off, and that is no reason for it to stay off.
        tracing::warn!(first = %first.path().display(), "what was written to {shown} while nothing was mounted there is hidden by the tree");
    }
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).map_err(|e| setup_error(format!("{shown}: {e}")))
}

/// Who mounts for us.
pub(super) const FUSERMOUNT: &str = "/usr/bin/fusermount3";

pub(super) fn check_fusermount() -> Result<(), FuseError> {
    if Path::new(FUSERMOUNT).exists() {
        return Ok(());
    }
    Err(setup_error(format!("{FUSERMOUNT} is not there: apt-get install fuse3")))
}

/// FUSE's device can be opened: what fusermount3 says if not reaches nobody.
pub(super) fn check_device() -> Result<(), FuseError> {
    match std::fs::File::options().read(true).write(true).open(DEVICE) {
        Ok(_) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(setup_error(format!("{DEVICE} is not there: load the kernel's module, modprobe fuse")))
        }
        Err(error) => {
            Err(setup_error(format!("{DEVICE} can't be opened: {error}; all may, on Debian: chmod 666 {DEVICE}")))
        }
    }
}

/// Is this what a mount says whose server is dead?
fn is_stale_mount(error: &io::Error) -> bool {
    error.raw_os_error() == Some(Errno::NOTCONN.raw_os_error())
}

/// The type of what is mounted there, by proc(5)'s mountinfo.
fn mounted_fs_type(path: &Path) -> io::Result<Option<String>> {
    let path = path.canonicalize()?;
    let text = std::fs::read("/proc/self/mountinfo")?;
    let mut found = None;
    for line in text.split(|b| *b == b'\n') {
        let mut fields = line.split(|b| *b == b' ');
        if fields.nth(4).is_some_and(|field| unescape(field) == path.as_os_str().as_bytes()) {
            let kind = fields.skip_while(|f| *f != b"-").nth(1).unwrap_or_default();
            // The last one is on top.
            found = Some(String::from_utf8_lossy(kind).into_owned());
        }
    }
    Ok(found)
}

/// Spaces and the like are written as `\040`.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((first, after)) = rest.split_first() {
        let octal =
            after.get(..3).and_then(|d| std::str::from_utf8(d).ok()).and_then(|d| u8::from_str_radix(d, 8).ok());
        match (first, octal) {
            (b'\\', Some(byte)) => {
                bytes.push(byte);
                rest = after.get(3..).unwrap_or_default();
            }
            _ => {
                bytes.push(*first);
                rest = after;
            }
        }
    }
    bytes
}

/// Takes the mount away from the path, even if it is in use.
pub(super) fn detach(path: &Path) -> io::Result<()> {
    if rustix::process::geteuid().is_root() {
        return match rustix::mount::unmount(path, rustix::mount::UnmountFlags::DETACH) {
            // It is gone already.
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
        assert_eq!(unescape(br"/with\040space\134"), b"/with space\\");
    }
}
