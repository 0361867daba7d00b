//! File system helpers.

use std::io;
use std::path::Path;

/// Treats a missing file or directory as success.
pub(crate) fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

pub(crate) fn remove_if_exists(file: &Path) -> io::Result<()> {
    ignore_missing(std::fs::remove_file(file))
}
