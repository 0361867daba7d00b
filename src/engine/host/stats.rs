//! Host, process and network device stats, read from proc(5).

use super::HostError;
use super::process::{is_gone, stat_fields};
use std::time::Duration;

/// A process's resource usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessStats {
    /// The CPU time of all its threads.
    pub cpu: Duration,
    pub resident_bytes: u64,
}

/// A network device's counters, from the host's side.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceStats {
    pub received_bytes: u64,
    pub received_packets: u64,
    pub sent_bytes: u64,
    pub sent_packets: u64,
}

/// A host's uptime, load and memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostStats {
    pub uptime: Duration,
    /// The load averages over 1, 5 and 15 minutes.
    pub load: String,
    /// `MemTotal`.
    pub memory_bytes: u64,
    /// `MemAvailable`.
    pub available_bytes: u64,
}

fn read(path: &str) -> Result<String, HostError> {
    std::fs::read_to_string(path).map_err(|error| HostError::io(path, error))
}

fn parse_error(path: &str) -> HostError {
    HostError::io(path, "cannot parse its contents")
}

/// A process's stats, or `None` if it has exited.
pub fn of_process(pid: u32) -> Result<Option<ProcessStats>, HostError> {
    let (stat_path, status_path) = (format!("/proc/{pid}/stat"), format!("/proc/{pid}/status"));
    let [stat, status] = [&stat_path, &status_path].map(|path| match std::fs::read(path) {
        Err(error) if is_gone(&error) => Ok(None),
        Err(error) => Err(HostError::io(path, error)),
        Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
    });
    let (Some(stat), Some(status)) = (stat?, status?) else { return Ok(None) };
    let ticks = cpu_ticks(&stat).ok_or_else(|| parse_error(&stat_path))?;
    let cpu_ms = ticks.saturating_mul(1_000) / rustix::param::clock_ticks_per_second().max(1);
    // A zombie has no `VmRSS` line.
    let resident_bytes = kb_field_bytes(&status, "VmRSS:").unwrap_or(0);
    Ok(Some(ProcessStats { cpu: Duration::from_millis(cpu_ms), resident_bytes }))
}

/// The sum of fields 14 and 15 of /proc/PID/stat: user and system time.
fn cpu_ticks(stat: &str) -> Option<u64> {
    let mut fields = stat_fields(stat)?.skip(11);
    let mut next = || fields.next()?.parse::<u64>().ok();
    Some(next()?.saturating_add(next()?))
}

/// The value of a `KEY  COUNT kB` line, in bytes.
fn kb_field_bytes(text: &str, key: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
    rest.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()?.checked_mul(1024)
}

/// The counters of a device in this thread's network namespace, or `None` if it does not exist.
pub fn of_device(name: &str) -> Result<Option<DeviceStats>, HostError> {
    // Do not use /sys, which shows the namespace in which it was mounted.
    let path = "/proc/thread-self/net/dev";
    let text = read(path)?;
    let line = text.lines().find_map(|line| line.trim_start().strip_prefix(name)?.strip_prefix(':'));
    line.map(|line| parse_device(line).ok_or_else(|| parse_error(path))).transpose()
}

fn parse_device(line: &str) -> Option<DeviceStats> {
    let columns: Vec<u64> = line.split_whitespace().map(str::parse).collect::<Result<_, _>>().ok()?;
    let at = |index: usize| columns.get(index).copied();
    Some(DeviceStats { received_bytes: at(0)?, received_packets: at(1)?, sent_bytes: at(8)?, sent_packets: at(9)? })
}

pub fn of_host() -> Result<HostStats, HostError> {
    let (uptime, load, memory) = (read("/proc/uptime")?, read("/proc/loadavg")?, read("/proc/meminfo")?);
    let seconds =
        uptime.split(['.', ' ']).next().and_then(|s| s.parse().ok()).ok_or_else(|| parse_error("/proc/uptime"))?;
    let load: Vec<&str> = load.split_whitespace().take(3).collect();
    let field = |key| kb_field_bytes(&memory, key).ok_or_else(|| parse_error("/proc/meminfo"));
    Ok(HostStats {
        uptime: Duration::from_secs(seconds),
        load: load.join(" "),
        memory_bytes: field("MemTotal:")?,
        available_bytes: field("MemAvailable:")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_stats_follow_cpu_and_memory_use() {
        let own = || of_process(std::process::id()).unwrap().unwrap();
        let (before, started) = (own(), std::time::Instant::now());
        let ballast = vec![1_u8; 64 << 20];
        while own().cpu < before.cpu + Duration::from_millis(50) {
            assert!(started.elapsed() < Duration::from_secs(60), "its CPU time does not advance");
        }
        assert!(own().resident_bytes >= before.resident_bytes + (32 << 20), "{}", ballast.len());
        assert_eq!(of_process(u32::MAX / 2).unwrap(), None);
    }

    #[test]
    fn proc_files_are_parsed() {
        let stat = "7 (a b) c) S 1 7 7 0 -1 4194560 1 0 0 0 120 30 0 0 20 0 9 0 500 1 2";
        assert_eq!(cpu_ticks(stat), Some(150));
        assert_eq!(kb_field_bytes("VmPeak:\t  9 kB\nVmRSS:\t    12 kB\n", "VmRSS:"), Some(12 << 10));
        let line = " 1000 10 0 0 0 0 0 0 2000 20 0 0 0 0 0 0";
        let stats = DeviceStats { received_bytes: 1000, received_packets: 10, sent_bytes: 2000, sent_packets: 20 };
        assert_eq!(parse_device(line), Some(stats));
        assert_eq!(parse_device(" 1 2 x"), None);
        assert!(of_device("lo").unwrap().is_some());
        assert_eq!(of_device("no-such-device").unwrap(), None);
        let host = of_host().unwrap();
        assert!(host.available_bytes > 0 && host.available_bytes <= host.memory_bytes, "{host:?}");
        assert!(host.load.split(' ').count() == 3 && host.uptime > Duration::ZERO, "{host:?}");
    }
}
