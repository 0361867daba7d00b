//! A private directory beside or within a target, in which a copy is assembled.

use crate::attributes::{Attributes, Saved};
use crate::merge::merge;
use crate::unpack::Unpacked;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// Dropping it removes the directory.
pub struct Staging {
    directory: PathBuf,
    pub target: PathBuf,
}

impl Staging {
    pub fn create(target: PathBuf) -> io::Result<Staging> {
        let name = format!(".blixard-cp.{}", blixard_text::hex(blixard_util::random::bytes::<8>()?));
        // A directory may be a mount point, or have a parent that is not writable.
        let is_directory = fs::symlink_metadata(&target).is_ok_and(|target| target.is_dir());
        let directory = if is_directory { target.join(name) } else { target.with_file_name(name) };
        DirBuilder::new().mode(0o700).create(&directory)?;
        Ok(Staging { directory, target })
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

impl Drop for Staging {
    fn drop(&mut self) {
        // The outcome of the copy matters more than a failure here.
        let _ = fs::remove_dir_all(&self.directory);
    }
}
