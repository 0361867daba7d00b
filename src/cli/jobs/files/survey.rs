//! Measures `--files` before the upload, like du(1). Every number is a lower bound, so nothing that fits is refused.

use super::format::BLOCK_BYTES;
use super::links::OutsideLinks;
use crate::exclude::Excludes;
use blixard_copy::pack;
use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::path::{Component, Path, PathBuf};

/// A job's working directory is a tmpfs, which gives each file whole pages, and directories none.
pub(super) const PAGE_BYTES: u64 = 4 << 10;
/// tmpfs keeps the target of a shorter symbolic link in its inode.
const LONG_LINK_BYTES_MIN: u64 = 128;
/// How deep the largest directory may be.
const PART_DEPTH_MAX: usize = 3;

/// What some files take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Usage {
    /// In the job's working directory.
    pub(super) disk_bytes: u64,
    /// As the job's input.
    pub(super) archive_bytes: u64,
    /// Directories and links count too.
    pub(super) files: u64,
}

/// A file or directory near the top, with all that is in it.
#[derive(Debug, Default)]
pub(super) struct Part {
    pub(super) usage: Usage,
    pub(super) is_directory: bool,
}

#[derive(Debug, Default)]
pub(super) struct Survey {
    pub(super) total: Usage,
    parts: BTreeMap<PathBuf, Part>,
    pub(super) outside_links: OutsideLinks,
}

impl Survey {
    pub(super) fn of_directory(root: &Path, excludes: &Excludes) -> io::Result<Survey> {
        let mut survey = Survey::default();
        let visit = |path: &Path, name: &Path, metadata: &Metadata| {
            let name = name.strip_prefix(".").unwrap_or(name);
            if metadata.is_file() {
                survey.add(name, Usage::of_file(path, metadata)?, false);
            } else if metadata.is_symlink() {
                survey.outside_links.add_if_outside(name, &fs::read_link(path)?);
                let disk_bytes = if metadata.len() < LONG_LINK_BYTES_MIN { 0 } else { PAGE_BYTES };
                survey.add(name, Usage { disk_bytes, ..Usage::of_data(0) }, false);
            } else if metadata.is_dir() {
                survey.add(name, Usage::of_data(0), true);
            }
            Ok(())
        };
        // Packing warns of a file that is removed meanwhile.
        pack::walk(root, &|path, is_directory| excludes.matches(path, is_directory), visit, |_removed| {})?;
        Ok(survey)
    }

    pub(super) fn of_file(path: &Path) -> io::Result<Survey> {
        Ok(Survey { total: Usage::of_file(path, &fs::metadata(path)?)?, ..Survey::default() })
    }

    /// Of a compressed or damaged archive, only the size is known. The node checks its contents.
    pub(super) fn of_archive(path: &Path) -> io::Result<Survey> {
        let file = File::open(path)?;
        let archive_bytes = file.metadata()?.len();
        let mut survey = Survey::default();
        for (name, part) in list_archive(file).unwrap_or_default() {
            survey.add(&name, part.usage, part.is_directory);
        }
        survey.total.archive_bytes = archive_bytes;
        Ok(survey)
    }

    fn add(&mut self, name: &Path, usage: Usage, is_directory: bool) {
        self.total.add(usage);
        let mut path = PathBuf::new();
        for component in name.components().take(PART_DEPTH_MAX) {
            path.push(component);
            let part = self.parts.entry(path.clone()).or_default();
            part.usage.add(usage);
            part.is_directory |= is_directory || path != name;
        }
    }

    /// The largest entry at the top, or the directory below it that has most of its size.
    pub(super) fn largest(&self, size: fn(&Usage) -> u64) -> Option<(&Path, &Part)> {
        let mut largest = self.largest_in(Path::new(""), size)?;
        let most = size(&largest.1.usage) / 4 * 3;
        while let Some((path, part)) = self.largest_in(largest.0, size)
            && part.is_directory
            && size(&part.usage) > most
        {
            largest = (path, part);
        }
        Some(largest)
    }

    fn largest_in(&self, directory: &Path, size: fn(&Usage) -> u64) -> Option<(&Path, &Part)> {
        let entries = self.parts.iter().filter(|(path, _)| path.parent() == Some(directory));
        entries.max_by_key(|(_, part)| size(&part.usage)).map(|(path, part)| (path.as_path(), part))
    }
}

