//! Can the folders be used by whoever runs this? Looked at before anything is made, so that the answer names flags.

use super::{Config, ConfigError, ConfigSource};
use crate::text::Dial;
use rustix::fs::Access;
use rustix::io::Errno;
use std::path::{Path, PathBuf};

/// access(2), or what a test puts in its place.
pub(super) type AccessFn<'a> = &'a dyn Fn(&Path, Access) -> Result<(), Errno>;

/// What can't be used.
pub(super) fn check(config: &Config, access: AccessFn<'_>) -> Vec<ConfigError> {
    let mut errors = Vec::new();
    let mut record = |key: &str, result: Result<(), PathError>| {
        if let Err(error) = result {
            let source = config.source(key);
            let hint = if source == ConfigSource::Default { hint_for(&error) } else { "" };
            errors.push(ConfigError { key: key.to_owned(), message: format!("{error}{hint}"), source });
        }
    };
    record("data", check_writable(&config.data_dir, access));
    // A mount point that is there is the mount's own business: a dead mount, or a bare folder of mode 0555.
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

/// Why a folder can't be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum PathError {
    #[error("permission denied: {} can't be made, because {} can't be written", .path.display(), .within.display())]
    CannotCreate { path: PathBuf, within: PathBuf },
    #[error("permission denied: {} can't be {what}", .path.display())]
    Denied { path: PathBuf, what: &'static str },
    #[error("invalid folder {}: {} is a file", .path.display(), .within.display())]
    NotADirectory { path: PathBuf, within: PathBuf },
    #[error("not found: there is no folder {}", .path.display())]
    Missing { path: PathBuf },
    #[error("{} can't be used: {errno}", .path.display())]
    Other { path: PathBuf, errno: Errno },
}

/// What to do where a default can't be used.
fn hint_for(error: &PathError) -> &'static str {
    match error {
        PathError::CannotCreate { .. } | PathError::Denied { .. } => {
            "; run it as root, or give folders of your own: --data ~/.local/share/blixard --mount ~/n/blixard \
             --images ~/.local/share/blixard/images"
        }
        PathError::NotADirectory { .. } | PathError::Missing { .. } | PathError::Other { .. } => "",
    }
}

/// A folder that is there and can be written, or can be made.
fn check_writable(path: &Path, access: AccessFn<'_>) -> Result<(), PathError> {
    for within in path.ancestors() {
        match access(within, Access::EXISTS) {
            // Not there, or beneath a file: the folder above tells more.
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

/// A folder that can be read. One that nobody named need not be there: a node may have no images.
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
