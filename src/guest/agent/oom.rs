//! The kernel's out-of-memory killer.

/// How many processes it has killed since the boot.
pub(super) fn kill_count() -> u64 {
    let counters = std::fs::read_to_string("/proc/vmstat").unwrap_or_default();
    counters.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).unwrap_or(0)
}
