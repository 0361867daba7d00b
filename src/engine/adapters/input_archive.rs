//! The uncompressed archive of an `in=files` job, in the run directory of each attempt.
//!
//! The daemon writes it and feeds it to the job. When the job has ended, the shim saves only the files that differ from
//! it, so those are the job's results, and the two together are its working directory. The members of an array have
//! hard links to one archive, which therefore goes with the last of them.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Component, PathBuf};
use std::rc::Rc;
use std::time::Duration;

/// The archive's name in a run directory. It is complete and on the disk.
pub const INPUT_ARCHIVE: &str = "input.tar";
/// The file that has a byte for each entry of the archive: [`IS_UNCHANGED`] if the job has left it as it was.
pub const UNCHANGED: &str = "unchanged";
pub const IS_UNCHANGED: u8 = b'=';

pub const BLOCK_BYTES: u64 = 512;
/// The limit on the headers of one entry. The tar crate holds long names, PAX records and sparse maps in memory.
const HEADER_BYTES_MAX: u64 = 1 << 20;
/// The time to read all files of an archive. The tar crate takes quadratic time for the extents of a sparse file.
pub const READ_TIMEOUT: Duration = Duration::from_secs(120);

pub type Entry<'a> = tar::Entry<'a, ArchiveReader>;

/// Reads a file at a position of its own, and fails beyond a limit that can be changed while the archive owns it.
pub struct ArchiveReader {
    file: File,
    position: u64,
    allowance: Rc<Cell<u64>>,
}

impl ArchiveReader {
    pub fn starting_at(file: &File, position: u64) -> io::Result<ArchiveReader> {
        Ok(ArchiveReader { file: file.try_clone()?, position, allowance: Rc::new(Cell::new(u64::MAX)) })
    }
}

impl Read for ArchiveReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.position)?;
        // The tar crate, like tar(1), would take an archive that is cut between two files for a whole one.
        if count == 0 && !buffer.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the input ended before the end of the archive"));
        }
        let Some(allowance) = self.allowance.get().checked_sub(count as u64) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "an entry has more than 1M of headers"));
        };
        self.allowance.set(allowance);
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for ArchiveReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(position) => Some(position),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
            SeekFrom::End(_) => None,
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}

/// Visits the entries in order, and returns the offset of the end marker. Fails if that is missing.
pub fn walk(file: &File, mut visit: impl FnMut(&mut Entry<'_>) -> io::Result<()>) -> io::Result<u64> {
    let reader = ArchiveReader::starting_at(file, 0)?;
    let allowance = reader.allowance.clone();
    allowance.set(HEADER_BYTES_MAX);
    let mut archive = tar::Archive::new(reader);
    for entry in archive.entries_with_seek()? {
        let mut entry = entry?;
        allowance.set(u64::MAX);
        visit(&mut entry)?;
        allowance.set(HEADER_BYTES_MAX);
    }
    Ok(archive.into_inner().position.saturating_sub(BLOCK_BYTES))
}

/// Where tar(1) unpacks the entry, below the working directory. None for that directory itself, and for a name with
/// `..`, which tar refuses.
pub fn unpacked_path(entry: &Entry<'_>) -> Option<PathBuf> {
    let mut path = PathBuf::new();
    for component in entry.path().ok()?.components() {
        match component {
            Component::Normal(name) => path.push(name),
            Component::ParentDir => return None,
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
        }
    }
    (!path.as_os_str().is_empty()).then_some(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    fn walk_bytes(bytes: &[u8]) -> io::Result<u64> {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        walk(&file, |_| Ok(()))
    }

    #[test]
    fn a_truncated_archive_is_incomplete() {
        let from = tempfile::tempdir().unwrap();
        // A file's trailing zeros can look like the end marker.
        for (name, bytes) in [("a", 700), ("b", 2_048), (&*"long".repeat(40), 0), ("c", 1)] {
            std::fs::write(from.path().join(name), vec![0; bytes]).unwrap();
        }
        // The map of this file takes two more blocks.
        let sparse = File::create(from.path().join("sparse")).unwrap();
        (0..30).for_each(|index| sparse.write_all_at(&[0, 1], index << 16).unwrap());
        let mut builder = tar::Builder::new(Vec::new());
        builder.append_dir_all(".", from.path()).unwrap();
        let packed = builder.into_inner().unwrap();
        assert_eq!(walk_bytes(&[&*packed, &[0; 9_000]].concat()).unwrap(), packed.len() as u64 - 1_024);
        // One zero block is enough to show that the archive is complete.
        for length in (0..packed.len() - 512).step_by(256) {
            assert!(walk_bytes(&packed[..length]).is_err(), "{length} of {}", packed.len());
        }
        walk_bytes(&[&[b'1'; 512][..], &[0; 1_024]].concat()).unwrap_err();
    }

    #[test]
    fn an_endless_name_is_refused() {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::GNULongName);
        header.set_size(1 << 32);
        header.set_cksum();
        let error = walk_bytes(&[&header.as_bytes()[..], &vec![b'x'; 2 << 20]].concat()).unwrap_err();
        assert!(error.to_string().contains("more than 1M of headers"), "{error}");
    }
}
