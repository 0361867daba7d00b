//! Local and guest paths of `blixard cp`.

use blixard_api::dump::VOLUME_PREFIX;
use blixard_client::internal::script_path;
use blixard_command::failure::Failure;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// What a copy takes of its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    File,
    Recursive,
    /// With the attributes too.
    Exact,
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
        let (version, path) = bytes.split_at_checked(end_of_version(bytes)?)?;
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

/// The place of the colon before the path. A backup's time may have colons too, as in `web@2027-01-04T16:44:/etc`.
fn end_of_version(source: &[u8]) -> Option<usize> {
    for (at, _) in source.iter().enumerate().filter(|(_, byte)| **byte == b':') {
        let (before, after) = source.split_at(at);
        let time = before.rsplit(|byte| *byte == b'@').next().filter(|time| time.len() < before.len());
        let follows_hour = time.is_some_and(|time| time.contains(&b'T') && time.last().is_some_and(u8::is_ascii_digit));
        let has_more_time =
            after.get(1).is_some_and(u8::is_ascii_digit) && after.iter().skip(1).any(|byte| *byte == b':');
        if !(follows_hour && has_more_time) {
            return Some(at);
        }
    }
    None
}

/// See [`blixard_api::dump::copy_name`].
pub(super) fn copy_name(source: &Path) -> &OsStr {
    OsStr::from_bytes(blixard_api::dump::copy_name(source.as_os_str().as_bytes()))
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
        for name in [
            "web/monday",
            "web@latest",
            "web@latest/nightly",
            "volume_data",
            "volume_data@2027",
            "web@2027-01-04T16:44:42.1Z",
        ] {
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
