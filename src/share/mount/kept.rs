//! The mount points to which shares with `--keep` will return, as one file each on the guest's disk.
//!
//! A share inside another loses its mount and its guard with the outer one, and also when the user removes the mount
//! point. The outer share must take no writes there until it returns. Only the clean end of a share at that point
//! removes its record, because the guest cannot tell whether a lost client will return.
//!
//! After a boot, services wait for these shares. A record has the path, and then a NUL and the UUID of the VM, because
//! no client returns to a copy of that VM. With an empty UUID it holds for any VM. Older agents wrote only the path,
//! and left such records behind without any harm, so nothing waits for those.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, Mode, OFlags, openat, statat, unlinkat};

use super::mount_point;
use crate::protocol::hashed_id;

const UUID_FILE: &str = "/sys/class/dmi/id/product_uuid";
/// change-identity.sh creates it in a fork, whose firmware has the UUID of its source until its next start.
const FORK_MARKER: &str = "/dev/.blixard-fork";

pub struct KeptPoints {
    path: PathBuf,
    /// It is held open, because a share may come to cover its path.
    directory: io::Result<File>,
}

#[derive(PartialEq)]
struct Record {
    point: PathBuf,
    /// Empty if it is unknown. None in an older agent's record.
    uuid: Option<Vec<u8>>,
}

impl KeptPoints {
    pub fn open(path: PathBuf) -> KeptPoints {
        let directory = fs::create_dir_all(&path).and_then(|()| File::open(&path));
        KeptPoints { path, directory }
    }

    /// The mount points to which a client of this VM will return.
    pub fn awaited(&self) -> Vec<PathBuf> {
        let own = own_uuid();
        let is_own = |record: &Record| record.uuid.as_ref().is_some_and(|uuid| uuid.is_empty() || *uuid == own);
        self.records().into_iter().filter(is_own).map(|record| record.point).collect()
    }

    /// Gives up a share that has not returned, and makes its mount point writable again. False if there is none.
    pub fn forget(&self, point: &Path) -> bool {
        if !self.contains(point) {
            return false;
        }
        let _gone_already = mount_point::unmount_if_disconnected(point);
        mount_point::release(point);
        self.remove(point);
        true
    }

    pub(super) fn add(&self, point: &Path) -> io::Result<()> {
        self.write(point).map_err(|error| {
            let (point, records) = (point.display(), self.path.display());
            io::Error::other(format!("--keep for {point} inside another share needs a file in {records}: {error}"))
        })
    }

    /// Like [`KeptPoints::add`], with the bare error.
    pub fn write(&self, point: &Path) -> io::Result<()> {
        let directory = self.directory.as_ref().map_err(io::Error::kind)?;
        let name = file_name(point);
        let uuid = own_uuid();
        let record = Record { point: point.to_owned(), uuid: Some(uuid.clone()) };
        if read(directory, name.as_bytes()).is_ok_and(|found| found == record) {
            // The disk may have filled since.
            return Ok(());
        }
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::TRUNC | OFlags::CLOEXEC;
        let mut file = File::from(openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?);
        let contents = [point.as_os_str().as_encoded_bytes(), b"\0", &uuid].concat();
        let written = file.write_all(&contents).and_then(|()| file.sync_all());
        written.inspect_err(|_| self.remove(point))
    }

    pub(super) fn remove(&self, point: &Path) {
        if let Ok(directory) = &self.directory
            && unlinkat(directory, file_name(point), AtFlags::empty()).is_ok()
        {
            // After a power cut, services would otherwise wait for a share that has ended.
            let _removed_anyway = directory.sync_all();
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
        let points = self.records().into_iter().map(|record| record.point);
        points.filter(|point| point != outer && point.starts_with(outer)).collect()
    }

    fn records(&self) -> Vec<Record> {
        let Ok(directory) = &self.directory else { return Vec::new() };
        let mut found = Vec::new();
        for entry in Dir::read_from(directory).into_iter().flatten().flatten() {
            // A crash can leave an empty file.
            if let Ok(record) = read(directory, entry.file_name().to_bytes())
                && record.point.is_absolute()
            {
                found.push(record);
            }
        }
        found
    }
}

/// The name of the files that stand for the share at this mount point.
pub fn file_name(point: &Path) -> String {
    format!("{:x}", hashed_id(point))
}

fn read(directory: &File, name: &[u8]) -> io::Result<Record> {
    let mut contents = Vec::new();
    File::from(openat(directory, name, OFlags::CLOEXEC, Mode::empty())?).read_to_end(&mut contents)?;
    let mut fields = contents.splitn(2, |byte| *byte == 0).map(<[u8]>::to_vec);
    let point = OsString::from_vec(fields.next().unwrap_or_default()).into();
    Ok(Record { point, uuid: fields.next() })
}

fn own_uuid() -> Vec<u8> {
    if Path::new(FORK_MARKER).exists() {
        return Vec::new();
    }
    fs::read(UUID_FILE).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_records_of_this_vm_or_of_a_fork_are_awaited() {
        let directory = tempfile::tempdir().unwrap();
        let kept = KeptPoints::open(directory.path().to_owned());
        kept.add(Path::new("/own")).unwrap();
        for (name, record) in [("fork", "/fork\0"), ("copy", "/copy\0another"), ("older", "/older")] {
            fs::write(directory.path().join(name), record).unwrap();
        }
        let mut awaited = kept.awaited();
        awaited.sort();
        assert_eq!(awaited, [Path::new("/fork"), Path::new("/own")]);
    }
}
