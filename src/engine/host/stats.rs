//! Host, process and network device stats, read from proc(5).

use super::HostError;
use super::process::{is_gone, stat_fields};
use std::collections::BTreeMap;
use std::time::Duration;

/// A process's resource usage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProcessStats {
    /// The CPU time of all its threads.
    pub cpu: Duration,
    pub resident_bytes: u64,
}

/// The resource usage of this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DaemonStats {
    pub process: ProcessStats,
    pub threads: u64,
    pub descriptors: usize,
    /// The soft limit; `None` if there is none.
    pub descriptors_max: Option<u64>,
    /// In milliseconds since the Unix epoch.
    pub started_ms: u64,
}

/// A network device's counters, from the host's side.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DeviceStats {
    pub received_bytes: u64,
    pub received_packets: u64,
    pub sent_bytes: u64,
    pub sent_packets: u64,
}

impl DeviceStats {
    #[must_use]
    pub fn plus(self, other: DeviceStats) -> DeviceStats {
        DeviceStats {
            received_bytes: self.received_bytes.saturating_add(other.received_bytes),
            received_packets: self.received_packets.saturating_add(other.received_packets),
            sent_bytes: self.sent_bytes.saturating_add(other.sent_bytes),
            sent_packets: self.sent_packets.saturating_add(other.sent_packets),
        }
    }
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

/// The time that all of a host's CPUs together have spent since it booted, in clock ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuTicks {
    pub busy: u64,
    pub idle: u64,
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
    // A zombie has no `VmRSS` line.
    let resident_bytes = kb_field_bytes(&status, "VmRSS:").unwrap_or(0);
    Ok(Some(ProcessStats { cpu: Duration::from_millis(ticks_to_ms(ticks)), resident_bytes }))
}

fn ticks_to_ms(ticks: u64) -> u64 {
    ticks.saturating_mul(1_000) / rustix::param::clock_ticks_per_second().max(1)
}

pub fn of_daemon() -> Result<DaemonStats, HostError> {
    let (stat, system) = (read("/proc/self/stat")?, read("/proc/stat")?);
    // proc(5) numbers the fields from 1, and the first two are the pid and the name.
    let field = |number: usize| {
        let value = stat_fields(&stat).and_then(|mut fields| fields.nth(number - 3)?.parse::<u64>().ok());
        value.ok_or_else(|| parse_error("/proc/self/stat"))
    };
    let boot_s = system.lines().find_map(|line| line.strip_prefix("btime ")?.parse::<u64>().ok());
    let boot_s = boot_s.ok_or_else(|| parse_error("/proc/stat"))?;
    let descriptors = std::fs::read_dir("/proc/self/fd").map_err(|error| HostError::io("/proc/self/fd", error))?;
    Ok(DaemonStats {
        process: ProcessStats {
            cpu: Duration::from_millis(ticks_to_ms(field(14)?.saturating_add(field(15)?))),
            resident_bytes: field(24)?.saturating_mul(rustix::param::page_size() as u64),
        },
        threads: field(20)?,
        descriptors: descriptors.count(),
        descriptors_max: rustix::process::getrlimit(rustix::process::Resource::Nofile).current,
        started_ms: boot_s.saturating_mul(1_000).saturating_add(ticks_to_ms(field(22)?)),
    })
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
    Ok(of_devices()?.remove(name))
}

/// The counters of all devices in this thread's network namespace, by name.
pub fn of_devices() -> Result<BTreeMap<String, DeviceStats>, HostError> {
    // Do not use /sys, which shows the namespace in which it was mounted.
    let path = "/proc/thread-self/net/dev";
    let text = read(path)?;
    // The headings have no colon, and a device's name cannot contain one.
    let lines = text.lines().filter_map(|line| line.trim_start().split_once(':'));
    lines.map(|(name, line)| Ok((name.to_owned(), parse_device(line).ok_or_else(|| parse_error(path))?))).collect()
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

pub fn of_cpus() -> Result<CpuTicks, HostError> {
    parse_cpus(&read("/proc/stat")?).ok_or_else(|| parse_error("/proc/stat"))
}

fn parse_cpus(stat: &str) -> Option<CpuTicks> {
    let line = stat.lines().find_map(|line| line.strip_prefix("cpu "))?;
    let columns: Vec<u64> = line.split_whitespace().map(str::parse).collect::<Result<_, _>>().ok()?;
    // The remaining columns are the guests' time, which `user` and `nice` already include.
    let &[user, nice, system, idle, iowait, irq, softirq, steal, ..] = columns.as_slice() else { return None };
    let busy = [user, nice, system, irq, softirq, steal].into_iter().fold(0, u64::saturating_add);
    Some(CpuTicks { busy, idle: idle.saturating_add(iowait) })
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
        assert_eq!(parse_cpus("cpu  1 2 4 100 200 8 16 32 1 1\ncpu0 1\n"), Some(CpuTicks { busy: 63, idle: 300 }));
        assert!(of_cpus().unwrap().busy > 0);
        assert!(of_device("lo").unwrap().is_some());
        assert_eq!(of_device("no-such-device").unwrap(), None);
        let host = of_host().unwrap();
        assert!(host.available_bytes > 0 && host.available_bytes <= host.memory_bytes, "{host:?}");
        assert!(host.load.split(' ').count() == 3 && host.uptime > Duration::ZERO, "{host:?}");
    }
}
