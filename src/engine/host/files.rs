//! File system helpers.

use std::io;
use std::path::Path;

/// The descriptors that running a program takes: its standard streams, and the pipe that reports a failed exec.
const DESCRIPTORS_MIN: usize = 8;

/// Treats a missing file or directory as success.
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

pub fn remove_if_exists(file: &Path) -> io::Result<()> {
    ignore_missing(std::fs::remove_file(file))
}

/// Whether this process, or the host, has too few file descriptors left. Any operation can fail for that reason alone.
/// One free descriptor proves nothing, because a failed operation has already closed those that it got.
pub fn is_out_of_descriptors() -> bool {
    use rustix::io::Errno;
    let held: io::Result<Vec<std::fs::File>> = (0..DESCRIPTORS_MIN).map(|_| std::fs::File::open("/")).collect();
    held.is_err_and(|error| matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)))
}
