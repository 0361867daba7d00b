//! Archives a directory or a file, while other programs may be changing the files.

use crate::Warn;
use crate::attributes::Saved;
use crate::holes::has_hole;
use rustix::fs::{SeekFrom, seek};
use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::mem::ManuallyDrop;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use tar::{Builder, EntryType, Header};

/// A file up to this size is read before its header is written, so its entry has the length that was read.
const BUFFERED_BYTES_MAX: u64 = 8 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Files, directories and symbolic links.
    Plain,
    /// The same, with a large file's holes in GNU tar's sparse format, which busybox cannot extract.
    Sparse,
    /// All holes, hard links, special files, nanoseconds and extended attributes too.
    Exact,
}

/// Takes a path below the directory, and whether that is a directory.
pub type IsExcluded<'a> = &'a dyn Fn(&Path, bool) -> bool;

/// What to archive. A directory's entries start with `./`, and a file's one entry has its own name.
pub struct Source<'a> {
    path: &'a Path,
    format: Format,
    warn: Warn<'a>,
    is_excluded: IsExcluded<'a>,
    /// The first name of each file that has several, by its device and inode.
    first_names: HashMap<(u64, u64), PathBuf>,
}

impl<'a> Source<'a> {
    pub fn new(path: &'a Path, format: Format, warn: Warn<'a>) -> Source<'a> {
        Source { path, format, warn, is_excluded: &|_, _| false, first_names: HashMap::new() }
    }

    #[must_use]
    pub fn excluding(self, is_excluded: IsExcluded<'a>) -> Source<'a> {
        Source { is_excluded, ..self }
    }

    pub fn pack(mut self, mut output: impl Write) -> io::Result<()> {
        // Dropping it would add the end marker, with which a part could pass for the whole.
        let mut archive = ManuallyDrop::new(Builder::new(&mut output));
        let (root, warn, is_excluded) = (self.path, self.warn, self.is_excluded);
        // As with `cp -a`, an exact copy of a link is a link.
        let metadata = if self.format == Format::Exact { fs::symlink_metadata(root)? } else { fs::metadata(root)? };
        if metadata.is_dir() {
            let add = |path: &Path, name: &Path, metadata: &Metadata| self.add(&mut archive, path, name, metadata);
            walk(root, is_excluded, add, |path| warn(format!("{} was removed during the copy", path.display())))?;
        } else {
            let name = Path::new(root.file_name().unwrap_or_default());
            self.add(&mut archive, root, name, &metadata)?;
        }
        archive.finish()?;
        output.flush()
    }

    fn add(&mut self, archive: &mut Builder<impl Write>, path: &Path, name: &Path, found: &Metadata) -> io::Result<()> {
        let is_exact = self.format == Format::Exact;
        let is_special = !found.is_dir() && !found.is_file() && !found.is_symlink();
        if is_special && !is_exact {
            (self.warn)(format!("{} is a special file, and is skipped", path.display()));
            return Ok(());
        }
        // A socket is of no use without the process that has made it.
        if found.file_type().is_socket() {
            return Ok(());
        }
        let mut header = Header::new_gnu();
        header.set_metadata(found);
        let inode = (found.dev(), found.ino());
        let has_other_names = is_exact && !found.is_dir() && found.nlink() > 1;
        if let Some(first) = self.first_names.get(&inode).filter(|_| has_other_names) {
            header.set_entry_type(EntryType::Link);
            header.set_size(0);
            return archive.append_link(&mut header, name, first);
        }

        // All that fails for a removed file comes before the first write.
        let file = found.is_file().then(|| File::open(path)).transpose()?;
        let target = found.is_symlink().then(|| fs::read_link(path)).transpose()?;
        if is_exact {
            let records = Saved::of_file(path, found)?.records();
            archive.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_slice())))?;
        }
        if has_other_names {
            self.first_names.insert(inode, name.to_owned());
        }
        if let Some(file) = file {
            return self.add_file(archive, file, path, name);
        }
        // `append_link` would normalise a short target.
        if let Some(target) = target
            && header.set_link_name_literal(target.as_os_str().as_bytes()).is_err()
        {
            return archive.append_link(&mut header, name, target);
        }
        if is_special {
            header.set_device_major(rustix::fs::major(found.rdev() as _))?;
            header.set_device_minor(rustix::fs::minor(found.rdev() as _))?;
        }
        archive.append_data(&mut header, name, io::empty())
    }

    fn add_file(&self, archive: &mut Builder<impl Write>, mut file: File, path: &Path, name: &Path) -> io::Result<()> {
        let before = file.metadata()?;
        let mut header = Header::new_gnu();
        header.set_metadata(&before);
        let is_small = before.len() <= BUFFERED_BYTES_MAX;
        let is_sparse = (!is_small || self.format == Format::Exact) && has_hole(&file, before.len())?;
        if is_sparse && self.format != Format::Plain {
            archive.append_file(name, &mut file)?;
            if file.metadata()?.len() != before.len() {
                return Err(io::Error::other("this sparse file changed its size while it was read; try again"));
            }
        } else if is_small {
            let mut data = Vec::with_capacity(before.len() as usize);
            (&file).take(BUFFERED_BYTES_MAX).read_to_end(&mut data)?;
            header.set_size(data.len() as u64);
            archive.append_data(&mut header, name, data.as_slice())?;
        } else {
            if is_sparse {
                (self.warn)(filled_holes(path));
            }
            archive.append_data(&mut header, name, (&file).chain(io::repeat(0)).take(before.len()))?;
        }
        let version = |metadata: &Metadata| (metadata.len(), metadata.modified().ok());
        if version(&file.metadata()?) != version(&before) {
            (self.warn)(format!("{} changed during the copy", path.display()));
        }
        Ok(())
    }
}

