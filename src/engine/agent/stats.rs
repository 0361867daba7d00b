//! Resource usage of this host and its VMs, collected when a `stats` file is read.

use crate::metrics::Meters;
use blixard_engine::local::StatLines;
use blixard_engine_host::stats;
use blixard_engine_host::stats::DeviceStats;
use blixard_engine_hypervisor::{DiskStats, HypervisorError, VmStats};
use blixard_engine_state::VmId;
use blixard_text::{Code, Refusal, duration, message, size};
use std::time::Duration;

/// The timeout for the hypervisor's stats. Only the reader waits.
const STATS_TIMEOUT: Duration = Duration::from_secs(5);

fn seconds(time: Duration) -> String {
    format!("{}.{:03}s", time.as_secs(), time.subsec_millis())
}

fn fault(error: impl std::fmt::Display) -> Refusal {
    Refusal::fault(error.to_string())
}

/// A VM's stats, or `running no` if it is not running here.
pub(super) async fn of_vm(meters: &Meters, vm: VmId) -> Result<StatLines, Refusal> {
    let not_running = || vec![("running", "no".to_owned())];
    let Some(instance) = meters.instances.get(vm) else { return Ok(not_running()) };
    let response = tokio::time::timeout(STATS_TIMEOUT, instance.stats()).await;
    let timed_out = |_| Refusal::timed_out(message!("the hypervisor of vm ", vm, " did not respond"));
    let VmStats { disks, memory } = match response.map_err(timed_out)? {
        Err(HypervisorError::Gone) => return Ok(not_running()),
        result => result.map_err(fault)?,
    };
    let mut lines = vec![("running", "yes".to_owned()), ("pid", instance.record().pid.to_string())];
    if let Some(pid) = instance.host_pid() {
        let Some(process) = stats::of_process(pid).map_err(fault)? else { return Ok(not_running()) };
        lines.push(("cpu-time", seconds(process.cpu)));
        lines.push(("memory-resident", size::print(process.resident_bytes)));
    }
    if let Some(memory) = memory {
        lines.push(("guest-memory", size::print(memory.used_bytes)));
        lines.push(("guest-memory-total", size::print(memory.total_bytes)));
    }
    if let Some(DiskStats { reads, read_bytes, writes, written_bytes, errors }) = disks {
        lines.push(("disk-reads", reads.to_string()));
        lines.push(("disk-read", size::print(read_bytes)));
        lines.push(("disk-writes", writes.to_string()));
        lines.push(("disk-written", size::print(written_bytes)));
        lines.push(("disk-errors", errors.to_string()));
    }
    if let Some(DeviceStats { received_bytes, received_packets, sent_bytes, sent_packets }) = tap_stats(meters, vm)? {
        // The tap's counters are from the host's side, so the directions are swapped.
        lines.push(("net-received", size::print(sent_bytes)));
        lines.push(("net-received-packets", sent_packets.to_string()));
        lines.push(("net-sent", size::print(received_bytes)));
        lines.push(("net-sent-packets", received_packets.to_string()));
    }
    Ok(lines)
}

/// The counters of the VM's taps, if it has any. QEMU's user-mode network has no counters.
fn tap_stats(meters: &Meters, vm: VmId) -> Result<Option<DeviceStats>, Refusal> {
    let each: Result<Vec<_>, _> =
        meters.records.taps(vm.0).map_err(fault)?.iter().map(|tap| stats::of_device(tap)).collect();
    Ok(each.map_err(fault)?.into_iter().flatten().reduce(DeviceStats::plus))
}

pub(super) fn of_host(meters: &Meters) -> Result<StatLines, Refusal> {
    let host = stats::of_host().map_err(fault)?;
    // The file system that holds the guests' disks.
    let vms = meters.records.root();
    let disk = rustix::fs::statvfs(vms);
    let disk = disk.map_err(|error| Refusal::new(Code::Fault, format!("{}: {error}", vms.display())))?;
    let bytes = |blocks: u64| size::print(blocks.saturating_mul(disk.f_frsize));
    let uptime_ms = u64::try_from(host.uptime.as_millis()).unwrap_or(u64::MAX);
    Ok(vec![
        ("uptime", duration::print(uptime_ms)),
        ("cpus", super::host_cpus().to_string()),
        ("load", host.load),
        ("memory", size::print(host.memory_bytes)),
        ("memory-available", size::print(host.available_bytes)),
        ("disk", bytes(disk.f_blocks)),
        ("disk-free", bytes(disk.f_bavail)),
        ("machines", meters.instances.count().to_string()),
    ])
}
