//! What a job has left in its work folder, as a tar archive that is made as it is read.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The most archives that are read from one node at a time: each has a thread.
pub(super) const ARCHIVES_MAX: usize = 16;

/// Writes all that is in the folder: what nobody changes any more. No link is followed, holes stay holes, and whose the files were on this
/// host is not said. A folder that is not there has nothing in it.
pub(super) fn pack(folder: &Path, into: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(into);
    archive.follow_symlinks(false);
    archive.mode(tar::HeaderMode::Deterministic);
    match File::open(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        folder => pack_folder(&mut archive, &folder?, Path::new(""))?,
    }
    archive.into_inner().map(drop)
}

/// One entry after the other, whose names are not gathered first: a job may have made them many and long. Its folders may be too deep for a path,
/// so that each is reached by the one above it.
fn pack_folder(archive: &mut tar::Builder<impl Write>, folder: &File, name: &Path) -> io::Result<()> {
    let here = PathBuf::from(format!("/proc/self/fd/{}", folder.as_raw_fd()));
    for entry in std::fs::read_dir(&here)? {
        let entry = entry?;
        let (path, name) = (entry.path(), name.join(entry.file_name()));
        if entry.file_type()?.is_dir() {
            archive.append_dir(&name, &path)?;
            pack_folder(archive, &File::open(&path)?, &name)?;
        } else {
            archive.append_path_with_name(&path, &name)?;
        }
    }
    Ok(())
}

/// Does this archive have its end in it, two blocks of nothing? Whoever wrote it may have been cut off.
pub(super) fn is_whole(archive: &[u8]) -> bool {
    // Who comes to what is put behind it has not found its end.
    let mut behind = tar::Header::new_ustar();
    behind.set_size(0);
    behind.set_cksum();
    let end = archive.len() as u64;
    let mut all = tar::Archive::new(archive.chain(behind.as_bytes().as_slice()));
    let ends = |entry: tar::Entry<'_, _>| Ok(entry.raw_file_position().saturating_add(entry.header().entry_size()?));
    all.entries().is_ok_and(|mut found| found.all(|entry| entry.and_then(ends).is_ok_and(|upto| upto <= end)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};

    #[test]
    fn who_has_left_nothing_has_an_archive_with_nothing_in_it() {
        let (run_dir, mut packed) = (tempfile::tempdir().unwrap(), Vec::new());
        pack(&run_dir.path().join("files"), &mut packed).unwrap();
        assert!(is_whole(&packed));
        assert_eq!(tar::Archive::new(&*packed).entries().unwrap().count(), 0);
    }

    #[test]
    fn what_is_there_comes_out_again_and_links_lead_where_they_did() {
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
    fn folders_may_be_deeper_than_a_path_is_long() {
        use rustix::fs::{Mode, OFlags, mkdirat, openat};
        let from = tempfile::tempdir().unwrap();
        let (mut folder, name) = (std::os::fd::OwnedFd::from(File::open(from.path()).unwrap()), "x".repeat(250));
        for _ in 0..20 {
            mkdirat(&folder, &*name, Mode::RWXU).unwrap();
            folder = openat(&folder, &*name, OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        let mut packed = Vec::new();
        pack(from.path(), &mut packed).unwrap();
        let mut archive = tar::Archive::new(&*packed);
        let deepest = archive.entries().unwrap().last().unwrap().unwrap().path().unwrap().components().count();
        assert_eq!(deepest, 20);
    }

    #[test]
    fn an_archive_that_was_cut_anywhere_is_not_whole() {
        let from = tempfile::tempdir().unwrap();
        // The last blocks of a file may be as the end of an archive is.
        for (name, bytes) in [("a", 700), ("b", 2_048), (&*"long".repeat(40), 0), ("c", 1)] {
            std::fs::write(from.path().join(name), vec![0; bytes]).unwrap();
        }
        let mut packed = Vec::new();
        pack(from.path(), &mut packed).unwrap();
        assert!(is_whole(&packed) && is_whole(&[&*packed, &[0; 9_000]].concat()));
        // One block of nothing is enough to see that all is there.
        let end = packed.len() - 512;
        for length in (0..end).step_by(128) {
            assert!(!is_whole(&packed[..length]), "{length} of {}", packed.len());
        }
        assert!(!is_whole(b"no archive"));
    }
}
