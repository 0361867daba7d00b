//! A private directory beside or within a target, in which a copy is assembled.

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

/// Dropping it removes the directory.
pub(crate) struct Staging {
    directory: PathBuf,
    pub(crate) target: PathBuf,
}

impl Staging {
    pub(crate) fn create(target: PathBuf) -> io::Result<Staging> {
        let name = format!(".blixard-cp.{}", blixard_text::hex(blixard_util::random::bytes::<8>()?));
        // A directory may be a mount point, or have a parent that is not writable.
        let is_directory = fs::symlink_metadata(&target).is_ok_and(|target| target.is_dir());
        let directory = if is_directory { target.join(name) } else { target.with_file_name(name) };
        DirBuilder::new().mode(0o700).create(&directory)?;
        Ok(Staging { directory, target })
    }

    /// The file that holds the data as it arrives.
    pub(crate) fn received(&self) -> PathBuf {
        self.directory.join("received")
    }

    /// The directory into which an archive is unpacked.
    pub(crate) fn tree(&self) -> PathBuf {
        self.directory.join("tree")
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        // The outcome of the copy matters more than a failure here.
        let _ = fs::remove_dir_all(&self.directory);
    }
}