impl Usage {
    /// One entry with this much data.
    fn of_data(bytes: u64) -> Usage {
        let rounded = |unit: u64| bytes.div_ceil(unit).saturating_mul(unit);
        let block_bytes = BLOCK_BYTES as u64;
        Usage {
            disk_bytes: rounded(PAGE_BYTES),
            archive_bytes: rounded(block_bytes).saturating_add(block_bytes),
            files: 1,
        }
    }

    fn of_file(path: &Path, metadata: &Metadata) -> io::Result<Usage> {
        pack::data_bytes(path, metadata).map(Usage::of_data)
    }

    fn add(&mut self, other: Usage) {
        self.disk_bytes = self.disk_bytes.saturating_add(other.disk_bytes);
        self.archive_bytes = self.archive_bytes.saturating_add(other.archive_bytes);
        self.files = self.files.saturating_add(other.files);
    }
}

/// Reads only the headers. A later entry replaces an earlier one of the same name.
fn list_archive(file: File) -> io::Result<BTreeMap<PathBuf, Part>> {
    let mut listed = BTreeMap::new();
    for entry in tar::Archive::new(file).entries_with_seek()? {
        let entry = entry?;
        let (kind, path) = (entry.header().entry_type(), entry.path()?);
        let name: PathBuf = path.components().filter(|component| matches!(component, Component::Normal(_))).collect();
        // Unlike the entry's size, the header's leaves out the holes.
        let mut data_bytes = entry.header().entry_size()?;
        if name.iter().any(|name| name.as_encoded_bytes().starts_with(b"GNUSparseFile.")) {
            // In the pax format, a sparse file's data includes its map.
            data_bytes = 0;
        }
        if kind.is_file() || kind.is_gnu_sparse() || kind.is_dir() || kind.is_symlink() {
            listed.insert(name, Part { usage: Usage::of_data(data_bytes), is_directory: kind.is_dir() });
        }
    }
    Ok(listed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{FileExt, symlink};

    fn directory_with(files: &[(&str, usize)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, bytes) in files {
            fs::create_dir_all(dir.path().join(name).parent().unwrap()).unwrap();
            fs::write(dir.path().join(name), vec![1; *bytes]).unwrap();
        }
        dir
    }

    #[test]
    fn files_take_whole_pages_and_holes_take_none() {
        let dir = directory_with(&[("empty", 0), ("a/one", 1), ("a/page", 4_096), ("a/more", 4_097)]);
        symlink("a", dir.path().join("link")).unwrap();
        let sparse = File::create(dir.path().join("sparse")).unwrap();
        sparse.set_len(2 << 30).unwrap();
        sparse.write_all_at(&[1; 64 << 10], 1 << 30).unwrap();
        let total = Survey::of_directory(dir.path(), &Excludes::default()).unwrap().total;
        assert_eq!((total.disk_bytes, total.files), ((4 + 16) * PAGE_BYTES, 8));

        let archive = tempfile::NamedTempFile::new().unwrap();
        let mut builder = tar::Builder::new(&archive);
        builder.follow_symlinks(false);
        builder.append_dir_all(".", dir.path()).unwrap();
        builder.append_path_with_name(dir.path().join("a/more"), "a/more").unwrap();
        builder.finish().unwrap();
        let packed = Survey::of_archive(archive.path()).unwrap().total;
        assert_eq!((packed.disk_bytes, packed.files), (total.disk_bytes, total.files));
        assert!(total.archive_bytes < packed.archive_bytes);
    }

    #[test]
    fn the_largest_part_is_the_deepest_directory_with_most_of_the_size() {
        let files = [("data/raw/a", 90_000), ("data/b", 1), ("lib/a/x", 30_000), ("lib/b/x", 30_000), ("top", 20_000)];
        let dir = directory_with(&files);
        let largest = |patterns: &[&str]| {
            let patterns: Vec<String> = patterns.iter().map(ToString::to_string).collect();
            let survey = Survey::of_directory(dir.path(), &Excludes::new(dir.path(), &patterns).unwrap()).unwrap();
            let (path, part) = survey.largest(|usage| usage.disk_bytes).unwrap();
            (path.to_str().unwrap().to_owned(), part.is_directory)
        };
        assert_eq!(largest(&[]), ("data/raw".to_owned(), true));
        assert_eq!(largest(&["raw"]), ("lib".to_owned(), true));
        assert_eq!(largest(&["raw", "lib"]), ("top".to_owned(), false));
    }
}
