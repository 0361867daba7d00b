//! Adds the files that a job has created or changed in its image's working directory to those that the host fetches.
//!
//! They are in the overlay's `upper`, which has no file of the image that the job has left alone.

use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;

use blixard_guest::container::WORKDIR_VARIABLE;
use blixard_guest::exec_protocol::GuestCommandSpec;

use super::{CHANGES_DIR, is_job};

/// What a job that starts in / writes to these directories is not its result.
#[rustfmt::skip]
const SYSTEM_DIRS: &[&str] = &[
    ".blixard", "bin", "dev", "etc", "home", "lib", "lib64", "proc", "root", "run", "sbin", "sys", "tmp", "usr", "var",
    "work",
];

/// Copies the files into the job's own directory, after its processes have ended.
pub(crate) fn collect(job: &GuestCommandSpec) -> io::Result<()> {
    let Some((_, dir)) = job.env.iter().rfind(|(name, _)| name == WORKDIR_VARIABLE) else { return Ok(()) };
    // The job may have removed the directory.
    let Ok(dir) = fs::canonicalize(dir) else { return Ok(()) };
    let changes = Path::new(CHANGES_DIR).join("upper").join(dir.strip_prefix("/").unwrap_or(&dir));
    if !is_job() || dir.starts_with(&job.dir) || !changes.is_dir() {
        return Ok(());
    }
    let skipped = if dir == Path::new("/") { SYSTEM_DIRS } else { &[] };
    merge(&changes, Path::new(&job.dir), skipped)
}

fn merge(from: &Path, into: &Path, skipped: &[&str]) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if !skipped.iter().any(|name| entry.file_name() == *name) {
            merge_entry(&entry, &into.join(entry.file_name()))?;
        }
    }
    Ok(())
}

fn merge_entry(entry: &DirEntry, target: &Path) -> io::Result<()> {
    let (source, metadata) = (entry.path(), entry.metadata()?);
    match target.symlink_metadata() {
        Ok(existing) if existing.is_dir() && metadata.is_dir() => return merge(&source, target, &[]),
        // What the job has put there itself stays.
        Ok(_) => return Ok(()),
        Err(_) => {}
    }
    if metadata.is_dir() {
        fs::create_dir(target)?;
        merge(&source, target, &[])?;
        fs::set_permissions(target, metadata.permissions())?;
    } else if metadata.is_file() {
        fs::copy(&source, target)?;
        File::open(target)?.set_modified(metadata.modified()?)?;
    } else if metadata.is_symlink() {
        symlink(fs::read_link(&source)?, target)?;
    } else {
        // A socket, or the mark of a deleted file.
        return Ok(());
    }
    // The job's user packs the files.
    lchown(target, Some(metadata.uid()), Some(metadata.gid()))
}
