//! The counters of a running QEMU's disks, and the guest's memory use from its balloon.

use super::devices::builtin::BALLOON;
use super::qmp::{self, Monitor};
use crate::{Devices, DiskStats, GuestMemory, HypervisorError, VmStats};
use serde_json::Value;
use std::time::UNIX_EPOCH;

/// The value of a figure that the guest has not reported.
const UNREPORTED: u64 = u64::MAX;
/// QEMU keeps the last report of a guest that hangs or is paused.
const REPORT_AGE_SECONDS_MAX: u64 = 60;

pub(super) async fn query(monitor: &Monitor, devices: &Devices) -> Result<VmStats, HypervisorError> {
    let disks = Some(sum_disk_stats(&monitor.execute(qmp::QueryBlockstats {}).await?));
    let memory = if devices.layout > 0 { guest_memory(monitor).await? } else { None };
    Ok(VmStats { disks, memory })
}

async fn guest_memory(monitor: &Monitor) -> Result<Option<GuestMemory>, HypervisorError> {
    let report = monitor.execute(qmp::QomGet { path: BALLOON, property: "guest-stats" }).await?;
    let reported = report.get("last-update").and_then(Value::as_u64).unwrap_or_default();
    if UNIX_EPOCH.elapsed().unwrap_or_default().as_secs().saturating_sub(reported) > REPORT_AGE_SECONDS_MAX {
        return Ok(None);
    }
    let figure = |name: &str| report.get("stats")?.get(name)?.as_u64().filter(|bytes| *bytes != UNREPORTED);
    let available = figure("stat-available-memory").or_else(|| figure("stat-free-memory"));
    let figures = figure("stat-total-memory").zip(available);
    Ok(figures
        .map(|(total, available)| GuestMemory { used_bytes: total.saturating_sub(available), total_bytes: total }))
}

/// Sums the counters of all disks in a `query-blockstats` response.
fn sum_disk_stats(disks: &[qmp::BlockStats]) -> DiskStats {
    let sum =
        |counter: fn(&qmp::Counters) -> u64| disks.iter().map(|disk| counter(&disk.stats)).fold(0, u64::saturating_add);
    DiskStats {
        reads: sum(|disk| disk.rd_operations),
        read_bytes: sum(|disk| disk.rd_bytes),
        writes: sum(|disk| disk.wr_operations),
        written_bytes: sum(|disk| disk.wr_bytes),
        errors: sum(|disk| disk.failed_rd_operations)
            .saturating_add(sum(|disk| disk.failed_wr_operations))
            .saturating_add(sum(|disk| disk.failed_flush_operations)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn disk_stats_are_summed() {
        let disk = |bytes: u64| {
            json!({"device": "d", "stats": {
                "rd_bytes": bytes, "rd_operations": 2, "wr_bytes": 1, "wr_operations": 1, "failed_wr_operations": 3,
            }})
        };
        let output = serde_json::json!([disk(512), disk(1024), {"device": "empty"}]);
        let expected = DiskStats { reads: 4, read_bytes: 1536, writes: 2, written_bytes: 2, errors: 6 };
        assert_eq!(sum_disk_stats(&serde_json::from_value::<Vec<_>>(output).unwrap()), expected);
        assert_eq!(sum_disk_stats(&[]), DiskStats::default());
    }
}
