//! The ring buffers that hold the last hour of usage.

use blixard_engine::local::usage::{HostUsageRow, UsageRow, VmUsageRow};
use blixard_engine_state::VmId;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, VecDeque};

const KEEP_MS: u64 = 3_600_000;
/// Bounds a ring even if the wall clock does not advance. A VM's ring takes 20 kB.
const ROWS_MAX: usize = (KEEP_MS / 1_000 / super::INTERVAL.as_secs()) as usize;

#[derive(Default)]
pub(crate) struct UsageHistory(Mutex<Rings>);

#[derive(Default)]
struct Rings {
    host: VecDeque<HostUsageRow>,
    vms: BTreeMap<VmId, VecDeque<VmUsageRow>>,
    /// The VMs' rows from the last sample.
    newest: Vec<(VmId, VmUsageRow)>,
}

impl UsageHistory {
    /// Adds the rows of one sample. Frees the rings that have expired, and those of the VMs that `is_kept` rejects.
    pub(super) fn record(&self, host: HostUsageRow, vms: Vec<(VmId, VmUsageRow)>, is_kept: impl Fn(VmId) -> bool) {
        let mut rings = self.rings();
        push(&mut rings.host, host);
        expire(&mut rings.host, host.time_ms);
        for (vm, row) in &vms {
            push(rings.vms.entry(*vm).or_insert_with(|| VecDeque::with_capacity(ROWS_MAX)), *row);
        }
        rings.vms.retain(|vm, ring| {
            expire(ring, host.time_ms);
            !ring.is_empty() && is_kept(*vm)
        });
        rings.newest = vms;
    }

    pub(crate) fn of_host(&self) -> Vec<HostUsageRow> {
        self.rings().host.iter().copied().collect()
    }

    pub(crate) fn of_vm(&self, vm: VmId) -> Vec<VmUsageRow> {
        self.rings().vms.get(&vm).into_iter().flatten().copied().collect()
    }

    pub(crate) fn newest_of_vms(&self) -> Vec<(VmId, VmUsageRow)> {
        self.rings().newest.clone()
    }

    fn rings(&self) -> MutexGuard<'_, Rings> {
        self.0.lock()
    }
}

fn push<const N: usize>(ring: &mut VecDeque<UsageRow<N>>, row: UsageRow<N>) {
    if ring.len() == ROWS_MAX {
        ring.pop_front();
    }
    ring.push_back(row);
}

fn expire<const N: usize>(ring: &mut VecDeque<UsageRow<N>>, now_ms: u64) {
    while ring.front().is_some_and(|row| now_ms.saturating_sub(row.time_ms) >= KEEP_MS) {
        ring.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VM: VmId = VmId(1);

    fn row<const N: usize>(time_ms: u64) -> UsageRow<N> {
        UsageRow::new(time_ms, Some(1), [None; N])
    }

    #[test]
    fn a_ring_keeps_the_newest_rows_without_growing() {
        let history = UsageHistory::default();
        (0..1_000).for_each(|ms| history.record(row(ms), vec![(VM, row(ms))], |_| true));
        assert_eq!(history.of_vm(VM), (640..1_000).map(row).collect::<Vec<VmUsageRow>>());
        assert_eq!(history.of_host().len(), 360);
        assert_eq!(history.newest_of_vms(), vec![(VM, row::<6>(999))]);
        assert!(history.rings().vms[&VM].capacity() * size_of::<VmUsageRow>() < 24_000);
    }

    #[test]
    fn a_stopped_vm_keeps_its_rows_until_they_expire_or_it_is_gone() {
        for (now_ms, is_kept, rings) in [(KEEP_MS - 1, true, 1), (KEEP_MS, true, 0), (1, false, 0)] {
            let history = UsageHistory::default();
            history.record(row(0), vec![(VM, row(0))], |_| true);
            history.record(row(now_ms), Vec::new(), |_| is_kept);
            assert_eq!(history.rings().vms.len(), rings);
            assert!(history.newest_of_vms().is_empty());
        }
    }
}
