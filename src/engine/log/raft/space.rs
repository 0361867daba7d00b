//! Room on the disk. A log that can't be written any more is the end of Raft on this node, so writes are refused while less than a reserve is
//! free.

use rustix::thread::CapabilitySet;
use std::path::Path;
use std::sync::LazyLock;

/// How much must stay free: a snapshot beside the two that are kept, and what others write to the same disk between our look and our write.
pub const DISK_RESERVE_BYTES: u64 = 128 * 1024 * 1024;

/// With less than this left a member ends before its log does: room for what comes from the others until it has ended.
const DISK_CRITICAL_BYTES: u64 = 48 * 1024 * 1024;

/// How much room there is for the log. The sentences are for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogDiskSpace {
    /// Enough.
    Enough,
    /// Less than the reserve: what users want is not written through this node.
    Low(String),
    /// So little that what comes from the others may not fit.
    Critical(String),
}

impl LogDiskSpace {
    pub(super) fn measure(dir: &Path, reserve_bytes: u64) -> LogDiskSpace {
        match free_bytes(dir) {
            Ok(free) if free >= reserve_bytes => LogDiskSpace::Enough,
            Ok(free) if free >= DISK_CRITICAL_BYTES => LogDiskSpace::Low(no_space_message(dir, free, reserve_bytes)),
            Ok(free) => LogDiskSpace::Critical(no_space_message(dir, free, reserve_bytes)),
            Err(message) => LogDiskSpace::Critical(message),
        }
    }

    /// What to tell people, if there is not enough.
    pub fn shortage_message(self) -> Option<String> {
        match self {
            LogDiskSpace::Enough => None,
            LogDiskSpace::Low(message) | LogDiskSpace::Critical(message) => Some(message),
        }
    }
}

/// Is there room for a file of so many bytes beside what the log itself needs? The error is a sentence.
pub(super) fn check_for(dir: &Path, bytes: u64) -> Result<(), String> {
    check(dir, DISK_CRITICAL_BYTES.saturating_add(bytes))
}

/// Bytes that are free for the log. The error is a sentence.
///
/// ext4 keeps a twentieth for root. Guests and jobs, which may fill the rest, don't have it, so that what ends or deletes them can be written still.
fn free_bytes(dir: &Path) -> Result<u64, String> {
    /// Of ext2 and its successors (statfs(2)).
    const EXT_SUPER_MAGIC: i64 = 0xef53;
    let stats = rustix::fs::statfs(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let may_use_reserved = stats.f_type == EXT_SUPER_MAGIC && *IS_HOST_ROOT;
    let blocks = if may_use_reserved { stats.f_bfree } else { stats.f_bavail };
    Ok(blocks.saturating_mul(u64::try_from(stats.f_frsize).unwrap_or_default()))
}

/// In a user namespace root is nobody to the file system.
static IS_HOST_ROOT: LazyLock<bool> = LazyLock::new(|| {
    let may = rustix::thread::capabilities(None);
    let maps_all = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    may.is_ok_and(|may| may.effective.contains(CapabilitySet::SYS_RESOURCE))
        && maps_all.split_whitespace().eq(["0", "0", "4294967295"])
});

/// Is there room for writes? The error is a sentence.
pub fn check(dir: &Path, reserve_bytes: u64) -> Result<(), String> {
    match free_bytes(dir)? {
        free if free >= reserve_bytes => Ok(()),
        free => Err(no_space_message(dir, free, reserve_bytes)),
    }
}

fn no_space_message(dir: &Path, free_bytes: u64, reserve_bytes: u64) -> String {
    const MIB: u64 = 1024 * 1024;
    format!(
        "no space left for the log: {} MiB are free where {} is, and {} MiB must be; free some, and writes go on",
        free_bytes / MIB,
        dir.display(),
        reserve_bytes.div_ceil(MIB)
    )
}
