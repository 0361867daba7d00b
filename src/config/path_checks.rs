//! Access checks for the configured directories. They run before anything is created, so that an error can name the
//! flag to change.

use super::{Config, ConfigError, ConfigSource};
use blixard_text::Dial;
use rustix::fs::Access;
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// access(2), or a test's replacement.
pub(super) type AccessFn<'a> = &'a dyn Fn(&Path, Access) -> Result<(), Errno>;

/// Returns an error for each unusable path.
pub(super) fn check(config: &Config, access: AccessFn<'_>) -> Vec<ConfigError> {
    let mut errors = Vec::new();
    let mut record = |key: &str, result: Result<(), PathError>| {
        if let Err(error) = result {
            let source = config.source(key);
            let remedy = if source == ConfigSource::Default { remedy_for(&error) } else { None };
            errors.push(ConfigError { source, key: key.to_owned(), message: error.to_string(), remedy });
        }
    };
    record("data", check_writable(&config.data_dir, access));
    // An existing mount point is left to the mount code: it may be a stale mount, or an empty directory with mode 0555.
    if access(&config.mount, Access::EXISTS) == Err(Errno::NOENT) {
        record("mount", check_writable(&config.mount, access));
    }
    record("images", check_readable(&config.images, config.source("images"), access));
    for dial in &config.listen {
        if let Dial::Unix(path) = dial {
            record("listen", path.parent().map_or(Ok(()), |dir| check_writable(dir, access)));
        }
    }
    errors
}

/// The reason that a directory is unusable.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum PathError {
    #[error("permission denied: cannot create {}, because {} is not writable", .path.display(), .within.display())]
    CannotCreate { path: PathBuf, within: PathBuf },
    #[error("permission denied: {} cannot be {what}", .path.display())]
    Denied { path: PathBuf, what: &'static str },
    #[error("invalid directory {}: {} is a file", .path.display(), .within.display())]
    NotADirectory { path: PathBuf, within: PathBuf },
    #[error("directory not found: {}", .path.display())]
    Missing { path: PathBuf },
    #[error("cannot use {}: {errno}", .path.display())]
    Other { path: PathBuf, errno: Errno },
}

/// The remedy for an unusable default path.
fn remedy_for(error: &PathError) -> Option<&'static str> {
    match error {
        PathError::CannotCreate { .. } | PathError::Denied { .. } => Some(
            "run as root, or use your own directories: --data ~/.local/share/blixard --mount ~/n/blixard --images \
             ~/.local/share/blixard/images",
        ),
        PathError::NotADirectory { .. } | PathError::Missing { .. } | PathError::Other { .. } => None,
    }
}

/// Checks that a directory is writable or can be created.
fn check_writable(path: &Path, access: AccessFn<'_>) -> Result<(), PathError> {
    for within in path.ancestors() {
        match access(within, Access::EXISTS) {
            // It is missing or below a file; check its parent.
            Err(Errno::NOENT | Errno::NOTDIR) => continue,
            Err(Errno::ACCESS) => return Err(PathError::Denied { path: path.to_owned(), what: "reached" }),
            Err(errno) => return Err(PathError::Other { path: path.to_owned(), errno }),
            Ok(()) => {}
        }
        if !within.is_dir() {
            return Err(PathError::NotADirectory { path: path.to_owned(), within: within.to_owned() });
        }
        return match access(within, Access::WRITE_OK | Access::EXEC_OK) {
            Ok(()) => Ok(()),
            Err(Errno::ACCESS | Errno::ROFS) if within == path => {
                Err(PathError::Denied { path: path.to_owned(), what: "written" })
            }
            Err(Errno::ACCESS | Errno::ROFS) => {
                Err(PathError::CannotCreate { path: path.to_owned(), within: within.to_owned() })
            }
            Err(errno) => Err(PathError::Other { path: path.to_owned(), errno }),
        };
    }
    Err(PathError::Missing { path: path.to_owned() })
}

/// Checks that a directory is readable. The default may be missing, since a node need not have images.
fn check_readable(path: &Path, source: ConfigSource, access: AccessFn<'_>) -> Result<(), PathError> {
    match access(path, Access::READ_OK | Access::EXEC_OK) {
        Ok(()) if path.is_dir() => Ok(()),
        Ok(()) | Err(Errno::NOTDIR) => Err(PathError::NotADirectory { path: path.to_owned(), within: path.to_owned() }),
        Err(Errno::NOENT) if source == ConfigSource::Default => Ok(()),
        Err(Errno::NOENT) => Err(PathError::Missing { path: path.to_owned() }),
        Err(Errno::ACCESS) => Err(PathError::Denied { path: path.to_owned(), what: "read" }),
        Err(errno) => Err(PathError::Other { path: path.to_owned(), errno }),
    }
}
