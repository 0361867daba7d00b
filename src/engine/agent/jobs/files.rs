//! Streams a job's working directory as a tar archive.

use blixard_engine::local::JobFiles;
use blixard_engine_adapters::SAVED_FILES;
use blixard_engine_adapters::input_archive::{
    ArchiveReader, BLOCK_BYTES, Entry, INPUT_ARCHIVE, IS_UNCHANGED, UNCHANGED, unpacked_path, walk,
};
use blixard_engine_adapters::process::limits::FILES_DEPTH_MAX;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// The most archives read from one node concurrently. Each needs a thread.
pub(super) const ARCHIVES_MAX: usize = 16;

/// True if the attempt's saved files were not compared with its input.
pub(super) fn was_saved_whole(run_dir: &Path) -> bool {
    run_dir.join(SAVED_FILES).exists() && !run_dir.join(UNCHANGED).exists()
}

/// Archives the files of an attempt that has ended. Symlinks are not followed, and holes are preserved. The shim has
/// kept times and permission bits, but no owners. An attempt without files gives an empty archive.
///
/// Fails on directories nested more than [`FILES_DEPTH_MAX`] deep, which the shim never saves. Each level costs a stack
/// frame and two descriptors.
pub(super) fn pack(run_dir: &Path, which: JobFiles, into: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(into);
    archive.follow_symlinks(false);
    if which == JobFiles::All {
        pack_unchanged_input(&mut archive, run_dir)?;
    }
    match File::open(run_dir.join(SAVED_FILES)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        dir => pack_dir(&mut archive, &dir?, Path::new(""), 0)?,
    }
    archive.into_inner().map(drop)
}

fn pack_unchanged_input(archive: &mut tar::Builder<impl Write>, run_dir: &Path) -> io::Result<()> {
    let marks = match std::fs::read(run_dir.join(UNCHANGED)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        marks => marks?,
    };
    if !marks.contains(&IS_UNCHANGED) {
        return Ok(());
    }
    let (input, mut marks) = (File::open(run_dir.join(INPUT_ARCHIVE))?, marks.into_iter());
    walk(&input, |entry| match (marks.next(), unpacked_path(entry)) {
        (Some(IS_UNCHANGED), Some(name)) => pack_input_entry(archive, &input, entry, &name),
        _ => Ok(()),
    })?;
    Ok(())
}

/// Gives the entry the form of a saved file, whatever format the user's archive has.
fn pack_input_entry(
    archive: &mut tar::Builder<impl Write>,
    input: &File,
    entry: &mut Entry<'_>,
    name: &Path,
) -> io::Result<()> {
    let kind = entry.header().entry_type();
    // The header of a sparse file has the start of its map.
    let mut header = if kind.is_gnu_sparse() { entry.header().clone() } else { tar::Header::new_gnu() };
    header.set_entry_type(kind);
    header.set_mode(entry.header().mode()? & 0o777);
    header.set_mtime(entry.header().mtime()?);
    header.set_uid(0);
    header.set_gid(0);
    header.set_username("")?;
    header.set_groupname("")?;
    if kind.is_gnu_sparse() {
        let start = entry.raw_header_position() + BLOCK_BYTES;
        let bytes = further_map_bytes(&header, ArchiveReader::starting_at(input, start)?)? + header.entry_size()?;
        return archive.append_data(&mut header, name, ArchiveReader::starting_at(input, start)?.take(bytes));
    }
    header.set_size(if kind.is_file() { entry.size() } else { 0 });
    match entry.link_name()?.map(|target| target.into_owned()) {
        Some(target) if kind.is_symlink() => archive.append_link(&mut header, name, target),
        _ if kind.is_file() => archive.append_data(&mut header, name, entry),
        _ => archive.append_data(&mut header, name, io::empty()),
    }
}

/// The size of the blocks between the header of a sparse file and its data.
fn further_map_bytes(header: &tar::Header, mut following: impl Read) -> io::Result<u64> {
    let (mut bytes, mut is_extended) = (0, header.as_gnu().is_some_and(tar::GnuHeader::is_extended));
    while is_extended {
        let mut block = tar::GnuExtSparseHeader::new();
        following.read_exact(block.as_mut_bytes())?;
        (bytes, is_extended) = (bytes + BLOCK_BYTES, block.is_extended());
    }
    Ok(bytes)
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

    fn pack(files: &Path, into: impl Write) -> io::Result<()> {
        let run_dir = tempfile::tempdir().unwrap();
        symlink(files, run_dir.path().join(SAVED_FILES)).unwrap();
        super::pack(run_dir.path(), JobFiles::All, into)
    }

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
        assert_eq!(std::fs::metadata(out.join("run")).unwrap().permissions().mode() & 0o777, 0o700);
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
