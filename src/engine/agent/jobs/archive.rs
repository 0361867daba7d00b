//! Inspects the archive of an `in=files` job: its compression, its size, its holes and its end.

use blixard_engine_adapters::input_archive::{Entry, READ_TIMEOUT, walk};
use blixard_text::size;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::time::Instant;
use tar::EntryType;

/// The limit on the size of an archive after decompression.
pub(super) const UNPACKED_BYTES_MAX: u64 = 4 << 30;
/// The length of the longest signature.
pub(super) const SIGNATURE_BYTES_MAX: usize = 10;
/// The unit in which a working directory, which is a tmpfs, counts the size of a file.
const PAGE_BYTES: u64 = 4 << 10;

/// Each format's signature and name, and whether it is supported. The name is also that of the program that reads it.
const SIGNATURES: &[(&[u8], &str, bool)] = &[
    (b"\x1f\x8b", "gzip", true),
    (b"\x28\xb5\x2f\xfd", "zstd", true),
    // pzstd starts with a skippable frame.
    (b"\x50\x2a\x4d\x18", "zstd", true),
    (b"\xfd7zXZ\0", "xz", true),
    (b"BZh", "bzip2", true),
    (b"PK\x03\x04", "zip", false),
];

/// Why a job's archive is unusable, on any node.
#[derive(Debug, thiserror::Error)]
pub(super) enum ArchiveError {
    #[error("its files are in {0} format; send a tar archive, plain or compressed with gzip, zstd, xz or bzip2")]
    Format(&'static str),
    #[error("its files are not a complete {0} archive: {1}")]
    Compression(&'static str, String),
    #[error("its files are not a complete tar archive: {0}; a compressed file that is no archive needs a directory")]
    Incomplete(io::Error),
    #[error("its files exceed the limit of {} when unpacked", size::readable(UNPACKED_BYTES_MAX))]
    TooLarge,
    #[error("its files take {}, but it has disk={}; raise disk=, or send less", size::readable(*.0), size::print(*.1))]
    ExceedsDisk(u64, u64),
}

/// The program that decompresses an archive with these first bytes; None if it is not compressed.
pub(super) fn decompressor(start: &[u8]) -> Result<Option<&'static str>, ArchiveError> {
    match SIGNATURES.iter().find(|(signature, ..)| start.starts_with(signature)) {
        None => Ok(None),
        Some((_, program, true)) => Ok(Some(program)),
        Some((_, format, false)) => Err(ArchiveError::Format(format)),
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Contents {
    /// The space that the files take in a working directory.
    pub(super) bytes: u64,
    /// The same if their holes are filled.
    pub(super) filled_bytes: u64,
    pub(super) has_sparse_files: bool,
    /// The offset of the end marker. tar(1) cannot finish before it has read that.
    pub(super) end: u64,
}

pub(super) fn inspect(archive: &File) -> Result<Contents, ArchiveError> {
    let mut contents = Contents::default();
    let walked = walk(archive, |entry| {
        let is_sparse = entry.header().entry_type().is_gnu_sparse();
        if is_sparse || entry.header().entry_type().is_file() {
            let stored_bytes = if is_sparse { entry.header().entry_size()? } else { entry.size() };
            contents.bytes = contents.bytes.saturating_add(in_pages(stored_bytes));
            contents.filled_bytes = contents.filled_bytes.saturating_add(in_pages(entry.size()));
            contents.has_sparse_files |= is_sparse;
        }
        Ok(())
    });
    if contents.bytes > UNPACKED_BYTES_MAX {
        return Err(ArchiveError::TooLarge);
    }
    Ok(Contents { end: walked.map_err(ArchiveError::Incomplete)?, ..contents })
}

fn in_pages(bytes: u64) -> u64 {
    bytes.checked_next_multiple_of(PAGE_BYTES).unwrap_or(u64::MAX)
}

/// Copies an archive with its sparse files as regular ones, because BusyBox's tar refuses the former.
pub(super) fn fill_holes(archive: &File, into: &File) -> io::Result<()> {
    let mut filled = tar::Builder::new(BufWriter::new(into));
    let deadline = Instant::now() + READ_TIMEOUT;
    walk(archive, |entry| {
        if Instant::now() > deadline {
            return Err(io::Error::other("its sparse files have too many holes to be filled"));
        }
        copy_filled(entry, &mut filled)
    })?;
    filled.into_inner()?.flush()
}

fn copy_filled(entry: &mut Entry<'_>, into: &mut tar::Builder<impl Write>) -> io::Result<()> {
    let (packed, path) = (entry.header(), entry.path()?.into_owned());
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(if packed.entry_type().is_gnu_sparse() { EntryType::Regular } else { packed.entry_type() });
    header.set_mode(packed.mode()?);
    header.set_mtime(packed.mtime()?);
    header.set_size(entry.size());
    header.set_uid(0);
    header.set_gid(0);
    // The builder refuses an absolute name, and tar(1) would drop its slash.
    let path = path.strip_prefix("/").unwrap_or(&path);
    match entry.link_name()?.map(|target| target.into_owned()) {
        Some(target) => into.append_link(&mut header, path, target),
        None => into.append_data(&mut header, path, entry),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Seek};
    use std::os::unix::fs::FileExt;

    #[test]
    fn holes_take_no_space_until_they_are_filled() {
        let from = tempfile::tempdir().unwrap();
        File::create(from.path().join("sparse")).unwrap().write_all_at(b"end", 8 << 20).unwrap();
        std::fs::write(from.path().join("long".repeat(40)), "small").unwrap();
        std::os::unix::fs::symlink("sparse", from.path().join("link")).unwrap();
        let mut builder = tar::Builder::new(tempfile::tempfile().unwrap());
        builder.follow_symlinks(false);
        builder.append_dir_all(".", from.path()).unwrap();
        let (packed, mut filled) = (builder.into_inner().unwrap(), tempfile::tempfile().unwrap());
        let before = inspect(&packed).unwrap();
        assert_eq!(
            (before.bytes, before.filled_bytes, before.has_sparse_files),
            (8 << 10, (8 << 20) + (8 << 10), true)
        );
        fill_holes(&packed, &filled).unwrap();
        let after = inspect(&filled).unwrap();
        assert_eq!((after.bytes, after.has_sparse_files), (before.filled_bytes, false));
        filled.rewind().unwrap();
        let into = tempfile::tempdir().unwrap();
        tar::Archive::new(filled).unpack(into.path()).unwrap();
        let mut data = Vec::new();
        File::open(into.path().join("link")).unwrap().read_to_end(&mut data).unwrap();
        assert_eq!(data, std::fs::read(from.path().join("sparse")).unwrap());
        assert_eq!(std::fs::read(into.path().join("long".repeat(40))).unwrap(), b"small");
    }
}
