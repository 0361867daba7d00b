//! The paths in git's index, versions 2 to 4 (gitformat-index(5)).

use super::read;
use super::repository::{Repository, setting};
use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

/// About two million files.
const INDEX_BYTES_MAX: u64 = 256 << 20;
const PATH_BYTES_MAX: usize = 4096;
/// The times, the mode, the size and so on, before an entry's hash.
const STAT_BYTES: usize = 40;
const HAS_EXTENDED_FLAGS: u16 = 0x4000;
const SKIP_WORKTREE: u16 = 0x4000;

/// Visits the files that git expects in the working tree. It stops at any damage.
pub(super) fn visit_tracked_files(repository: &Repository, mut visit: impl FnMut(&Path)) {
    let is_sha256 = setting(&repository.common_dir, "extensions", "objectformat").as_deref() == Some("sha256");
    let hash_bytes = if is_sha256 { 32 } else { 20 };
    let index = read(&repository.git_dir.join("index"), INDEX_BYTES_MAX).unwrap_or_default();
    let extensions = visit_entries(&index, hash_bytes, &mut visit).unwrap_or_default();
    // With core.splitIndex, most entries are in a second file. Its hash follows the extension's name and size.
    if let Some(hash) = extensions.strip_prefix(b"link").and_then(|link| link.get(4..4 + hash_bytes)) {
        let path = repository.git_dir.join(format!("sharedindex.{}", blixard_text::hex(hash)));
        visit_entries(&read(&path, INDEX_BYTES_MAX).unwrap_or_default(), hash_bytes, &mut visit);
    }
}

/// Returns what follows the entries.
fn visit_entries<'a>(index: &'a [u8], hash_bytes: usize, visit: &mut impl FnMut(&Path)) -> Option<&'a [u8]> {
    let mut rest = index.strip_prefix(b"DIRC")?;
    let has_compressed_paths = u32::from_be_bytes(take(&mut rest)?) == 4;
    let count = u32::from_be_bytes(take(&mut rest)?);
    let mut path = Vec::new();
    for _ in 0..count {
        let entry = rest;
        rest = rest.get(STAT_BYTES + hash_bytes..)?;
        let flags = u16::from_be_bytes(take(&mut rest)?);
        let extended_flags = if flags & HAS_EXTENDED_FLAGS != 0 { u16::from_be_bytes(take(&mut rest)?) } else { 0 };

        let dropped_bytes = if has_compressed_paths { take_varint(&mut rest)? } else { path.len() };
        path.truncate(path.len().checked_sub(dropped_bytes)?);
        let ending = CStr::from_bytes_until_nul(rest).ok()?.to_bytes();
        if path.len() + ending.len() > PATH_BYTES_MAX {
            return None;
        }
        path.extend_from_slice(ending);
        let entry_bytes = entry.len() - rest.len() + ending.len() + 1;
        rest = entry.get(if has_compressed_paths { entry_bytes } else { entry_bytes.next_multiple_of(8) }..)?;

        if extended_flags & SKIP_WORKTREE == 0 && !path.is_empty() {
            visit(Path::new(OsStr::from_bytes(&path)));
        }
    }
    Some(rest)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    bytes.split_off(..N)?.try_into().ok()
}

/// Two bytes suffice for the length of any path.
fn take_varint(bytes: &mut &[u8]) -> Option<usize> {
    let [first] = take(bytes)?.map(usize::from);
    if first < 0x80 {
        return Some(first);
    }
    let [second] = take(bytes)?.map(usize::from);
    Some(((first & 0x7f) + 1) << 7 | second)
}

#[cfg(test)]
mod tests {
    use super::super::testing::with_repository;
    use super::*;

    #[test]
    fn every_format_gives_the_files_that_git_expects() {
        let long = "n".repeat(200);
        for (init, format) in [
            ("", "--index-version 3"),
            ("", "--index-version 4"),
            ("", "--split-index"),
            ("--object-format=sha256", "--index-version 3"),
        ] {
            let script = format!("touch {long}; git add .; git update-index {format} --skip-worktree dev.key");
            let dir = with_repository(init, &script);
            let mut found = Vec::new();
            let repository = Repository::around(&dir.path().canonicalize().unwrap().join("main")).unwrap();
            visit_tracked_files(&repository, |path| found.push(path.display().to_string()));
            assert_eq!(found, [&long, "src/a", "src/ab"], "{init} {format}");
        }
    }
}
