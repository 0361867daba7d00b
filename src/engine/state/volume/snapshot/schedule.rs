//! Scheduled snapshots: `snapshot-every=` and `snapshot-keep=`.
//!
//! The VM's node runs the timer. Each interval starts at the previous attempt, so a VM that was stopped, or whose node
//! was down, gets one snapshot when it runs again, however many it has missed.

use super::verbs::take;
use super::{SnapshotOrigin, SnapshotPhase};
use crate::clocks::WallClock;
use crate::operation::admit::check_not_read;
use crate::transaction::Transaction;
use crate::{ActualState, OperationKind, SnapshotId, State, Vm, VmDraft, VmSpec, VmTransition};
use blixard_text::{Refusal, duration};

/// The default of `snapshot-keep=`.
pub const SNAPSHOT_KEEP_DEFAULT: u8 = 7;
/// The shortest interval. Each snapshot freezes the guest, and each rotation copies data.
const EVERY_MS_MIN: u64 = 60_000;

impl VmSpec {
    /// The interval between scheduled snapshots; None if there is no schedule.
    pub fn snapshot_interval_ms(&self) -> Option<u64> {
        self.snapshot_every_ms.filter(|ms| *ms > 0)
    }
}

impl Vm {
    /// When its next scheduled snapshot is due, in cluster time. None unless it is running and its disk is idle.
    pub fn next_snapshot_ms(&self, wall: WallClock) -> Option<u64> {
        if self.operations.has(OperationKind::MoveStorage) {
            return None;
        }
        snapshot_deadline_ms(self, wall)
    }
}

fn snapshot_deadline_ms(vm: &Vm, wall: WallClock) -> Option<u64> {
    let every_ms = vm.spec.snapshot_interval_ms()?;
    let previous_ms = vm.volume.last_scheduled_ms.max(vm.created.millis());
    let is_idle = vm.operations.disk_job().is_none()
        && vm.operations.migration().is_none()
        && !vm.operations.has(OperationKind::Devices);
    (vm.power.actual == ActualState::Running && is_idle)
        .then(|| wall.cluster_ms(wall.wall_ms(previous_ms).saturating_add(every_ms)))
}

/// Checks `snapshot-every=` in a spec that has its image's defaults.
pub(crate) fn check_schedule(spec: &VmSpec) -> Result<(), Refusal> {
    let Some(every_ms) = spec.snapshot_interval_ms() else { return Ok(()) };
    let reason = if every_ms < EVERY_MS_MIN {
        format!("the minimum is {}, and 0 turns it off", duration::print(EVERY_MS_MIN))
    } else if spec.disk_bytes.is_none() {
        "the VM has no disk; add disk=".to_owned()
    } else {
        return Ok(());
    };
    Err(Refusal::invalid(format!("invalid snapshot-every={}: {reason}", duration::print(every_ms))))
}

/// The timer for `due_ms` has expired. The cluster's time decides, so that one fast clock cannot rotate good snapshots
/// away. A snapshot that cannot be taken is recorded as a failure and skipped.
pub(crate) fn snapshot_due(tx: &Transaction<'_>, vm: &mut VmDraft, due_ms: u64) -> VmTransition {
    let wall = tx.state.clocks.wall();
    // Under older rules, a snapshot that falls due during a move is skipped.
    let next_ms = if tx.rules().postpones_snapshots_during_moves() {
        vm.next_snapshot_ms(wall)
    } else {
        snapshot_deadline_ms(vm, wall)
    };
    if next_ms != Some(due_ms) || tx.cx.now.millis() < due_ms {
        return VmTransition::Unchanged;
    }
    vm.volume.last_scheduled_ms = tx.cx.now.millis();
    let mut taking = vm.clone();
    let taken = take(tx, &mut taking, None, SnapshotOrigin::Schedule, None)
        .and_then(|change| tx.state.check_user_quota(&vm.owner, taking.usage().minus(vm.usage())).map(|()| change));
    match taken {
        Ok(change) => {
            *vm = taking;
            change
        }
        Err(refusal) => {
            vm.operations.record_disk_job_error(&format!("a scheduled snapshot was skipped: {}", refusal.message))
        }
    }
}

/// Once a scheduled snapshot has been taken, queues the removal of those beyond `snapshot-keep=`. One that is being
/// copied stays until the next rotation.
pub(crate) fn rotate(state: &State, vm: &mut VmDraft, taken: SnapshotId) {
    if vm.volume.snapshot(taken).is_none_or(|snapshot| snapshot.origin != SnapshotOrigin::Schedule) {
        return;
    }
    let keep = vm.spec.snapshot_keep.unwrap_or(SNAPSHOT_KEEP_DEFAULT);
    let newest_first = vm.volume.snapshots.iter().rev();
    let scheduled = newest_first.filter(|snapshot| {
        snapshot.origin == SnapshotOrigin::Schedule
            && matches!(snapshot.phase, SnapshotPhase::Ready | SnapshotPhase::Damaged)
    });
    let expired: Vec<SnapshotId> = scheduled.skip(keep.into()).map(|snapshot| snapshot.id).collect();
    for id in expired {
        if check_not_read(state, vm, Some(id)).is_ok()
            && let Some(snapshot) = vm.volume.snapshot_mut(id)
        {
            snapshot.mark_for_removal();
        }
    }
}
