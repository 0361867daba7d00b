//! A private directory beside or within a target, in which a copy is assembled.

use crate::attributes::{Attributes, Saved};
use crate::merge::merge;
use crate::unpack::Unpacked;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

const PREFIX: &str = ".blixard-cp.";

/// Dropping it removes the directory.
pub struct Staging {
    directory: PathBuf,
    pub target: PathBuf,
}

impl Staging {
    pub fn create(target: PathBuf) -> io::Result<Staging> {
        let name = format!("{PREFIX}{}", blixard_text::hex(blixard_util::random::bytes::<8>()?));
        // A directory may be a mount point, or have a parent that is not writable.
        let is_directory = fs::symlink_metadata(&target).is_ok_and(|target| target.is_dir());
        let directory = if is_directory { target.join(name) } else { target.with_file_name(name) };
        DirBuilder::new().mode(0o700).create(&directory)?;
        Ok(Staging { directory, target })
    }

    /// Removes the staging directories beside this one that a crash has left. All copies there must call this before
    /// they write, and keep the returned lock, which tells theirs from an abandoned one.
    pub fn remove_abandoned(&self) -> io::Result<File> {
        let lock = File::open(&self.directory)?;
        if lock.lock().is_err() {
            // This file system has no locks, so any of them may be in use.
            return Ok(lock);
        }
        for entry in fs::read_dir(self.directory.join(".."))?.flatten() {
            if entry.file_name().as_bytes().starts_with(PREFIX.as_bytes()) && is_abandoned(&entry.path()) {
                let _stays = fs::remove_dir_all(entry.path());
            }
        }
        Ok(lock)
    }

    /// The file that holds the data as it arrives.
    pub fn received(&self) -> PathBuf {
        self.directory.join("received")
    }

    /// The directory into which an archive is unpacked.
    pub fn tree(&self) -> PathBuf {
        self.directory.join("tree")
    }

    /// Makes the directory or the single file that was unpacked into [`Staging::tree`] the target.
    pub fn install(self, unpacked: Unpacked, attributes: Attributes) -> io::Result<()> {
        let (tree, target) = (self.tree(), self.target.clone());
        if unpacked == Unpacked::Directory {
            let saved = Saved::of_file(&tree, &fs::metadata(&tree)?)?;
            merge(&tree, &target, attributes)?;
            // If the staging directory is within the target, its removal changes the target's time.
            drop(self);
            return saved.apply(&target, attributes).map(drop);
        }
        if target.as_os_str().as_bytes().ends_with(b"/") {
            return Err(io::Error::new(io::ErrorKind::NotFound, "no such directory"));
        }
        let mut entries = fs::read_dir(&tree)?;
        match (entries.next(), entries.next()) {
            (Some(only), None) => merge(&only?.path(), &target, attributes),
            _ => Err(io::Error::other("the source is neither a directory nor a file that can be copied here")),
        }
    }
}

fn is_abandoned(directory: &Path) -> bool {
    let Ok(found) = fs::symlink_metadata(directory) else { return false };
    let is_own = found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    // One without a tree may be about to take its lock.
    is_own && directory.join("tree").exists() && File::open(directory).is_ok_and(|file| file.try_lock().is_ok())
}

impl Drop for Staging {
    fn drop(&mut self) {
        // The outcome of the copy matters more than a failure here.
        let _ = fs::remove_dir_all(&self.directory);
    }
}
