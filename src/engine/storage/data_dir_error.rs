//! Errors of the data directory and its format stamp.

use blixard_engine_state::ENTRY_FORMAT;
use std::path::PathBuf;

/// Why the data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process holds the lock.
    #[error(
        "the data directory {path} is busy: blixard with pid {pid} is using it; stop that process, or choose another \
         --data"
    )]
    InUse {
        path: PathBuf,
        /// The contents of the lock file.
        pid: String,
    },
    /// Another user owns the directory.
    #[error(
        "permission denied: the data directory {path} belongs to uid {owner}, and this is uid {uid}; run as its \
         owner, or choose another --data"
    )]
    Owner {
        path: PathBuf,
        owner: u32,
        /// This process's effective uid.
        uid: u32,
    },
    /// The start counter is corrupt.
    #[error(
        "{path} is invalid: it should hold the number of starts, but holds {found:?}; write a number higher than any \
         used before"
    )]
    Boot { path: PathBuf, found: String },
    /// Its stamp names a format that this release does not support.
    #[error(
        "invalid version: the data directory {path} has format '{found}', and this blixard supports formats up to \
         {ENTRY_FORMAT}; nothing was changed: start the release that last used it, or a newer one"
    )]
    Format {
        path: PathBuf,
        /// The contents of the stamp.
        found: String,
    },
    #[error("the data directory cannot be used: {path}: {error}")]
    Io { path: PathBuf, error: std::io::Error },
}
