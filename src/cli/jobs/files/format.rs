//! Tells an archive from an ordinary file.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

pub(super) const BLOCK_BYTES: usize = 512;
/// tar(1) pads an archive to this size, so an empty archive is no longer.
const RECORD_BYTES: usize = 20 * BLOCK_BYTES;

/// gzip, zstd, pzstd, xz and bzip2: what the node decompresses (`engine::agent::jobs::archive`).
const SIGNATURES: &[&[u8]] = &[b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18", b"\xfd7zXZ\0", b"BZh"];

pub(super) fn is_archive(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(path)?.take(RECORD_BYTES as u64 + 1).read_to_end(&mut start)?;
    // By its name, a damaged archive gets the node's message, and does not arrive as a file.
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let has_archive_name = name.split('.').skip(1).any(|ending| matches!(ending, "tar" | "tgz"));
    let is_compressed = SIGNATURES.iter().any(|signature| start.starts_with(signature));
    Ok(has_archive_name || is_compressed || has_tar_header(&start) || is_empty_archive(&start))
}

/// The oldest format has no magic number, so only the checksum tells.
fn has_tar_header(start: &[u8]) -> bool {
    let Some(block) = start.get(..BLOCK_BYTES) else { return false };
    let header = tar::Header::from_byte_slice(block);
    let mut checked = header.clone();
    checked.set_cksum();
    matches!((header.cksum(), checked.cksum()), (Ok(stored), Ok(computed)) if stored == computed)
}

/// Disk images and sparse files start with zeros too, but are longer.
fn is_empty_archive(start: &[u8]) -> bool {
    (BLOCK_BYTES..=RECORD_BYTES).contains(&start.len()) && start.iter().all(|byte| *byte == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_archive_is_known_by_its_contents_or_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let is_archive = |name: &str, contents: &[u8]| {
            std::fs::write(dir.path().join(name), contents).unwrap();
            is_archive(&dir.path().join(name)).unwrap()
        };
        for mut header in [tar::Header::new_old(), tar::Header::new_ustar(), tar::Header::new_gnu()] {
            header.set_path("a").unwrap();
            header.set_cksum();
            assert!(is_archive("input", header.as_bytes()));
        }
        for contents in [&b"\x1f\x8b\x08"[..], b"\x28\xb5\x2f\xfd", b"\xfd7zXZ\0", b"BZh9", &[0; 1_024], &[0; 10_240]] {
            assert!(is_archive("input", contents), "{contents:?}");
        }
        for name in ["a.tar", "a.tgz", "a.tar.lz4"] {
            assert!(is_archive(name, b"damaged"), "{name}");
        }
        for contents in [&b""[..], b"print(1)", b"PK\x03\x04", &[b'0'; 600], &[0; 20_000]] {
            for name in ["fit.py", "tar", "a.target"] {
                assert!(!is_archive(name, contents), "{name}: {contents:?}");
            }
        }
    }
}
