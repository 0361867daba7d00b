//! Memory and disk usage, for the measurement of an idle cluster.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Resident memory, in KiB.
pub fn rss_kib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

/// The disk usage of a directory. Files that vanish during the scan are skipped.
pub fn disk_kib(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let size_of_entry = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => disk_kib(&entry.path()),
        Ok(metadata) => metadata.blocks() / 2,
        Err(_) => 0,
    };
    entries.flatten().map(size_of_entry).sum()
}

/// The size of a directory's files without trailing zeros, which are preallocated log space.
pub fn written_kib(dir: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(dir) else { return 0 };
    let files = entries.flatten().filter_map(|entry| std::fs::read(entry.path()).ok());
    files.filter_map(|bytes| bytes.iter().rposition(|byte| *byte != 0)).sum::<usize>() as u64 >> 10
}
