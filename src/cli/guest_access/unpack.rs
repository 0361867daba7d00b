//! Extracts an untrusted tar archive into a new, private directory.
//!
//! No entry can reach outside it: paths have only plain components, no symbolic link is ever followed, and no existing
//! file is reopened. Owners and special mode bits are dropped, and device nodes and named pipes are skipped.

use super::paths::{Attributes, DOWNLOAD_BITS};
use blixard_command::output::warn;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, utimensat};
use rustix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::fs::{self, File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use tar::{Archive, Entry, EntryType};

/// The limit on the headers of one entry, in bytes. The tar crate holds long names and PAX records in memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;

/// A reader whose limit can be changed while the archive owns it.
struct Limited<'a, R> {
    inner: R,
    remaining: &'a Cell<u64>,
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let remaining = self.remaining.get().checked_sub(count as u64);
        self.remaining.set(remaining.ok_or_else(|| io::Error::other("the archive has an oversized header"))?);
        Ok(count)
    }
}

pub(crate) fn unpack(archive: impl Read, root: &Path, attributes: Attributes) -> io::Result<()> {
    let remaining = Cell::new(HEADER_BYTES_MAX);
    let mut archive = Archive::new(Limited { inner: archive, remaining: &remaining });
    archive.set_overwrite(false);
    archive.set_preserve_mtime(false);
    let (mut times, now) = (Vec::new(), clock_gettime(ClockId::Realtime));
    for entry in archive.entries()? {
        let mut entry = entry?;
        remaining.set(u64::MAX);
        let name = entry.path()?.into_owned();
        // The name is quoted because it may contain terminal escapes.
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{name:?} in the archive: {error}"));
        let path = resolve(root, &name).map_err(named)?;
        create(root, &path, &mut entry).map_err(named)?;
        if attributes == Attributes::OfSource {
            times.extend(modified(&entry, now).map(|time| (path, time)));
        }
        remaining.set(HEADER_BYTES_MAX);
    }
    // A directory's time changes with each entry that it gets.
    times.iter().try_for_each(|(path, time)| set_modified(path, *time))
}

/// None for an entry that is skipped, or whose time is out of range.
///
/// An archive has whole seconds. This takes the end of the second, or make(1) would find a file older than a target
/// that was built just before it.
fn modified(entry: &Entry<'_, impl Read>, now: Timespec) -> Option<Timespec> {
    if matches!(entry.header().entry_type(), EntryType::Char | EntryType::Block | EntryType::Fifo) {
        return None;
    }
    let tv_sec = i64::try_from(entry.header().mtime().ok()?).ok()?;
    Some(if tv_sec == now.tv_sec { now } else { Timespec { tv_sec, tv_nsec: 999_999_999 } })
}

