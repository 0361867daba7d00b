//! One reading of the counters of the host and its VMs, and the rates between two readings.

use blixard_engine::local::host_metrics::{DiskSpace, VmUsage};
use blixard_engine::local::usage::{HostUsageRow, VmUsageRow};
use blixard_engine_host::stats::{CpuTicks, HostStats};
use blixard_engine_state::VmId;
use std::collections::BTreeMap;
use tokio::time::Instant;

/// A part that could not be measured is `None`.
pub(super) struct Sample {
    pub(super) taken: Instant,
    pub(super) cpu: Option<CpuTicks>,
    pub(super) host: Option<HostStats>,
    pub(super) data_disk: Option<DiskSpace>,
    /// The key includes the pid, because the counters of two runs of a VM are unrelated.
    pub(super) vms: BTreeMap<(VmId, u32), VmUsage>,
}

impl Sample {
    pub(super) fn host_row(&self, previous: &Sample, time_ms: u64) -> HostUsageRow {
        let cpu_permille = self.cpu.zip(previous.cpu).and_then(|(now, before)| {
            // The idle time includes iowait, which can decrease (proc(5)).
            let (busy, idle) = (now.busy.checked_sub(before.busy)?, now.idle.saturating_sub(before.idle));
            busy.saturating_mul(1_000).checked_div(busy.saturating_add(idle))
        });
        let (host, disk) = (self.host.as_ref(), self.data_disk);
        let amounts = [
            host.map(|host| host.memory_bytes.saturating_sub(host.available_bytes)),
            host.map(|host| host.memory_bytes),
            disk.map(|disk| disk.size_bytes.saturating_sub(disk.available_bytes)),
            disk.map(|disk| disk.size_bytes),
        ];
        HostUsageRow::new(time_ms, cpu_permille, amounts)
    }

    /// A row for each VM whose process still exists.
    pub(super) fn vm_rows(&self, previous: &Sample, time_ms: u64) -> Vec<(VmId, VmUsageRow)> {
        let elapsed_ms = self.taken.duration_since(previous.taken).as_millis();
        let rows = self.vms.iter().filter_map(|(run, now)| {
            let before = previous.vms.get(run);
            // Unknown if either reading is missing, or if the counter was reset.
            let per_second = |counter: fn(&VmUsage) -> Option<u64>| -> Option<u64> {
                let increase = counter(now)?.checked_sub(counter(before?)?)?;
                u64::try_from((u128::from(increase) * 1_000).checked_div(elapsed_ms)?).ok()
            };
            let amounts = [
                Some(now.process?.resident_bytes),
                per_second(|vm| Some(vm.disks?.read_bytes)),
                per_second(|vm| Some(vm.disks?.written_bytes)),
                // The tap's counters are from the host's side, so the directions are swapped.
                per_second(|vm| Some(vm.tap?.sent_bytes)),
                per_second(|vm| Some(vm.tap?.received_bytes)),
                now.memory.map(|memory| memory.used_bytes),
            ];
            let cpu_permille = per_second(|vm| u64::try_from(vm.process?.cpu.as_millis()).ok());
            Some((now.id, VmUsageRow::new(time_ms, cpu_permille, amounts)))
        });
        rows.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use blixard_engine_host::stats::{DeviceStats, ProcessStats};
    use blixard_engine_hypervisor::{DiskStats, GuestMemory};
    use std::time::Duration;

    /// A VM's counters after this many seconds of a steady load.
    fn usage(seconds: u64) -> VmUsage {
        VmUsage {
            id: VmId(1),
            process: Some(ProcessStats { cpu: Duration::from_millis(1_500 * seconds), resident_bytes: 99 }),
            disks: Some(DiskStats { read_bytes: seconds, written_bytes: 2 * seconds, ..DiskStats::default() }),
            memory: Some(GuestMemory { used_bytes: 5, total_bytes: 6 }),
            tap: Some(DeviceStats { sent_bytes: 3 * seconds, received_bytes: 4 * seconds, ..DeviceStats::default() }),
        }
    }

    fn empty() -> Sample {
        Sample { taken: Instant::now(), cpu: None, host: None, data_disk: None, vms: BTreeMap::new() }
    }

    /// The figures for a reading that comes 10 s after process 7 had `usage(5)`.
    fn figures(pid: u32, now: VmUsage) -> Option<(Option<u64>, [Option<u64>; 6])> {
        let before = Sample { vms: [((now.id, 7), usage(5))].into(), ..empty() };
        let taken = before.taken + Duration::from_secs(10);
        let (_, row) = Sample { taken, vms: [((now.id, pid), now)].into(), ..empty() }.vm_rows(&before, 0).pop()?;
        Some((row.cpu_permille(), row.amounts()))
    }

    #[test]
    fn rates_are_per_second_and_from_the_guests_side() {
        assert_eq!(figures(7, usage(15)), Some((Some(1_500), [99, 1, 2, 3, 4, 5].map(Some))));
    }

    #[test]
    fn no_rate_spans_a_restart() {
        assert_eq!(figures(8, usage(9)), Some((None, [Some(99), None, None, None, None, Some(5)])));
        assert_eq!(figures(7, VmUsage { process: None, ..usage(15) }), None);
    }

    #[test]
    fn a_missing_or_reset_counter_affects_only_its_own_rate() {
        for disks in [None, usage(1).disks] {
            let expected = (Some(1_500), [Some(99), None, None, Some(3), Some(4), Some(5)]);
            assert_eq!(figures(7, VmUsage { disks, ..usage(15) }), Some(expected));
        }
    }

    #[test]
    fn host_cpu_is_the_busy_share_of_the_interval() {
        let sample = |busy, idle| Sample { cpu: Some(CpuTicks { busy, idle }), ..empty() };
        let cpu = |busy, idle| sample(busy, idle).host_row(&sample(100, 100), 0).cpu_permille();
        assert_eq!([cpu(110, 130), cpu(110, 99), cpu(100, 100), cpu(90, 130)], [Some(250), Some(1_000), None, None]);
    }
}