/// The warning for a sparse file that takes its whole size at the target.
pub fn filled_holes(path: &Path) -> String {
    format!("the holes of {} are filled with zeros; 'blixard cp -a' keeps them", path.display())
}

/// Visits a directory and all in it that is not excluded. `visit` gets an entry's path, and its name in the archive.
pub fn walk(
    root: &Path,
    is_excluded: IsExcluded<'_>,
    mut visit: impl FnMut(&Path, &Path, &Metadata) -> io::Result<()>,
    on_removed: impl Fn(&Path),
) -> io::Result<()> {
    let mut pending = vec![Path::new(".").to_owned()];
    while let Some(name) = pending.pop() {
        let relative = name.strip_prefix(".").unwrap_or(&name);
        let path = root.join(relative);
        let visited = fs::symlink_metadata(&path).and_then(|metadata| {
            if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    let entry = entry?;
                    let is_directory = entry.file_type().is_ok_and(|file_type| file_type.is_dir());
                    if !is_excluded(&relative.join(entry.file_name()), is_directory) {
                        pending.push(name.join(entry.file_name()));
                    }
                }
            }
            visit(&path, &name, &metadata)
        });
        match visited {
            Err(error) if error.kind() == io::ErrorKind::NotFound => on_removed(&path),
            visited => visited.map_err(|error| io::Error::new(error.kind(), format!("{name:?}: {error}")))?,
        }
    }
    Ok(())
}

/// The bytes of a file that an archive with [`Format::Sparse`] has. A small file's holes are sent as zeros.
pub fn data_bytes(path: &Path, metadata: &Metadata) -> io::Result<u64> {
    let length = metadata.len();
    if length <= BUFFERED_BYTES_MAX {
        return Ok(length);
    }
    let file = File::open(path)?;
    if !has_hole(&file, length)? {
        return Ok(length);
    }
    let (mut bytes, mut end) = (0, 0);
    // The seek fails when only a hole remains.
    while let Ok(start) = seek(&file, SeekFrom::Data(end)) {
        end = seek(&file, SeekFrom::Hole(start))?.max(start + 1);
        bytes += end - start;
        if end >= length {
            break;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Resizes a file once its data is being written.
    struct Resizer<'a>(&'a mut Vec<u8>, File, u64);

    impl Write for Resizer<'_> {
        fn write(&mut self, data: &[u8]) -> io::Result<usize> {
            if self.0.len() > 1 << 20 {
                self.1.set_len(self.2)?;
            }
            self.0.write(data)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_file_that_grows_or_shrinks_does_not_affect_the_others() {
        for length in [20 << 20, 10] {
            let root = tempfile::tempdir().unwrap();
            let write = |name: u8| fs::write(root.path().join(name.to_string()), "small").unwrap();
            (0..20).for_each(write);
            let log = File::create(root.path().join("log")).unwrap();
            log.set_len(10 << 20).unwrap();
            (20..40).for_each(write);
            let mut bytes = Vec::new();
            Source::new(root.path(), Format::Plain, &|_| ()).pack(Resizer(&mut bytes, log, length)).unwrap();
            let mut archive = tar::Archive::new(bytes.as_slice());
            let texts = archive.entries().unwrap().map(|entry| io::read_to_string(entry.unwrap()).unwrap());
            assert_eq!(texts.filter(|text| text == "small").count(), 40);
        }
    }
}
