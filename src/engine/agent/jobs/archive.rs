//! Inspects the archive of an `in=files` job as it streams by: its compression, its size and its end.

use blixard_text::size;

/// The limit on the size of an archive after decompression.
pub(super) const UNPACKED_BYTES_MAX: u64 = 4 << 30;
/// The length of the longest signature.
pub(super) const SIGNATURE_BYTES_MAX: usize = 10;

const BLOCK_BYTES: usize = 512;
/// The flags for "more blocks of the sparse map follow", in a GNU header and in such a block.
const HEADER_EXTENDED_AT: usize = 482;
const MAP_EXTENDED_AT: usize = 504;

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

/// The program that decompresses an archive with these first bytes; None if it is not compressed.
pub(super) fn decompressor(start: &[u8]) -> Result<Option<&'static str>, String> {
    match SIGNATURES.iter().find(|(signature, ..)| start.starts_with(signature)) {
        None => Ok(None),
        Some((_, program, true)) => Ok(Some(program)),
        Some((_, format, false)) => Err(format!(
            "its files are in {format} format; send a tar archive, plain or compressed with gzip, zstd, xz or bzip2"
        )),
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Expected {
    #[default]
    Header,
    /// A block of a sparse file's map, and after the map this many bytes of data.
    SparseMap(u64),
    /// The end marker has been seen.
    Padding,
    /// A header was invalid. tar(1) reports that.
    Garbage,
}

/// Follows the headers of a tar archive to its end marker, because tar(1) does not notice truncation between two files.
#[derive(Debug, Default)]
pub(super) struct TarScanner {
    expected: Expected,
    /// The bytes received so far of the next block that matters.
    block: Vec<u8>,
    /// The offset of that block.
    block_at: u64,
    position: u64,
}

impl TarScanner {
    /// Scans the next bytes. Fails as soon as the archive is known to exceed [`UNPACKED_BYTES_MAX`].
    pub(super) fn scan(&mut self, bytes: &[u8]) -> Result<(), String> {
        while !matches!(self.expected, Expected::Padding | Expected::Garbage) {
            let wanted_at = self.block_at.saturating_add(self.block.len() as u64).saturating_sub(self.position);
            let rest = usize::try_from(wanted_at).ok().and_then(|at| bytes.get(at..)).unwrap_or_default();
            self.block.extend(rest.iter().take(BLOCK_BYTES - self.block.len()));
            if self.block.len() < BLOCK_BYTES {
                break;
            }
            let (expected, data_bytes) = self.parse_block();
            let padded = data_bytes.checked_next_multiple_of(BLOCK_BYTES as u64).unwrap_or(u64::MAX);
            self.block_at = self.block_at.saturating_add(BLOCK_BYTES as u64).saturating_add(padded);
            self.expected = expected;
            self.block.clear();
        }
        self.position += bytes.len() as u64;
        if self.position.max(self.block_at) > UNPACKED_BYTES_MAX {
            return Err(format!("its files exceed the limit of {} when unpacked", size::readable(UNPACKED_BYTES_MAX)));
        }
        Ok(())
    }

    pub(super) fn is_complete(&self) -> bool {
        self.expected == Expected::Padding
    }

    /// What follows the current block, and the size of the data before that.
    fn parse_block(&self) -> (Expected, u64) {
        let after_map = |flag_at: usize, data_bytes| match self.block.get(flag_at) {
            Some(1) => (Expected::SparseMap(data_bytes), 0),
            _ => (Expected::Header, data_bytes),
        };
        if let Expected::SparseMap(data_bytes) = self.expected {
            return after_map(MAP_EXTENDED_AT, data_bytes);
        }
        if self.block.iter().all(|byte| *byte == 0) {
            return (Expected::Padding, 0);
        }
        let header = tar::Header::from_byte_slice(&self.block);
        let mut checked = header.clone();
        checked.set_cksum();
        match header.entry_size() {
            Ok(_) if header.cksum().ok() != checked.cksum().ok() => (Expected::Garbage, 0),
            Ok(data_bytes) if header.entry_type().is_gnu_sparse() => after_map(HEADER_EXTENDED_AT, data_bytes),
            Ok(data_bytes) => (Expected::Header, data_bytes),
            Err(_) => (Expected::Garbage, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    fn is_complete(archive: &[u8], chunk_bytes: usize) -> bool {
        let mut scanner = TarScanner::default();
        archive.chunks(chunk_bytes).for_each(|chunk| scanner.scan(chunk).unwrap());
        scanner.is_complete()
    }

    #[test]
    fn a_truncated_archive_is_incomplete() {
        let from = tempfile::tempdir().unwrap();
        // A file's trailing zeros can look like the end marker.
        for (name, bytes) in [("a", 700), ("b", 2_048), (&*"long".repeat(40), 0), ("c", 1)] {
            std::fs::write(from.path().join(name), vec![0; bytes]).unwrap();
        }
        // The map of this file takes two more blocks.
        let sparse = std::fs::File::create(from.path().join("sparse")).unwrap();
        (0..30).for_each(|index| sparse.write_all_at(&[0, 1], index << 16).unwrap());
        let mut builder = tar::Builder::new(Vec::new());
        builder.append_dir_all(".", from.path()).unwrap();
        let packed = builder.into_inner().unwrap();
        for chunk_bytes in [1, 511, 512, 10_000, usize::MAX] {
            assert!(is_complete(&packed, chunk_bytes) && is_complete(&[&*packed, &[0; 9_000]].concat(), chunk_bytes));
        }
        // One zero block is enough to show that the archive is complete.
        for length in (0..packed.len() - 512).step_by(128) {
            assert!(!is_complete(&packed[..length], 700), "{length} of {}", packed.len());
        }
        assert!(!is_complete(b"no archive", 4) && !is_complete(&[&[b'1'; 512][..], &[0; 1_024]].concat(), 100));
    }

    #[test]
    fn the_size_is_limited_with_and_without_headers() {
        let mut header = tar::Header::new_gnu();
        header.set_size(UNPACKED_BYTES_MAX);
        header.set_cksum();
        assert!(TarScanner::default().scan(header.as_bytes()).unwrap_err().contains("limit of 4G"));
        let (mut scanner, zeros) = (TarScanner::default(), vec![0; 1 << 20]);
        assert_eq!(std::iter::from_fn(|| scanner.scan(&zeros).ok()).count(), 4_096);
    }
}
