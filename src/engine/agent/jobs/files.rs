//! Streams a job's working directory as a tar archive.

use blixard_engine_adapters::process::limits::FILES_DEPTH_MAX;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The most archives read from one node concurrently. Each needs a thread.
pub(super) const ARCHIVES_MAX: usize = 16;

/// Archives a directory that is no longer being modified. Symlinks are not followed, holes are preserved, and host
/// ownership is omitted. A missing directory gives an empty archive.
///
/// Fails on directories nested more than [`FILES_DEPTH_MAX`] deep, which the shim never saves. Each level costs a stack
/// frame and two descriptors.
pub(super) fn pack(dir: &Path, into: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(into);
    archive.follow_symlinks(false);
    archive.mode(tar::HeaderMode::Deterministic);
    match File::open(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        dir => pack_dir(&mut archive, &dir?, Path::new(""), 0)?,
    }
    archive.into_inner().map(drop)
}

/// Streams the entries without collecting their names, which may be many and long. Each directory is opened relative to
/// its parent, because the tree may be deeper than `PATH_MAX`.
fn pack_dir(archive: &mut tar::Builder<impl Write>, dir: &File, name: &Path, depth: usize) -> io::Result<()> {
    if depth > FILES_DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {FILES_DEPTH_MAX} deep")));
    }
    let fd_path = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
    for entry in std::fs::read_dir(&fd_path)? {
        let entry = entry?;
        let (path, name) = (entry.path(), name.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            archive.append_dir(&name, &path)?;
            pack_dir(archive, &File::open(&path)?, &name, depth + 1)?;
        } else {
            archive.append_path_with_name(&path, &name)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn a_missing_directory_gives_an_empty_archive() {
        let (run_dir, mut packed) = (tempfile::tempdir().unwrap(), Vec::new());
        pack(&run_dir.path().join("files"), &mut packed).unwrap();
        assert_eq!(packed, [0; 1_024]);
        assert_eq!(tar::Archive::new(&*packed).entries().unwrap().count(), 0);
    }

    #[test]
    fn files_modes_and_symlinks_round_trip() {
        let (from, into) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let long = "x".repeat(200);
        std::fs::create_dir_all(from.path().join("a/b")).unwrap();
        std::fs::write(from.path().join("a/b").join(&long), "hello").unwrap();
        std::fs::write(from.path().join("run"), "#!/bin/sh\n").unwrap();
        std::fs::set_permissions(from.path().join("run"), PermissionsExt::from_mode(0o700)).unwrap();
        std::fs::write(into.path().join("secret"), "no").unwrap();
        symlink(into.path().join("secret"), from.path().join("link")).unwrap();
        let mut packed = Vec::new();
        pack(from.path(), &mut packed).unwrap();
        let out = into.path().join("out");
        tar::Archive::new(&*packed).unpack(&out).unwrap();
        assert_eq!(std::fs::read(out.join("a/b").join(long)).unwrap(), b"hello");
        assert_eq!(std::fs::read_link(out.join("link")).unwrap(), into.path().join("secret"));
        assert_eq!(std::fs::metadata(out.join("run")).unwrap().permissions().mode() & 0o100, 0o100);
        assert_eq!(std::fs::read_dir(&out).unwrap().count(), 3);
    }

    #[test]
    fn directories_may_be_deeper_than_path_max() {
        use rustix::fs::{Mode, OFlags, mkdirat, openat};
        let from = tempfile::tempdir().unwrap();
        let (mut dir, name) = (std::os::fd::OwnedFd::from(File::open(from.path()).unwrap()), "x".repeat(250));
        for _ in 0..20 {
            mkdirat(&dir, &*name, Mode::RWXU).unwrap();
            dir = openat(&dir, &*name, OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        let mut packed = Vec::new();
        pack(from.path(), &mut packed).unwrap();
        let mut archive = tar::Archive::new(&*packed);
        let deepest = archive.entries().unwrap().last().unwrap().unwrap().path().unwrap().components().count();
        assert_eq!(deepest, 20);
    }

    #[test]
    fn nesting_is_limited() {
        let from = tempfile::tempdir().unwrap();
        let deepest = from.path().join("d/".repeat(FILES_DEPTH_MAX));
        std::fs::create_dir_all(&deepest).unwrap();
        std::fs::write(deepest.join("file"), "").unwrap();
        let mut packed = Vec::new();
        pack(from.path(), &mut packed).unwrap();
        assert_eq!(tar::Archive::new(&*packed).entries().unwrap().count(), FILES_DEPTH_MAX + 1);
        std::fs::create_dir(deepest.join("d")).unwrap();
        assert!(pack(from.path(), io::sink()).unwrap_err().to_string().contains("nested more than"));
    }
}
