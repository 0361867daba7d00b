//! Places in a container's file system.

use blixard_text::attrs::shown;
use blixard_text::{Refusal, guest_file};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::Path;
use std::str::FromStr;

const PATH_BYTES_MAX: usize = 1_024;
/// Anything there would hide what the guest itself needs.
const RESERVED_DIRS: [&str; 4] = ["/.blixard", "/dev", "/proc", "/sys"];

/// Normalises an absolute path. The error is the reason.
pub(crate) fn guest_path(text: &str) -> Result<String, &'static str> {
    if !text.starts_with('/') {
        return Err("the path in the guest must start with /");
    }
    let names = Vec::from_iter(text.split('/').filter(|name| !matches!(*name, "" | ".")));
    let path = format!("/{}", names.join("/"));
    if names.contains(&"..") || path.len() > PATH_BYTES_MAX || path.contains(char::is_control) {
        return Err("a path has at most 1K, without '..' and control characters");
    }
    if names.is_empty() || RESERVED_DIRS.iter().any(|dir| Path::new(&path).starts_with(dir)) {
        return Err("the guest needs that directory itself; choose one such as /data");
    }
    Ok(path)
}

/// `/PATH[:MODE]`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilePlace {
    pub path: String,
    pub mode: u16,
}

impl FromStr for FilePlace {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<FilePlace, Refusal> {
        let invalid = |reason: &str| Refusal::invalid(format!("invalid path '{}': {reason}", shown(text)));
        let (path, mode) = match text.split_once(':') {
            Some((path, mode)) => (path, guest_file::parse_mode(mode)?),
            None => (text, guest_file::DEFAULT_MODE),
        };
        if path.ends_with('/') || path.contains('=') {
            return Err(invalid("give the whole path of a file, without '='"));
        }
        Ok(FilePlace { path: guest_path(path).map_err(invalid)?, mode })
    }
}

impl fmt::Display for FilePlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path)?;
        if self.mode == guest_file::DEFAULT_MODE { Ok(()) } else { write!(f, ":{:03o}", self.mode) }
    }
}
