//! Finds out whether standard input is meant for the job. It reads nothing: the data may be for a later command.

use rustix::fs::{FileType, SeekFrom, fstat, seek, stat};
use std::path::Path;
use std::{fs, io};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stdin {
    /// A terminal, `/dev/null`, or something else that has nothing for this command.
    Unrelated,
    /// A file that nobody has read from, or a pipe that leads only to this command.
    Redirected,
    /// A pipe with data, which the parent process has open too. It may hold the lines of a loop, or the script itself.
    Shared,
}

impl Stdin {
    pub(super) fn inspect() -> Stdin {
        let input = io::stdin();
        let Ok(file) = fstat(&input) else { return Stdin::Unrelated };
        match FileType::from_raw_mode(file.st_mode) {
            // A shell that reads its script or a loop's lines from the file has read a part of it already.
            FileType::RegularFile if file.st_size > 0 && seek(&input, SeekFrom::Current(0)) == Ok(0) => {
                Stdin::Redirected
            }
            FileType::Fifo if !parent_may_have_it() => Stdin::Redirected,
            FileType::Fifo if rustix::io::ioctl_fionread(&input).is_ok_and(|bytes| bytes > 0) => Stdin::Shared,
            // sshd and the runners of CI hold a pipe that may never end.
            _ => Stdin::Unrelated,
        }
    }
}

/// A shell closes both ends of a pipeline's pipe. True if the parent cannot be inspected.
fn parent_may_have_it() -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{}/fd", std::os::unix::process::parent_id())) else {
        return true;
    };
    let own = fs::read_link("/proc/self/fd/0").ok();
    descriptors.flatten().any(|descriptor| match fs::read_link(descriptor.path()) {
        Ok(target) => Some(target) == own,
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    })
}

/// The unread length of standard input, if it is a file.
pub(super) fn known_bytes() -> Option<u64> {
    let input = io::stdin();
    let file = fstat(&input).ok().filter(|file| FileType::from_raw_mode(file.st_mode) == FileType::RegularFile)?;
    u64::try_from(file.st_size).ok()?.checked_sub(seek(&input, SeekFrom::Current(0)).ok()?)
}

pub(super) fn is_named_by(path: &Path) -> bool {
    let (Ok(named), Ok(input)) = (stat(path), fstat(io::stdin())) else { return false };
    (named.st_dev, named.st_ino) == (input.st_dev, input.st_ino)
}
