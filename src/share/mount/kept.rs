//! The mount points to which shares with `--keep` will return, as one file each on the guest's disk.
//!
//! A share inside another loses its mount and its guard with the outer one, and also when the user removes the mount
//! point. The outer share must take no writes there until it returns. Only the clean end of a share at that point
//! removes its record, because the guest cannot tell whether a lost client will return.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, openat, statat, unlinkat};

use crate::protocol::hashed_id;

pub(super) struct KeptPoints {
    path: PathBuf,
    /// It is held open, because a share may come to cover its path.
    directory: io::Result<File>,
}

impl KeptPoints {
    pub(super) fn open(path: PathBuf) -> KeptPoints {
        let directory = fs::create_dir_all(&path).and_then(|()| File::open(&path));
        KeptPoints { path, directory }
    }

    pub(super) fn add(&self, point: &Path) -> io::Result<()> {
        self.write(point).map_err(|error| {
            let (point, records) = (point.display(), self.path.display());
            io::Error::other(format!("--keep for {point} inside another share needs a file in {records}: {error}"))
        })
    }

    fn write(&self, point: &Path) -> io::Result<()> {
        let directory = self.directory.as_ref().map_err(io::Error::kind)?;
        let name = file_name(point);
        if read(directory, name.as_bytes()).is_ok_and(|found| found == point) {
            // The disk may have filled since.
            return Ok(());
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
        let mut file = File::from(openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?);
        let written = file.write_all(point.as_os_str().as_encoded_bytes()).and_then(|()| file.sync_all());
        written.inspect_err(|_| self.remove(point))
    }

    pub(super) fn remove(&self, point: &Path) {
        if let Ok(directory) = &self.directory {
            let _never_added = unlinkat(directory, file_name(point), AtFlags::empty());
        }
    }

    pub(super) fn contains(&self, point: &Path) -> bool {
        let Ok(directory) = &self.directory else { return false };
        statat(directory, file_name(point), AtFlags::empty()).is_ok()
    }

    /// True if `path`, in the share at `outer`, is below the mount point of another share.
    pub(super) fn reserves(&self, outer: &Path, path: &Path) -> bool {
        let mut parents = path.ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty());
        parents.any(|parent| self.contains(&outer.join(parent)))
    }

    pub(super) fn below(&self, outer: &Path) -> Vec<PathBuf> {
        let Ok(directory) = &self.directory else { return Vec::new() };
        let mut found = Vec::new();
        for entry in Dir::read_from(directory).into_iter().flatten().flatten() {
            let Ok(point) = read(directory, entry.file_name().to_bytes()) else { continue };
            if point != outer && point.starts_with(outer) {
                found.push(point);
            }
        }
        found
    }
}

fn file_name(point: &Path) -> String {
    format!("{:x}", hashed_id(point))
}

fn read(directory: &File, name: &[u8]) -> io::Result<PathBuf> {
    let mut record = Vec::new();
    File::from(openat(directory, name, OFlags::CLOEXEC, Mode::empty())?).read_to_end(&mut record)?;
    Ok(OsString::from_vec(record).into())
}
