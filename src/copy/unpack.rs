//! Extracts an untrusted tar archive into a new, private directory.
//!
//! No entry can reach outside it: paths have only plain components, no symbolic link is ever followed, and no existing
//! file is reopened. [`Attributes`] says which owners, modes and special files are kept.

use crate::Warn;
use crate::attributes::{Attributes, Saved};
use crate::holes::SparseFile;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::symlink;
use std::path::{Component, Path, PathBuf};
use tar::{Archive, Entry, EntryType};

/// The limit on the headers of one entry, in bytes. The tar crate holds long names, PAX records and the map of a
/// sparse file in memory.
const HEADER_BYTES_MAX: u64 = 16 << 20;
/// An archive ends with two blocks of zeros, of which the tar crate reads the first.
const BLOCK_BYTES: usize = 512;
const BUFFER_BYTES: usize = 128 << 10;
const ACL_XATTRS: [&str; 2] = ["system.posix_acl_default", "system.posix_acl_access"];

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

/// What an archive has at its top.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unpacked {
    /// It has the entry `./`.
    Directory,
    Files,
}

/// For each kind of attribute that was not kept: the first file that had it, and the number of others.
#[derive(Default)]
struct LeftOut(BTreeMap<String, (PathBuf, u64)>);

impl LeftOut {
    /// A guest chooses the names of extended attributes.
    const KINDS_MAX: usize = 8;

    fn add(&mut self, name: &Path, kinds: Vec<String>) {
        for kind in kinds {
            let is_listed = self.0.len() < LeftOut::KINDS_MAX || self.0.contains_key(&kind);
            let kind = if is_listed { kind } else { "a further extended attribute".to_owned() };
            self.0.entry(kind).and_modify(|(_, others)| *others += 1).or_insert_with(|| (name.to_owned(), 0));
        }
    }

    fn report(self, warn: Warn<'_>) {
        for (kind, (name, others)) in self.0 {
            let others = if others == 0 { String::new() } else { format!(" and {others} more") };
            warn(format!("the copy lacks {kind} of {name:?}{others}"));
        }
    }
}

pub fn unpack(input: impl Read, root: &Path, attributes: Attributes, warn: Warn<'_>) -> io::Result<Unpacked> {
    let remaining = Cell::new(HEADER_BYTES_MAX);
    let mut archive = Archive::new(Limited { inner: input, remaining: &remaining });
    archive.set_overwrite(false);
    archive.set_preserve_mtime(false);
    let (mut directories, mut left_out) = (Vec::new(), LeftOut::default());
    let mut buffer = vec![0; BUFFER_BYTES];
    if attributes == Attributes::All {
        for name in ACL_XATTRS {
            // Every file would inherit them from the target's directory. Most directories have none.
            let _absent = rustix::fs::lremovexattr(root, name);
        }
    }
    for entry in archive.entries()? {
        let mut entry = entry?;
        remaining.set(u64::MAX);
        let name = entry.path()?.into_owned();
        // The name is quoted because it may contain terminal escapes.
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{name:?} in the archive: {error}"));
        let path = resolve(root, &name).map_err(named)?;
        let kind = entry.header().entry_type();
        if is_special(kind) && attributes != Attributes::All {
            warn(format!("{} is a special file, and is skipped", name.display()));
        } else {
            create(root, &path, &mut entry, &mut buffer).map_err(named)?;
            if kind == EntryType::Symlink && attributes.is_exact() && directories.is_empty() {
                let target = fs::read_link(&path)?;
                warn(format!("{name:?} is a symbolic link, so the copy is a link too, without the data of {target:?}"));
            }
            let saved = Saved::of_entry(&mut entry).map_err(named)?;
            match kind {
                // Its time changes with each entry that it gets.
                EntryType::Directory => directories.push((name, path, saved)),
                // It has the attributes of its first name.
                EntryType::Link => {}
                _ => left_out.add(&name, saved.apply(&path, attributes).map_err(named)?),
            }
        }
        remaining.set(HEADER_BYTES_MAX);
    }
    if attributes.is_exact() && archive.into_inner().read_exact(&mut [0; BLOCK_BYTES]).is_err() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the archive is incomplete"));
    }
    for (name, path, saved) in directories.iter().rev() {
        left_out.add(name, saved.apply(path, attributes)?);
    }
    left_out.report(warn);
    let has_root = directories.iter().any(|(_, path, _)| path == root);
    Ok(if has_root { Unpacked::Directory } else { Unpacked::Files })
}

fn is_special(kind: EntryType) -> bool {
    matches!(kind, EntryType::Char | EntryType::Block | EntryType::Fifo)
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

fn create(root: &Path, path: &Path, entry: &mut Entry<'_, impl Read>, buffer: &mut [u8]) -> io::Result<()> {
    let link = entry.link_name()?.map(|link| link.into_owned()).unwrap_or_default();
    match entry.header().entry_type() {
        EntryType::Directory if path == root => Ok(()),
        EntryType::Directory => fs::create_dir(path),
        EntryType::Regular => write_file(path, entry, buffer),
        // The tar crate creates the file exclusively, and seeks over its holes.
        EntryType::GNUSparse => entry.unpack(path).map(drop),
        EntryType::Symlink => symlink(link, path),
        // On Linux, link(2) does not follow a symbolic link in the last component.
        EntryType::Link => fs::hard_link(resolve(root, &link)?, path),
        #[cfg(target_os = "linux")]
        kind if is_special(kind) => create_special(path, entry.header()),
        _ => Err(io::Error::other("only files, directories and links can be copied")),
    }
}

fn write_file(path: &Path, entry: &mut Entry<'_, impl Read>, buffer: &mut [u8]) -> io::Result<()> {
    let mut file = SparseFile::new(File::create_new(path)?);
    let mut left = entry.size();
    while left > 0 {
        let (part, _) = buffer.split_at_mut(left.min(BUFFER_BYTES as u64) as usize);
        entry.read_exact(part)?;
        file.write_all(part)?;
        left -= part.len() as u64;
    }
    file.flush()
}

#[cfg(target_os = "linux")]
fn create_special(path: &Path, header: &tar::Header) -> io::Result<()> {
    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
    let file_type = match header.entry_type() {
        EntryType::Char => FileType::CharacterDevice,
        EntryType::Block => FileType::BlockDevice,
        _ => return Ok(mknodat(CWD, path, FileType::Fifo, Mode::empty(), 0)?),
    };
    let device = makedev(header.device_major()?.unwrap_or_default(), header.device_minor()?.unwrap_or_default());
    Ok(mknodat(CWD, path, file_type, Mode::empty(), device)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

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
        unpack(&archive(&entries)[..], root.path(), Attributes::OfSource, &|_| ()).unwrap();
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
            assert!(unpack(&archive(entries)[..], root.path(), Attributes::OfSource, &|_| ()).is_err(), "{entries:?}");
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
        let error =
            unpack(Read::chain(&header.as_bytes()[..], io::repeat(b'x')), root.path(), Attributes::OfTarget, &|_| ())
                .unwrap_err();
        assert!(error.to_string().contains("oversized header"), "{error}");
    }
}
