//! Local and guest paths of `blixard cp`, and the mode bits that a copy keeps.

use blixard_api::dump::VOLUME_PREFIX;
use blixard_client::internal::script_path;
use blixard_command::failure::Failure;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The mode bits that a copy keeps: not setuid, setgid or sticky.
pub(super) const PERMISSION_BITS: u32 = 0o777;
/// The mode bits that a guest may choose on the host: it cannot make a file writable for other users.
pub(super) const DOWNLOAD_BITS: u32 = 0o755;

/// Which attributes a copy from an untrusted source gets, within [`DOWNLOAD_BITS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attributes {
    /// The present time, and the mode of a file that it replaces.
    OfTarget,
    /// The time and the mode of the source.
    OfSource,
}

/// A path in a guest.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GuestPath {
    pub(super) vm: String,
    /// From [`script_path`].
    pub(super) path: String,
}

impl GuestPath {
    /// None for a local path. As with scp, a colon counts only before the first slash.
    pub(super) fn parse(argument: &OsStr) -> Result<Option<GuestPath>, Failure> {
        let first_component = argument.as_bytes().split(|byte| *byte == b'/').next().unwrap_or_default();
        if !first_component.contains(&b':') {
            return Ok(None);
        }
        let (vm, path) = argument.to_str().and_then(|text| text.split_once(':')).ok_or_else(|| not_utf8(argument))?;
        Ok(Some(GuestPath { vm: vm.to_owned(), path: script_path(path) }))
    }

    /// See [`copy_name`].
    pub(super) fn name(&self) -> OsString {
        copy_name(self.path.strip_prefix('~').unwrap_or(&self.path).as_ref()).to_owned()
    }

    /// The same path, in a form that is valid only for an existing directory.
    pub(super) fn into_directory(self) -> GuestPath {
        GuestPath { path: format!("{}/.", self.path.trim_end_matches('/')), ..self }
    }
}

/// A path in a snapshot, a backup or a detached volume.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct VersionPath {
    pub(super) version: String,
    pub(super) path: PathBuf,
}

impl VersionPath {
    /// `VM/NAME:/PATH` is also a valid local path, so it names a snapshot only if there is no such file.
    pub(super) fn parse(source: &Path) -> Option<VersionPath> {
        let bytes = source.as_os_str().as_bytes();
        let (version, path) = bytes.split_at_checked(bytes.iter().position(|byte| *byte == b':')?)?;
        let (version, path) = (str::from_utf8(version).ok()?, Path::new(OsStr::from_bytes(path.get(1..)?)));
        let is_version = match version.split_once('/') {
            None => version.contains('@') || version.starts_with(VOLUME_PREFIX),
            Some((first, second)) => {
                let has_two_names = !first.is_empty() && !first.starts_with('.') && !second.contains('/');
                has_two_names && path.is_absolute() && source.symlink_metadata().is_err()
            }
        };
        is_version.then(|| VersionPath { version: version.to_owned(), path: path.to_owned() })
    }
}

/// The name of a source's copy within a target directory. For `site/.` it is `.`, which copies the contents.
pub(super) fn copy_name(source: &Path) -> &OsStr {
    let last = source.as_os_str().as_bytes().rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
    OsStr::from_bytes(last.filter(|name| *name != b"..").unwrap_or(b"."))
}

pub(super) fn not_utf8(name: &OsStr) -> Failure {
    Failure::GuestAccess(format!("invalid name {name:?}: paths in a guest must be UTF-8"))
}

/// The failure of an operation on a local file.
pub(crate) fn local(path: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::LocalFile { path: path.to_owned(), error }
}

/// True for `-` and its synonyms.
pub(super) fn is_standard_stream(path: &Path) -> bool {
    ["-", "/dev/stdin", "/dev/stdout"].iter().any(|name| path.as_os_str() == *name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_told_from_a_vm_and_from_a_local_path() {
        let version = |text: &str| VersionPath::parse(text.as_ref()).map(|saved| saved.version);
        for name in ["web/monday", "web@latest", "web@latest/nightly", "volume_data", "volume_data@2027"] {
            assert_eq!(version(&format!("{name}:/etc/a:b")).as_deref(), Some(name));
        }
        for text in ["web:/etc", "web:/a@b", "./web:/x", "/tmp/a:/b", "a/b/c:/d", "logs/12:00", "a@b"] {
            assert_eq!(version(text), None, "{text}");
        }
    }

    #[test]
    fn a_colon_before_the_first_slash_names_a_vm() {
        let parse = |text: &str| GuestPath::parse(text.as_ref()).unwrap().map(|guest| (guest.vm, guest.path));
        for (text, path) in [("web:/a:b", "/a:b"), ("web:-rf", "./-rf"), ("web:", "./"), ("web:~/x", "~root/x")] {
            assert_eq!(parse(text), Some(("web".to_owned(), path.to_owned())));
        }
        for text in ["file", "-", "./web:x", "/tmp/a:b"] {
            assert_eq!(parse(text), None);
        }
    }
}
