//! Reads and writes the kernel's files about devices.

use super::PassthroughError;
use std::path::{Path, PathBuf};

/// Devices choose their own names and serial numbers.
const TEXT_CHARS_MAX: usize = 64;

/// The directory that has `sys`, `proc`, `dev` and `etc`. Only tests use another one than `/`.
#[derive(Debug, Clone)]
pub struct Root(pub(super) PathBuf);

impl Root {
    pub fn of_host() -> Root {
        Root("/".into())
    }

    pub(super) fn join(&self, path: impl AsRef<Path>) -> PathBuf {
        self.0.join(path)
    }
}

/// An attribute as printable ASCII. None if it is missing or empty.
pub(super) fn text(file: impl AsRef<Path>) -> Option<String> {
    let bytes = std::fs::read(file).ok()?;
    let printable = |byte: &u8| if byte.is_ascii_graphic() || *byte == b' ' { char::from(*byte) } else { '?' };
    let text = String::from_iter(bytes.trim_ascii().iter().take(TEXT_CHARS_MAX).map(printable));
    if text.is_empty() { None } else { Some(text) }
}

pub(super) fn write(file: impl AsRef<Path>, value: &str) -> Result<(), PassthroughError> {
    std::fs::write(&file, value).map_err(PassthroughError::at(file.as_ref()))
}

/// The sorted entries of a directory. A missing directory has none.
pub(super) fn entries(dir: impl AsRef<Path>) -> Vec<PathBuf> {
    let mut paths = Vec::from_iter(std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()));
    paths.sort();
    paths
}

pub(super) fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The last part of a link's target, such as the name of a device's driver.
pub(super) fn link_name(link: impl AsRef<Path>) -> Option<String> {
    Some(name_of(&std::fs::read_link(link).ok()?))
}

/// The file in /dev of a block or character device.
pub(super) fn device_file(root: &Root, device: &Path) -> Option<PathBuf> {
    let properties = std::fs::read_to_string(device.join("uevent")).ok()?;
    let name = properties.lines().find_map(|line| line.strip_prefix("DEVNAME="))?;
    Some(root.join("dev").join(name))
}
