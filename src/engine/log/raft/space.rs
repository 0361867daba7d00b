//! Disk space checks. A failed log write is fatal to Raft on this node, so writes are rejected while too little space
//! is available. The space that the [`disk_reserve`] holds counts as available.

use super::disk::DiskPath;
use blixard_util::disk_reserve;
use rustix::thread::CapabilitySet;
use std::path::Path;
use std::sync::LazyLock;

/// Below this, users can only free resources. It is enough for a third snapshot beside the two that are kept, and for
/// other programs' writes between our check and our write.
pub const DISK_RESERVE_BYTES: u64 = 128 * 1024 * 1024;

/// What a member needs in order to take part, and what a snapshot must leave.
pub const DISK_RESUME_BYTES: u64 = 2 * DISK_CRITICAL_BYTES;

/// Below this, a member shuts down before a log write can fail. It leaves space for the entries that are replicated
/// until the shutdown.
const DISK_CRITICAL_BYTES: u64 = 16 * 1024 * 1024;

/// Below this, nothing is appended: the largest batch and its audit lines might not fit.
const APPEND_BYTES_MIN: u64 = 6 * 1024 * 1024;

/// How much disk space is left for the log. The strings are messages for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogDiskSpace {
    Enough,
    /// Less than the reserve: this node rejects the user writes that free nothing.
    Low(String),
    /// So little that replicated entries may not fit.
    Critical(String),
}

impl LogDiskSpace {
    pub(super) fn measure(dir: &DiskPath, reserve_bytes: u64) -> LogDiskSpace {
        match dir.check_space(reserve_bytes) {
            Ok(()) => LogDiskSpace::Enough,
            Err(message) if dir.check_space(DISK_CRITICAL_BYTES).is_ok() => LogDiskSpace::Low(message),
            Err(message) => LogDiskSpace::Critical(message),
        }
    }

    /// The message for the user, if space is short.
    pub fn shortage_message(self) -> Option<String> {
        match self {
            LogDiskSpace::Enough => None,
            LogDiskSpace::Low(message) | LogDiskSpace::Critical(message) => Some(message),
        }
    }
}

/// Checks that a file of `bytes` fits in addition to the log's own minimum.
pub(super) fn check_for(dir: &DiskPath, bytes: u64) -> Result<(), String> {
    dir.check_space(DISK_RESUME_BYTES.saturating_add(bytes))
}

/// Checks that one more append fits.
pub(super) fn check_append(dir: &DiskPath, reserve_bytes: u64) -> Result<(), String> {
    dir.check_space(reserve_bytes.min(APPEND_BYTES_MIN))
}

/// The free space available to the log.
///
/// ext4 reserves 5% for root. Guests and jobs may fill the rest but cannot use that part, so the entries that stop or
/// delete them can still be written.
fn free_bytes(dir: &Path) -> Result<u64, String> {
    /// The magic number of ext2, ext3 and ext4 (statfs(2)).
    const EXT_SUPER_MAGIC: i64 = 0xef53;
    let stats = rustix::fs::statfs(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let may_use_reserved = stats.f_type == EXT_SUPER_MAGIC && *IS_HOST_ROOT;
    let blocks = if may_use_reserved { stats.f_bfree } else { stats.f_bavail };
    Ok(blocks.saturating_mul(u64::try_from(stats.f_frsize).unwrap_or_default()))
}

/// Root in a user namespace cannot use the file system's reserved blocks.
static IS_HOST_ROOT: LazyLock<bool> = LazyLock::new(|| {
    let may = rustix::thread::capabilities(None);
    let maps_all = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
    may.is_ok_and(|may| may.effective.contains(CapabilitySet::SYS_RESOURCE))
        && maps_all.split_whitespace().eq(["0", "0", "4294967295"])
});

/// Checks that at least `bytes` are available.
pub fn check_disk_space(dir: &Path, bytes: u64) -> Result<(), String> {
    let free = free_bytes(dir)?;
    if free >= bytes {
        return Ok(());
    }
    let required = bytes.saturating_sub(disk_reserve::held_bytes(dir));
    if free >= required { Ok(()) } else { Err(no_space_message(dir, free, required)) }
}

fn no_space_message(dir: &Path, free_bytes: u64, reserve_bytes: u64) -> String {
    const MIB: u64 = 1024 * 1024;
    format!(
        "no space left for the log: {} MiB are free on the file system of {}, and {} MiB are required; writes resume \
         once space is freed",
        free_bytes / MIB,
        dir.display(),
        reserve_bytes.div_ceil(MIB)
    )
}
