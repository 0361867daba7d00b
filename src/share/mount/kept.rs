//! The mount points to which shares with `--keep` will return, as one file each on the guest's disk.
//!
//! A share inside another loses its guard with the outer one. If that returns first, it must guard the inner mount
//! point again, or programs would write to the outer share there. Only the clean end of a share at that point removes
//! its record, because the guest cannot tell whether a lost client will return.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use crate::protocol::hashed_id;

#[derive(Clone)]
pub(super) struct KeptPoints(pub(super) PathBuf);

impl KeptPoints {
    pub(super) fn add(&self, point: &Path) -> io::Result<()> {
        self.write(point).map_err(|error| {
            let (point, records) = (point.display(), self.0.display());
            io::Error::other(format!("--keep for {point} inside another share needs a file in {records}: {error}"))
        })
    }

    fn write(&self, point: &Path) -> io::Result<()> {
        let (path, record) = (self.file_of(point), point.as_os_str().as_encoded_bytes());
        if fs::read(&path).is_ok_and(|found| found == record) {
            // The disk may have filled since.
            return Ok(());
        }
        fs::create_dir_all(&self.0)?;
        let mut file = File::create(path)?;
        file.write_all(record)?;
        file.sync_all()
    }

    pub(super) fn remove(&self, point: &Path) {
        let _never_added = fs::remove_file(self.file_of(point));
    }

    /// The paths from `outer` to the points below it. Children come first, because a parent's guard hides them.
    pub(super) fn below(&self, outer: &Path) -> Vec<PathBuf> {
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.0).into_iter().flatten().flatten() {
            let point = PathBuf::from(OsString::from_vec(fs::read(entry.path()).unwrap_or_default()));
            if point != outer
                && let Ok(below) = point.strip_prefix(outer)
            {
                found.push(below.to_owned());
            }
        }
        found.sort_by(|a, b| b.cmp(a));
        found
    }

    fn file_of(&self, point: &Path) -> PathBuf {
        self.0.join(format!("{:x}", hashed_id(point)))
    }
}