fn set_modified(path: &Path, time: Timespec) -> io::Result<()> {
    let times = Timestamps { last_access: time, last_modification: time };
    Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// The path of an entry, all of whose parents must be real directories below `root`.
fn resolve(root: &Path, name: &Path) -> io::Result<PathBuf> {
    let mut path = root.to_owned();
    for component in name.components().filter(|component| *component != Component::CurDir) {
        match component {
            Component::Normal(part) if fs::symlink_metadata(&path)?.is_dir() => path.push(part),
            _ => return Err(io::Error::other("the path leads outside the copy")),
        }
    }
    Ok(path)
}

fn create(root: &Path, path: &Path, entry: &mut Entry<'_, impl Read>) -> io::Result<()> {
    let mode = entry.header().mode()? & DOWNLOAD_BITS;
    let link = entry.link_name()?.map(|link| link.into_owned()).unwrap_or_default();
    match entry.header().entry_type() {
        EntryType::Directory if path == root => Ok(()),
        // The owner must be able to fill the directory, and to remove it after a failure.
        EntryType::Directory => {
            fs::create_dir(path).and_then(|()| fs::set_permissions(path, Permissions::from_mode(mode | 0o700)))
        }
        EntryType::Regular => {
            let mut file = File::create_new(path)?;
            if io::copy(entry, &mut file)? != entry.size() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            file.set_permissions(Permissions::from_mode(mode))
        }
        // The tar crate creates the file exclusively, and seeks over its holes.
        EntryType::GNUSparse => {
            entry.unpack(path).and_then(|_| fs::set_permissions(path, Permissions::from_mode(mode)))
        }
        EntryType::Symlink => symlink(link, path),
        // On Linux, link(2) does not follow a symbolic link in the last component.
        EntryType::Link => fs::hard_link(resolve(root, &link)?, path),
        EntryType::Char | EntryType::Block | EntryType::Fifo => {
            warn(format!("{} is a special file, and is skipped", entry.path()?.display()));
            Ok(())
        }
        _ => Err(io::Error::other("only files, directories and links can be copied")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An archive of (type, name, link target) entries. Names are written raw, since the builder would check them.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, name, link) in entries {
            let data: &[u8] = if *kind == EntryType::Regular { b"data" } else { b"" };
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o4751);
            header.set_mtime(1_000);
            header.set_size(data.len() as u64);
            header.set_cksum();
            builder.append(&header, data).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn files_directories_and_links_are_extracted() {
        use EntryType::{Char, Directory, Link, Regular, Symlink};
        let root = tempfile::tempdir().unwrap();
        let entries = [
            (Directory, "./", ""),
            (Directory, "./d/", ""),
            (Regular, "./d/f", ""),
            (Char, "device", ""),
            (Link, "h", "./d/f"),
            (Symlink, "s", "d/f"),
        ];
        unpack(&archive(&entries)[..], root.path(), Attributes::OfSource).unwrap();
        assert!(!root.path().join("device").exists());
        for name in ["d/f", "h", "s"] {
            assert_eq!(fs::read(root.path().join(name)).unwrap(), b"data");
        }
        assert_eq!(fs::metadata(root.path().join("d/f")).unwrap().permissions().mode() & 0o7777, 0o751);
        for name in ["d", "d/f", "s"] {
            assert_eq!(
                std::os::unix::fs::MetadataExt::mtime(&root.path().join(name).symlink_metadata().unwrap()),
                1_000
            );
        }
    }

    #[test]
    fn no_entry_reaches_outside_the_root() {
        use EntryType::{Directory, Link, Regular, Symlink};
        let outer = tempfile::tempdir().unwrap();
        let neighbour = outer.path().join("neighbour");
        fs::write(&neighbour, "untouched").unwrap();
        let before = [outer.path(), &neighbour].map(|path| fs::metadata(path).unwrap().permissions());
        let absolute = outer.path().join("created");
        let cases: [&[_]; 7] = [
            &[(Regular, "../created", "")],
            &[(Regular, absolute.to_str().unwrap(), "")],
            &[(Symlink, "up", ".."), (Regular, "up/created", "")],
            &[(Symlink, "f", "../neighbour"), (Regular, "f", "")],
            &[(Symlink, "up", ".."), (Directory, "up/", "")],
            &[(Link, "f", "../neighbour")],
            &[(Symlink, "up", ".."), (Link, "f", "up/neighbour")],
        ];
        for entries in cases {
            let root = tempfile::tempdir_in(outer.path()).unwrap();
            assert!(unpack(&archive(entries)[..], root.path(), Attributes::OfSource).is_err(), "{entries:?}");
        }
        assert_eq!(fs::read_dir(outer.path()).unwrap().count(), 1);
        assert_eq!(fs::read_to_string(&neighbour).unwrap(), "untouched");
        assert_eq!([outer.path(), &neighbour].map(|path| fs::metadata(path).unwrap().permissions()), before);
    }

    #[test]
    fn an_endless_name_is_refused() {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(EntryType::GNULongName);
        header.set_size(1 << 32);
        header.set_cksum();
        let root = tempfile::tempdir().unwrap();
        let error = unpack(Read::chain(&header.as_bytes()[..], io::repeat(b'x')), root.path(), Attributes::OfTarget)
            .unwrap_err();
        assert!(error.to_string().contains("oversized header"), "{error}");
    }
}
